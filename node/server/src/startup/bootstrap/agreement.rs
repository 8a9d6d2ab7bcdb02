//! How the first node of the list finds out that there is no cluster yet.
//!
//! The first node may have founded a cluster before and lost its disk since. After a power cut it may even come back
//! before all others. So it founds a cluster only when a majority of the listed nodes confirms that they have none.
//! This is safe because anything that a cluster of these nodes has acknowledged is on the disks of a majority, and two
//! majorities share a node. That node has an identity, so it does not confirm.
//!
//! A cluster that is still growing may have fewer nodes than a majority of the list. Therefore silent nodes get a grace
//! period, and any node that already serves ends the search: the first node joins its cluster.
//!
//! A waiting node confirms through a TLS handshake. With the CA's key from its bootstrap files, it issues itself a
//! certificate for a [`name`] that is derived from the first node's address. So a node whose list has a different first
//! node confirms nothing. A waiting node drops all other connections, so no client mistakes it for a member.

use std::{net::TcpListener, sync::Arc, time::Duration};

use futures::future::join_all;
use hodei_client::{
    enroll::certificate_error,
    failure::Failure,
    net::{
        connector::{self, CONNECT_TIMEOUT, TCP_CONNECT_TIMEOUT},
        tls,
    },
    pki::{ca::SigningCa, host::Host, subject::Subject},
};
use hodei_common::{
    base32, connection,
    pem::generate_key,
    sha256,
    token::Token,
    verify::{NodeVerifier, crypto_provider},
};
use hodei_state::ids::{Caller, ClusterId};
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::ServerName;
use tokio::{
    io::AsyncWriteExt as _,
    net::TcpStream,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_rustls::LazyConfigAcceptor;

/// How long the founder still waits for silent nodes after a majority has confirmed that no cluster exists.
const STRAGGLER_GRACE_PERIOD: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How often the first node logs which nodes it is waiting for.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);
const MAX_HANDSHAKES: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Discovery {
    /// A node serves already: join its cluster.
    Cluster,
    /// There is no cluster, as far as a majority knows.
    NoCluster,
}

/// The result of probing a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeResult {
    /// The node is a member of a cluster.
    Serves,
    /// The node has no cluster, and waits for the probing node to found one.
    Waits,
    /// The node does not answer, or waits for a different founder.
    Silent,
}

/// The TLS server name under which a node answers while it waits for `first`.
fn name(first: &str) -> String {
    format!("{}.founder.hodei.internal", base32::encode(&sha256(first.to_ascii_lowercase().as_bytes())))
}

