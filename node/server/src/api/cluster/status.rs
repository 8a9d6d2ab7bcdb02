//! The cluster as this node sees it, the removal of members, and the transfer of leadership.

use std::{collections::BTreeMap, time::Duration};

use async_recursion::async_recursion as boxed;
use hodei_common::blocking::Budget;
use hodei_proto::v1::{
    self, MembersRequest, MembersResponse, NodeStatus, RemoveRequest, RemoveResponse, Retention, SetRetentionRequest,
    StatusRequest, StatusResponse, TransferLeaderRequest, TransferLeaderResponse,
};
use hodei_raft::{Election, MembershipError};
use hodei_state::{State, command::Command, ids::NodeId, notification::NOTIFICATIONS_LEVEL, registry::Member};
use tokio::time::{sleep, timeout_at};
use tonic::Status;

use super::Cluster;
use crate::{
    api::{
        Call,
        request::privacy::Findings,
        storage::{holdings, log_census, retention},
    },
    audit, describe,
    doctor::{Severity, even_count_warning, orphaned_providers},
    error,
    members::{
        membership::{blocked_removal, remaining_voters},
        peers::hello,
    },
};

/// How often a change of the membership is checked.
const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Cluster {
    /// The status as this node knows it. This needs no quorum, and the answer says whether there is one. Its only
    /// warnings are the findings of `doctor`.
    #[boxed]
    pub async fn status(&self, call: Call, _: StatusRequest) -> Result<StatusResponse, Status> {
        self.probe_members().await;
        let view = self.handle.view();
        let raft = self.handle.status();
        let nodes = self.nodes(&view.state);
        let cluster = view.state.cluster();
        let leader = self.peers.leader(&raft);

        let Findings(findings) = call.redact(&view.state, Findings(self.parts.doctor.findings()));
        let actionable = findings.iter().filter(|finding| Severity::of(finding) > Severity::Notice);
        let warnings = actionable.map(|finding| finding.message.clone()).collect();

        Ok(StatusResponse {
            cluster_id: cluster.map_or_default(|cluster| cluster.id.to_string()),
            leader,
            term: raft.term,
            applied_index: raft.applied.index,
            nodes,
            answered_by: self.myself.node,
            quorum: leader.is_some(),
            feature_level: view.state.feature_level(),
            state_hash: format!("{:032x}", raft.hash),
            warnings,
            applied: Some(describe::position(raft.applied)),
            committed: Some(describe::position(raft.committed)),
            last_log: Some(describe::position(raft.last_log)),
            upgrade: self.finalizer.pending(),
            rights: view.state.rights().as_str().to_owned(),
            retention: Some(retention::settings(&view.state)),
            can_notify: view.state.feature_level() >= NOTIFICATIONS_LEVEL
                && self.peers.warnings.has_any_notify_command(),
            findings,
            elections: self.handle.elections().into_iter().map(election).collect(),
        })
    }

    /// Changes how long ended jobs are kept.
    pub async fn set_retention(&self, call: Call, request: SetRetentionRequest) -> Result<Retention, Status> {
        retention::configure(&self.handle, call, request).await
    }

    #[boxed]
    pub async fn list_holdings(
        &self,
        call: Call,
        _: v1::ListHoldingsRequest,
    ) -> Result<v1::ListHoldingsResponse, Status> {
        let state = call.view(&self.handle, false).await?.state;
        let over_share = self.peers.warnings.over_share(self.myself.node);
        Budget::Report.run(move || holdings::list(&state, call, &over_share)).await.map_err(error::unavailable)
    }

    /// Lists the members.
    ///
    /// # Errors
    /// No quorum, unless `stale`.
    pub async fn members(&self, call: Call, request: MembersRequest) -> Result<MembersResponse, Status> {
        let view = call.view(&self.handle, request.stale).await?;
        self.probe_members().await;
        Ok(MembersResponse { nodes: self.nodes(&view.state), position: Some(describe::position(view.position)) })
    }

    /// Probes the recently seen members. Otherwise, a member that has just died would be shown as healthy, or as the
    /// leader.
    pub(super) async fn probe_members(&self) {
        let applied = self.handle.status().applied.index;
        hello::refresh_liveness(&self.peers, &self.myself, applied).await;
    }

    /// The members that are not removed, as this node sees them.
    fn nodes(&self, state: &State) -> Vec<NodeStatus> {
        let raft = self.handle.status();
        let members = state.members().filter(|member| member.removed_at.is_none());

        let mut agents = BTreeMap::<NodeId, u32>::new();
        for gateway in state.known_workers().filter_map(|worker| worker.gateway) {
            *agents.entry(gateway).or_default() += 1;
        }

        let node = |member: &Member| NodeStatus {
            agents: agents.get(&member.id).copied().unwrap_or(0),
            ..self.node(member, raft.voters.contains(&member.id), raft.applied.index)
        };
        members.map(node).collect()
    }

    fn node(&self, member: &Member, voter: bool, applied: u64) -> NodeStatus {
        let own = member.id == self.myself.node;
        let seen = self.peers.last_contact(member.id);
        let version = seen.as_ref().map_or(&member.version, |seen| &seen.version);
        let has_full_disk =
            self.peers.warnings.shortages_with_code(self.myself.node, "disk_full").contains_key(&member.id);

        NodeStatus {
            id: member.id,
            address: self.address(member),
            role: if voter { "voter" } else { "learner" }.to_owned(),
            healthy: self.peers.is_healthy(member.id) && !has_full_disk,
            applied_index: if own { applied } else { seen.as_ref().map_or(0, |seen| seen.applied_index) },
            version: if own { env!("CARGO_PKG_VERSION").to_owned() } else { version.clone() },
            heard_ms_ago: if own {
                Some(0)
            } else {
                seen.map(|seen| u64::try_from(seen.at.elapsed().as_millis()).unwrap_or(u64::MAX))
            },
            ..NodeStatus::default()
        }
    }

    /// A member's latest known address. A `Hello` announces a new address before it is committed.
    fn address(&self, member: &Member) -> String {
        if member.id == self.myself.node {
            return self.myself.address();
        }
        self.peers.book().borrow().address(member.id).unwrap_or(&member.address).to_owned()
    }

    /// Removes a member permanently, and waits until the `membership` loop has taken it out of Raft. Until then its
    /// vote may be needed, and the administrator will probably stop the node as soon as this returns.
    ///
    /// # Errors
    /// The other voters would have no majority; the node has the only copy of a log or bundle; a refusal; no quorum.
    pub async fn remove(&self, call: Call, request: RemoveRequest) -> Result<RemoveResponse, Status> {
        let node = request.node_id;
        let permit = timeout_at(call.deadline, self.removal.acquire())
            .await
            .map_err(|_| membership_error(MembershipError::InProgress))?;

        let state = call.view(&self.handle, false).await?.state;
        self.check_remaining_majority(call, &state, node).await?;
        if !request.lose_logs && state.is_member(node) {
            timeout_at(call.deadline, self.check_sole_copies(&state, node))
                .await
                .map_err(|_| log_census::timed_out())??;
        }
        drop(state);

        let (_, position) = self.commit(call, Command::RemoveNode { node }).await?;
        drop(permit);

        timeout_at(call.deadline, self.wait_until_out_of_raft(node)).await.map_err(|_| {
            error::outcome_unknown(self.blocked_removal().unwrap_or_else(|| {
                format!("node {node} is removed, but still has a vote: keep it running, and repeat this command")
            }))
        })?;
        Ok(RemoveResponse { warnings: self.removal_warnings(node), position: Some(position) })
    }

    /// Checks that the voters keep a healthy majority without `node`. The leader checks this too, but only after the
    /// node's identity has been revoked.
    async fn check_remaining_majority(&self, call: Call, state: &State, node: NodeId) -> Result<(), Status> {
        let mut voters = remaining_voters(state, &self.handle.status());
        let is_voter = state.is_member(node) && voters.remove(&node);
        // `apply` itself refuses to remove the last member.
        let has_other_members = state.members().any(|other| other.id != node && other.removed_at.is_none());
        if !is_voter || !has_other_members {
            return Ok(());
        }

        let is_unhealthy = |voter: &NodeId| self.peers.warnings.unhealthy(self.myself.node, *voter).is_some();
        let unhealthy = voters.iter().copied().filter(is_unhealthy).collect();
        let checked = timeout_at(call.deadline, self.handle.require_majority_of(voters, unhealthy)).await;
        checked.map_err(|_| error::no_quorum("the remaining voters have not answered"))?.map_err(membership_error)?;
        Ok(())
    }

    fn removal_warnings(&self, node: NodeId) -> Vec<String> {
        let mut warnings = vec![format!(
            "node {node} has the cluster's CA key: delete its data directory, because anyone who reads it gains full access"
        )];
        let left = self.handle.view().state.members().filter(|member| member.removed_at.is_none()).count();
        if left > 0 && left % 2 == 0 {
            warnings.push(even_count_warning("members", left));
        }
        warnings.extend(orphaned_providers(&self.handle.view().state).into_iter().map(|finding| finding.message));
        warnings
    }

    fn blocked_removal(&self) -> Option<String> {
        blocked_removal(&self.handle.view().state, &self.handle.status(), |node| self.peers.is_alive(node))
    }

    /// Waits until `node` has left Raft's configuration. If `node` is this node, waits only until the change has begun,
    /// because a removed node does not learn of the change's completion.
    async fn wait_until_out_of_raft(&self, node: NodeId) {
        loop {
            let now = self.handle.status();
            if !now.has_member(node) && (!now.is_membership_changing || node == self.myself.node) {
                return;
            }
            sleep(MEMBERSHIP_POLL_INTERVAL).await;
        }
    }

    /// Returns once another node leads. Any node can answer this request.
    ///
    /// # Errors
    /// The wanted node is not a voter, no quorum, or no new leader in time.
    pub async fn transfer_leader(
        &self,
        call: Call,
        request: TransferLeaderRequest,
    ) -> Result<TransferLeaderResponse, Status> {
        let to = Some(request.to).filter(|&to| to != 0);

        // Confirm the leader first, or this node could act on a deposed one.
        call.view(&self.handle, false).await?;
        if let Some(to) = to
            && !self.handle.status().voters.contains(&to)
        {
            return Err(error::not_found(error::code::UNKNOWN_NODE, format!("node {to} is not a voter")));
        }

        audit::record_object(|| to.map(|to| format!("node/{to}")));
        let transferred = timeout_at(call.deadline, self.handle.transfer_leader(to)).await;
        let leadership = transferred
            .map_err(|_| error::outcome_unknown("no other leader is known yet"))?
            .map_err(membership_error)?;
        Ok(TransferLeaderResponse { leader: leadership.leader, term: leadership.term })
    }
}

fn election(Election { term, leader, seen_at }: Election) -> v1::Election {
    v1::Election { term, leader, at_ms: seen_at.0.cast_signed() }
}

fn membership_error(error: MembershipError) -> Status {
    match error {
        MembershipError::NoQuorum(reason) => error::no_quorum(reason),
        MembershipError::NotLeader { .. } => error::no_quorum(error),
        MembershipError::InProgress | MembershipError::Stopped => error::unavailable(error.to_string()),
        MembershipError::Refused(reason) => error::failed_precondition(reason),
        MembershipError::OtherElected { .. } => error::unintended_effect(error.to_string()),
        MembershipError::Unknown(reason) => error::outcome_unknown(reason),
    }
}
