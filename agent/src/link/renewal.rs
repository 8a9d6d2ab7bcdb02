//! Renews the agent's certificate while the agent runs.
//!
//! Any node can renew it. The new CAs are written before the new certificate, because the old certificate works with
//! the new CAs, but not the other way round. The whole TLS configuration is replaced for later connections; open
//! streams stay open.
//!
//! A renewal is also how the agent drops a CA that the cluster has removed. If that CA has issued the current
//! certificate, two renewals are needed: the first replaces the certificate, and the second removes the CA from
//! `ca.pem`.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use hodei_common::{
    certificate::Certificate,
    pem, request,
    retry::{Backoff, Rotation},
    sha256,
};
use hodei_proto::v1::{RenewRequest, RenewResponse};
use prost::Message as _;
use rustls::ClientConfig;
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{Instant, MissedTickBehavior, interval, timeout},
};
use tonic::{Code, Status};

use super::{RemovedCas, identity::Identity, rpc, tls};
use crate::{
    host::{clock::wall_ms, disk},
    store::data_dir::{CA, CERT, DataDir, KEY},
};

/// How often the agent checks whether a renewal is due. It cannot sleep until then, because the wall clock may jump.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long one node may take to answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RENEWAL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(3600));

pub struct Renewal {
    dir: Arc<DataDir>,
    /// The nodes that the operator has configured. The data directory has the addresses of the others.
    servers: Vec<String>,
    current: Certificate,
    /// The SHA-256 of each CA in `ca.pem`.
    trusted: Vec<[u8; 32]>,
    removed: watch::Receiver<RemovedCas>,
    config: watch::Sender<Arc<ClientConfig>>,
    issued: IssueTime,
}

/// When the current certificate was issued. Heartbeats report its age.
#[derive(Clone, Debug, Default)]
pub struct IssueTime(Arc<AtomicI64>);

impl IssueTime {
    /// The moment at which the certificate's validity starts.
    pub fn of(certificate: &Certificate) -> Self {
        Self(Arc::new(certificate.validity.not_before.into()))
    }

    /// The age of the certificate in seconds; 0 if it is not known.
    pub fn age(&self) -> u64 {
        match self.0.load(Ordering::Relaxed) {
            0 => 0,
            issued => u64::try_from(now() - issued).unwrap_or(0),
        }
    }
}

impl Renewal {
    /// Each renewal updates `config`, the TLS configuration for new connections, and `issued`.
    pub fn new(
        dir: Arc<DataDir>,
        servers: Vec<String>,
        identity: &Identity,
        removed: watch::Receiver<RemovedCas>,
        config: watch::Sender<Arc<ClientConfig>>,
        issued: IssueTime,
    ) -> Self {
        Self {
            dir,
            servers,
            current: identity.certificate.clone(),
            trusted: trusted(identity),
            removed,
            config,
            issued,
        }
    }

    /// Renews the certificate whenever it is due. Never returns.
    pub async fn run(mut self) {
        let mut check_timer = interval(EXPIRY_CHECK_INTERVAL);
        check_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut not_before = Instant::now();
        let mut backoff = RENEWAL_BACKOFF;

        loop {
            tokio::select! {
                _ = check_timer.tick() => {}
                Ok(()) = self.removed.changed() => if self.trusts_removed_ca() {
                    not_before = Instant::now();
                    backoff = RENEWAL_BACKOFF;
                },
            }

            if !self.is_due() || Instant::now() < not_before {
                continue;
            }

            match self.renew().await {
                Ok(()) => {
                    tracing::info!("renewed this agent's certificate");
                    backoff = RENEWAL_BACKOFF;
                }
                Err(error) => {
                    tracing::warn!(why = error, again_in = ?backoff.peek(), "cannot renew this agent's certificate");
                    not_before = Instant::now() + backoff.next_delay();
                }
            }
        }
    }

    fn is_due(&self) -> bool {
        self.current.validity.needs_renewal(now()) || self.trusts_removed_ca()
    }

    fn trusts_removed_ca(&self) -> bool {
        self.removed.borrow().iter().any(|removed| self.trusted.iter().any(|trusted| trusted[..] == removed[..]))
    }

    /// Tries each node in turn. If all fail, returns the last error.
    async fn renew(&mut self) -> Result<(), String> {
        let dir = self.dir.clone();
        let prepared = spawn_blocking(move || prepare(&dir)).await.map_err(|error| error.to_string())?;
        let RenewalInputs { key, csr_der, remembered } = prepared.map_err(|error| error.to_string())?;

        let mut servers = Rotation::new(self.servers.clone());
        servers.add(&remembered);
        let mut last_error = "no node is known".to_owned();
        for server in servers.all() {
            match self.renew_at(server, &key, &csr_der).await {
                Ok(()) => return Ok(()),
                Err(error) => last_error = format!("{server}: {error}"),
            }
        }
        Err(last_error)
    }

