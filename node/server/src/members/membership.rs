//! Reconciles the Raft membership with the members in the state. Only the leader does this.
//!
//! Members enroll and leave by commands, which change the state. This loop then changes the membership, one step at a
//! time: a member that Raft does not know becomes a learner, a learner that has caught up becomes a voter, and a
//! removed member leaves. A leader that is removed hands its leadership over first, and its successor removes it. The
//! loop derives each step from the state and the membership, so a new leader continues where the old one stopped.
//!
//! Two voters survive no failure, so a new cluster must not have two for longer than needed. If the number of voters is
//! odd, two learners are therefore promoted in one change. The first learner to catch up briefly waits for a second.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use hodei_raft::{Handle, Leadership, MembershipError, Status, Topic};
use hodei_state::{
    State,
    command::{Command, Envelope, RetireNode},
    extensions::Extensions,
    ids::{Caller, NodeId},
    outcome::Outcome,
    registry::Member,
};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::members::peers::Peers;

/// A learner counts as caught up if it lacks at most this many entries.
const MAX_LAG: u64 = 128;
/// A node that has not answered the leader for this long counts as down. Such a learner is not promoted, because it
/// would enlarge the quorum without being able to vote.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(1);
/// The first feature level that has the `RetireNode` command.
const RETIRE_LEVEL: u32 = 3;
const RETIRE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a caught-up learner waits for a second learner, so that both are promoted together and the number of voters
/// stays odd.
const PAIRING_TIMEOUT: Duration = Duration::from_secs(5);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MembershipStep {
    Remove(NodeId),
    /// Promote a learner that has caught up, and optionally a second one in the same change.
    Promote(NodeId, Option<NodeId>),
    /// Make a learner that has caught up a voter, in place of the member that it replaces.
    Swap {
        /// The node that stops voting.
        old: NodeId,
        /// The node that votes instead.
        new: NodeId,
    },
    /// Remove `old` from the state: that node has lost its disk and has joined again as the learner `new`.
    Retire {
        old: NodeId,
        new: NodeId,
    },
    Add(NodeId),
    /// Leave the joint configuration that an earlier leader has entered.
    Finish,
    /// Wait for a membership change in progress, or for a learner to catch up.
    Wait,
    /// Wait for a second learner, so that both become voters at once.
    WaitForPair,
    /// The membership matches the state.
    Idle,
}

/// Changes the membership when needed, until `stop`.
pub async fn run(handle: Handle, peers: Arc<Peers>, stop: CancellationToken) {
    stop.run_until_cancelled(reconcile(&handle, &peers)).await;
}

/// Takes one [`MembershipStep`] after another whenever this node leads. Returns when the replica stops.
async fn reconcile(handle: &Handle, peers: &Peers) {
    let mut leadership = handle.leadership();
    let mut members = handle.subscribe(Topic::Members);
    // When a learner began to wait for a second one.
    let mut pairing_since: Option<Instant> = None;

    loop {
        if leadership.wait_for(|role| matches!(role, Leadership::Leading { .. })).await.is_err() {
            return;
        }

        members.borrow_and_update();
        let state = handle.view().state;
        let raft = handle.status();
        // Raft connects to a new member as soon as it is added, so its address must be known first.
        peers.sync_addresses(&state, &raft);

        let may_wait_for_pair = pairing_since.is_none_or(|since| since.elapsed() < PAIRING_TIMEOUT);
        let step = next_step(&state, &raft, may_wait_for_pair);
        let delay = match step {
            MembershipStep::Idle => {
                pairing_since = None;
                tokio::select! {
                    changed = members.changed() => if changed.is_err() { return },
                    changed = leadership.changed() => if changed.is_err() { return },
                }
                continue;
            }
            MembershipStep::Wait => CATCH_UP_POLL_INTERVAL,
            MembershipStep::WaitForPair => {
                pairing_since.get_or_insert_with(Instant::now);
                CATCH_UP_POLL_INTERVAL
            }
            step => match apply_step(handle, step).await {
                Ok(()) => {
                    if matches!(step, MembershipStep::Promote(..)) {
                        pairing_since = None;
                    }
                    continue;
                }
                Err(error) => {
                    tracing::info!(?step, why = error, "membership change failed; retrying");
                    RETRY_DELAY
                }
            },
        };
        sleep(delay).await;
    }
}

