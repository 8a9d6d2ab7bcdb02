//! A cluster at an older feature level refuses commands that some members could not read.

use crate::{
    failover::slow_elections,
    nodes::{Cluster, soon, submission},
};
use hodei_raft::{NotDone, ProposeError};
use hodei_state::{
    command::{Command, Envelope, NodeHello},
    ids::Caller,
    outcome::Outcome,
    spec::Extras,
};

/// A submission with an image, which needs level 2.
fn with_image(job: u128) -> Envelope {
    let mut envelope = submission(job, 16);
    let Command::SubmitJob(submit) = &mut envelope.command else { unreachable!("a submission") };
    submit.spec.extras = Some(Box::new(Extras { image: Some("debian:12".to_owned()), ..Extras::default() }));
    envelope
}

#[tokio::test]
async fn commands_above_the_feature_level_are_refused_on_every_node() {
    let cluster = Cluster::start_at(1, 3, slow_elections).await;
    let refusal = ProposeError::NotDone(NotDone::FeatureLevel { needed: 2, level: 1 });
    assert!(refusal.to_string().contains("hodei-node cluster upgrade finalize"), "{refusal}");
    for (node, job) in [(1, 1), (2, 2), (3, 3)] {
        assert_eq!(cluster.node(node).propose(with_image(job), soon()).await.unwrap_err(), refusal);
        cluster.submit(node, 10 + job).await;
    }
    let refused = cluster.on_leader(async |leader| {
        let term = leader.status().term;
        match leader.propose_in_term(term, vec![with_image(4).command], soon()).await {
            Err(ProposeError::NotDone(NotDone::LeadershipOver { term })) => Err(term),
            other => Ok(other.unwrap_err()),
        }
    });
    assert_eq!(refused.await, refusal);
    assert_eq!(cluster.read(1).await.state.counts().pending, 3, "only what needs level 1");

    let hello = NodeHello {
        node: 1,
        address: "127.0.0.1:1".to_owned(),
        start_counter: 1,
        version: "0".to_owned(),
        feature_level: 2,
    };
    let caller = Caller::Node(1);
    cluster.propose(1, Envelope { caller, command: Command::NodeHello(hello) }).await;
    let raised = Envelope { caller, command: Command::SetFeatureLevel { level: 2 } };
    assert_eq!(cluster.propose(cluster.leader().await, raised).await.outcome, Outcome::Done);
    // A follower may not have applied the new level yet, so it reads before it refuses a command.
    for (node, job) in [(1, 1), (2, 2), (3, 3)] {
        let reply = cluster.propose(node, with_image(job)).await;
        assert!(matches!(reply.outcome, Outcome::Submitted { .. }), "{:?}", reply.outcome);
    }
    cluster.converged().await;
    cluster.shutdown().await;
}
