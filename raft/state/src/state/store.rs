//! All writes of `apply` to the tables. Each function also updates the indexes. The functions are private to the crate;
//! other crates change the state through [`State::apply`].

use super::{
    State,
    index::{Change, is_listed_alike},
    rows::Meta,
    workers::providers::counts_against_image,
};
use crate::format::extensions::Extensions;
use crate::model::{
    dependencies::PipelineProgress,
    events::Event,
    footprint::with_services,
    ids::{AttemptRef, Caller, JobId, KeyId, Millis, PipelineId, SecretId, TokenId, WorkerId},
    job::{Attempt, AttemptUsage, Job, JobState, LogPart},
    key::ApiKey,
    limit::groups_of,
    pipeline::{JobOptions, Pipeline},
    provider::{Pool, Provider, ProvisionedWorker, name_key},
    registry::{Cluster, Identity, Member, Token, TokenUse, Tombstone, Worker},
    secret::{MAX_USES, PART_BYTES, Secret, SecretPart, SecretUse},
    spec::JobSpec,
    start_time::DEFERRED,
};

/// Maximum number of expired tombstones deleted per command. Jobs that were removed together have tombstones that
/// expire together, and deleting them all at once would stall a command.
const TOMBSTONES_PER_COMMAND: usize = 64;
/// Maximum number of token rows deleted per command. A single token may have 10,000 rows, one for each use.
const TOKEN_ROWS_PER_COMMAND: usize = 64;
/// Maximum number of API keys deleted per command.
const KEYS_PER_COMMAND: usize = 64;
/// Maximum number of removed workers deleted per command.
const WORKERS_PER_COMMAND: usize = 64;
/// The maximum stamp. Later stamps are clamped to it, so that the stamp never reaches [`DEFERRED`].
const LAST_STAMP: Millis = Millis(DEFERRED.0 - 1);

impl State {
    /// Advances the stamp, which never goes back, and does the housekeeping that is due by then.
    pub(crate) fn advance(&mut self, at: Millis) {
        let at = at.min(LAST_STAMP);
        if at > self.stamp() || self.meta.get(&()).is_none() {
            let stamp = at.max(self.stamp());
            self.advance_usage(stamp);
            let meta = self.meta.get(&()).cloned().unwrap_or_default();
            self.meta.put((), Meta { stamp, ..meta }, &mut self.dirty);
        }

        let stamp = self.stamp();
        self.end_backoffs(stamp);
        self.delete_expired_rows(stamp);
        self.delete_expired_workers(stamp);
        self.delete_expired_outcomes(stamp);
    }

    /// Returns the jobs whose backoff has ended to the queue.
    fn end_backoffs(&mut self, stamp: Millis) {
        while let Some(&(until, position)) = self.indexes.backoff.get_min().filter(|(until, _)| *until <= stamp) {
            let job =
                self.submitted_at_position(position).expect("the backoff index contains only existing jobs").clone();
            let spec = self.specs.get(&job.id).expect("every job has a spec");
            self.indexes.end_backoff(until, &job, &spec, self.job_options.get(&job.id));
        }
    }

    /// Deletes a batch of the tombstones, tokens and API keys whose retention has ended.
    fn delete_expired_rows(&mut self, stamp: Millis) {
        for _ in 0..TOMBSTONES_PER_COMMAND {
            match self.indexes.tombstones.get_min() {
                Some(&(until, job)) if until <= stamp => self.remove_tombstone(job),
                _ => break,
            }
        }

        for _ in 0..TOKEN_ROWS_PER_COMMAND {
            match self.indexes.token_deletions.get_min() {
                Some(&(at, token)) if at <= stamp => self.delete_token_row(token),
                _ => break,
            }
        }

        for _ in 0..KEYS_PER_COMMAND {
            match self.indexes.key_deletions.get_min() {
                Some(&(at, key)) if at <= stamp => self.delete_api_key(key),
                _ => break,
            }
        }
    }