async fn apply_step(handle: &Handle, step: MembershipStep) -> Result<(), String> {
    let describe = |error: MembershipError| error.to_string();
    match step {
        MembershipStep::Add(node) => handle.add_learner(node).await.map_err(describe)?,
        MembershipStep::Promote(node, other) => {
            handle.promote([node].into_iter().chain(other)).await.map_err(describe)?;
        }
        MembershipStep::Swap { old, new } => handle.replace_voter(old, new).await.map_err(describe)?,
        MembershipStep::Finish => handle.leave_joint_config().await.map_err(describe)?,
        MembershipStep::Remove(node) => handle.remove_member(node).await.map_err(describe)?,
        MembershipStep::Retire { old, new } => {
            let retire = RetireNode { node: old, new_id: new, extensions: Extensions::default() };
            let envelope = Envelope { caller: Caller::Node(handle.node_id()), command: Command::RetireNode(retire) };
            let reply =
                handle.propose(envelope, handle.deadline(RETIRE_TIMEOUT)).await.map_err(|error| error.to_string())?;
            if let Outcome::Refused(refusal) = reply.outcome {
                return Err(refusal.to_string());
            }
        }
        MembershipStep::Wait | MembershipStep::WaitForPair | MembershipStep::Idle => return Ok(()),
    }

    tracing::info!(?step, "changed the membership");
    Ok(())
}

/// Decides the next change of the membership.
///
/// Removals come first, so that a removed member does not vote on later changes. The exception is a member that has
/// lost its data and rejoined under a new id. Its old id stays a voter until it can be swapped for the new id, so that
/// the quorum does not grow. The old id casts no votes meanwhile, because it has forgotten what it had acknowledged.
fn next_step(state: &State, raft: &Status, may_wait_for_pair: bool) -> MembershipStep {
    if raft.is_membership_changing {
        // This leader awaits both phases of its own joint-consensus changes. So an unfinished change was begun by an
        // earlier leader, and must be completed first.
        return if raft.is_joint_committed { MembershipStep::Finish } else { MembershipStep::Wait };
    }

    // Of several removed members, the silent ones leave first, because the quorum may need the live ones for that.
    let leaving = state.members().filter(|member| must_leave(state, raft, member));
    if let Some(member) = leaving.min_by_key(|member| is_alive(raft, member.id)) {
        return MembershipStep::Remove(member.id);
    }

    let members: Vec<_> = state.members().filter(|member| member.removed_at.is_none()).collect();
    if let Some(new) = members.iter().find(|member| !raft.has_member(member.id)) {
        return MembershipStep::Add(new.id);
    }
    let learners: Vec<_> = members.iter().filter(|member| raft.learners.contains(&member.id)).collect();
    if learners.is_empty() {
        return MembershipStep::Idle;
    }

    // Collect the learners that can be promoted. A learner that takes an old member's place gets a step of its own.
    let mut ready = Vec::new();
    for learner in learners.iter().filter(|learner| caught_up(raft, learner.id)) {
        if state.feature_level() >= RETIRE_LEVEL
            && let Some(old) = state.predecessor_at_address(learner.id)
        {
            // The learner answers at the address of `old`, so `old` has either lost its disk or moved. If it is still
            // alive, it has moved and will announce its new address in a moment.
            if is_alive(raft, old.id) {
                continue;
            }
            return MembershipStep::Retire { old: old.id, new: learner.id };
        }
        if let Some((old, _)) = learner.replaces.filter(|(old, _)| raft.voters.contains(old)) {
            return MembershipStep::Swap { old, new: learner.id };
        }
        ready.push(learner.id);
    }

    // Keep the number of voters odd if possible.
    let has_odd_voters = raft.voters.len() % 2 == 1;
    match ready[..] {
        [] => MembershipStep::Wait,
        [one, other, ..] if has_odd_voters => MembershipStep::Promote(one, Some(other)),
        [_] if has_odd_voters && may_wait_for_pair && learners.len() > 1 => MembershipStep::WaitForPair,
        [one, ..] => MembershipStep::Promote(one, None),
    }
}

