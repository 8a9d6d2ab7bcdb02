//! The certificate of the HTTP port (8080), which browsers see.
//!
//! Browsers do not know the cluster's CA, so users add an exception, which holds for one certificate only. The node's
//! main certificate changes daily, so this port has a long-lived one. It is renewed 30 days before it expires, when it
//! lacks a host name, or when the CA is rotated. `--http-cert` and `--http-key` replace it.

use std::{path::Path, sync::Arc, time::Duration};

use hodei_api_types::clock;
use hodei_client::{
    bounded,
    failure::Failure,
    net::tls::{self, TlsError},
    pki::{
        ca::{self, SigningCa},
        host::Host,
        lineage::has_signed,
        subject::{CertifiedIdentity, Subject},
    },
};
use hodei_common::{blocking::spawn_blocking, durable, pem::generate_key};
use rustls::ServerConfig;
use tokio::{
    sync::watch,
    time::{MissedTickBehavior, interval},
};
use tokio_util::sync::CancellationToken;

use crate::{config::web::Web, data_dir::DataDir, members::upgrade::Announcer, pki::verify};

/// The file with the HTTP port's key and certificate. They share a file, so that both are replaced atomically.
const FILE: &str = "pki/http.pem";
const RENEWAL_MARGIN_SECS: i64 = 30 * 24 * 3_600;
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Loads or issues the certificate of the HTTP port.
#[derive(Clone)]
pub struct HttpPort {
    dir: Arc<DataDir>,
    ca: Arc<SigningCa>,
    subject: Subject,
    web: Web,
    names: Vec<Host>,
}

/// Key and certificate chain, both PEM.
#[derive(Clone, PartialEq, Eq)]
struct PemPair {
    chain: String,
    key: String,
}

impl HttpPort {
    /// `subject` is this node's identity. The certificate will name the host of `advertise`, and `web.http_names`.
    pub fn new(dir: Arc<DataDir>, ca: Arc<SigningCa>, subject: Subject, advertise: &str, web: &Web) -> Self {
        let extra_names = web.http_names.iter().filter_map(|name| Host::named(name));
        let mut names: Vec<_> = Host::of(advertise).into_iter().chain(extra_names).collect();
        names.dedup();
        Self { dir, ca, subject, web: web.clone(), names }
    }

    /// The TLS configuration with which the port serves. Blocking.
    ///
    /// # Errors
    /// Bad input if `--http-cert` or `--http-key` is unusable. Otherwise the certificate cannot be issued or written.
    pub fn load(&self) -> Result<ServerConfig, Failure> {
        self.config(&self.pair()?)
    }

    /// Replaces the TLS configuration whenever the certificate or the CAs change, until `stop`. If the node's
    /// advertised host changes, the new host is added to the certificate.
    pub async fn run(
        mut self,
        config: watch::Sender<Arc<ServerConfig>>,
        mut ca: watch::Receiver<Arc<SigningCa>>,
        announcer: Arc<Announcer>,
        stop: CancellationToken,
    ) {
        let mut ticks = interval(RENEWAL_CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The key and chain of the current configuration. `None` forces a rebuild.
        let mut served = None;
        let mut last_error = None;
        let mut announcement = announcer.subscribe();

        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = ticks.tick() => {}
                Ok(()) = announcement.changed() => {}
                // Rebuild the configuration even if the certificate stays the same, to accept clients of a new CA.
                Ok(()) = ca.changed() => served = None,
            }

            self.ca = ca.borrow().clone();
            if let Some(host) = Host::of(&announcer.announcement().address)
                && !self.names.contains(&host)
            {
                self.names.push(host);
            }

            let port = self.clone();
            let previous = served.clone();
            let reloaded = spawn_blocking(move || port.reload(previous.as_ref())).await;
            match reloaded.map_err(|error| Failure::other(error.to_string())).flatten() {
                Ok((new_config, pair)) => {
                    if let Some(new_config) = new_config {
                        config.send_replace(Arc::new(new_config));
                    }
                    if served.as_ref().is_some_and(|before| *before != pair) {
                        tracing::info!("renewed the HTTP certificate");
                    }
                    served = Some(pair);
                    last_error = None;
                }
                // Each reason is logged once, not every minute.
                Err(failure) if last_error.as_ref() != Some(&failure.message) => {
                    tracing::warn!(%failure, "cannot renew the HTTP certificate; retrying");
                    last_error = Some(failure.message);
                }
                Err(_) => {}
            }
        }
    }

    /// Loads the key and chain, and builds a new TLS configuration if they differ from `previous`. Blocking.
    fn reload(&self, previous: Option<&PemPair>) -> Result<(Option<ServerConfig>, PemPair), Failure> {
        let pair = self.pair()?;
        let new_config = if previous == Some(&pair) { None } else { Some(self.config(&pair)?) };
        Ok((new_config, pair))
    }

    /// The key and chain to serve. Unless the operator has supplied them, this renews the certificate when it is due.
    fn pair(&self) -> Result<PemPair, Failure> {
        if let (Some(chain), Some(key)) = (&self.web.http_cert, &self.web.http_key) {
            return Ok(PemPair { chain: read(chain, "http-cert")?, key: read(key, "http-key")? });
        }

        // A damaged file is treated as missing.
        let existing = self.dir.read_pem(FILE).ok().flatten();
        let key = existing.filter(|text| self.is_usable(text)).map_or_else(|| self.issue(), Ok)?;

        // Take only the leaf from the file, and append the current chain, which changes when a CA is added or removed.
        let stored = tls::certificates(FILE, key.as_bytes()).map_err(|error| Failure::other(error.to_string()))?;
        Ok(PemPair { chain: ca::pem(stored.iter().take(1).chain(self.ca.http_chain())), key })
    }

    /// Whether a certificate belongs to this node, is signed by the CA in use, names all hosts and does not expire
    /// soon.
    fn is_usable(&self, pem: &str) -> bool {
        let Ok(chain) = tls::certificates(FILE, pem.as_bytes()) else { return false };
        let Ok((_, leaf)) = x509_parser::parse_x509_certificate(&chain[0]) else { return false };
        let is_fresh = leaf.validity().not_after.timestamp() - clock::unix_seconds() > RENEWAL_MARGIN_SECS;
        let is_own = CertifiedIdentity::read(&chain[0]).is_ok_and(|certified| certified.subject == self.subject);

        is_fresh
            && is_own
            && has_signed(self.ca.der(), &chain[0])
            && self.names.iter().all(|name| name.is_named_by(&chain[0]))
    }

    /// Issues a certificate for a new key, writes both to [`FILE`], and returns the file's content.
    fn issue(&self) -> Result<String, Failure> {
        let failed =
            |error: hodei_client::pki::PkiError| Failure::other(format!("{}: {error}", self.dir.join(FILE).display()));
        let is_forbidden = |host: &&Host| self.ca.verify_trial_certificate(self.subject.cluster, Some(*host)).is_err();
        for host in self.names.iter().filter(is_forbidden) {
            tracing::warn!(
                ?host,
                "the CA's name constraints do not permit this host: clients will refuse the HTTP certificate"
            );
        }

        let key = generate_key().map_err(|error| failed(error.into()))?;
        let chain = self.ca.issue_http(self.subject, &self.names, &key).map_err(failed)?;
        let text = format!("{}{chain}", key.serialize_pem());
        self.dir.write(FILE, text.as_bytes(), durable::SECRET)?;
        Ok(text)
    }

    fn config(&self, PemPair { chain, key }: &PemPair) -> Result<ServerConfig, Failure> {
        let config = || -> Result<_, TlsError> {
            let roots = tls::roots(self.ca.lineage().accepted())?;
            let chain = tls::certificates("the HTTP certificate", chain.as_bytes())?;
            Ok(verify::server_config(roots, chain, tls::private_key(key.as_bytes())?)?)
        };

        config().map_err(|error| match &self.web.http_cert {
            Some(path) => Failure::bad_input(format!("--http-cert: {}: {error}", path.display())),
            None => Failure::other(format!("{}: {error}", self.dir.join(FILE).display())),
        })
    }
}