    /// Deletes a batch of the removed workers whose retention has ended, or that exceed [`Worker::MAX_REMOVED`].
    fn delete_expired_workers(&mut self, stamp: Millis) {
        for _ in 0..WORKERS_PER_COMMAND {
            let removed = &self.indexes.removed_workers;
            let too_many = removed.len() > Worker::MAX_REMOVED;
            match removed.get_min().copied() {
                Some((since, worker)) if too_many || since.plus(Worker::RETENTION_MS) <= stamp => {
                    self.delete_worker(worker);
                }
                _ => break,
            }
        }

        for _ in 0..WORKERS_PER_COMMAND {
            match self.indexes.deleted_workers.get_min().copied() {
                Some((at, worker)) if at.plus(ProvisionedWorker::RETENTION_MS) <= stamp => {
                    self.delete_provisioned_worker(at, worker);
                }
                _ => break,
            }
        }
    }

    /// Records an event in the entry that is being applied.
    pub(crate) fn emit(&mut self, event: &Event) {
        if self.is_suppressed(event) {
            return;
        }
        let stamp = self.stamp();
        if let Some(dropped) = self.events.append(event, stamp, &mut self.dirty) {
            self.meta.put((), Meta { stamp, dropped }, &mut self.dirty);
        }
    }

    pub(crate) fn put_usage(&mut self, job: JobId, attempt: u32, usage: AttemptUsage) {
        self.attempt_usage.put((job, attempt), usage, &mut self.dirty);
    }

    pub(crate) fn put_cluster(&mut self, cluster: Cluster) {
        self.begin_known_past(cluster.feature_level);
        self.indexes.groups.set_feature_level(cluster.feature_level);
        self.cluster.put((), cluster, &mut self.dirty);
        self.begin_usage();
    }

    pub(crate) fn put_member(&mut self, member: Member) {
        self.members.put(member.id, member, &mut self.dirty);
    }

    pub(crate) fn put_identity(&mut self, identity: Identity) {
        self.indexes.identity_keys.insert((identity.key, identity.caller));
        self.identities.put(identity.caller, identity, &mut self.dirty);
    }

    pub(crate) fn put_token(&mut self, token: Token) {
        if let Some(old) = self.tokens.get(&token.id) {
            self.indexes.remove_token(old);
        }
        self.indexes.add_token(&token);
        self.tokens.put(token.id, token, &mut self.dirty);
    }

    /// Deletes one use of a token or, if none is left, the token itself.
    fn delete_token_row(&mut self, id: TokenId) {
        let used = self.token_uses(id).next().map(|used| (id, used.nonce));
        match used {
            Some(used) => self.token_uses.remove(&used, &mut self.dirty),
            None => {
                if let Some(token) = self.tokens.get(&id) {
                    self.indexes.remove_token(token);
                }
                self.tokens.remove(&id, &mut self.dirty);
            }
        }
    }

    pub(crate) fn put_token_use(&mut self, token: &Token, used: TokenUse) {
        self.token_uses.put((token.id, used.nonce), used, &mut self.dirty);
    }

    pub(crate) fn put_worker(&mut self, worker: Worker) {
        let worker = self.with_silence(worker);
        self.record_presence(&worker);
        self.recount_slot_memory(&worker);
        self.indexes.set_worker(self.workers.get(&worker.id), &worker);
        self.workers.put(worker.id, worker, &mut self.dirty);
    }

    /// Deletes the row of a removed worker. Its identity stays revoked for ever, so that neither its id nor its key can
    /// be used again.
    fn delete_worker(&mut self, id: WorkerId) {
        if let Some(since) = self.worker(id).and_then(Worker::deletable_since) {
            self.indexes.removed_workers.remove(&(since, id));
            self.delete_gpus(id);
            self.workers.remove(&id, &mut self.dirty);
            self.delete_worker_past(id);
        }
    }

    pub(crate) fn write_provider(&mut self, provider: Provider) {
        self.providers.put(name_key(&provider.name), provider, &mut self.dirty);
    }