/// Whether a removed member must now leave Raft. A replaced voter stays until its replacement can vote.
fn must_leave(state: &State, raft: &Status, member: &Member) -> bool {
    let replacement = member.replaced_by.and_then(|replacement| state.member(replacement));
    let awaits_replacement = replacement
        .is_some_and(|replacement| replacement.removed_at.is_none() && !raft.voters.contains(&replacement.id));
    member.removed_at.is_some()
        && raft.has_member(member.id)
        && !(raft.voters.contains(&member.id) && awaits_replacement)
}

/// The voters that will be left once the members that the state has removed have also left Raft's membership.
pub fn remaining_voters(state: &State, raft: &Status) -> BTreeSet<NodeId> {
    let leaves = |voter: NodeId| state.member(voter).is_some_and(|member| must_leave(state, raft, member));
    raft.voters.iter().copied().filter(|voter| !leaves(*voter)).collect()
}

/// Advice for the operator if a removed voter cannot leave, because the others have no majority without it.
pub fn blocked_removal(state: &State, raft: &Status, answers: impl Fn(NodeId) -> bool) -> Option<String> {
    let remaining = remaining_voters(state, raft);
    let needed = raft.voters.iter().find(|voter| !remaining.contains(voter))?;
    let silent: Vec<_> = remaining.iter().filter(|voter| !answers(**voter)).collect();
    let first = silent.first().filter(|_| silent.len() * 2 >= remaining.len())?;

    Some(format!(
        "node {needed} is removed, but still has a vote that the majority needs: keep it running, and start or remove node {first}"
    ))
}

fn caught_up(raft: &Status, learner: NodeId) -> bool {
    raft.peers.iter().find(|peer| peer.node == learner).is_some_and(|peer| {
        peer.matched_index + MAX_LAG >= raft.last_log.index
            && peer.matched_index > 0
            && peer.since_last_response.is_none_or(|heard| heard <= LIVENESS_TIMEOUT + raft.slack)
    })
}

/// Whether a node is this leader, or has recently answered it.
fn is_alive(raft: &Status, node: NodeId) -> bool {
    let peer = raft.peers.iter().find(|peer| peer.node == node);
    node == raft.node_id
        || peer.and_then(|peer| peer.since_last_response).is_some_and(|heard| heard <= LIVENESS_TIMEOUT + raft.slack)
}

#[cfg(test)]
mod tests {
    use hodei_raft::{PeerStatus, Position};
    use hodei_state::{
        command::{CreateToken, Init, ReplaceNode, UseToken},
        ids::{ClusterId, Millis, Role, TokenId, UserId},
    };

    use super::*;

    const ADMIN: UserId = UserId(9);

    fn apply(state: &mut State, index: u64, caller: Caller, command: Command) {
        let outcome = state.apply(index, 0, Millis(1_000), &Envelope { caller, command });
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    }

    /// Node 1 founded it, nodes 2 … `nodes` have enrolled.
    fn cluster(nodes: u8) -> State {
        cluster_of(RETIRE_LEVEL, nodes)
    }

    fn cluster_of(feature_level: u32, nodes: u8) -> State {
        let mut state = State::new();
        let init = Init {
            cluster: ClusterId(1),
            ca: vec![1],
            address: "n1:1".into(),
            key: [1; 32],
            version: "1".into(),
            feature_level,
            admin: (ADMIN, [200; 32]),
        };
        apply(&mut state, 1, Caller::Node(1), Command::Init(init));
        let token = CreateToken { token: TokenId(5), role: Role::Node, secret: [7; 32], ttl_ms: 1000, uses: 100 };
        apply(&mut state, 2, Caller::Admin(ADMIN), Command::CreateToken(token));
        for node in 2..=nodes {
            join(&mut state, node, &format!("n{node}:1"));
        }
        state
    }

    fn join(state: &mut State, node: u8, address: &str) {
        let used = UseToken {
            secret: [7; 32],
            role: Role::Node,
            nonce: [node; 16],
            key: [node; 32],
            id: 0,
            address: address.into(),
            version: "1".into(),
            feature_level: RETIRE_LEVEL,
        };
        apply(state, 2 + u64::from(node), Caller::Node(1), Command::UseToken(used));
    }