fn read(path: &Path, flag: &str) -> Result<String, Failure> {
    bounded::read_settings(path).map_err(|error| Failure::bad_input(format!("--{flag}: {}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use hodei_state::ids::{Caller, ClusterId};

    use super::*;

    const NODE: Subject = Subject { cluster: ClusterId(1), caller: Caller::Node(1) };

    #[test]
    fn the_certificate_stays_until_it_lacks_a_name() {
        hodei_client::install_crypto();
        let root = tempfile::tempdir().unwrap();
        let dir = Arc::new(DataDir::open(root.path()).unwrap());
        let ca = Arc::new(SigningCa::create(ClusterId(1)).unwrap());
        let port = |names: &[&str]| {
            let web = Web { http_names: names.iter().map(|name| (*name).to_owned()).collect(), ..Web::default() };
            HttpPort::new(dir.clone(), ca.clone(), NODE, "node-1.example.com:50051", &web)
        };
        let first = port(&[]).pair().unwrap();
        assert!(port(&[]).pair().unwrap() == first, "an exception in a browser stays valid");
        let second = port(&["hodei.example.com", "10.0.0.7"]).pair().unwrap();
        assert!(second != first);
        for name in ["node-1.example.com", "hodei.example.com", "10.0.0.7"] {
            let leaf = tls::certificates(FILE, second.chain.as_bytes()).unwrap().remove(0);
            assert!(Host::named(name).unwrap().is_named_by(&leaf), "{name}");
        }
        assert!(port(&["10.0.0.7"]).pair().unwrap() == second, "it has a name more than it needs");
        port(&[]).load().unwrap();
        fs::write(root.path().join(FILE), "damaged").unwrap();
        assert!(port(&[]).pair().unwrap() != second);
    }

    #[test]
    fn given_files_go_first() {
        hodei_client::install_crypto();
        let root = tempfile::tempdir().unwrap();
        let dir = Arc::new(DataDir::open(&root.path().join("node")).unwrap());
        let ca = Arc::new(SigningCa::create(ClusterId(1)).unwrap());
        let [cert, key] = ["cert.pem", "key.pem"].map(|name| root.path().join(name));
        let web = Web { http_cert: Some(cert.clone()), http_key: Some(key.clone()), ..Web::default() };
        let port = HttpPort::new(dir.clone(), ca.clone(), NODE, "a:1", &web);
        let failure = port.load().unwrap_err();
        assert!(failure.exit == 2 && failure.message.contains("--http-cert"), "{failure}");
        let announcer = generate_key().unwrap();
        fs::write(&cert, ca.issue_http(NODE, &[], &announcer).unwrap()).unwrap();
        fs::write(&key, generate_key().unwrap().serialize_pem()).unwrap();
        assert_eq!(port.load().unwrap_err().exit, 2, "the key of another certificate");
        fs::write(&key, announcer.serialize_pem()).unwrap();
        port.load().unwrap();
        assert!(!dir.join(FILE).exists());
    }
}
