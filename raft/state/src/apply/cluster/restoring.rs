//! Turns the state of a backup into that of a new cluster with one new node.
//!
//! This is not a command: the state changes before any node runs. No node knows what happened after the backup. So ids
//! that the lost nodes may have issued are skipped, and no job runs a second time until a user releases it.

use crate::apply::{Context, queue::holding::needs_own_hold};
use crate::command::{Command, Envelope, ReplaceNode};
use crate::model::{
    ids::{Caller, ClusterId, JobId, Millis, NodeId, UserId},
    job::Job,
    outcome::{Outcome, Refusal},
    pipeline::{Hold, JobOptions},
    registry::{Cluster, Identity, Member},
    schedule::Schedule,
};
use crate::state::{State, index::position, payload_digests, rows::RowKey};

/// From this feature level on, jobs can be held.
const HOLD_LEVEL: u32 = 2;

/// The parameters for restoring a backup.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// When the backup was taken.
    pub taken_at: Millis,
    /// The new node, and the member that it replaces.
    pub replace: ReplaceNode,
    /// The administrator who restores the backup, and the hash of their key. The keys of the others may be lost too.
    pub admin: (UserId, [u8; 32]),
    /// A new cluster id, if the restored cluster is a copy of the original and does not replace it.
    pub copy: Option<ClusterId>,
}

/// The rows of a restored cluster, to be stored for its first node.
#[derive(Debug)]
pub struct RestoredRows {
    /// The id of the only member.
    pub node: NodeId,
    /// Its indexes are out of date, so nothing but its rows may be read.
    state: State,
}

impl RestoredRows {
    pub fn rows(&self) -> impl Iterator<Item = (RowKey, Vec<u8>)> + '_ {
        self.state.rows()
    }

    pub fn hash(&self) -> u128 {
        self.state.hash()
    }

    pub fn payload_digests(&self) -> impl Iterator<Item = [u8; 32]> + '_ {
        payload_digests(&self.state)
    }
}

impl State {
    /// Makes `replace.node` the only member, under a new id and with the key of the restoring machine. `index` is a log
    /// index that no lost node can have written, and `at` is the current time.
    ///
    /// All unfinished jobs are held, because they may have run since the backup. Running attempts continue, and the
    /// hold takes effect if their job needs another attempt.
    ///
    /// # Errors
    /// If the state has no cluster, or rejects the new node.
    pub fn restore(mut self, index: u64, at: Millis, options: &RestoreOptions) -> Result<RestoredRows, Refusal> {
        let RestoreOptions { taken_at, ref replace, admin: (admin, key), copy } = *options;
        let cluster = self.cluster().cloned().ok_or(Refusal::WrongClusterState)?;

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
        self.remove_lost_members(Context { index, offset: 0, caller }, replace.node)?;

        let command = Command::ReplaceNode(replace.clone());
        let node = match self.apply(index, 1, at, &Envelope { caller, command }) {
            Outcome::Enrolled { issued: Caller::Node(node), .. } => node,
            Outcome::Refused(refusal) => return Err(refusal),
            _ => return Err(Refusal::WrongClusterState),
        };
        self.unlink_replacement(replace.node);
        self.put_identity(Identity::new(Caller::Admin(admin), key, self.stamp()));

        if let Some(id) = copy {
            self.become_copy(id, admin);
        }
        Ok(self.hold_and_delay_jobs(node))
    }

    /// Writes the rows that [`State::hold_all`] and a recovery would write. The node builds its own
    /// indexes from them, so updating the indexes here would only double the time.
    fn hold_and_delay_jobs(mut self, node: NodeId) -> RestoredRows {
        let hold = Hold { by: Caller::Node(node), since: self.stamp(), never_queued: false };
        let open = self.jobs.iter().zip(self.specs.iter()).filter(|((_, job), _)| !job.state.is_terminal());
        let delays: Vec<_> =
            open.map(|((id, job), (_, spec))| (*id, self.with_recovery_delay(job.clone(), &spec).not_before)).collect();

        for (id, not_before) in delays {
            let Some(job) = self.job(id) else { continue };
            let job = Job { not_before, ..job.clone() };
            let options = self.options_or_default(id);
            if needs_own_hold(&options) {
                let options = self.with_deadline(&job, JobOptions { hold: Some(hold), ..options });
                self.job_options.set(id, options);
                self.jobs.set(id, job);
            } else if self.indexes.pending.contains(&position(&job)) {
                self.jobs.set(id, job);
            }
        }
        RestoredRows { node, state: self }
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
