//! A follower repeats a command whose answer was lost. That must not undo a later change.

use hodei_raft::{Deduplication, Handle, ProposeError};
use hodei_state::{
    command::{Command, Envelope, SetPriority},
    extensions::Extensions,
    ids::{JobId, RequestId},
    outcome::Outcome,
};

use crate::{
    failover::slow_elections,
    nodes::{ADMIN, Cluster, Flow, soon, until},
};

const JOB: JobId = JobId(1);
/// The answers of the leader, node 1, to the commands that node 2 forwards.
const ANSWERS: Flow = Flow::Answers(2, 1);

fn set_priority(priority: i32) -> Envelope {
    let set = SetPriority { job: JOB, priority, extensions: Extensions::default() };
    Envelope { caller: ADMIN, command: Command::SetPriority(set) }
}

fn priority(node: &Handle) -> i32 {
    node.inspect(|state| state.spec(JOB).unwrap().priority)
}

/// Three nodes and a waiting job. Node 2 has a stream for its commands to the leader.
async fn with_job(level: u32) -> Cluster {
    let cluster = Cluster::start_at(level, 3, slow_elections).await;
    cluster.submit(2, JOB.0).await;
    cluster
}

#[tokio::test]
async fn a_follower_that_lost_the_answer_undoes_no_later_change() {
    let cluster = with_job(hodei_state::FEATURE_LEVEL).await;
    cluster.net.hold([ANSWERS]);

    let first = cluster.node(2).propose(set_priority(1), soon());
    let overwrite = async {
        until("the first change is applied", || priority(cluster.node(1)) == 1).await;
        cluster.propose(1, set_priority(2)).await;
        let overwritten_at = cluster.node(1).status().applied.index;

        // The held answer is lost with its connection.
        cluster.net.cut(2);
        cluster.net.release([ANSWERS]);
        until("the follower has repeated its command", || cluster.node(1).status().applied.index > overwritten_at)
            .await;
    };
    let (first, ()) = tokio::join!(first, overwrite);

    assert_eq!(first.unwrap().outcome, Outcome::Done);
    assert_eq!(priority(cluster.node(1)), 2);
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_request_is_applied_once_across_nodes_and_leaders() {
    let cluster = with_job(hodei_state::FEATURE_LEVEL).await;
    let try_on = async |node| -> Result<Outcome, ProposeError> {
        let request = Deduplication::Request(RequestId(7));
        Ok(cluster.node(node).propose_with(set_priority(1), request, soon()).await?.outcome)
    };

    assert_eq!(try_on(2).await.unwrap(), Outcome::Done);
    cluster.propose(1, set_priority(2)).await;
    cluster.hand_over(3).await;

    assert_eq!(try_on(1).await.unwrap(), Outcome::Done);
    assert_eq!(priority(cluster.node(3)), 2);
    cluster.shutdown().await;
}

#[tokio::test]
async fn an_unfinalized_cluster_stores_no_outcome() {
    let cluster = with_job(7).await;

    let reply = cluster.node(2).propose_with(set_priority(1), Deduplication::Request(RequestId(7)), soon()).await;

    assert_eq!(reply.unwrap().outcome, Outcome::Done);
    assert!(cluster.read(1).await.state.stored_level() <= 7);
    cluster.shutdown().await;
}
