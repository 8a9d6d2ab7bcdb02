//! How the first node of the list finds out that there is no cluster yet.
//!
//! It may have founded one before, and have lost its disk since. After a power cut it may even come back before all others.
//! So it founds a cluster only when a majority of the listed nodes has said that they have none either. Why this is safe:
//! whatever a cluster of these nodes has acknowledged is on the disks of a majority, and two majorities share a node. That
//! node has an identity, and does not say this. The nodes of a small cluster that is still growing may be fewer than a
//! majority of the list. Therefore the first node also gives those that have said nothing some time, and any node that
//! serves ends the search: the first node joins its cluster.
//!
//! A node that waits for the first one answers with its TLS handshake: it proves a name that is made of the address of the
//! node that it waits for ([`name`]). The key of the authority is among its files. So a node with another list agrees to
//! nobody else's cluster. No other client takes a waiting node for a member, because it drops all other connections.

use std::{net::TcpListener, sync::Arc, time::Duration};

use futures::future::join_all;
use hodei_client::{
    enrol::broken,
    failure::Failure,
    net::{
        connector::{self, CONNECT_TIMEOUT, REACH_TIMEOUT},
        tls,
    },
    pki::{ca::Authority, host::Host, subject::Subject},
};
use hodei_common::{base32, connection, sha256, token::Token, verify::NodeVerifier};
use hodei_state::ids::{Caller, ClusterId};
use rcgen::KeyPair;
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::ServerName;
use tokio::{
    io::AsyncWriteExt as _,
    net::TcpStream,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_rustls::LazyConfigAcceptor;

/// How long the first node waits for the others once a majority has agreed.
const STRAGGLER_GRACE_PERIOD: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How often it says whom it waits for.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);
const MAX_HANDSHAKES: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Discovery {
    /// A node serves already: join its cluster.
    Cluster,
    /// There is no cluster, as far as a majority knows.
    Nothing,
}

/// What a node says about clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answer {
    /// It is a member of one.
    Serves,
    /// It has none, and waits for the node that asks.
    Waits,
    /// It says nothing, or waits for another one.
    Silent,
}

/// The name that a node proves while it waits for `first`.
fn name(first: &str) -> String {
    format!("{}.founder.hodei.internal", base32::encode(&sha256(first.to_ascii_lowercase().as_bytes())))
}

/// Asks the `others` until one of them serves, or until enough have agreed that `first` founds the cluster. Gives up after
/// `time_limit`.
///
/// # Errors
/// Unreachable: too few nodes have answered.
pub async fn seek(others: &[String], first: &str, token: &Token, time_limit: Duration) -> Result<Discovery, Failure> {
    let tls = NodeVerifier::pinned(token.authority).client_config(None).map(Arc::new);
    let tls = tls.map_err(|error| Failure::other(error.to_string()))?;
    let begin = Instant::now();
    let mut majority_since = None;
    let mut reminded = None::<Instant>;
    loop {
        let answers = join_all(others.iter().map(|other| ask(other, first, &tls))).await;
        let waited = majority_since.map_or(Duration::ZERO, |since: Instant| since.elapsed());
        if let Some(found) = judge(&answers, waited) {
            return Ok(found);
        }
        majority_since = is_majority(&answers).then(|| majority_since.unwrap_or_else(Instant::now));
        let silent = others.iter().zip(&answers).filter(|(_, answer)| **answer == Answer::Silent);
        let silent = silent.map(|(other, _)| other.as_str()).collect::<Vec<_>>().join(", ");
        if begin.elapsed() >= time_limit {
            return Err(Failure::unreachable(format!(
                "a new cluster needs a majority of its nodes, and these do not answer: {silent}"
            )));
        }
        if reminded.is_none_or(|at| at.elapsed() >= REMINDER_INTERVAL) {
            reminded = Some(Instant::now());
            tracing::info!("waiting for {silent}: a majority of the nodes must confirm that no cluster exists yet");
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Whether more than half of the nodes agree. The one that asks does.
fn is_majority(answers: &[Answer]) -> bool {
    let agreed = answers.iter().filter(|answer| **answer == Answer::Waits).count() + 1;
    agreed * 2 > answers.len() + 1
}

/// What the answers of one round mean. `waited`: for how long a majority has agreed.
fn judge(answers: &[Answer], waited: Duration) -> Option<Discovery> {
    if answers.contains(&Answer::Serves) {
        return Some(Discovery::Cluster);
    }
    let all = answers.iter().all(|answer| *answer == Answer::Waits);
    (all || (is_majority(answers) && waited >= STRAGGLER_GRACE_PERIOD)).then_some(Discovery::Nothing)
}

async fn ask(other: &str, first: &str, tls: &Arc<ClientConfig>) -> Answer {
    let Ok(waiting) = ServerName::try_from(name(first)) else { return Answer::Silent };
    let (serves, waits) = tokio::join!(
        connector::connect(other, tls::ANY_NODE, tls.clone()),
        connection::dial(other, waiting, tls.clone(), REACH_TIMEOUT, CONNECT_TIMEOUT)
    );
    match (serves, waits) {
        (Ok(_), _) => Answer::Serves,
        (_, Ok(_)) => Answer::Waits,
        _ => Answer::Silent,
    }
}

/// Says that this node has no cluster and waits for the first one, as long as it exists. It must not exist any more when
/// the node opens its log: until then, the node has acknowledged nothing.
pub struct WaitResponder {
    _answering: JoinSet<()>,
}

impl WaitResponder {
    /// Answers on `listener`, which the node needs itself later.
    ///
    /// # Errors
    /// The certificate cannot be made, or the listener cannot be used.
    pub fn for_first(
        first: &str,
        listener: &TcpListener,
        cluster: ClusterId,
        authority: &Authority,
    ) -> Result<Self, Failure> {
        // No node has the id 0, so this certificate is good for nothing else.
        let nobody = Subject { cluster, caller: Caller::Node(0) };
        let key = KeyPair::generate().map_err(broken)?;
        let names: Vec<_> = Host::named(&name(first)).into_iter().collect();
        let chain = authority.issue_http(nobody, &names, &key).map_err(broken)?;
        let chain = tls::certificates("certificate", chain.as_bytes()).map_err(broken)?;
        let key = tls::private_key(key.serialize_pem().as_bytes()).map_err(broken)?;
        let config = ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key).map_err(broken)?;
        let listener = listener.try_clone().and_then(tokio::net::TcpListener::from_std);
        let listener = listener.map_err(|error| Failure::other(format!("cannot listen: {error}")))?;
        let mut answering = JoinSet::new();
        answering.spawn(answer(listener, name(first), Arc::new(config)));
        Ok(Self { _answering: answering })
    }
}

async fn answer(listener: tokio::net::TcpListener, name: String, config: Arc<ServerConfig>) {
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
            handshakes.spawn(async move { drop(timeout(CONNECT_TIMEOUT, agree(tcp, &name, config)).await) });
        }
    }
}

