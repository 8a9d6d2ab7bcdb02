//! Checks the renewal of an agent's certificate over real TLS: which answers the agent accepts, and which files it has
//! afterwards.

use std::{
    fs,
    sync::Arc,
    time::{Duration, Instant},
};

use hodei_agent::{
    link::{
        identity::Identity,
        renewal::{IssueTime, Renewal},
        tls,
    },
    store::data_dir::DataDir,
};
use hodei_common::{pem::generate_key, request};
use tokio::{sync::watch, time::timeout};

use crate::{
    fake::WAIT_TIMEOUT,
    nodes::{Ca, Node, good_node},
    timing,
};

const WORKER: &str = "w-7";
/// How long a test watches a renewal that cannot succeed.
const FAILURE_WATCH_TIME: Duration = Duration::from_secs(3);

struct Agent {
    ca: Arc<Ca>,
    dir: Arc<DataDir>,
    _root: tempfile::TempDir,
}

impl Agent {
    /// An agent with a certificate that is `age` days old.
    fn new(age: i64) -> Self {
        let (ca, root, key) = (Ca::new(), tempfile::tempdir().unwrap(), generate_key().unwrap());
        let dir = Arc::new(DataDir::open(&root.path().join("agent")).unwrap());
        fs::create_dir(dir.pki()).unwrap();
        let certificate = ca.issue(&request::create(&key).unwrap(), WORKER, age);
        for (name, text) in [("ca.pem", ca.issuer.pem()), ("cert.pem", certificate), ("key.pem", key.serialize_pem())] {
            fs::write(dir.pki().join(name), text).unwrap();
        }
        Self { ca, dir, _root: root }
    }

    async fn node(&self, renews: Option<(&str, i64)>) -> Node {
        let node = good_node(&self.ca).await;
        *node.enroller.renews.lock() = renews.map(|(worker, age)| (worker.to_owned(), age));
        node
    }

    fn identity(&self) -> Identity {
        Identity::load(&self.dir.pki()).unwrap().unwrap()
    }

    /// Runs the renewal until the agent has a certificate that need not be renewed, for `limit` at most.
    async fn renew(&self, nodes: &[&Node], limit: Duration) {
        let identity = self.identity();
        let (renewed, mut config) = watch::channel(tls::client_config(identity.clone()).unwrap());
        let servers = nodes.iter().map(|node| node.address.clone()).collect();
        let removed = watch::channel(Vec::new()).1;
        let renewal = Renewal::new(self.dir.clone(), servers, &identity, removed, renewed, IssueTime::default());
        let good = async {
            while config.changed().await.is_ok() {
                if !self.is_due() {
                    return;
                }
            }
        };
        tokio::select! {
            _ = timeout(limit, good) => {}
            () = renewal.run() => unreachable!(),
        }
    }

    fn is_due(&self) -> bool {
        self.identity().certificate.validity.needs_renewal(time::OffsetDateTime::now_utc().unix_timestamp())
    }
}

#[tokio::test]
async fn a_renewal_asks_all_nodes_until_one_returns_a_valid_certificate() {
    let agent = Agent::new(400);
    let (old, wrong) = (agent.node(None).await, agent.node(Some(("w-8", 0))).await);
    let (ahead, good) = (agent.node(Some((WORKER, -30))).await, agent.node(Some((WORKER, 0))).await);
    let before = agent.identity().certificate;
    let begun = Instant::now();
    agent.renew(&[&old, &wrong, &ahead, &good], WAIT_TIMEOUT).await;
    // The first round begins at once, and a second one would come after ten seconds.
    timing::within("a renewal", begun.elapsed(), Duration::from_secs(9));
    let after = agent.identity().certificate;
    assert_eq!((&after.uri, after.key), (&before.uri, before.key));
    assert!(!agent.is_due(), "{after:?}");
}

#[tokio::test]
async fn a_failed_renewal_keeps_the_old_certificate() {
    let agent = Agent::new(400);
    let (old, wrong) = (agent.node(None).await, agent.node(Some(("w-8", 0))).await);
    let before = agent.identity().certificate;
    agent.renew(&[&old, &wrong], FAILURE_WATCH_TIME).await;
    assert_eq!(agent.identity().certificate, before);
    tls::connect(&old.address, tls::client_config(agent.identity()).unwrap()).await.unwrap();
}

/// The agent writes `ca.pem` before `cert.pem`. If it is killed in between, its old certificate must still work.
#[tokio::test]
async fn an_old_certificate_works_with_new_authorities() {
    let agent = Agent::new(400);
    let node = agent.node(None).await;
    let bundle = format!("{}{}", Ca::new().issuer.pem(), agent.ca.issuer.pem());
    fs::write(agent.dir.pki().join("ca.pem"), bundle).unwrap();
    tls::connect(&node.address, tls::client_config(agent.identity()).unwrap()).await.unwrap();
}
