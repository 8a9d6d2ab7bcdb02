//! Rebuilds the state from its rows, after a restart or from a snapshot.

use super::{CorruptRow, State, rows::RowKey, with_priority};
use crate::model::{
    footprint::Footprint,
    ids::WorkerId,
    job::{Attempt, JobState},
    limit::{Group, groups_of},
    pipeline::Terms,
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
    /// A row cannot be decoded.
    pub fn hash_of_rows(rows: impl IntoIterator<Item = (RowKey, Vec<u8>)>) -> Result<u128, CorruptRow> {
        const AT_A_TIME: usize = 256;
        let mut rows = rows.into_iter().peekable();
        let mut hash = 0_u128;
        while rows.peek().is_some() {
            let mut some = Self::default();
            for (key, bytes) in rows.by_ref().take(AT_A_TIME) {
                some.load(key, &bytes)?;
            }
            hash = hash.wrapping_add(some.hash());
        }
        Ok(hash)
    }

    fn rebuild(&mut self) -> Result<(), CorruptRow> {
        let stamp = self.stamp();
        let indexes = &mut self.indexes;
        if self.jobs.len() != self.specs.len() {
            return Err(corrupt(RowKey::Meta, "the numbers of specs and jobs differ"));
        }
        for (id, job) in self.jobs.iter() {
            let spec = self.specs.get(id).ok_or_else(|| corrupt(RowKey::Job(*id), "it has no spec"))?;
            let placed = matches!(job.state, JobState::Scheduled | JobState::Running);
            let newest = self.attempts.get(&(*id, job.attempt));
            if newest.is_some_and(Attempt::is_live) != placed || newest.is_none() != (job.attempt == 0) {
                return Err(corrupt(RowKey::Job(*id), "its newest attempt does not fit its state"));
            }
            indexes.add_job(job, &spec, self.terms.get(id), stamp);
            indexes.set_declined(job, || newest);
        }
        for (id, terms) in self.terms.iter() {
            if !self.jobs.contains(id) {
                return Err(corrupt(RowKey::Terms(*id), "there is no such job"));
            }
            if terms.pipeline.is_some_and(|pipeline| !self.pipelines.contains(&pipeline)) {
                return Err(corrupt(RowKey::Terms(*id), "there is no such pipeline"));
            }
        }
        for (id, array) in self.arrays.iter() {
            if !self.jobs.contains(id) {
                return Err(corrupt(RowKey::Array(*id), "there is no such job"));
            }
            indexes.set_array(array);
        }
        if let Some((array, n)) = self.task_states.iter().map(|(key, _)| *key).find(|(id, _)| !self.arrays.contains(id))
        {
            return Err(corrupt(RowKey::TaskStates(array, n), "there is no such array"));
        }
        for (&(array, first), entries) in self.entries.iter() {
            if !self.arrays.contains(&array) {
                return Err(corrupt(RowKey::Entries(array, first), "there is no such array"));
            }
            indexes.entry_bytes += entries.bytes();
        }
        for (key, limit) in self.limits.iter() {
            let group =
                Group::of_limit(&limit.name).map_err(|_| corrupt(RowKey::Limit(*key), "it has no such name"))?;
            indexes.groups.set_limit(group, Some(limit));
        }
        for (_, pipeline) in self.pipelines.iter() {
            indexes.set_pipeline(None, Some(pipeline));
        }
        for (_, key) in self.api_keys.iter() {
            indexes.add_api_key(key);
        }
        for (key, attempt) in self.attempts.iter() {
            if self.jobs.get(&key.0).is_none_or(|job| key.1 > job.attempt || (attempt.is_live() && key.1 < job.attempt))
            {
                return Err(corrupt(RowKey::Attempt(key.0, key.1), "its job does not refer to it"));
            }
            let terms = self.terms.get(&key.0);
            let priority = terms.and_then(|terms| terms.priority);
            let spec = || {
                let spec = with_priority(self.specs.get(&key.0)?, priority);
                let capacity = self.workers.get(&attempt.worker).map(|worker| worker.capacity).unwrap_or_default();
                let needed = Footprint::of(&spec, terms).on(&capacity);
                Some((spec, needed))
            };
            if let Some(((_, needed), job)) = attempt.is_live().then(spec).flatten().zip(self.jobs.get(&key.0)) {
                indexes.groups.count(groups_of(job.owner, terms), &needed, terms.and_then(Terms::gang), true);
            }
            indexes.set_attempt(attempt, terms, spec);
            if self.jobs.get(&key.0).is_some_and(|job| job.cancel.is_some()) {
                indexes.set_cancelled(attempt);
            }
        }
        for (id, tombstone) in self.tombstones.iter() {
            indexes.tombstones.insert((tombstone.until, *id));
        }
        // The newest job with a key has it. Tombstones with the same key expired one after the other.
        for (_, id) in &indexes.tombstones {
            let Some(tombstone) = self.tombstones.get(id) else { continue };
            let Some(key) = &tombstone.idempotency_key else { continue };
            let key = (tombstone.owner, key.as_str().into());
            if indexes.keys.get(&key).is_none_or(|holder| !self.jobs.contains(holder)) {
                indexes.keys.insert(key, *id);
            }
        }
        for (_, token) in self.tokens.iter() {
            indexes.add_token(token);
        }
        for (who, identity) in self.identities.iter() {
            indexes.party_keys.insert((identity.key, *who));
        }
        for (id, secret) in self.secrets.iter() {
            if indexes.secret_names.insert(secret.name.as_str().into(), *id).is_some() {
                return Err(corrupt(RowKey::Secret(*id), "duplicate name"));
            }
        }
        for (_, worker) in self.workers.iter() {
            indexes.set_worker(None, worker);
        }
        for (id, made) in self.made_workers.iter() {
            indexes.gone.extend(made.gone_at.map(|at| (at, *id)));
        }
        self.indexes.needs_of = self.unsettled_needs().map(|(earlier, later)| (later, earlier)).collect();
        let mut needed: Vec<_> = self.unsettled_needs().map(|(earlier, _)| earlier).collect();
        needed.dedup();
        needed.into_iter().for_each(|earlier| self.may_settle(earlier));
        self.rebuild_files()?;
        self.rebuild_meters();
        self.rebuild_slot_memory();
        self.check_capacity()
    }

    fn check_capacity(&self) -> Result<(), CorruptRow> {
        for (id, worker) in self.workers.iter() {
            if worker.used != self.taken(*id) {
                return Err(corrupt(RowKey::Worker(*id), "its used capacity does not match its live attempts"));
            }
        }
        match self.indexes.live.keys().find(|(worker, ..)| !self.workers.contains(worker)) {
            Some(&(_, job, attempt)) => Err(corrupt(RowKey::Attempt(job, attempt), "its worker is not known")),
            None => Ok(()),
        }
    }

    /// The capacity that a worker's live attempts take.
    pub(crate) fn taken(&self, worker: WorkerId) -> Capacity {
        let jobs = self.live_attempts(worker).map(|attempt| attempt.id.job);
        let held = jobs.filter_map(|job| Some(self.needed_on(job, &self.specs.get(&job)?, worker)));
        held.fold(Capacity::default(), |taken, held| taken.plus(&held))
    }
}

fn corrupt(key: RowKey, why: &str) -> CorruptRow {
    CorruptRow { key, why: why.to_string() }
}
