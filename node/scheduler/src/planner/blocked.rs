//! What the leader remembers, from one plan to the next, of the classes (`queue`) whose first job cannot start.
//!
//! # Several limits
//!
//! A job collects its limits one after the other. While it waits for its first limit `a`, it reserves nothing.
//! If `b` is full when `a` has a place, it keeps that place and waits for `b`. When all limits have a
//! place, it keeps them and waits for a worker. If a job ahead takes a limit from it, it begins again with that limit.
//!
//! Each resource of a limit counts as a limit of its own. A job that needs several GPUs of one reserves them already while it waits,
//! because smaller jobs would take them one by one.
//!
//! # Long queues
//!
//! A plan that has looked at too many workers ends early. The next ones pass over the classes that found no room, until
//! one plan has reached the end of the queue.

use std::collections::BTreeSet;

use hodei_state::{
    ids::{Millis, Mono, WorkerId},
    index::queue::{Class, Order, Queue},
    limit::LimitKey,
};
use imbl::{OrdMap, OrdSet};

use crate::order::Item;

/// How long an earlier array that runs few tasks at a time goes before a job that cannot start.
const CAPPED_ARRAY_PERIOD_MS: u64 = 60_000;
/// How long a firm reservation keeps its workers at least, before it chooses again.
const MIN_HOLD_PERIOD_MS: u64 = 60_000;
/// How long it is remembered that no worker can run a job, or that a pool will make one.
const SUPPLY_CHECK_INTERVAL_MS: u64 = 2_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Blocked {
    waiting: OrdMap<Class, Waiting>,
    /// Classes that found no room in plans that ended early.
    passed_over: OrdSet<Class>,
}

/// Why a job cannot start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// Its limits allow it, but no worker has room.
    Capacity,
    /// These limits have no place for it.
    Limits(Vec<LimitKey>),
    /// A job ahead has just taken the last place of this limit, or a pipeline holds or claims it.
    Overtaken(LimitKey),
}

/// Where a waiting job will get its workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Supply {
    /// Among those that exist.
    Workers,
    Pool,
}

/// The first job of a class, which cannot start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Waiting {
    order: Order,
    blocked_at: Mono,
    /// The limits that it has collected. It waits for the last one, unless it `needs_capacity`.
    pub(crate) limits: Vec<LimitKey>,
    pub(crate) needs_capacity: bool,
    /// Its supply, and until when that is not checked again.
    supply: (Option<Supply>, Mono),
    /// The age of its reservation: attempts that were assigned until then are older. It stays while other jobs go first.
    pub(crate) since: Option<Millis>,
    /// The workers that its firm reservation keeps, and until when.
    pub(crate) workers: Vec<WorkerId>,
    hold_until: Mono,
}

impl Waiting {
    fn new(order: Order, now: Mono) -> Self {
        Self {
            order,
            blocked_at: now,
            limits: Vec::new(),
            needs_capacity: false,
            supply: (None, now),
            since: None,
            workers: Vec::new(),
            hold_until: now,
        }
    }

    fn meet(&mut self, obstacle: &Obstacle) {
        match obstacle {
            Obstacle::Capacity => {}
            Obstacle::Limits(full) => match self.limits.iter().position(|limit| full.contains(limit)) {
                Some(at) => self.limits.truncate(at + 1),
                None => self.limits.extend(full.first()),
            },
            Obstacle::Overtaken(limit) => self.limits = vec![*limit],
        }
        self.needs_capacity = *obstacle == Obstacle::Capacity;
        if !self.needs_capacity {
            self.workers.clear();
        }
    }

    /// The supply as it was lately, or as `check` finds it now.
    pub(crate) fn supply(&mut self, now: Mono, check: impl FnOnce() -> Option<Supply>) -> Option<Supply> {
        if now >= self.supply.1 {
            self.supply = (check(), now.plus(SUPPLY_CHECK_INTERVAL_MS));
        }
        self.supply.0
    }

    pub(crate) fn holds_workers(&self, now: Mono) -> bool {
        now < self.hold_until
    }

    /// Keeps these workers to the end of the hold period, or begins the next period. That lasts as long as the job has waited, so
    /// periods double: a job gets away from an attempt that never ends, and still gets a worker if all attempts are long.
    pub(crate) fn hold_workers(&mut self, workers: Vec<WorkerId>, now: Mono) {
        self.workers = workers;
        if !self.holds_workers(now) {
            self.hold_until = now.plus(now.0.saturating_sub(self.blocked_at.0).max(MIN_HOLD_PERIOD_MS));
        }
    }

    pub(crate) fn may_pass_arrays(&self, now: Mono) -> bool {
        now >= self.blocked_at.plus(CAPPED_ARRAY_PERIOD_MS)
    }
}

impl Blocked {
    /// Whether the class found no room in the plans before this one, which ended early.
    pub(crate) fn is_passed_over(&self, class: Class) -> bool {
        self.passed_over.contains(&class)
    }

    pub(crate) fn get(&self, (order, class): Item) -> Option<Waiting> {
        self.waiting.get(&class).filter(|waiting| waiting.order == order).cloned()
    }

    /// What is known of the first job of a class, which meets an obstacle now. Pass it to [`Blocked::put`].
    pub(crate) fn meet(&self, item: Item, obstacle: &Obstacle, now: Mono) -> Waiting {
        let mut waiting = self.get(item).unwrap_or_else(|| Waiting::new(item.0, now));
        waiting.meet(obstacle);
        waiting
    }

    pub(crate) fn put(&mut self, (_, class): Item, waiting: Waiting) {
        // A write copies nodes that the map shares with the leader's memory.
        if self.waiting.get(&class) != Some(&waiting) {
            self.waiting.insert(class, waiting);
        }
    }

    /// Forgets a job that starts. An array keeps its place in the queue, but its next task begins to wait anew.
    pub(crate) fn started(&mut self, (order, class): Item) {
        if self.waiting.get(&class).is_some_and(|waiting| waiting.order == order) {
            self.waiting.remove(&class);
        }
    }

    /// What the next plan has to know. `misfits`: the classes that found no room. `early`: the plan did not reach the
    /// end of the queue.
    pub(crate) fn after(mut self, queue: &Queue, misfits: BTreeSet<Class>, early: bool) -> Self {
        // Entries of jobs that have left the queue do no harm. Removing them in bulk costs O(log n) for each.
        if self.waiting.len() > 2 * queue.heads().len() {
            let waits = |(class, waiting): &(Class, Waiting)| queue.head(*class) == Some(waiting.order);
            self.waiting = self.waiting.into_iter().filter(waits).collect();
        }
        if early {
            self.passed_over.extend(misfits);
        } else {
            self.passed_over = OrdSet::new();
        }
        self
    }
}