    fn raft(voters: &[NodeId], learners: &[NodeId], matched: u64, heard: Duration) -> Status {
        let peer = |node: &NodeId| PeerStatus { node: *node, matched_index: matched, since_last_response: Some(heard) };
        Status {
            node_id: 1,
            leader: Some(1),
            term: 1,
            applied: Position { term: 1, index: 1000 },
            committed: Position { term: 1, index: 1000 },
            last_log: Position { term: 1, index: 1000 },
            stored_index: 0,
            snapshot_index: 0,
            purged_index: 0,
            voters: voters.to_vec(),
            learners: learners.to_vec(),
            is_membership_changing: false,
            is_joint_committed: false,
            unhealthy: None,
            slack: Duration::ZERO,
            quorum: true,
            peers: voters.iter().chain(learners).filter(|node| **node != 1).map(peer).collect(),
            hash: 0,
        }
    }

    const NO_SILENCE: Duration = Duration::ZERO;

    fn step(state: &State, raft: &Status) -> MembershipStep {
        next_step(state, raft, true)
    }

    #[test]
    fn members_listen_first_and_vote_once_they_have_caught_up() {
        let state = cluster(3);
        assert_eq!(step(&state, &raft(&[1], &[], 0, NO_SILENCE)), MembershipStep::Add(2));
        assert_eq!(step(&state, &raft(&[1], &[2], 0, NO_SILENCE)), MembershipStep::Add(3));
        assert_eq!(step(&state, &raft(&[1], &[2, 3], 10, NO_SILENCE)), MembershipStep::Wait);
        assert_eq!(step(&state, &raft(&[1], &[2, 3], 950, Duration::from_secs(5))), MembershipStep::Wait);
        assert_eq!(step(&state, &raft(&[1], &[2, 3], 950, NO_SILENCE)), MembershipStep::Promote(2, Some(3)));
        assert_eq!(step(&state, &raft(&[1, 2], &[3], 950, NO_SILENCE)), MembershipStep::Promote(3, None));
        assert_eq!(step(&state, &raft(&[1, 2, 3], &[], 950, NO_SILENCE)), MembershipStep::Idle);
    }

    #[test]
    fn a_new_cluster_does_not_stay_at_two_voters() {
        let state = cluster(3);
        let mut one_ready = raft(&[1], &[2, 3], 950, NO_SILENCE);
        one_ready.peers.iter_mut().filter(|peer| peer.node == 3).for_each(|peer| peer.matched_index = 0);
        assert_eq!(
            step(&state, &raft(&[1], &[2], 950, NO_SILENCE)),
            MembershipStep::Add(3),
            "it cannot catch up before"
        );
        assert_eq!(step(&state, &one_ready), MembershipStep::WaitForPair);
        assert_eq!(next_step(&state, &one_ready, false), MembershipStep::Promote(2, None), "node 3 may never come");
        assert_eq!(
            step(&cluster(2), &raft(&[1], &[2], 950, NO_SILENCE)),
            MembershipStep::Promote(2, None),
            "nobody else is expected"
        );
    }

    #[test]
    fn removed_members_leave_before_anything_else() {
        let mut state = cluster(3);
        apply(&mut state, 50, Caller::Admin(ADMIN), Command::RemoveNode { node: 1 });
        assert_eq!(step(&state, &raft(&[1, 2], &[3], 950, NO_SILENCE)), MembershipStep::Remove(1));
        assert_eq!(step(&state, &raft(&[2], &[3], 950, NO_SILENCE)), MembershipStep::Promote(3, None));
        assert_eq!(step(&state, &raft(&[2, 3], &[], 950, NO_SILENCE)), MembershipStep::Idle);
    }

    #[test]
    fn a_silent_member_leaves_before_one_that_the_majority_needs() {
        let mut state = cluster(3);
        apply(&mut state, 50, Caller::Admin(ADMIN), Command::RemoveNode { node: 2 });
        let mut raft = raft(&[1, 2, 3], &[], 950, NO_SILENCE);
        assert_eq!(remaining_voters(&state, &raft), [1, 3].into());
        assert_eq!(blocked_removal(&state, &raft, |_| true), None);
        let advice = blocked_removal(&state, &raft, |node| node != 3).unwrap();
        assert!(advice.starts_with("node 2 is removed") && advice.ends_with("remove node 3"), "{advice}");
        raft.peers[1].since_last_response = Some(Duration::from_secs(5));
        apply(&mut state, 51, Caller::Admin(ADMIN), Command::RemoveNode { node: 3 });
        assert_eq!(step(&state, &raft), MembershipStep::Remove(3));
    }

