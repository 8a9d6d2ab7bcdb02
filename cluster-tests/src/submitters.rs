//! A small workload for tests that only check that no acknowledged job is lost.

use std::time::Duration;

use tokio::task::JoinHandle;
use uuid::Uuid;

use crate::{
    Cluster, check,
    client::shell,
    context::{NodeEndpoint, RunContext, Witnesses},
    history::{Capacity, History, Kind, Members, Note, Run},
    wait,
    workload::jobs,
};

/// The pause between two submissions of a client. A node that is down refuses requests at once, and clients must not
/// retry in a busy loop.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// Clients that submit one job after the other, with the history of their requests.
#[derive(Debug)]
pub struct Submitters {
    context: RunContext,
    tasks: Vec<JoinHandle<()>>,
}

impl Submitters {
    /// Starts `count` clients, spread over the nodes.
    pub fn start(cluster: &Cluster, count: usize) -> Self {
        let context = RunContext::new(0, cluster.admin(), Witnesses::default(), Capacity::default());
        let requires = ["set", "order"].map(str::to_owned).to_vec();
        let run = Run { scenario: "submissions".to_owned(), requires, ..Run::default() };
        context.history().note(0, "", Note::Run(run));

        let endpoints = (0..cluster.nodes.len()).map(|node| endpoint(cluster, node)).cycle();
        let tasks = endpoints.take(count).map(|endpoint| tokio::spawn(submit(context.clone(), endpoint))).collect();
        Self { context, tasks }
    }

    /// Waits until `more` further submissions are acknowledged.
    pub async fn wait_for(&self, more: usize) {
        let before = self.acknowledged();
        wait::until_true("submissions are acknowledged", Duration::from_secs(30), || async {
            self.acknowledged() >= before + more
        })
        .await;
    }

    /// How many submissions were acknowledged so far.
    pub fn acknowledged(&self) -> usize {
        self.history().keys("submit", Kind::Ok).len()
    }

    /// The history of the requests and answers.
    pub fn history(&self) -> &History {
        self.context.history()
    }

    /// Stops the clients, and waits until their outstanding requests have completed.
    ///
    /// # Panics
    /// If a client panicked.
    pub async fn stop(self) -> RunContext {
        self.context.quieten();
        for task in self.tasks {
            task.await.expect("a client does not panic");
        }
        self.context
    }
}

/// The endpoint of a node. Its index stands in for its Raft id, which does not matter in these tests.
fn endpoint(cluster: &Cluster, node: usize) -> NodeEndpoint {
    NodeEndpoint { id: Some(node as u64), address: cluster.nodes[node].address, starts: 0 }
}

async fn submit(context: RunContext, endpoint: NodeEndpoint) {
    let (proc, _) = context.process();
    while !context.is_quiet() {
        let id = Uuid::now_v7().to_string();
        let _ = jobs::queue(&context, proc, endpoint, &id, None, shell("true", &[]), ("true", None)).await;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Asks every running node for its list of jobs, and checks the history: each acknowledged job is in each list exactly
/// once, and no refused job is.
///
/// # Panics
/// If the history is not valid. It is then written to the cluster's directory.
pub async fn check_submissions(cluster: &Cluster, context: &RunContext) {
    let (auditor, _) = context.process();
    let nodes: Vec<_> = cluster.running().into_iter().map(|node| node as u64).collect();
    context.history().note(auditor, "", Note::Cluster(Members { nodes }));

    for node in cluster.running() {
        let endpoint = endpoint(cluster, node);
        let lists = || async { jobs::list(context, auditor, endpoint).await.is_ok() };
        wait::until_true("a node lists its jobs", Duration::from_secs(30), lists).await;
    }

    if let Err(reports) = check::require_valid(context.history().evidence()) {
        let file = cluster.dir().join("history.jsonl");
        context.history().write(&file).expect("the cluster's directory is writable");
        panic!("{reports}\n{}", file.display());
    }
}