    pub(crate) fn delete_provider(&mut self, name: &str) {
        self.providers.remove(&name_key(name), &mut self.dirty);
    }

    pub(crate) fn write_pool(&mut self, pool: Pool) {
        self.pools.put(name_key(&pool.name), pool, &mut self.dirty);
    }

    pub(crate) fn delete_pool(&mut self, name: &str) {
        self.pools.remove(&name_key(name), &mut self.dirty);
    }

    pub(crate) fn put_provisioned_worker(&mut self, provisioned: ProvisionedWorker) {
        if let Some(at) = provisioned.gone_at {
            self.indexes.deleted_workers.insert((at, provisioned.id));
            self.set_gpu_claim(provisioned.id, None);
        }
        self.provisioned_workers.put(provisioned.id, provisioned, &mut self.dirty);
    }

    /// Deletes the rows, the token and the identity of a provisioned worker that is gone. The identity need not stay
    /// revoked, because its private key was destroyed with the worker.
    fn delete_provisioned_worker(&mut self, at: Millis, id: WorkerId) {
        self.indexes.deleted_workers.remove(&(at, id));
        // Keep the row for another retention period if it is still evidence that its image is broken.
        if let Some(provisioned) =
            self.provisioned_worker(id).filter(|provisioned| counts_against_image(self, provisioned)).cloned()
        {
            return self.put_provisioned_worker(ProvisionedWorker { gone_at: Some(self.stamp()), ..provisioned });
        }

        self.provisioned_workers.remove(&id, &mut self.dirty);
        self.delete_worker_services(id);
        self.delete_worker(id);
        while self.token(TokenId(id.0)).is_some() {
            self.delete_token_row(TokenId(id.0));
        }

        let caller = Caller::Agent(id);
        if let Some(identity) = self.identity(caller) {
            self.indexes.identity_keys.remove(&(identity.key, caller));
            self.identities.remove(&caller, &mut self.dirty);
        }
    }

    /// Writes a new or changed attempt, and updates the counts for limits, the usage meters and the indexes.
    pub(crate) fn put_attempt(&mut self, attempt: Attempt) {
        let AttemptRef { job: job_id, attempt: number, .. } = attempt.id;
        let key = (job_id, number);
        let old_if_live = self.attempts.get(&key).filter(|old| old.is_live());
        let was_live = old_if_live.is_some();
        let was_running = old_if_live.is_some_and(|old| old.started_at.is_some());

        // Count the attempt against its job's limits when it begins, and stop counting it when it ends. For any other
        // change, `spec` and `footprint` are `None`, which avoids decoding the spec.
        let begins_or_ends = was_live != attempt.is_live();
        let spec = if begins_or_ends { self.spec(job_id) } else { None };
        let footprint = spec.as_ref().map(|spec| self.unshared_footprint_on(job_id, spec, attempt.worker));
        if let (Some(footprint), Some(job)) = (footprint, self.jobs.get(&job_id)) {
            let change = if attempt.is_live() { Change::Add } else { Change::Remove };
            let options = self.job_options.get(&job_id);
            let groups = groups_of(job.owner, options);
            let gang = options.and_then(JobOptions::gang);
            let charged = with_services(footprint, options);
            self.indexes.groups.count(groups, &charged, gang, change);
            self.indexes.groups.count_borrowed(job.owner, options, &charged, change);
            self.indexes.count_gpu_fraction(job.owner, options, attempt.worker, change);
            if footprint.memory_mb == 0 {
                self.count_slot_memory(job_id, attempt.worker, change);
            }
        }

        self.count_filler(&attempt, spec.as_ref());

        // `start_meter` does nothing until the process has started, so the meter starts only once.
        if attempt.is_live() && !was_running {
            self.start_meter(&attempt);
        }

        self.indexes.set_attempt(&attempt, self.job_options.get(&job_id), || spec.zip(footprint));
        if !attempt.is_live() {
            self.uploading.remove(&key, &mut self.dirty);
            self.release_parts_of(key);
        }
        self.attempts.put(key, attempt, &mut self.dirty);
    }