async fn agree(tcp: TcpStream, name: &str, config: Arc<ServerConfig>) -> std::io::Result<()> {
    let asked = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), tcp).await?;
    if asked.client_hello().server_name() != Some(name) {
        return Ok(());
    }
    let mut tls = asked.into_stream(config).await?;
    // The client waits for a first byte, because only that shows that it was accepted.
    tls.write_all(b"no cluster\n").await?;
    tls.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_founded_by_a_majority_that_has_none() {
        use Answer::{Serves, Silent, Waits};
        let later = |answers: &[Answer]| judge(answers, STRAGGLER_GRACE_PERIOD);
        assert_eq!(judge(&[], Duration::ZERO), Some(Discovery::Nothing), "a cluster of one node");
        assert_eq!(judge(&[Waits, Waits], Duration::ZERO), Some(Discovery::Nothing));
        assert_eq!(
            (judge(&[Waits, Silent], Duration::ZERO), later(&[Waits, Silent])),
            (None, Some(Discovery::Nothing))
        );
        for few in [&[Silent, Silent][..], &[Silent], &[Waits, Silent, Silent], &[Waits, Silent, Silent, Silent]] {
            assert_eq!(later(few), None, "{few:?}");
        }
        // One is enough: a cluster exists.
        assert_eq!(later(&[Serves, Waits]), Some(Discovery::Cluster));
        assert_eq!(judge(&[Silent, Silent, Serves, Waits], Duration::ZERO), Some(Discovery::Cluster));
    }

    #[tokio::test]
    async fn a_waiting_node_agrees_to_one_founder_only() {
        hodei_client::install_crypto();
        let cluster = ClusterId(5);
        let authority = Authority::create(cluster).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let tls =
            |authority: &Authority| NodeVerifier::pinned(authority.hash()).client_config(None).map(Arc::new).unwrap();
        let waiting = WaitResponder::for_first("A:1", &listener, cluster, &authority).unwrap();
        assert_eq!(ask(&address, "a:1", &tls(&authority)).await, Answer::Waits);
        assert_eq!(ask(&address, "b:1", &tls(&authority)).await, Answer::Silent);
        let other = Authority::create(cluster).unwrap();
        assert_eq!(ask(&address, "a:1", &tls(&other)).await, Answer::Silent, "a node of other files");
        drop(waiting);
        assert_eq!(ask(&address, "a:1", &tls(&authority)).await, Answer::Silent);
    }
}
