//! Checks the configuration, gets the agent's identity, and starts to [serve](mod@serve).

pub mod config;
pub mod serve;

use std::{fs, sync::Arc, time::Duration};

use tokio::{sync::watch, task::spawn_blocking};

use self::{
    config::Config,
    serve::{Options, serve},
};
use crate::{
    attempts::shutdown::Shutdown,
    host::{clock::Boot, container::Container, error::Exit, lifetime::Lifetime},
    link::{
        enrol,
        identity::Identity,
        renewal::{self, IssueTime, Renewal},
        tls,
    },
    process::spawn::Program,
    store::data_dir::{CERT, DataDir},
};

/// How long an agent that a provider has started continues without a job and without a node.
const ABANDONED_AGENT_TIMEOUT: Duration = Duration::from_secs(600);
const CAPACITY_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the agent, from its configuration to the end of the process.
pub async fn run(mut config: Config, shutdown: Shutdown) -> Result<(), Exit> {
    // An agent that somebody else runs in a container gives jobs the same environment as on a machine.
    let container = Container::of_this_process().filter(|_| config.is_provisioned());
    let servers = config.servers();
    if servers.is_empty() {
        return Err(Exit::bad_input("--server names no node"));
    }
    let lifetime = match config.ends_in {
        None => Lifetime::UNLIMITED,
        Some(Duration::ZERO) => return Err(Exit::bad_input("--ends-in: expected a duration above zero")),
        Some(length) => Lifetime::new(Boot::now(), length, config.drain_timeout),
    };
    config.accounts().check().map_err(|(flag, why)| Exit::bad_input(format!("{flag}: {}", why.message)))?;
    let existed = config.data_dir.exists();
    // An agent that has its certificate starts without the file, too.
    if let Err(why) = config.read_token_file()
        && !is_enrolled(&config)
    {
        return Err(Exit::bad_input(why));
    }
    check_token_before_writing(&config)?;
    let dir = Arc::new(DataDir::open(&config.data_dir)?);
    if let Some(open) = config.accounts().by_default.and_then(|_| dir.open_to_others()) {
        tracing::warn!(dir = %open.display(), "another user can replace the agent's files; let only the agent's user write here");
    }
    let identity = tokio::select! {
        identity = identify(&config, &dir, &servers) => identity,
        () = shutdown.due(&lifetime) => return Ok(()),
    };
    let identity = identity.inspect_err(|_| {
        if !existed && !dir.pki().exists() {
            // The cluster refused the agent: remove the directory that this start has created.
            let _ = fs::remove_dir_all(&config.data_dir);
        }
    })?;
    let worker_id = identity.worker_id.clone();
    let gpus = config.gpus.clone();
    let gpus = spawn_blocking(move || gpus.resolve())
        .await
        .map_err(|error| Exit::other(format!("cannot look for GPUs: {error}")))?;
    let certificate = identity.certificate.clone();
    let (renewed, tls) = watch::channel(tls::client_config(identity)?);
    let issued = IssueTime::of(&certificate);
    let renewal = Renewal::new(Arc::clone(&dir), servers.clone(), certificate, renewed, issued.clone());
    let options = Options {
        worker_id,
        issued,
        servers,
        capacity: config.capacity(),
        cpus: config.cpus,
        memory_mb: config.memory_mb,
        capacity_wait: CAPACITY_WAIT_TIMEOUT,
        gpus,
        labels: config.labels(),
        drain_timeout: config.drain_timeout,
        lifetime,
        allows_exec: !config.no_exec,
        input_cache_mb: config.input_cache_mb,
        accounts: config.accounts(),
        cgroup: config.cgroup.clone(),
        watchdog: Program::default(),
        container,
        abandoned_after: config.is_provisioned().then_some(ABANDONED_AGENT_TIMEOUT),
    };
    tokio::select! {
        ended = serve(dir, tls::TlsDialer::new(tls), options, shutdown) => ended,
        () = renewal.run() => unreachable!("it never ends"),
    }
}

/// Refuses a missing or malformed token before the data directory is created.
fn check_token_before_writing(config: &Config) -> Result<(), Exit> {
    if is_enrolled(config) {
        return Ok(());
    }
    match config.token.as_deref().filter(|token| !token.trim().is_empty()) {
        Some(token) => enrol::parse_token(token).map(drop),
        None => Err(Exit::bad_input(format!(
            "{} holds no identity yet: the first start needs --token or HODEI_TOKEN",
            config.data_dir.display()
        ))),
    }
}

fn is_enrolled(config: &Config) -> bool {
    config.data_dir.join("pki").join(CERT).exists()
}

async fn identify(config: &Config, dir: &Arc<DataDir>, servers: &[String]) -> Result<Identity, Exit> {
    let token = config.token.as_deref().unwrap_or_default();
    if let Some(identity) = Identity::load(&dir.pki())? {
        identity.check_token(token)?;
        dir.check_worker(&identity.worker_id)?;
        let new = token.parse().is_ok_and(|token| enrol::is_new(&dir.pki(), &token));
        if !new || !renewal::is_removed(dir, &identity, servers).await {
            return Ok(identity);
        }
        tracing::info!(worker = identity.worker_id, "the cluster has removed this agent; it enrols with its new token");
        dir.set_worker(None)?;
        let pki = dir.pki();
        // Remove the certificate first: without it there is no identity, even if a crash leaves the other files.
        fs::remove_file(pki.join(CERT))
            .and_then(|()| fs::remove_dir_all(&pki))
            .map_err(|error| Exit::bad_input(format!("{}: {error}", pki.display())))?;
    }
    let wish = config.worker_id.map(|id| id.to_string()).unwrap_or_default();
    let identity = enrol::enrol(&dir.pki(), token, servers, &wish).await?;
    dir.set_worker(Some(&identity.worker_id))?;
    Ok(identity)
}
