//! What the leader remembers, from one plan to the next, of the classes (`queue`) whose first job cannot start.
//!
//! # Large jobs
//!
//! Small jobs take each part of a worker as soon as it is free. A job that needs more could wait for ever. So the first
//! job of a class gets a reservation ([`crate::leader::scheduler::reserved`]) once it has waited for a while: later jobs get only what it
//! leaves.
//!
//! ```text
//! at once       others may pass the job
//! after 2 s     only those with the same priority; with weights, they must also be of the same queue and user
//! after 1 min   none, on the worker that is reserved
//! ```
//!
//! [`crate::leader::scheduler::waiting`] chooses the worker. If it has no room after a minute, the choice is made again, and holds for
//! twice as long. So the job gets a worker even if all other jobs are long.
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

use imbl::{OrdMap, OrdSet};

use crate::model::{
    ids::{Mono, WorkerId},
    limit::LimitKey,
};
use crate::state::index::queue::{Class, Order, Queue};

/// How long jobs of lower priority may pass a job that cannot start.
const LOWER_PRIORITY_PASS_PERIOD_MS: u64 = 2_000;
/// How long jobs of the same priority may.
const SAME_PRIORITY_PASS_PERIOD_MS: u64 = 60_000;
/// How long a worker is kept before the choice is made again. This doubles each time.
const INITIAL_HOLD_DURATION_MS: u64 = 60_000;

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

/// Where a waiting job is expected to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// One for each of its machines.
    Workers(Vec<WorkerId>),
    /// On a worker that a pool creates.
    Pool,
}

/// The first job of a class, which cannot start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Waiting {
    order: Order,
    /// Until when jobs of lower priority may pass it, and those of the same.
    lower_until: Mono,
    same_until: Mono,
    /// The limits that it has collected. It waits for the last one, unless it `needs_capacity`.
    pub(crate) limits: Vec<LimitKey>,
    pub(crate) needs_capacity: bool,
    /// `None`: not chosen yet, or no worker can run the job. Nothing is reserved then.
    pub(crate) target: Option<Target>,
    /// When to choose the target, and for how long the choice holds.
    pub(crate) choose_at: Mono,
    holds_ms: u64,
}

impl Waiting {
    fn new(order: Order, now: Mono, may_be_passed: bool) -> Self {
        let periods = [LOWER_PRIORITY_PASS_PERIOD_MS, SAME_PRIORITY_PASS_PERIOD_MS];
        let [lower_until, same_until] = periods.map(|ms| if may_be_passed { now.plus(ms) } else { now });
        Self {
            order,
            lower_until,
            same_until,
            limits: Vec::new(),
            needs_capacity: false,
            target: None,
            choose_at: lower_until,
            holds_ms: INITIAL_HOLD_DURATION_MS,
        }
    }

    fn meet(&mut self, obstacle: &Obstacle) {
        match obstacle {
            // A worker that was chosen while the job waited for a limit may no longer be the best.
            Obstacle::Capacity if !self.needs_capacity => self.choose_at = self.lower_until,
            Obstacle::Capacity => {}
            Obstacle::Limits(full) => match self.limits.iter().position(|limit| full.contains(limit)) {
                Some(at) => self.limits.truncate(at + 1),
                None => self.limits.extend(full.first()),
            },
            Obstacle::Overtaken(limit) => self.limits = vec![*limit],
        }
        self.needs_capacity = *obstacle == Obstacle::Capacity;
    }

    /// Records the choice of a target.
    pub(crate) fn choose(&mut self, target: Option<Target>, now: Mono) {
        self.target = target;
        self.choose_at = now.plus(match self.target {
            // The pool may fail at any time.
            Some(Target::Pool) => LOWER_PRIORITY_PASS_PERIOD_MS,
            Some(Target::Workers(_)) if self.needs_capacity => {
                let holds_ms = self.holds_ms;
                self.holds_ms = holds_ms.saturating_mul(2);
                holds_ms
            }
            _ => INITIAL_HOLD_DURATION_MS,
        });
    }

    /// Jobs after this place in the queue may not use what is reserved.
    pub(crate) fn before(&self, now: Mono) -> Order {
        if now >= self.same_until { self.order } else { (self.order.0, u64::MAX, u32::MAX) }
    }
}

impl Blocked {
    /// Whether the class found no room in the plans before this one, which ended early.
    pub(crate) fn is_passed_over(&self, class: Class) -> bool {
        self.passed_over.contains(&class)
    }

    /// What is known of the first job of a class, which meets an obstacle now. Pass it to [`Blocked::put`].
    pub(crate) fn waiting(
        &self,
        (order, class): (Order, Class),
        obstacle: &Obstacle,
        now: Mono,
        may_be_passed: bool,
    ) -> Waiting {
        let known = self.waiting.get(&class).filter(|waiting| waiting.order == order);
        let mut waiting = known.cloned().unwrap_or_else(|| Waiting::new(order, now, may_be_passed));
        waiting.meet(obstacle);
        waiting
    }

    pub(crate) fn put(&mut self, class: Class, waiting: Waiting) {
        // A write copies nodes that the map shares with the leader's memory.
        if self.waiting.get(&class) != Some(&waiting) {
            self.waiting.insert(class, waiting);
        }
    }

    /// Forgets a job that starts. An array keeps its place in the queue, but its next task begins to wait anew.
    pub(crate) fn started(&mut self, (order, class): (Order, Class)) {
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