/// Probes the `others` until one of them serves, or until enough have agreed that `first` founds the cluster. Gives up
/// after `time_limit`.
///
/// # Errors
/// Unreachable: too few nodes have answered.
pub async fn discover(
    others: &[String],
    first: &str,
    token: &Token,
    time_limit: Duration,
) -> Result<Discovery, Failure> {
    let tls = NodeVerifier::pinned(token.ca_hash).client_config(None).map(Arc::new);
    let tls = tls.map_err(|error| Failure::other(error.to_string()))?;
    let started = Instant::now();
    // When a majority began to confirm that no cluster exists.
    let mut majority_since = None;
    let mut reminded_at = None::<Instant>;

    loop {
        let answers = join_all(others.iter().map(|other| probe(other, first, &tls))).await;
        let majority_duration = majority_since.map_or(Duration::ZERO, |since: Instant| since.elapsed());
        if let Some(discovery) = evaluate(&answers, majority_duration) {
            return Ok(discovery);
        }
        if is_majority(&answers) {
            majority_since.get_or_insert_with(Instant::now);
        } else {
            majority_since = None;
        }

        let silent = others.iter().zip(&answers).filter(|(_, answer)| **answer == ProbeResult::Silent);
        let silent = silent.map(|(other, _)| other.as_str()).collect::<Vec<_>>().join(", ");
        if started.elapsed() >= time_limit {
            return Err(Failure::unreachable(format!(
                "a new cluster needs a majority of its nodes, and these do not answer: {silent}"
            )));
        }
        if reminded_at.is_none_or(|at| at.elapsed() >= REMINDER_INTERVAL) {
            reminded_at = Some(Instant::now());
            tracing::info!("waiting for {silent}: a majority of the nodes must confirm that no cluster exists yet");
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Whether more than half of the nodes have no cluster, counting this node.
fn is_majority(answers: &[ProbeResult]) -> bool {
    let agreed = answers.iter().filter(|answer| **answer == ProbeResult::Waits).count() + 1;
    agreed * 2 > answers.len() + 1
}

/// Evaluates one round of answers; `None` means to keep probing. `waited` is how long a majority has agreed.
fn evaluate(answers: &[ProbeResult], waited: Duration) -> Option<Discovery> {
    if answers.contains(&ProbeResult::Serves) {
        return Some(Discovery::Cluster);
    }
    let all = answers.iter().all(|answer| *answer == ProbeResult::Waits);
    (all || (is_majority(answers) && waited >= STRAGGLER_GRACE_PERIOD)).then_some(Discovery::NoCluster)
}

async fn probe(other: &str, first: &str, tls: &Arc<ClientConfig>) -> ProbeResult {
    let Ok(waiting) = ServerName::try_from(name(first)) else { return ProbeResult::Silent };
    let (serves, waits) = tokio::join!(
        connector::connect(other, tls::ANY_NODE, tls.clone()),
        connection::dial(other, waiting, tls.clone(), TCP_CONNECT_TIMEOUT, CONNECT_TIMEOUT)
    );
    match (serves, waits) {
        (Ok(_), _) => ProbeResult::Serves,
        (_, Ok(_)) => ProbeResult::Waits,
        _ => ProbeResult::Silent,
    }
}

/// Confirms to the first node that this node has no cluster, until it is dropped. It must be dropped before the node
/// opens its log, because from then on the node may acknowledge entries.
pub struct WaitResponder {
    _answering: JoinSet<()>,
}

impl WaitResponder {
    /// Answers on a clone of `listener`, because the node later serves on the same socket.
    ///
    /// # Errors
    /// The certificate cannot be issued, or the listener cannot be used.
    pub fn for_first(first: &str, listener: &TcpListener, cluster: ClusterId, ca: &SigningCa) -> Result<Self, Failure> {
        // No node has the id 0, so this certificate is good for nothing else.
        let placeholder = Subject { cluster, caller: Caller::Node(0) };
        let key = generate_key().map_err(certificate_error)?;
        let names: Vec<_> = Host::named(&name(first)).into_iter().collect();
        let chain = ca.issue_http(placeholder, &names, &key).map_err(certificate_error)?;
        let chain = tls::certificates("certificate", chain.as_bytes()).map_err(certificate_error)?;
        let key = tls::private_key(key.serialize_pem().as_bytes()).map_err(certificate_error)?;
        let config = ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
            .with_safe_default_protocol_versions()
            .map_err(certificate_error)?
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .map_err(certificate_error)?;

        let listener = listener.try_clone().and_then(tokio::net::TcpListener::from_std);
        let listener = listener.map_err(|error| Failure::other(format!("cannot listen: {error}")))?;
        let mut answering = JoinSet::new();
        answering.spawn(accept_probes(listener, name(first), Arc::new(config)));
        Ok(Self { _answering: answering })
    }
}

async fn accept_probes(listener: tokio::net::TcpListener, name: String, config: Arc<ServerConfig>) {
    let mut handshakes = JoinSet::new();
    loop {
        let Ok((tcp, _)) = listener.accept().await else {
            // Probably there is no free file descriptor.
            sleep(RETRY_DELAY).await;
            continue;
        };

        while handshakes.try_join_next().is_some() {}
        if handshakes.len() < MAX_HANDSHAKES {
            let name = name.clone();
            let config = config.clone();
            handshakes
                .spawn(async move { drop(timeout(CONNECT_TIMEOUT, confirm_no_cluster(tcp, &name, config)).await) });
        }
    }
}

async fn confirm_no_cluster(tcp: TcpStream, name: &str, config: Arc<ServerConfig>) -> std::io::Result<()> {
    let handshake = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), tcp).await?;
    if handshake.client_hello().server_name() != Some(name) {
        return Ok(());
    }

    let mut tls = handshake.into_stream(config).await?;
    // The client waits for a first byte, because only that shows that it was accepted.
    tls.write_all(b"no cluster\n").await?;
    tls.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_founded_by_a_majority_that_has_none() {
        use ProbeResult::{Serves, Silent, Waits};
        let later = |answers: &[ProbeResult]| evaluate(answers, STRAGGLER_GRACE_PERIOD);
        assert_eq!(evaluate(&[], Duration::ZERO), Some(Discovery::NoCluster), "a cluster of one node");
        assert_eq!(evaluate(&[Waits, Waits], Duration::ZERO), Some(Discovery::NoCluster));
        assert_eq!(
            (evaluate(&[Waits, Silent], Duration::ZERO), later(&[Waits, Silent])),
            (None, Some(Discovery::NoCluster))
        );
        for few in [&[Silent, Silent][..], &[Silent], &[Waits, Silent, Silent], &[Waits, Silent, Silent, Silent]] {
            assert_eq!(later(few), None, "{few:?}");
        }
        // One is enough: a cluster exists.
        assert_eq!(later(&[Serves, Waits]), Some(Discovery::Cluster));
        assert_eq!(evaluate(&[Silent, Silent, Serves, Waits], Duration::ZERO), Some(Discovery::Cluster));
    }

    #[tokio::test]
    async fn a_waiting_node_agrees_to_one_founder_only() {
        hodei_client::install_crypto();
        let cluster = ClusterId(5);
        let ca = SigningCa::create(cluster).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let tls = |ca: &SigningCa| NodeVerifier::pinned(ca.hash()).client_config(None).map(Arc::new).unwrap();
        let waiting = WaitResponder::for_first("A:1", &listener, cluster, &ca).unwrap();
        assert_eq!(probe(&address, "a:1", &tls(&ca)).await, ProbeResult::Waits);
        assert_eq!(probe(&address, "b:1", &tls(&ca)).await, ProbeResult::Silent);
        let other = SigningCa::create(cluster).unwrap();
        assert_eq!(probe(&address, "a:1", &tls(&other)).await, ProbeResult::Silent, "a node of other files");
        drop(waiting);
        assert_eq!(probe(&address, "a:1", &tls(&ca)).await, ProbeResult::Silent);
    }
}
