//! Recovery: one member continues alone after all others were lost for good.

use super::{Context, Result};
use crate::model::{
    events::Event,
    ids::{Millis, NodeId},
    job::{Attempt, Job},
    outcome::{Outcome, Refusal},
    registry::{Cluster, SessionRef},
};
use crate::state::State;

/// Number of node ids to skip: the lost members may have issued ids that the survivor does not know.
const SKIPPED_IDS: NodeId = 1_000;

impl State {
    /// Removes all other members, so that their requests are refused if one of them comes back.
    ///
    /// The lost members may have assigned jobs of which the survivor does not know. Those attempts may still run until
    /// their leases expire. No job is therefore assigned before a full lease has passed ([`State::held_back`]), so that
    /// two attempts of a job never overlap.
    pub(super) fn recover(&mut self, context: Context, survivor: NodeId) -> Result {
        let cluster = self.cluster().ok_or(Refusal::WrongClusterState)?.clone();
        if self.member(survivor).is_none_or(|member| member.removed_at.is_some()) {
            return Err(Refusal::UnknownNode { node: survivor });
        }
        self.put_cluster(Cluster {
            recovered_at: Some(self.stamp()),
            next_node_id: cluster.next_node_id.saturating_add(SKIPPED_IDS),
            ..cluster
        });
        self.emit(&Event::ClusterRecovered { survivor });
        let gone = |id: NodeId, removed: Option<Millis>| id != survivor && removed.is_none();
        let lost: Vec<NodeId> =
            self.members().filter(|member| gone(member.id, member.removed_at)).map(|member| member.id).collect();
        for node in lost {
            self.remove_node(context, node)?;
        }
        self.forget_missed_runs();
        let pending: Vec<Job> = self.pending().cloned().collect();
        pending.into_iter().for_each(|job| self.update_job(job));
        Ok(Outcome::Done)
    }

    /// Whether the attempt was assigned before the newest recovery. The lost members may have known its end, and then
    /// its agent has forgotten it.
    #[must_use]
    pub fn is_from_before_recovery(&self, attempt: &Attempt) -> bool {
        let recovered = self.recovery_timer();
        // Nothing is assigned for the length of a lease after a recovery.
        recovered.is_some_and(|at| attempt.assigned_at <= at)
    }

    /// Whether only the lost members may have known this session: its worker has opened none since the newest recovery, and the
    /// state does not know that it is over.
    #[must_use]
    pub fn may_have_lost(&self, on: SessionRef) -> bool {
        let Some(recovered_at) = self.recovery_timer() else { return false };
        self.worker(on.worker)
            .is_none_or(|worker| worker.opened_at <= recovered_at && !worker.past_sessions.contains(&on.session))
    }
}
