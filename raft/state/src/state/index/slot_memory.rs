//! Counts jobs without a memory request against memory limits. Each counts as its worker's memory per slot.
//!
//! Limits are checked before a worker is chosen, so the exact amount is not known yet. `apply` lets a job start if its
//! limit has enough free memory for the smallest slot of any worker. The scheduler is more careful, and deducts the
//! largest slot for each job that it plans to start ([`LimitBound`](crate::model::limit::LimitBound)). So `apply`
//! accepts every planned start. If workers differ, the last job may exceed the limit by less than one slot.

use imbl::{OrdMap, OrdSet};

use super::Change;
use crate::model::{
    borrowing::Lenders,
    ids::{JobId, WorkerId},
    job::Attempt,
    limit::{Group, groups_of},
    pipeline::JobOptions,
    registry::{Worker, WorkerState},
};
use crate::state::State;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SlotMemory {
    /// The workers that are not terminated, by their memory per slot in MiB.
    workers: OrdSet<(u64, WorkerId)>,
    /// The number of live attempts without a memory request, by their groups, their slot and their lenders.
    attempts: OrdMap<Vec<Group>, OrdMap<(Slot, Lenders), u32>>,
}

/// A slot that one attempt uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Slot {
    mb_per_slot: u64,
    /// The size of the attempt's gang, or 1.
    machines: u64,
}

impl Slot {
    /// The memory that the attempt counts as, capped so that its whole gang stays within `limit_mb`. Never 0, so that a
    /// limit of 0 blocks every job.
    fn counted_mb(self, limit_mb: u64) -> u64 {
        self.mb_per_slot.min(limit_mb / self.machines).max(1)
    }
}

fn mb_per_slot(worker: &Worker) -> u64 {
    worker.capacity.memory_mb.checked_div(worker.capacity.slots.into()).unwrap_or_default()
}

impl SlotMemory {
    pub(super) fn set_worker(&mut self, old: Option<&Worker>, worker: &Worker) {
        let key = |worker: &Worker| {
            let has_slots = worker.capacity.slots > 0 && worker.state != WorkerState::Terminated;
            has_slots.then(|| (mb_per_slot(worker), worker.id))
        };

        let old = old.and_then(key);
        if old != key(worker) {
            if let Some(old) = old {
                self.workers.remove(&old);
            }
            self.workers.extend(key(worker));
        }
    }

    /// The minimum and maximum memory that a job could count as, over all workers. `limit_mb` is the job's lowest
    /// memory bound. `None` if there are no workers.
    pub(super) fn range(&self, machines: u64, limit_mb: u64) -> Option<(u64, u64)> {
        let counted_mb =
            |&(mb_per_slot, _): &(u64, WorkerId)| Slot { mb_per_slot, machines }.counted_mb(limit_mb) * machines;
        self.workers.get_min().map(counted_mb).zip(self.workers.get_max().map(counted_mb))
    }

    /// The total memory that a group's live attempts without a memory request count as. `limit_mb` returns the lowest
    /// memory limit of a job with the given groups. Only attempts whose lenders pass `filter` count.
    pub(super) fn counted(
        &self,
        group: Group,
        filter: impl Fn(Lenders) -> bool,
        limit_mb: impl Fn(&[Group]) -> Option<u64>,
    ) -> u64 {
        let filter = &filter;
        let own = self.attempts.iter().filter(|(groups, _)| groups.contains(&group));
        own.filter_map(|(groups, slots)| Some((limit_mb(groups)?, slots)))
            .flat_map(|(limit_mb, slots)| {
                let slots = slots.iter().filter(move |((_, lenders), _)| filter(*lenders));
                slots.map(move |((slot, _), count)| slot.counted_mb(limit_mb).saturating_mul((*count).into()))
            })
            .fold(0, u64::saturating_add)
    }

    fn count(&mut self, groups: Vec<Group>, slot: (Slot, Lenders), change: Change) {
        let mut slots = self.attempts.remove(&groups).unwrap_or_default();
        let old = slots.remove(&slot).unwrap_or_default();
        let new = change.apply(old, 1);
        if new > 0 {
            slots.insert(slot, new);
        }
        if !slots.is_empty() {
            self.attempts.insert(groups, slots);
        }
    }
}

impl State {
    /// Adds a starting attempt without a memory request to the index, or removes an ended one.
    pub(crate) fn count_slot_memory(&mut self, job: JobId, worker: WorkerId, change: Change) {
        self.count_slot(job, self.worker(worker).map_or(0, mb_per_slot), change);
    }

    /// The memory that an attempt without a memory request counts as on a worker; `None` if no limit bounds its memory.
    pub fn slot_memory_mb(&self, job: JobId, worker: WorkerId) -> Option<u64> {
        let limit_mb =
            self.indexes.groups.lowest_memory_bound(groups_of(self.job(job)?.owner, self.job_options(job)))?;
        let slot = Slot { mb_per_slot: mb_per_slot(self.worker(worker)?), machines: self.machines(job).into() };
        Some(slot.counted_mb(limit_mb))
    }

    /// Recounts a worker's live attempts if its memory per slot changes. Call this before the worker's row is written.
    pub(crate) fn recount_slot_memory(&mut self, worker: &Worker) {
        let Some(old_mb) = self.worker(worker.id).map(mb_per_slot).filter(|old| *old != mb_per_slot(worker)) else {
            return;
        };
        for (job, _) in self.without_memory(self.live_attempts(worker.id)) {
            self.count_slot(job, old_mb, Change::Remove);
            self.count_slot(job, mb_per_slot(worker), Change::Add);
        }
    }

    pub(crate) fn rebuild_slot_memory(&mut self) {
        self.indexes.groups.set_feature_level(self.feature_level());
        for (job, worker) in self.without_memory(self.all_live_attempts()) {
            self.count_slot_memory(job, worker, Change::Add);
        }
    }

    fn without_memory<'a>(&self, attempts: impl Iterator<Item = &'a Attempt>) -> Vec<(JobId, WorkerId)> {
        let lacks_request = |&(job, worker): &_| {
            self.spec(job).is_some_and(|spec| self.footprint_on(job, &spec, worker).memory_mb == 0)
        };
        attempts.map(|attempt| (attempt.id.job, attempt.worker)).filter(lacks_request).collect()
    }

    fn count_slot(&mut self, job: JobId, mb_per_slot: u64, change: Change) {
        let Some(owner) = self.job(job).map(|job| job.owner) else { return };
        let options = self.job_options(job);
        let groups = groups_of(owner, options).filter(|group| !matches!(group, Group::Named(_))).collect();
        let machines = options.and_then(JobOptions::machines).unwrap_or(1).max(1).into();
        let lenders = self.lenders_of(job);
        self.indexes.groups.slot_memory.count(groups, (Slot { mb_per_slot, machines }, lenders), change);
    }
}
