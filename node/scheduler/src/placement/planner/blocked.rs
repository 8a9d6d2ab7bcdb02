//! What the leader remembers between plans about the classes whose first job cannot start.
//!
//! # Several limits
//!
//! A job **collects** its limits one after the other. While it waits for its first limit `a`, it reserves nothing. If
//! `b` is full when `a` has a free slot, the job reserves that slot and waits for `b`. When all limits have a slot, the
//! job reserves them all and waits for a worker. If a job ahead takes one of its limits, it starts over with that
//! limit.
//!
//! Each resource of a limit counts as a separate limit. A job that needs several GPUs of a quota reserves them even
//! while it waits for that quota, because smaller jobs would otherwise take them one by one.
//!
//! # Long queues
//!
//! A plan that exceeds its work budget ends early. The following plans **pass over** the classes that did not fit,
//! until one plan reaches the end of the queue.

use std::collections::BTreeSet;

use hodei_state::{
    ids::{Millis, Mono, WorkerId},
    index::queue::{JobClass, Queue, QueuePosition},
    limit::LimitKey,
};
use imbl::{OrdMap, OrdSet};

use crate::placement::order::QueueItem;

/// How long a job must be blocked before it may reserve capacity even against earlier arrays at their `--max-parallel`.
/// Such an array would otherwise reuse each slot that its tasks free.
const CAPPED_ARRAY_PERIOD_MS: u64 = 60_000;
/// The minimum time for which a firm reservation ([`super::backfill`]) stays on its workers before it may pick others.
const MIN_HOLD_PERIOD_MS: u64 = 60_000;
/// How long a job's [`Supply`] is cached.
const SUPPLY_CHECK_INTERVAL_MS: u64 = 2_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BlockedClasses {
    waiting: OrdMap<JobClass, BlockedJob>,
    /// The classes that did not fit in plans that ran out of work budget. Later plans skip them to get further.
    passed_over: OrdSet<JobClass>,
}

/// Why a job cannot start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The job's limits allow it to start, but no worker has enough free capacity.
    Capacity,
    /// These limits are too full for the job.
    Limits(Vec<LimitKey>),
    /// A job ahead has just taken the rest of this limit, or a pipeline holds or claims the limit.
    Overtaken(LimitKey),
}

/// Where a waiting job will get its workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Supply {
    /// Existing workers can run the job once they have free capacity.
    Workers,
    /// A pool is provisioning a worker, or can do so now.
    Pool,
}

/// The first job of a class, which cannot start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BlockedJob {
    order: QueuePosition,
    blocked_at: Mono,
    /// The limits that have blocked the job so far, in order. The job reserves its part of each, and still waits for
    /// the last one, unless `needs_capacity` is set.
    pub(crate) limits: Vec<LimitKey>,
    pub(crate) needs_capacity: bool,
    /// The cached supply, which is valid until `supply_expires_at`.
    supply: Option<Supply>,
    supply_expires_at: Mono,
    /// Attempts that were assigned up to this time predate the job's reservation. Later attempts have overtaken the
    /// job. The time is not reset when other jobs go first.
    pub(crate) since: Option<Millis>,
    /// The workers that the job's firm reservation keeps until `hold_until`.
    pub(crate) workers: Vec<WorkerId>,
    hold_until: Mono,
}

impl BlockedJob {
    fn new(order: QueuePosition, now: Mono) -> Self {
        Self {
            order,
            blocked_at: now,
            limits: Vec::new(),
            needs_capacity: false,
            supply: None,
            supply_expires_at: now,
            since: None,
            workers: Vec::new(),
            hold_until: now,
        }
    }