    #[test]
    fn who_was_replaced_stays_until_its_replacement_can_vote() {
        let mut state = cluster(3);
        let replace = ReplaceNode {
            node: 2,
            nonce: [1; 16],
            key: [42; 32],
            address: "n2:1".into(),
            version: "1".into(),
            feature_level: RETIRE_LEVEL,
        };
        apply(&mut state, 50, Caller::Node(2), Command::ReplaceNode(replace));
        assert_eq!(step(&state, &raft(&[1, 2, 3], &[], 950, NO_SILENCE)), MembershipStep::Add(4));
        assert_eq!(step(&state, &raft(&[1, 2, 3], &[4], 10, NO_SILENCE)), MembershipStep::Wait);
        assert_eq!(step(&state, &raft(&[1, 2, 3], &[4], 950, NO_SILENCE)), MembershipStep::Swap { old: 2, new: 4 });
        assert_eq!(step(&state, &raft(&[1, 3, 4], &[], 950, NO_SILENCE)), MembershipStep::Idle);
        // Where the replacement is removed before, both go.
        apply(&mut state, 51, Caller::Admin(ADMIN), Command::RemoveNode { node: 4 });
        assert_eq!(step(&state, &raft(&[1, 2, 3], &[4], 950, NO_SILENCE)), MembershipStep::Remove(2));
        assert_eq!(step(&state, &raft(&[1, 3], &[4], 950, NO_SILENCE)), MembershipStep::Remove(4));
    }

    #[test]
    fn a_node_that_lost_its_disk_takes_the_place_of_its_old_self() {
        let mut state = cluster(3);
        join(&mut state, 4, "n3:1");
        let silent = |raft: Status| {
            let peers = raft.peers.iter().map(|peer| PeerStatus {
                since_last_response: peer.since_last_response.filter(|_| peer.node != 3),
                ..peer.clone()
            });
            Status { peers: peers.collect(), ..raft }
        };
        assert_eq!(step(&state, &silent(raft(&[1, 2, 3], &[], 950, NO_SILENCE))), MembershipStep::Add(4));
        assert_eq!(
            step(&state, &silent(raft(&[1, 2, 3], &[4], 10, NO_SILENCE))),
            MembershipStep::Wait,
            "nobody has reached it there"
        );
        let caught_up = silent(raft(&[1, 2, 3], &[4], 950, NO_SILENCE));
        assert_eq!(step(&state, &caught_up), MembershipStep::Retire { old: 3, new: 4 });
        assert_eq!(
            step(&state, &raft(&[1, 2, 3], &[4], 950, NO_SILENCE)),
            MembershipStep::Wait,
            "node 3 lives, and has moved"
        );
        let led_by_3 = Status { node_id: 3, ..caught_up.clone() };
        assert_eq!(step(&state, &led_by_3), MembershipStep::Wait, "a leader is not its own old self");
        // The release of level 2 does not know the command.
        let mut older = cluster_of(2, 3);
        join(&mut older, 4, "n3:1");
        assert_eq!(step(&older, &caught_up), MembershipStep::Promote(4, None));
        let retire = RetireNode { node: 3, new_id: 4, extensions: Extensions::default() };
        apply(&mut state, 50, Caller::Node(1), Command::RetireNode(retire));
        assert_eq!(step(&state, &caught_up), MembershipStep::Remove(3));
        assert_eq!(step(&state, &raft(&[1, 2], &[4], 950, NO_SILENCE)), MembershipStep::Promote(4, None));
        assert_eq!(step(&state, &raft(&[1, 2, 4], &[], 950, NO_SILENCE)), MembershipStep::Idle);
    }

    #[test]
    fn one_change_at_a_time() {
        let changing = Status { is_membership_changing: true, ..raft(&[1], &[], 0, NO_SILENCE) };
        assert_eq!(step(&cluster(2), &changing), MembershipStep::Wait);
        let half_changed = Status { is_joint_committed: true, ..changing };
        assert_eq!(step(&cluster(2), &half_changed), MembershipStep::Finish, "nobody else will");
    }
}