    pub(crate) fn put_log_part(&mut self, part: LogPart) {
        self.log_parts.put((part.job, part.attempt, part.number), part, &mut self.dirty);
    }

    /// Inserts a new version of a secret. The caller has deleted the old version.
    pub(crate) fn insert_secret(&mut self, secret: Secret, sealed: &[u8]) {
        for (n, part) in (0..).zip(sealed.chunks(PART_BYTES)) {
            let part = SecretPart { bytes: part.to_vec() };
            self.secret_parts.put((secret.id, n), part, &mut self.dirty);
        }
        self.indexes.secret_names.insert(secret.name.as_str().into(), secret.id);
        self.secrets.put(secret.id, secret, &mut self.dirty);
    }

    /// Deletes a secret and its sealed value or link.
    pub(crate) fn delete_secret(&mut self, id: SecretId) {
        let Some(secret) = self.secrets.get(&id) else { return };
        self.indexes.secret_names.remove(secret.name.as_str());

        let parts: Vec<_> = self.secret_parts.range((id, 0)..=(id, u32::MAX)).map(|(key, _)| *key).collect();
        for part in parts {
            self.secret_parts.remove(&part, &mut self.dirty);
        }

        self.secret_links.remove(&id, &mut self.dirty);
        self.secrets.remove(&id, &mut self.dirty);
    }

    /// Records a use of secrets, and deletes the oldest record if there are too many.
    pub(crate) fn put_secret_use(&mut self, at: (u64, u32), used: SecretUse) {
        self.secret_uses.put(at, used, &mut self.dirty);

        let oldest = self.secret_uses.iter().next().map(|(key, _)| *key);
        if let Some(oldest) = oldest.filter(|_| self.secret_uses.len() > MAX_USES) {
            self.secret_uses.remove(&oldest, &mut self.dirty);
        }
    }

    /// Inserts a new job with its spec and its options.
    pub(crate) fn insert_job(&mut self, job: Job, spec: &JobSpec, options: Option<JobOptions>) {
        self.emit(&Event::JobSubmitted { job: job.id, by: job.owner });

        let stamp = self.stamp();
        let job = self.with_recovery_delay(job, spec);
        let mut options = options.map(|options| self.with_deadline(&job, options));
        if let Some(timeout_ms) = self.default_timeout_ms(&job, spec, options.as_ref()) {
            let options = options.get_or_insert_with(|| JobOptions { job: job.id, ..JobOptions::default() });
            options.extensions.set(JobOptions::DEFAULT_TIMEOUT, &timeout_ms);
        }

        self.indexes.add_job(&job, spec, options.as_ref(), stamp);
        self.specs.insert(job.id, spec, &mut self.dirty);
        let id = job.id;
        let state = job.state;
        self.jobs.put(id, job, &mut self.dirty);
        if let Some(options) = options {
            self.job_options.put(id, options, &mut self.dirty);
            self.count_in_pipeline(id, None, Some(state));
        }
    }

    /// Replaces the row of a changed job.
    pub(crate) fn update_job(&mut self, job: Job) {
        let stamp = self.stamp();
        let (Some(old), Some(spec)) = (self.jobs.get(&job.id), self.specs.get(&job.id)) else {
            debug_assert!(false, "job {} is updated before it is inserted", job.id);
            return;
        };

        let job = self.with_recovery_delay(job, &spec);
        let options = self.job_options.get(&job.id);
        self.indexes.change_job(old, &job, &spec, options, stamp);
        self.indexes.set_declined(&job, || self.attempts.get(&(job.id, job.attempt)));

        let id = job.id;
        let before = old.state;
        let after = job.state;
        self.jobs.put(id, job, &mut self.dirty);

        let has_just_ended = after.is_terminal() && !before.is_terminal();
        if has_just_ended && let Some(on) = options.and_then(JobOptions::notify) {
            self.notify_of_job(id, on);
        }
        self.count_in_pipeline(id, Some(before), Some(after));
        self.count_in_array(id, before, after);
        if has_just_ended {
            self.cancel_prepared_tasks(id);
            self.delete_progress(id);
        }
        if after.is_terminal() {
            self.mark_for_settling(id);
        }
    }

