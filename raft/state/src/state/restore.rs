//! Rebuilds the state from its rows, after a restart or from a snapshot.

use super::{CorruptRow, State, index::Change, rows::RowKey, with_priority};
use crate::model::{
    footprint::{Footprint, with_services},
    ids::WorkerId,
    job::{Attempt, JobState},
    limit::{Group, groups_of},
    pipeline::JobOptions,
    registry::Capacity,
};

impl State {
    /// Rebuilds the state, its indexes and its hash from all rows, in any order. [`State::take_changes`] then returns
    /// nothing.
    ///
    /// # Errors
    /// If a row cannot be decoded or contradicts other rows.
    pub fn from_rows(rows: impl IntoIterator<Item = (RowKey, Vec<u8>)>) -> Result<Self, CorruptRow> {
        let mut state = Self::new();
        for (key, bytes) in rows {
            state.load(key, &bytes)?;
        }
        state.rebuild()?;
        Ok(state)
    }

    /// The hash of the state that [`State::from_rows`] would build. Decodes each row, but keeps only a few at a time.
    ///
    /// # Errors
    /// If a row cannot be decoded.
    pub fn hash_of_rows(rows: impl IntoIterator<Item = (RowKey, Vec<u8>)>) -> Result<u128, CorruptRow> {
        const BATCH_SIZE: usize = 256;

        let mut rows = rows.into_iter().peekable();
        let mut hash = 0_u128;
        while rows.peek().is_some() {
            let mut batch = Self::default();
            for (key, bytes) in rows.by_ref().take(BATCH_SIZE) {
                batch.load(key, &bytes)?;
            }
            hash = hash.wrapping_add(batch.hash());
        }
        Ok(hash)
    }

    /// Builds all indexes from the rows, and checks that the rows are consistent with each other.
    fn rebuild(&mut self) -> Result<(), CorruptRow> {
        self.rebuild_jobs()?;
        self.rebuild_arrays()?;
        self.rebuild_limits_and_pipelines()?;
        self.rebuild_attempts()?;
        self.rebuild_fillers();
        self.rebuild_tombstones();
        self.rebuild_request_outcomes();
        self.rebuild_credentials()?;
        self.rebuild_workers();
        self.rebuild_dependencies();
        self.rebuild_files()?;
        self.rebuild_meters();
        self.rebuild_slot_memory();
        self.check_capacity()
    }

    /// Indexes all jobs, and checks that their specs, attempts and options are consistent with them.
    fn rebuild_jobs(&mut self) -> Result<(), CorruptRow> {
        if self.jobs.len() != self.specs.len() {
            return Err(corrupt(RowKey::Meta, "the numbers of specs and jobs differ"));
        }

        let stamp = self.stamp();
        for ((id, job), (spec_id, spec)) in self.jobs.iter().zip(self.specs.iter()) {
            if spec_id != *id {
                return Err(corrupt(RowKey::Job(*id), "the next spec belongs to another job"));
            }

            let is_assigned = matches!(job.state, JobState::Scheduled | JobState::Running);
            let newest = self.attempts.get(&(*id, job.attempt));
            let has_live_attempt = newest.is_some_and(Attempt::is_live);
            let expects_attempt = job.attempt != 0;
            if has_live_attempt != is_assigned || newest.is_some() != expects_attempt {
                return Err(corrupt(RowKey::Job(*id), "its newest attempt does not fit its state"));
            }

            self.indexes.add_job_without_suffix(job, &spec, self.job_options.get(id), stamp);
            self.indexes.set_declined(job, || newest);
        }
        self.indexes.rebuild_suffixes(self.jobs.iter().map(|(id, _)| *id));

        for (id, options) in self.job_options.iter() {
            if !self.jobs.contains(id) {
                return Err(corrupt(RowKey::JobOptions(*id), "there is no such job"));
            }
            if options.pipeline.is_some_and(|pipeline| !self.pipelines.contains(&pipeline)) {
                return Err(corrupt(RowKey::JobOptions(*id), "there is no such pipeline"));
            }
        }
        Ok(())
    }

    fn rebuild_arrays(&mut self) -> Result<(), CorruptRow> {
        for (id, array) in self.arrays.iter() {
            if !self.jobs.contains(id) {
                return Err(corrupt(RowKey::Array(*id), "there is no such job"));
            }
            self.indexes.set_array(array);
        }

        for (&(array, n), _) in self.task_states.iter() {
            if !self.arrays.contains(&array) {
                return Err(corrupt(RowKey::TaskStates(array, n), "there is no such array"));
            }
        }

        for (&(array, first), entries) in self.entries.iter() {
            if !self.arrays.contains(&array) {
                return Err(corrupt(RowKey::Entries(array, first), "there is no such array"));
            }
            self.indexes.entry_bytes += entries.bytes();
        }
        Ok(())
    }

    fn rebuild_limits_and_pipelines(&mut self) -> Result<(), CorruptRow> {
        for (key, limit) in self.limits.iter() {
            let group =
                Group::of_limit(&limit.name).map_err(|_| corrupt(RowKey::Limit(*key), "it has no such name"))?;
            self.indexes.groups.set_limit(group, Some(limit));
        }
        for (_, pipeline) in self.pipelines.iter() {
            self.indexes.set_pipeline(None, Some(pipeline));
        }
        Ok(())
    }