    fn record(&mut self, obstacle: &Obstacle) {
        match obstacle {
            Obstacle::Capacity => {}
            // If one of the job's recorded limits is full, wait for that limit, and give up the limits after it.
            // Otherwise keep all recorded limits, and wait for the first limit in `full`.
            Obstacle::Limits(full) => match self.limits.iter().position(|limit| full.contains(limit)) {
                Some(index) => self.limits.truncate(index + 1),
                None => self.limits.extend(full.first()),
            },
            Obstacle::Overtaken(limit) => self.limits = vec![*limit],
        }

        self.needs_capacity = *obstacle == Obstacle::Capacity;
        if !self.needs_capacity {
            self.workers.clear();
        }
    }

    /// Returns the cached supply, and refreshes it with `check` if it has expired.
    pub(crate) fn supply(&mut self, now: Mono, check: impl FnOnce() -> Option<Supply>) -> Option<Supply> {
        if now >= self.supply_expires_at {
            self.supply = check();
            self.supply_expires_at = now.plus(SUPPLY_CHECK_INTERVAL_MS);
        }
        self.supply
    }

    pub(crate) fn holds_workers(&self, now: Mono) -> bool {
        now < self.hold_until
    }

    /// Keeps these workers for the current hold period, or starts a new period if that has ended.
    ///
    /// A period lasts as long as the job has waited so far, so periods double. The job can thus leave a worker whose
    /// attempt never ends, but eventually stays long enough to outlast long attempts.
    pub(crate) fn hold_workers(&mut self, workers: Vec<WorkerId>, now: Mono) {
        self.workers = workers;
        if !self.holds_workers(now) {
            self.hold_until = now.plus(now.0.saturating_sub(self.blocked_at.0).max(MIN_HOLD_PERIOD_MS));
        }
    }

    pub(crate) fn may_bind_arrays(&self, now: Mono) -> bool {
        now >= self.blocked_at.plus(CAPPED_ARRAY_PERIOD_MS)
    }
}

impl BlockedClasses {
    /// Whether this plan skips the class, because it did not fit in a previous plan that ended early.
    pub(crate) fn is_passed_over(&self, class: JobClass) -> bool {
        self.passed_over.contains(&class)
    }

    pub(crate) fn get(&self, (order, class): QueueItem) -> Option<BlockedJob> {
        self.waiting.get(&class).filter(|waiting| waiting.order == order).cloned()
    }

    /// Returns a copy of the job's record, updated with the obstacle. Store it with [`BlockedClasses::put`].
    pub(crate) fn with_obstacle(&self, item: QueueItem, obstacle: &Obstacle, now: Mono) -> BlockedJob {
        let mut waiting = self.get(item).unwrap_or_else(|| BlockedJob::new(item.0, now));
        waiting.record(obstacle);
        waiting
    }

    pub(crate) fn put(&mut self, (_, class): QueueItem, waiting: BlockedJob) {
        // Avoid needless writes: each one copies tree nodes that the map shares with the leader's memory.
        if self.waiting.get(&class) != Some(&waiting) {
            self.waiting.insert(class, waiting);
        }
    }

    /// Drops the record of a job that starts. An array stays in the queue, but its next task gets a fresh record.
    pub(crate) fn started(&mut self, (order, class): QueueItem) {
        if self.waiting.get(&class).is_some_and(|waiting| waiting.order == order) {
            self.waiting.remove(&class);
        }
    }

    /// Prepares the records for the next plan. `unplaced` are the classes that did not fit in this one.
    pub(crate) fn for_next_plan(mut self, queue: &Queue, unplaced: BTreeSet<JobClass>, ended_early: bool) -> Self {
        // Records of jobs that have left the queue are harmless, so prune them in bulk, at amortized O(log n) each.
        if self.waiting.len() > 2 * queue.heads().len() {
            let waits = |(class, waiting): &(JobClass, BlockedJob)| queue.head(*class) == Some(waiting.order);
            self.waiting = self.waiting.into_iter().filter(waits).collect();
        }

        if ended_early {
            self.passed_over.extend(unplaced);
        } else {
            self.passed_over = OrdSet::new();
        }
        self
    }
}