    /// Replaces a job's options, and optionally its spec. The job's pipeline must not change.
    pub(crate) fn update_job_options(&mut self, options: JobOptions, new_spec: Option<&JobSpec>) {
        let id = options.job;
        let stamp = self.stamp();
        let (Some(old), Some(old_spec)) = (self.jobs.get(&id), self.specs.get(&id)) else {
            debug_assert!(false, "options of job {id}, which does not exist");
            return;
        };

        let spec = new_spec.unwrap_or(&old_spec);
        let job = self.with_recovery_delay(old.clone(), spec);
        let options = self.with_deadline(&job, options);

        let old_options = self.job_options.get(&id);
        if new_spec.is_none() && is_listed_alike(old_options, &options) {
            self.indexes.remove_by_state(old, spec, old_options, stamp);
            self.indexes.add_by_state(&job, spec, Some(&options), stamp);
        } else {
            self.indexes.remove_job(old, &old_spec, old_options, stamp);
            self.indexes.add_job(&job, spec, Some(&options), stamp);
        }

        if let Some(spec) = new_spec {
            self.specs.insert(id, spec, &mut self.dirty);
        }
        self.jobs.put(id, job, &mut self.dirty);
        self.job_options.put(id, options, &mut self.dirty);
    }

    /// Updates the pipeline of a job that was added, changed its state or was removed.
    fn count_in_pipeline(&mut self, job: JobId, before: Option<JobState>, after: Option<JobState>) {
        let pipeline = self.job_options.get(&job).and_then(|options| options.pipeline);
        let Some(old) = pipeline.and_then(|id| self.pipelines.get(&id)) else { return };

        let mut jobs = old.jobs;
        if let Some(state) = before {
            jobs.sub(state);
        }
        if let Some(state) = after {
            jobs.add(state);
        }
        if jobs == old.jobs {
            return;
        }

        // Removing a job must not touch `updated_at`, which decides when retention removes the remaining jobs.
        let updated_at = if after.is_some() { self.stamp() } else { old.updated_at };
        let pipeline = Pipeline { jobs, updated_at, ..old.clone() };
        let progress = old.progress().map(|progress| self.count_in_plan(progress, job, before, after));
        self.put_pipeline(pipeline.with(Pipeline::PROGRESS, &progress));
    }

    fn count_in_plan(
        &self,
        mut progress: PipelineProgress,
        id: JobId,
        before: Option<JobState>,
        after: Option<JobState>,
    ) -> PipelineProgress {
        let failed = self.job(id).and_then(|job| self.failure_of(job));
        progress.has_failed |= failed.is_some();

        if self.job_options(id).and_then(JobOptions::dependency_state).is_some_and(|dependent| dependent.after_rest) {
            return progress;
        }
        let is_open = |state: Option<JobState>| u32::from(state.is_some_and(|state| !state.is_terminal()));
        progress.unfinished_rest = (progress.unfinished_rest + is_open(after)).saturating_sub(is_open(before));
        progress.failed = progress.failed.or(failed);
        progress
    }

    pub(crate) fn put_pipeline(&mut self, pipeline: Pipeline) {
        self.indexes.set_pipeline(self.pipelines.get(&pipeline.id), Some(&pipeline));
        let id = pipeline.id;

        let has_just_ended = pipeline.has_ended() && !self.pipelines.get(&id).is_some_and(Pipeline::has_ended);
        if has_just_ended && !self.just_ended_pipelines.contains(&id) {
            self.just_ended_pipelines.push(id);
        }
        if pipeline.extensions.has(Pipeline::DEFERRED_REPLACEMENT) && !self.replacements_to_check.contains(&id) {
            self.replacements_to_check.push(id);
        }

        self.pipelines.put(id, pipeline, &mut self.dirty);
        self.mark_barriers_for_settling(id);
    }

