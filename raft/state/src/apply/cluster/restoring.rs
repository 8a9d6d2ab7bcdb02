//! Turns the state of a backup into that of a new cluster with one new node.
//!
//! This is not a command: the state changes before any node runs. No node knows what happened after the backup. So ids
//! that the lost nodes may have issued are skipped, and no job runs a second time until a user releases it.

use crate::apply::Context;
use crate::command::{Command, Envelope, ReplaceNode};
use crate::model::{
    ids::{Caller, ClusterId, JobId, Millis, NodeId, UserId},
    job::Job,
    outcome::{Outcome, Refusal},
    registry::{Cluster, Identity, Member},
    schedule::Schedule,
};
use crate::state::State;

/// From this feature level on, jobs can be held.
const HOLD_LEVEL: u32 = 2;

impl State {
    /// Makes `replace.node` the only member, under a new id and with the key of the restoring machine.
    ///
    /// - `index` is a log index that no lost node can have written.
    /// - `at` is the current time, and `taken_at` the time of the backup.
    /// - `admin` and the hash of its `key` are a new administrator, because the keys of the others may be lost too.
    ///
    /// All unfinished jobs are held, because they may have run since the backup. Running attempts continue, and the
    /// hold takes effect if their job needs another attempt.
    pub fn restore(
        &mut self,
        index: u64,
        at: Millis,
        taken_at: Millis,
        replace: &ReplaceNode,
        (admin, key): (UserId, [u8; 32]),
    ) -> Outcome {
        let Some(cluster) = self.cluster().cloned() else { return Outcome::Refused(Refusal::WrongClusterState) };

        // Skip one node id per second of the backup's age, so that two restores of it never issue the same id.
        let skipped = at.0.saturating_sub(taken_at.0) / 1_000;
        self.put_cluster(Cluster {
            next_node_id: cluster.next_node_id.saturating_add(skipped),
            feature_level: cluster.feature_level.max(HOLD_LEVEL),
            ..cluster
        });

        // Remove all other members as in a recovery, then replace the remaining member by this machine.
        let caller = Caller::Node(replace.node);
        self.events.begin(index);
        self.advance(at);
        if let Err(refusal) = self.remove_lost_members(Context { index, offset: 0, caller }, replace.node) {
            return Outcome::Refused(refusal);
        }

        let command = Command::ReplaceNode(replace.clone());
        let replaced = self.apply(index, 1, at, &Envelope { caller, command });
        if let Outcome::Enrolled { issued, .. } = replaced {
            self.unlink_replacement(replace.node);
            self.put_identity(Identity::new(Caller::Admin(admin), key, self.stamp()));

            // A hold also delays its job. In this order, each job is written once.
            self.hold_all(issued, |_| true);
            self.delay_pending_jobs();
        }
        replaced
    }

    /// Turns the state into a separate cluster that cannot act for the original: it has no providers, pools or secrets,
    /// and its schedules are paused by `admin`.
    pub fn become_copy(&mut self, id: ClusterId, admin: UserId) {
        let Some(cluster) = self.cluster().cloned() else { return };
        self.put_cluster(Cluster { id, ..cluster });
        self.delete_cas();

        for name in self.pools().map(|pool| pool.name.clone()).collect::<Vec<_>>() {
            self.delete_pool(&name);
        }
        for name in self.providers().map(|provider| provider.name.clone()).collect::<Vec<_>>() {
            self.delete_provider(&name);
        }
        let provisioned =
            self.provisioned_workers.iter().map(|(id, provisioned)| (provisioned.gone_at.unwrap_or_default(), *id));
        for (gone_at, worker) in provisioned.collect::<Vec<_>>() {
            self.indexes.deleted_workers.remove(&(gone_at, worker));
            self.provisioned_workers.remove(&worker, &mut self.dirty);
            self.set_gpu_claim(worker, None);
        }
        self.rebuild_meters();

        for (secret, name) in self.secrets().map(|secret| (secret.id, secret.name.clone())).collect::<Vec<_>>() {
            self.put_secret_users(&name, None);
            self.delete_secret(secret);
        }
        self.forget_secrets_keys();
        for key in self.api_keys().map(|key| key.id).collect::<Vec<_>>() {
            self.delete_api_key(key);
        }

        for schedule in self.schedules().cloned().collect::<Vec<_>>() {
            self.write_schedule(Schedule { paused: schedule.paused.or(Some(Caller::Admin(admin))), ..schedule });
        }
    }

    /// Removes the link from the lost member to the new node that replaces it. The new node has neither the lost
    /// member's job logs nor its local engines, such as Docker, so requests for those must not be redirected to it.
    fn unlink_replacement(&mut self, lost: NodeId) {
        let Some(lost) = self.member(lost).cloned() else { return };
        if let Some(new) = lost.replaced_by.and_then(|id| self.member(id)).cloned() {
            self.put_member(Member { replaces: None, ..new });
        }
        self.put_member(Member { replaced_by: None, ..lost });
    }

    /// The jobs that wait because the cluster was restored from a backup, oldest first.
    pub fn held_since_restore(&self) -> impl Iterator<Item = &Job> {
        self.indexes.restored.iter().filter_map(|position| self.submitted_at_position(*position))
    }

    /// Whether a job may have run after the backup from which the cluster was restored, and was not released since.
    pub fn may_have_run_since_backup(&self, id: JobId) -> bool {
        let Some(restored_at) = self.cluster().and_then(|cluster| cluster.recovered_at) else { return false };
        let was_open = self.job(id).is_some_and(|job| job.finished_at.is_none_or(|end| end > restored_at));
        let hold = self.job_options(self.array_or_job(id)).and_then(|options| options.hold);
        was_open && hold.is_some_and(|hold| hold.since <= restored_at)
    }

    /// The number of jobs that are held since the restore. Reads no rows.
    pub fn count_held_since_restore(&self) -> usize {
        self.indexes.restored.len()
    }
}
