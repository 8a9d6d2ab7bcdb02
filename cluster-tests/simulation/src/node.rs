//! The software of a node's machine: what `hodei-node init`, `join` and `run` do, on a simulated [`Platform`].

use std::{path::PathBuf, sync::Arc, time::Duration};

use futures::FutureExt as _;
use hodei_client::failure::{CommandResult, Failure};
use hodei_common::token::Token;
use hodei_object_store::Store;
use hodei_raft::{
    Dialer, Handle, StartError,
    log_store::LogStore,
    os::{RealFs, SystemEntropy},
    wal::steps::WalStepper,
};
use hodei_server::{
    config::{AdvertisedAddress, Config, archive::ArchiveSettings, sources::Settings},
    data_dir::{DataDir, Identity},
    startup::{
        app::{
            self, PreparedNode, Ready,
            platform::{Platform, Ports},
        },
        prepare,
    },
};
use tokio::{sync::Notify, time::sleep};

use crate::machine::{Machine, archive::Bucket, disk_delay, network::Port};

const JOIN_TIMEOUT: Duration = Duration::from_secs(120);
/// How often an idle write-ahead log is checked for records to write.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The options with which a simulated node starts.
#[derive(Clone)]
pub struct StartOptions {
    pub machine: Machine,
    pub dir: PathBuf,
    /// How the node joins the cluster. If this is `None`, a node with an empty disk founds the cluster.
    pub join: Option<Join>,
    pub archive: Option<Arc<Bucket>>,
    /// Whether the node takes a snapshot every few seconds.
    pub has_small_log: bool,
    pub has_little_space: bool,
    /// Notifying this stops the node, as SIGTERM does.
    pub stop: Arc<Notify>,
}

#[derive(Clone)]
pub struct Join {
    pub servers: Vec<String>,
    pub token: String,
}

/// Runs a node until it exits. A node with an empty disk first founds or joins the cluster.
pub async fn run(start: StartOptions) -> CommandResult {
    let address = start.machine.address();
    let dir = DataDir::open(&start.dir)?;
    let identity = match dir.identity()? {
        Some(identity) => identity,
        None => found_or_join(&dir, &start).await?,
    };

    let settings = Settings {
        data_dir: Some(start.dir),
        listen: Some(address.to_string()),
        http: Some("off".to_owned()),
        archive: start
            .archive
            .is_some()
            .then(|| ArchiveSettings { to: "s3://archive".to_owned(), ..Default::default() }),
        log_space: start.has_little_space.then(|| "4M".to_owned()),
        ..Settings::default()
    };
    let (config, _) = Config::load(settings, None)?;

    // Replace the node's ports, replica, archive and signals with simulated ones.
    let port = Port::bind(address).await.map_err(|error| Failure::other(error.to_string()))?;
    let bucket = start.archive.unwrap_or_default();
    let platform = Platform {
        ports: Ports { grpc: Box::new(port), grpc_address: address, http: None },
        start_replica: Box::new(move |config, dialer| start_replica(config, dialer, start.has_small_log).boxed()),
        open_archive: Box::new(move |place| Ok(Store::with_backend(bucket.clone(), place))),
        listen_for_stop: Box::new(move || Ok(start.stop.notified_owned().boxed())),
    };

    let node = PreparedNode { config, dir, identity, reach: AdvertisedAddress::At(address.to_string()) };
    app::serve_on(platform, node, Ready::Never, |_| axum::Router::new()).await
}

async fn found_or_join(dir: &DataDir, start: &StartOptions) -> Result<Identity, Failure> {
    let Some(Join { servers, token }) = &start.join else { return prepare::found_cluster(dir) };
    let token: Token = token.parse().expect("it is a token");
    let address = start.machine.address().to_string();
    prepare::join(dir, servers, &token, &address, JOIN_TIMEOUT).await.map_err(|refused| refused.failure)
}

async fn start_replica(
    mut config: hodei_raft::Config,
    dialer: Arc<dyn Dialer>,
    has_small_log: bool,
) -> Result<Handle, StartError> {
    // Use small segments, because each new one is filled with zeros.
    config.storage.log.wal.segment_bytes = 256 << 10;
    if has_small_log {
        config.storage.snapshot_log_bytes = 16 << 10;
        config.storage.keep_entries = 20;
        config.storage.purge_batch = 4;
    }

    let entropy = Arc::new(SystemEntropy);
    let (log, _, steps) = LogStore::open_stepped(&RealFs, &config.dir.join("wal"), &config.storage.log, entropy)?;
    tokio::spawn(step_log(steps));
    hodei_raft::start_simulated(config, dialer, log).await
}

/// Does the work of the threads of the write-ahead log.
async fn step_log(mut steps: WalStepper<RealFs>) {
    loop {
        if steps.write().expect("the disk works").is_some() {
            sleep(disk_delay()).await;
            steps.mark().expect("the disk works");
        } else {
            sleep(LOG_POLL_INTERVAL).await;
        }
    }
}