    async fn renew_at(&mut self, server: &str, key: &[u8], csr_der: &[u8]) -> Result<(), String> {
        // Dropping a removed CA takes two renewals if it has issued the current certificate: the first replaces the
        // certificate, and the second removes the CA from `ca.pem`.
        for _ in 0..2 {
            let config = self.config.borrow().clone();
            let response =
                request_renewal(server, config, csr_der.to_owned()).await.map_err(|status| match status.code() {
                    Code::Unimplemented => "an older version, which cannot renew certificates".to_owned(),
                    _ => status.message().to_owned(),
                })?;
            self.install(response, key).await?;
            if !self.trusts_removed_ca() {
                return Ok(());
            }
        }
        Err("the node still trusts a CA that was removed".to_owned())
    }

    /// Validates a renewed certificate, stores it, and starts to use it.
    async fn install(&mut self, response: RenewResponse, key: &[u8]) -> Result<(), String> {
        let ca = response.ca_bundle_pem.into_bytes();
        let cert = response.certificate_pem.into_bytes();
        let identity = Identity::from_pem(&ca, &cert, key).map_err(str::to_owned)?;

        let renewed = identity.certificate.clone();
        if renewed.uri != self.current.uri || renewed.key != self.current.key {
            return Err("the node returned another agent's certificate".to_owned());
        }
        if renewed.validity.needs_renewal(now()) && !self.trusts_removed_ca() {
            // By this machine's clock, the new certificate is already due for renewal, so one of the clocks is wrong.
            // Keep the old certificate: nodes of version 0.1.0 would reject one that is dated in the future.
            return Err(format!(
                "the new certificate is dated {} and this machine's clock says {}: check both clocks",
                date(renewed.validity.not_before),
                date(now())
            ));
        }

        let cas = trusted(&identity);
        let config = tls::client_config(identity).map_err(|exit| exit.message)?;

        let pki = self.dir.pki();
        let write = move || -> io::Result<()> {
            disk::write_durably(&pki.join(CA), &ca)?;
            disk::write_durably(&pki.join(CERT), &cert)
        };
        let written = spawn_blocking(write).await.map_err(|error| error.to_string())?;
        written.map_err(|error| format!("{}: {error}", self.dir.pki().display()))?;

        self.config.send_replace(config);
        self.issued.0.store(renewed.validity.not_before, Ordering::Relaxed);
        self.current = renewed;
        self.trusted = cas;
        Ok(())
    }
}

fn trusted(identity: &Identity) -> Vec<[u8; 32]> {
    identity.ca.iter().map(|ca| sha256(ca)).collect()
}

/// Whether the cluster has removed this agent. `false` if no node gives a definite answer.
pub async fn is_removed(dir: &Arc<DataDir>, identity: &Identity, servers: &[String]) -> bool {
    let Ok(config) = tls::client_config(identity.clone()) else { return false };
    let dir = dir.clone();
    let Ok(Ok(RenewalInputs { csr_der, .. })) = spawn_blocking(move || prepare(&dir)).await else { return false };

    for server in servers {
        match request_renewal(server, config.clone(), csr_der.clone()).await {
            Ok(_) => return false,
            Err(status) if status.code() == Code::Unauthenticated => return true,
            Err(_) => {}
        }
    }
    false
}

async fn request_renewal(server: &str, config: Arc<ClientConfig>, csr_der: Vec<u8>) -> Result<RenewResponse, Status> {
    let call = async {
        let channel = tls::connect(server, config).await.map_err(|error| Status::unavailable(error.to_string()))?;
        rpc::decode(rpc::unary(channel, rpc::RENEW, RenewRequest { csr_der }.encode_to_vec()).await?)
    };
    timeout(REQUEST_TIMEOUT, call).await.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")))
}

struct RenewalInputs {
    /// The agent's private key, in PEM.
    key: Vec<u8>,
    csr_der: Vec<u8>,
    /// The node addresses that are stored in the data directory.
    remembered: Vec<String>,
}

/// Reads the agent's key, and creates a certificate request for it. Blocking.
fn prepare(dir: &DataDir) -> io::Result<RenewalInputs> {
    let path = dir.pki().join(KEY);
    let key = pem::read(&path)?.ok_or_else(|| io::Error::other(format!("{} is missing", path.display())))?;
    let csr = pem::key_pair(&key).and_then(|key| Ok(request::create(&key)?));
    let csr_der = csr.map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
    Ok(RenewalInputs { key, csr_der, remembered: dir.known_cluster().peers })
}

fn now() -> i64 {
    wall_ms() / 1_000
}

fn date(unix_seconds: i64) -> String {
    jiff::Timestamp::from_second(unix_seconds).unwrap_or_default().to_string()
}