    /// Indexes all attempts, and counts the live ones against the limits of their jobs.
    fn rebuild_attempts(&mut self) -> Result<(), CorruptRow> {
        for (&(id, number), attempt) in self.attempts.iter() {
            // Only a job's newest attempt may be live.
            let job = self
                .jobs
                .get(&id)
                .filter(|job| if attempt.is_live() { number == job.attempt } else { number <= job.attempt });
            let job = job.ok_or_else(|| corrupt(RowKey::Attempt(id, number), "its job does not refer to it"))?;

            // Decoding a spec is expensive, so the closure is called only for live attempts.
            let options = self.job_options.get(&id);
            let priority = options.and_then(|options| options.priority);
            let spec_and_footprint = || {
                let spec = with_priority(self.specs.get(&id)?, priority);
                let capacity = self.workers.get(&attempt.worker).map_or_default(|worker| worker.capacity);
                let needed = Footprint::of(&spec, options).unshared_on(&capacity);
                Some((spec, needed))
            };
            if attempt.is_live()
                && let Some((_, needed)) = spec_and_footprint()
            {
                let gang = options.and_then(JobOptions::gang);
                let charged = with_services(needed, options);
                self.indexes.groups.count(groups_of(job.owner, options), &charged, gang, Change::Add);
                self.indexes.groups.count_borrowed(job.owner, options, &charged, Change::Add);
                self.indexes.count_gpu_fraction(job.owner, options, attempt.worker, Change::Add);
            }

            self.indexes.set_attempt(attempt, options, spec_and_footprint);
            if job.cancel.is_some() {
                self.indexes.set_cancelled(attempt);
            }
        }
        Ok(())
    }

    fn rebuild_tombstones(&mut self) {
        let indexes = &mut self.indexes;
        for (id, tombstone) in self.tombstones.iter() {
            indexes.tombstones.insert((tombstone.until, *id));
        }

        // An idempotency key belongs to its newest job: a job that still exists, or else the tombstone that expires
        // last.
        for (_, id) in &indexes.tombstones {
            let Some(tombstone) = self.tombstones.get(id) else { continue };
            let Some(key) = &tombstone.idempotency_key else { continue };
            let key = (tombstone.owner, key.as_str().into());
            if indexes.idempotency_keys.get(&key).is_none_or(|holder| !self.jobs.contains(holder)) {
                indexes.idempotency_keys.insert(key, *id);
            }
        }
    }

    fn rebuild_credentials(&mut self) -> Result<(), CorruptRow> {
        let indexes = &mut self.indexes;
        for (_, key) in self.api_keys.iter() {
            indexes.add_api_key(key);
        }
        for (_, token) in self.tokens.iter() {
            indexes.add_token(token);
        }
        for (caller, identity) in self.identities.iter() {
            indexes.identity_keys.insert((identity.key, *caller));
        }

        for (id, secret) in self.secrets.iter() {
            if indexes.secret_names.insert(secret.name.as_str().into(), *id).is_some() {
                return Err(corrupt(RowKey::Secret(*id), "duplicate name"));
            }
        }
        Ok(())
    }

    fn rebuild_workers(&mut self) {
        for (_, worker) in self.workers.iter() {
            self.indexes.set_worker(None, worker);
        }
        for id in self.workers().map(|worker| worker.id).collect::<Vec<_>>() {
            self.close_withheld_groups(id);
        }
        for (id, provisioned) in self.provisioned_workers.iter() {
            if let Some(at) = provisioned.gone_at {
                self.indexes.deleted_workers.insert((at, *id));
            }
        }
    }

    fn rebuild_dependencies(&mut self) {
        self.indexes.dependencies =
            self.unsettled_dependencies().map(|(upstream, dependent)| (dependent, upstream)).collect();

        let mut upstream_jobs: Vec<_> = self.unsettled_dependencies().map(|(upstream, _)| upstream).collect();
        upstream_jobs.dedup();
        for upstream in upstream_jobs {
            self.mark_for_settling(upstream);
        }
    }

    fn check_capacity(&self) -> Result<(), CorruptRow> {
        for (id, worker) in self.workers.iter() {
            if worker.used != self.occupied_capacity(*id) {
                return Err(corrupt(RowKey::Worker(*id), "its used capacity does not match its live attempts"));
            }
        }

        match self.indexes.live.keys().find(|(worker, ..)| !self.workers.contains(worker)) {
            Some(&(_, job, attempt)) => Err(corrupt(RowKey::Attempt(job, attempt), "its worker is not known")),
            None => Ok(()),
        }
    }

    /// The capacity that a worker's live attempts occupy, computed from their specs.
    pub(crate) fn occupied_capacity(&self, worker: WorkerId) -> Capacity {
        let jobs = self.live_attempts(worker).map(|attempt| attempt.id.job);
        let held = jobs.filter_map(|job| Some(self.unshared_footprint_on(job, &self.specs.get(&job)?, worker)));
        let shared = self.indexes.shared_gpus.on(worker).iter().map(|_| Capacity::ONE_GPU);
        held.chain(shared).fold(Capacity::default(), |sum, held| sum.plus(&held))
    }
}

fn corrupt(key: RowKey, reason: &str) -> CorruptRow {
    CorruptRow { key, reason: reason.to_string() }
}
