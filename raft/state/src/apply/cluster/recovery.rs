//! Recovery: one member continues alone after all others were permanently lost.

use crate::{
    apply::{Context, Result},
    model::{
        events::Event,
        ids::NodeId,
        job::{Attempt, Job},
        outcome::{Outcome, Refusal},
        registry::{Cluster, SessionRef},
    },
    state::State,
};

/// Number of node ids to skip: the lost members may have issued ids that the survivor does not know.
const SKIPPED_IDS: NodeId = 1_000;

impl State {
    /// Removes all other members, so that their requests are refused if one of them comes back.
    ///
    /// The lost members may have assigned jobs of which the survivor does not know. Those attempts may still run until
    /// their leases expire. So no job is assigned until a full lease has passed ([`State::with_recovery_delay`]), and
    /// two attempts of a job never overlap.
    pub(in crate::apply) fn recover(&mut self, context: Context, survivor: NodeId) -> Result {
        self.remove_lost_members(context, survivor)?;
        self.delay_pending_jobs();
        Ok(Outcome::Done)
    }

    pub(super) fn remove_lost_members(&mut self, context: Context, survivor: NodeId) -> Result<()> {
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

        let lost = self.members().filter(|member| member.id != survivor && member.removed_at.is_none());
        for node in lost.map(|member| member.id).collect::<Vec<_>>() {
            self.remove_node(context, node)?;
        }

        self.skip_missed_runs();
        Ok(())
    }

    fn delay_pending_jobs(&mut self) {
        // Write each pending job back unchanged, because `update_job` applies the recovery delay to it.
        let pending: Vec<Job> = self.pending().cloned().collect();
        for job in pending {
            self.update_job(job);
        }
    }

    /// Whether the attempt was assigned before the newest recovery. The lost members may have acknowledged its result,
    /// in which case its agent has forgotten the attempt.
    pub fn is_from_before_recovery(&self, attempt: &Attempt) -> bool {
        let recovered = self.recovery_timer();
        // An attempt with the same stamp as the recovery came before it, because nothing is assigned for the length of
        // a lease after a recovery.
        recovered.is_some_and(|at| attempt.assigned_at <= at)
    }

    /// Whether the record of this session may have been lost in a recovery, together with the other members. That is
    /// possible if its worker has opened no session since the recovery, and the session is not known to have ended.
    pub fn may_have_lost_session(&self, on: SessionRef) -> bool {
        let Some(recovered_at) = self.recovery_timer() else { return false };
        self.worker(on.worker)
            .is_none_or(|worker| worker.opened_at <= recovered_at && !worker.past_sessions.contains(&on.session))
    }
}