    /// Deletes a pipeline without jobs.
    pub(crate) fn delete_pipeline(&mut self, id: PipelineId) {
        self.delete_plan(id);
        self.indexes.set_pipeline(self.pipelines.get(&id), None);
        self.pipelines.remove(&id, &mut self.dirty);
    }

    pub(crate) fn put_api_key(&mut self, key: ApiKey) {
        if let Some(old) = self.api_keys.get(&key.id) {
            self.indexes.remove_api_key(old);
        }
        self.indexes.add_api_key(&key);
        self.api_keys.put(key.id, key, &mut self.dirty);
    }

    pub(crate) fn delete_api_key(&mut self, id: KeyId) {
        let Some(key) = self.api_keys.get(&id) else { return };
        let parent = key.parent();
        self.indexes.remove_api_key(key);
        self.api_keys.remove(&id, &mut self.dirty);

        // Attach the key's children to its parent, so that revoking an ancestor still reaches them.
        for child in self.api_keys().filter(|child| child.parent() == Some(id)).cloned().collect::<Vec<_>>() {
            let orphan = ApiKey { extensions: Extensions::default(), ..child };
            self.put_api_key(orphan.with(ApiKey::PARENT, parent.as_ref()));
        }
    }

    /// Deletes a job with its spec, its options, its attempts and its log locations. Its idempotency key stays in
    /// the index, because the tombstone has it.
    pub(crate) fn remove_job(&mut self, id: JobId) {
        self.count_if_unarchived(id);

        let stamp = self.stamp();
        let (Some(job), Some(spec)) = (self.jobs.get(&id), self.specs.get(&id)) else {
            return;
        };
        self.indexes.remove_job(job, &spec, self.job_options.get(&id), stamp);
        let state = job.state;

        let log_parts: Vec<_> =
            self.log_parts.range((id, 0, 0)..=(id, u32::MAX, u32::MAX)).map(|(key, _)| *key).collect();
        for key in log_parts {
            self.log_parts.remove(&key, &mut self.dirty);
        }

        let attempts: Vec<_> = self.attempts.range((id, 0)..=(id, u32::MAX)).map(|(key, _)| *key).collect();
        for key @ (_, number) in attempts {
            self.forget_ended_attempt(id, number, &spec);
            self.delete_attempt_history(id, number);
            self.attempts.remove(&key, &mut self.dirty);
            self.indexes.ended_logs.remove(&key);
            if self.attempt_usage.contains(&key) {
                self.attempt_usage.remove(&key, &mut self.dirty);
            }
        }

        self.count_in_pipeline(id, Some(state), None);
        self.remove_dependencies_of(id);
        self.delete_array(id);
        self.delete_job_services(id);

        self.values.remove(&id, &mut self.dirty);
        self.job_options.remove(&id, &mut self.dirty);
        self.jobs.remove(&id, &mut self.dirty);
        self.specs.remove(&id, &mut self.dirty);
        self.delete_job_files(id);
    }

    pub(crate) fn put_tombstone(&mut self, job: JobId, tombstone: Tombstone) {
        self.indexes.tombstones.insert((tombstone.until, job));
        self.tombstones.put(job, tombstone, &mut self.dirty);
    }

    fn remove_tombstone(&mut self, job: JobId) {
        let Some(tombstone) = self.tombstones.get(&job) else {
            return;
        };

        self.indexes.tombstones.remove(&(tombstone.until, job));
        if let Some(key) = &tombstone.idempotency_key {
            // A newer job may have the key by now, because expired tombstones are deleted a few at a time.
            let key = (tombstone.owner, key.as_str().into());
            if self.indexes.idempotency_keys.get(&key) == Some(&job) {
                self.indexes.idempotency_keys.remove(&key);
            }
        }
        self.tombstones.remove(&job, &mut self.dirty);
    }
}
