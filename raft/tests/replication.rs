//! Three replicas: writes and reads on each, forwarding, failover, no quorum, membership.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crate::{
    failover::slow_elections,
    nodes::{self, Cluster, Flow, soon, submission, until},
    timing,
};
use hodei_raft::{Config, Handle, MembershipError, NotDone, ProposeError, ReadError};
use hodei_state::{ids::JobId, outcome::Outcome};
use tokio::time::Instant;

fn as_is(_: &mut Config) {}

/// Node 1 notices silent followers as usual, and no stall makes them replace it.
fn node_1_stays_leader(config: &mut Config) {
    if config.node_id != 1 {
        slow_elections(config);
    }
}

#[tokio::test]
async fn a_single_node_takes_commands() {
    let cluster = Cluster::start(1, slow_elections).await;
    let reply = cluster.submit(1, 1).await;
    let view = cluster.read(1).await;
    assert!(view.position >= reply.position);
    assert!(view.state.job(JobId(1)).is_some());
    cluster.shutdown().await;
}

#[tokio::test]
async fn every_node_accepts_writes_and_reads_all_writes() {
    let cluster = Cluster::start(3, slow_elections).await;
    for id in 1..=3 {
        cluster.submit(id, u128::from(id)).await;
        for reader in 1..=3 {
            let view = cluster.read(reader).await;
            assert!(view.state.job(JobId(u128::from(id))).is_some(), "written on {id}, read on {reader}");
        }
    }
    // A repeated submission returns the same job.
    let again = cluster.submit(2, 1).await;
    assert_eq!(again.outcome, Outcome::Submitted { job: JobId(1), existing: true });
    cluster.converged().await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn concurrent_callers_get_their_own_outcomes() {
    // After an election, a command may be sent again and find its job.
    let cluster = Cluster::start(3, slow_elections).await;
    let mut asked = tokio::task::JoinSet::new();
    for job in 1..=600u128 {
        let handle = cluster.node(1 + (job % 3) as u64).clone();
        asked.spawn(async move { (job, handle.propose(submission(job, 16), soon()).await.unwrap()) });
    }
    while let Some(answered) = asked.join_next().await {
        let (job, reply) = answered.unwrap();
        assert_eq!(reply.outcome, Outcome::Submitted { job: JobId(job), existing: false });
    }
    assert_eq!(cluster.read(2).await.state.counts().pending, 600);
    cluster.converged().await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn no_acknowledged_write_is_lost_with_the_leader() {
    let mut cluster = Cluster::start(3, as_is).await;
    let old = cluster.leader().await;
    let survivor = cluster.follower().await;
    let handle = cluster.node(survivor).clone();
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let writer = tokio::spawn(async move {
        let mut job = 0;
        while !*stopped.borrow() {
            job += 1;
            handle.propose(submission(job, 16), soon()).await.unwrap();
        }
        job
    });
    until("some writes", || cluster.node(survivor).view().state.counts().pending > 20).await;
    cluster.stop(old).await;
    let new = cluster.leader().await;
    assert_ne!(new, old);
    let before = cluster.node(new).view().state.counts().pending;
    until("writes under the new leader", || cluster.node(new).view().state.counts().pending > before + 20).await;
    stop.send_replace(true);
    let last = writer.await.unwrap();
    let view = cluster.read(survivor).await;
    for job in 1..=last {
        assert!(view.state.job(JobId(job)).is_some(), "job {job} was acknowledged");
    }
    // The old leader comes back and follows.
    cluster.run(old).await;
    cluster.read(old).await;
    cluster.submit(old, 1_000_000).await;
    cluster.converged().await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn without_a_majority_the_answer_comes_within_the_deadline() {
    let mut cluster = Cluster::start(3, node_1_stays_leader).await;
    let leader = cluster.leader().await;
    for id in 1..=3 {
        if id != leader {
            cluster.stop(id).await;
        }
    }
    let handle = cluster.node(leader).clone();
    until("the leader notices", || !handle.status().quorum).await;
    let begun = Instant::now();
    let deadline = begun + Duration::from_millis(400);
    let error = handle.propose(submission(1, 16), deadline).await.unwrap_err();
    assert!(matches!(error, ProposeError::NotDone(NotDone::NoQuorum(_))), "{error:?}");
    assert!(error.to_string().starts_with("no quorum"), "{error}");
    let error = handle.read(deadline).await.unwrap_err();
    assert!(matches!(error, ReadError::NoQuorum(_)), "{error:?}");
    assert!(error.to_string().starts_with("no quorum"), "{error}");
    assert!(begun.elapsed() < nodes::OPERATION_TIMEOUT);
    timing::within("two refusals without a majority", begun.elapsed(), Duration::from_secs(2));
    let error = handle.add_learner(4).await.unwrap_err();
    assert!(matches!(error, MembershipError::NoQuorum(_)), "{error:?}");
    cluster.shutdown().await;
}

/// Submits one job after the other, each with a short deadline. Returns the jobs that were certainly not submitted, and
/// the number of jobs with an unknown outcome.
async fn submit_until(over: Arc<AtomicBool>, handle: Handle, first: u128) -> (Vec<u128>, usize) {
    let (mut refused, mut unknown) = (Vec::new(), 0);
    for job in first.. {
        if over.load(Ordering::Relaxed) {
            break;
        }
        match handle.propose(submission(job, 16), Instant::now() + Duration::from_millis(300)).await {
            Ok(_) => {}
            Err(ProposeError::NotDone(_)) => refused.push(job),
            Err(ProposeError::Unknown(_)) => unknown += 1,
        }
    }
    (refused, unknown)
}

#[tokio::test]
async fn commands_refused_without_a_majority_never_take_effect() {
    let mut cluster = Cluster::start(3, node_1_stays_leader).await;
    let leader = cluster.leader().await;
    let handle = cluster.node(leader).clone();
    let over = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> =
        (1..=8).map(|one| tokio::spawn(submit_until(over.clone(), handle.clone(), one * 1_000_000))).collect();
    let others: Vec<_> = (1..=3).filter(|id| *id != leader).collect();
    for id in &others {
        cluster.stop(*id).await;
    }
    until("the leader notices", || !handle.status().quorum).await;
    over.store(true, Ordering::Relaxed);
    let (mut refused, mut unknown) = (Vec::new(), 0);
    for client in clients {
        let (of_one, unknown_to_one) = client.await.unwrap();
        refused.extend(of_one);
        unknown += unknown_to_one;
    }
    for id in others {
        cluster.run(id).await;
    }
    cluster.submit(cluster.leader().await, 1).await;
    let state = cluster.read(leader).await.state;
    let done: Vec<_> = refused.into_iter().filter(|job| state.job(JobId(*job)).is_some()).collect();
    assert!(done.is_empty(), "refused, but submitted: {done:?}");
    assert!(unknown > 0, "some were under way when the majority went");
    cluster.shutdown().await;
}

#[tokio::test]
async fn an_unreachable_follower_returns_without_an_election() {
    let mut cluster = Cluster::start(3, as_is).await;
    for round in 1.. {
        let stood_still = Arc::new(AtomicBool::new(false));
        let watch = tokio::spawn(notice_stalls(stood_still.clone()));
        let (leader, deaf) = (cluster.leader().await, cluster.follower().await);
        let term = cluster.node(leader).status().term;
        cluster.stop(deaf).await;
        cluster.net.set_reachable(deaf, false);
        cluster.run(deaf).await;
        // For several election time-outs, the follower hears nobody and asks all nodes for votes. The test can only
        // wait to see that nobody is elected.
        tokio::time::sleep(Duration::from_secs(3)).await;
        cluster.net.set_reachable(deaf, true);
        cluster.submit(leader, round).await;
        cluster.converged().await;
        let terms: Vec<_> = cluster.nodes.values().map(|node| node.handle.status().term).collect();
        watch.abort();
        if terms == [term; 3] {
            break;
        }
        // If the machine stalled, the nodes may have elected another leader for that reason.
        let excused = stood_still.load(Ordering::Relaxed) && round < 4;
        assert!(excused, "its leader had to go: {terms:?} after {term}");
    }
    cluster.shutdown().await;
}

/// Sets `stood_still` if the machine or its disk stalls for a large part of an election time-out.
async fn notice_stalls(stood_still: Arc<AtomicBool>) {
    let dir = tempfile::tempdir().unwrap();
    let file = Arc::new(std::fs::File::create(dir.path().join("probe")).unwrap());
    loop {
        let begun = Instant::now();
        tokio::time::sleep(Duration::from_millis(50)).await;
        let probe = file.clone();
        tokio::task::spawn_blocking(move || probe.sync_all()).await.unwrap().unwrap();
        if begun.elapsed() > Duration::from_millis(250) {
            stood_still.store(true, Ordering::Relaxed);
        }
    }
}

fn node_1_waits_for_answers(config: &mut Config) {
    if config.node_id == 1 {
        config.timing.election_max = Duration::from_secs(10);
    }
}

#[tokio::test]
async fn answers_to_earlier_requests_do_not_confirm_the_leader_for_a_read() {
    let cluster = Cluster::start(3, node_1_waits_for_answers).await;
    cluster.hand_over(1).await;
    let old = cluster.node(1).clone();
    cluster.converged().await;
    let last = old.status().last_log.index;

    // Both followers append an entry. Their answers are delayed.
    cluster.net.hold([2, 3].map(|to| Flow::Answers(1, to)));
    let write = tokio::spawn({
        let old = old.clone();
        async move { old.propose(submission(1, 16), soon()).await }
    });
    until("both followers have it", || [2, 3].iter().all(|id| cluster.node(*id).status().last_log.index > last)).await;

    // All other traffic of node 1 is delayed, too. One of the followers is elected, and node 1 does not learn of that.
    let others = [Flow::Requests(1, 2), Flow::Requests(1, 3), Flow::Requests(2, 1), Flow::Requests(3, 1)];
    cluster.net.hold(others);
    let term = old.status().term;
    until("another one leads", || [2, 3].iter().any(|id| cluster.node(*id).status().term > term)).await;
    let new = cluster.leader().await;
    assert_ne!(new, 1);
    cluster.submit(new, 2).await;

    // A read begins on node 1. Then the delayed answers arrive one by one. The first one commits the entry, and node 1
    // tells the other follower.
    let mut read = tokio::spawn({
        let old = old.clone();
        async move { old.read(soon()).await }
    });
    let settled = || tokio::time::sleep(Duration::from_millis(200));
    settled().await;
    cluster.net.release([Flow::Answers(1, 2)]);
    until("it has committed the entry", || old.status().applied.index > last).await;
    settled().await;
    cluster.net.release([Flow::Answers(1, 3)]);
    // The test can only wait to see that the read does not return.
    let early = tokio::time::timeout(Duration::from_millis(500), &mut read).await;
    assert!(
        early.is_err(),
        "read from a leader that was replaced: {:?}",
        early.map(|view| view.unwrap().unwrap().position)
    );
    assert_eq!(old.status().leader, Some(1));

    cluster.net.release(others);
    let view = read.await.unwrap().unwrap();
    assert!(view.state.job(JobId(2)).is_some(), "it was acknowledged before the read");
    write.await.unwrap().unwrap();
    cluster.converged().await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_node_without_a_leader_reports_no_quorum() {
    let mut cluster = Cluster::start(3, as_is).await;
    let leader = cluster.leader().await;
    let lonely = cluster.follower().await;
    // The leader stops last. Otherwise the other two could elect one of them while it stops.
    for id in [6 - leader - lonely, leader] {
        cluster.stop(id).await;
    }
    let handle = cluster.node(lonely).clone();
    let error = handle.propose(submission(1, 16), Instant::now() + Duration::from_secs(2)).await.unwrap_err();
    assert!(matches!(error, ProposeError::NotDone(_)), "{error:?}");
    assert!(error.to_string().starts_with("no quorum"), "{error}");
    cluster.shutdown().await;
}

#[tokio::test]
async fn leadership_is_handed_over_from_any_node() {
    let cluster = Cluster::start(3, slow_elections).await;
    let old = cluster.leader().await;
    let to = cluster.follower().await;
    let asked = 6 - old - to;
    cluster.converged().await;
    let led = cluster.node(asked).transfer_leader(Some(to)).await.unwrap();
    assert_eq!(led.leader, to);
    cluster.submit(old, 1).await;
    // Without a named successor, on the leader itself.
    let from = cluster.leader().await;
    let led = cluster.node(from).transfer_leader(None).await.unwrap();
    assert_ne!(led.leader, from);
    until("it is known everywhere", || cluster.node(asked).leader() == Some(led.leader)).await;
    cluster.submit(to, 2).await;
    cluster.converged().await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn leadership_is_not_handed_over_to_a_silent_node() {
    let mut cluster = Cluster::start(3, node_1_stays_leader).await;
    let (old, dead) = (cluster.leader().await, cluster.follower().await);
    cluster.stop(dead).await;
    let asked = 6 - old - dead;
    let heard = || {
        let peers = cluster.nodes.values().flat_map(|node| node.handle.status().peers);
        peers.into_iter().find(|peer| peer.node == dead).and_then(|peer| peer.since_last_response)
    };
    until("it is silent", || heard().is_some_and(|silent| silent > Duration::from_secs(2))).await;
    for node in [old, asked] {
        let refusal = cluster.node(node).transfer_leader(Some(dead)).await.unwrap_err().to_string();
        assert!(refusal.starts_with(&format!("node {dead} has not answered")), "{refusal}");
    }
    let from = cluster.leader().await;
    let led = cluster.node(from).transfer_leader(None).await.unwrap();
    assert_eq!(led.leader, old + asked - from);
    cluster.submit(old, 1).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn commands_of_one_term_are_not_done_in_another() {
    let cluster = Cluster::start(3, slow_elections).await;
    let old = cluster.leader().await;
    let term = cluster.node(old).status().term;
    let stale = term - 1;
    let command = submission(1, 16).command;
    let error = cluster.node(old).propose_in_term(stale, vec![command.clone()], soon()).await.unwrap_err();
    assert_eq!(error, ProposeError::NotDone(NotDone::LeadershipOver { term: stale }));
    let follower = cluster.follower().await;
    let error = cluster.node(follower).propose_in_term(term, vec![command], soon()).await.unwrap_err();
    assert_eq!(error, ProposeError::NotDone(NotDone::LeadershipOver { term }));
    assert_eq!(cluster.read(follower).await.state.counts().pending, 0);
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_learner_becomes_a_voter_and_is_removed() {
    let mut cluster = Cluster::start(3, slow_elections).await;
    cluster.run(4).await;
    cluster.on_leader(async |leader| leader.add_learner(4).await).await;
    cluster.caught_up(4).await;
    assert_eq!(cluster.node(cluster.leader().await).status().learners, vec![4]);
    cluster.submit(4, 1).await;
    cluster.on_leader(async |leader| leader.promote([4]).await).await;
    assert_eq!(cluster.node(cluster.leader().await).status().voters, vec![1, 2, 3, 4]);
    cluster.on_leader(async |leader| leader.remove_member(4).await).await;
    assert_eq!(cluster.node(cluster.leader().await).status().voters, vec![1, 2, 3]);
    cluster.stop(4).await;
    // A leader cannot remove itself. It hands leadership over, and the next leader removes it.
    let leader = cluster.leader().await;
    cluster.node(leader).remove_member(leader).await.unwrap_err();
    let new = cluster.leader().await;
    assert_ne!(new, leader);
    cluster.node(new).remove_member(leader).await.unwrap();
    assert_eq!(cluster.node(new).status().voters.len(), 2);
    cluster.submit(new, 2).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn no_change_begins_unless_a_majority_of_the_new_voters_answers() {
    let mut cluster = Cluster::start(3, slow_elections).await;
    cluster.run(4).await;
    cluster.on_leader(async |leader| leader.add_learner(4).await).await;
    cluster.caught_up(4).await;
    cluster.stop(3).await;
    cluster.stop(4).await;
    for change in ["remove", "promote", "swap"] {
        let refusal = cluster.on_leader(async |leader| {
            let follower = 3 - leader.node_id();
            let changed = match change {
                "remove" => leader.remove_member(follower).await,
                "promote" => leader.promote([4]).await,
                _ => leader.replace_voter(follower, 4).await,
            };
            match changed.unwrap_err() {
                error @ MembershipError::NotLeader { .. } => Err(error),
                error => Ok(error.to_string()),
            }
        });
        let refusal = refusal.await;
        assert!(refusal.contains("would have no majority"), "{change}: {refusal}");
    }
    cluster.submit(1, 1).await;
    cluster.on_leader(async |leader| leader.remove_member(3).await).await;
    assert_eq!(cluster.node(cluster.leader().await).status().voters, [1, 2]);
    cluster.shutdown().await;
}

/// A change of several voters has two steps. If the leader dies between them, the next leader must be able to take the
/// second one.
#[tokio::test]
async fn the_next_leader_finishes_a_membership_change() {
    let mut cluster = Cluster::start(3, as_is).await;
    for node in [4, 5] {
        cluster.run(node).await;
        cluster.on_leader(async |leader| leader.add_learner(node).await).await;
        cluster.caught_up(node).await;
    }

    // The first step takes effect on the leader as soon as it is appended. The second step waits for a majority.
    let first_step = async |leader: &Handle| {
        let mut change = leader.promote([4, 5]);
        while !leader.status().voters.contains(&4) {
            if let std::task::Poll::Ready(ended) = futures::poll!(&mut change) {
                return Err(ended.expect_err("the change is dropped before its second step"));
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    };
    cluster.on_leader(first_step).await;
    // A step that only the leader has would die with it.
    until("all have the first step", || cluster.nodes.values().all(|node| node.handle.status().voters.contains(&4)))
        .await;
    let dead = cluster.leader().await;
    cluster.stop(dead).await;
    until("the first step is committed", || cluster.nodes.values().all(|node| node.handle.status().is_joint_committed))
        .await;
    let status = cluster.on_leader(async |leader| leader.leave_joint_config().await.map(|()| leader.status())).await;
    assert!(!status.is_joint_committed && status.voters == [1, 2, 3, 4, 5], "{status:?}");
    until("all of it", || cluster.nodes.values().all(|node| !node.handle.status().is_membership_changing)).await;
    cluster.on_leader(async |leader| leader.remove_member(dead).await).await;
    cluster.submit(cluster.leader().await, 1).await;
    cluster.shutdown().await;
}
