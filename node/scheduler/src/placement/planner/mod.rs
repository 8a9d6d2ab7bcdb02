//! The scheduler: decides which pending job runs on which worker. It only proposes commands. `apply` checks every
//! decision again, so a plan based on an old state wastes at most a log entry.
//!
//! Jobs start in queue order. A job that does not fit gets a **reservation**, so that smaller jobs cannot starve it. A
//! later job may still **overtake** it (backfill) if that does not delay its start. Queued jobs with equal requirements
//! form a **class**.
//!
//! # An example
//!
//! One worker has 8 cores. Job A holds 4 of them, and times out in an hour. These jobs wait, in this order:
//!
//! ```text
//! job  cores  estimate   what the plan does
//! B    6                 B fits nowhere, and claims a reservation
//! C    4      3 h        C would fit, so B's reservation is computed: B can start in an hour, when A frees 4 cores,
//!                        and also needs 2 of the 4 cores that are free now. C would still hold those, so C waits.
//!                        C competes with B for the same worker, so it gets no reservation
//! D    2      3 h        D may overtake, because B still fits beside it
//! E    1      10 min     E may overtake, because it ends in time
//!                        At the end of the queue, the overtakers start, the shortest first: E, and D beside it
//! ```
//!
//! # The parts
//!
//! [`walk`] takes each job through the parts of the [`Planner`]:
//!
//! | part | question |
//! | --- | --- |
//! | [`QueueOrder`] | which job is next: by priority and age, or by fair share |
//! | [`Decisions`] | what this plan has started, and whether the job's limits allow another start |
//! | [`Fleet`] | which worker is best. A gang gets all of its workers in one command ([`gangs`]) |
//! | [`Waitlist`] | what is reserved for jobs that cannot start ([`backfill`], [`reserved`], [`blocked`]) |
//! | [`Overtakers`] | which of the jobs that may overtake goes first |
//! | [`Preemption`] | which attempts to stop for the job |
//! | [`Skipped`] | which jobs and classes have already failed to fit |
//!
//! A job with a fraction of a GPU first tries to join a shared one ([`fractions`]). A job that waits beside free GPUs
//! keeps earlier jobs without GPUs off that worker ([`idle_gpus`]).
//!
//! After the walk, the plan assigns short jobs [`ahead`], admits [`pipelines`] to their limits, and adds commands for
//! the deadlines that are [`due`].
//!
//! A job whose secret source is down is skipped with its whole class ([`hodei_state::secret_link`]). While a memory
//! shortage [caps the attempts](crate::Liveness::cap_attempts), jobs start only as others end.
//!
//! # Cost
//!
//! For jobs with equal requirements, the workers are ranked once per plan (`ranking`), which costs O(workers with a
//! free slot). After that, each such job costs O(log workers), plus O(log classes) under fair share. Once a job does
//! not fit, the rest of its class is skipped ([`super::order`]), so the number of pending jobs does not matter. So
//! are the classes that differ from it only in their timeout, unless that timeout could let them start.
//!
//! The worst case is very many classes that fit nowhere. So each call has a work budget, and the next call continues
//! with the remaining classes. Classes that need more than any worker has left cost O(1) each. Running attempts are
//! read only if a job could overtake or preempt.

mod ahead;
pub(crate) mod backfill;
pub(crate) mod blocked;
pub(crate) mod candidate;
mod decisions;
mod due;
mod fleet;
mod fractions;
mod gangs;
mod idle_gpus;
pub(crate) mod limits;
mod pipelines;
pub(crate) mod preemption;
mod ranking;
pub(crate) mod reserved;
mod retries;
pub(crate) mod short_jobs;
mod skipped;
mod walk;

use std::sync::Arc;

use hodei_state::{
    State,
    command::Command,
    ids::{JobId, Millis, Now, WorkerId},
    job::Job,
};

use self::{
    backfill::{Waitlist, forecast::has_workers, overtakers::Overtakers},
    blocked::BlockedClasses,
    decisions::{Decisions, subject},
    fleet::Fleet,
    preemption::Preemption,
    reserved::{Precedence, Reservation, Reservations},
    skipped::Skipped,
};
use crate::placement::{
    demand::{Demand, DemandKey},
    memory::LeaderMemory,
    order::{
        QueueItem, QueueOrder,
        overdue::{self, Overdue},
        shares::Shares,
        usage::RecentUsage,
    },
};

/// Walks the queue, and returns the decisions.
pub(crate) fn plan(cx: Context<'_>) -> Plan {
    let mut planner = Planner::new(cx);
    planner.walk(None);
    planner.finish()
}

/// Plans up to the first job of `last`'s class, or to the end of the queue, and returns the reservations. Unlike
/// [`plan`], it computes them even if no job could overtake.
pub(crate) fn reservations_until(cx: Context<'_>, last: Option<QueueItem>) -> Reservations {
    let mut planner = Planner::new(cx);
    planner.walk(last);
    planner.waitlist.settle(&planner.decisions);
    planner.waitlist.reserved
}

/// The overdue jobs, beginning with the one that goes before all shares. Without fair share, there are none.
pub(crate) fn overdue_jobs(cx: Context<'_>, shares: Option<&Shares<'_>>) -> Vec<Overdue> {
    let Context { state, memory, .. } = cx;
    let can_run = |job: &Job| {
        !memory.is_postponed(state, job.id) && memory.demand(state, job).is_some_and(|demand| has_workers(cx, &demand))
    };
    shares.map_or_default(|shares| overdue::jobs(shares, memory.overdue, can_run))
}

/// The inputs of a plan.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) state: &'a State,
    pub(crate) memory: &'a LeaderMemory,
    pub(crate) now: Now,
}

/// The working state of one plan. The module's documentation describes each part.
struct Planner<'a> {
    cx: Context<'a>,
    order: QueueOrder<'a>,
    decisions: Decisions,
    fleet: Fleet<'a>,
    waitlist: Waitlist<'a>,
    overtakers: Overtakers,
    preemption: Preemption,
    skipped: Skipped,
}

impl<'a> Planner<'a> {
    fn new(cx: Context<'a>) -> Self {
        let Context { state, memory, now } = cx;
        Self {
            cx,
            order: QueueOrder::new(state, Some(&memory.recent_usage), now, |class| {
                memory.blocked.is_passed_over(class)
            }),
            decisions: Decisions::default(),
            fleet: Fleet::new(cx),
            waitlist: Waitlist::new(cx),
            overtakers: Overtakers::default(),
            preemption: Preemption::default(),
            skipped: Skipped::default(),
        }
    }
}

/// A job that the plan tries to place.
struct Request<'a> {
    job: &'a Job,
    item: QueueItem,
    demand: Demand,
    key: DemandKey,
    precedence: Precedence,
}

/// How the walk continues after a job.
#[derive(Clone, Copy)]
enum WalkStep {
    /// Visit the same job again, because another task of the array may fit.
    SameJob,
    /// Continue with the next job of the class.
    NextInClass,
    /// Skip the rest of the class.
    SkipClass,
    /// The job cannot start. Skip its class, and the classes of its family that another timeout does not help.
    SkipFamily {
        /// If reservations are in the way, the longest time until one of them begins that is too short for the job.
        gap_ms: Option<u64>,
    },
    /// First place the jobs that were deferred for backfill ([`Overtakers`]), then visit the same job again.
    AfterOvertakers,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Commands to propose: assigns, preemptions, drains whose deadline has passed, and workers that are no longer set
    /// aside. Propose them only in the term of the [`crate::Liveness`] that the plan was based on.
    pub commands: Vec<Command>,
    /// Workers whose gateways must ask for a heartbeat, because jobs wait for it. Each plan names them again until the
    /// heartbeat has arrived.
    pub ask_heartbeat: Vec<WorkerId>,
    /// Jobs that could be assigned, but wait for a better worker to answer.
    pub awaiting_better: Vec<JobId>,
    /// The classes whose first job cannot start.
    pub(crate) blocked: BlockedClasses,
    /// What is reserved for waiting jobs.
    pub(crate) reservations: Arc<[Reservation]>,
    /// The usage of queues and users, including this plan's assignments.
    pub(crate) recent_usage: RecentUsage,
    /// The overdue job that went before all shares.
    pub(crate) overdue: Option<Overdue>,
    /// When to plan again, unless something else triggers a plan earlier: at the next end of a backoff, deadline of a
    /// drain or end of a set-aside period, soon if jobs wait for a heartbeat, or at once if this plan ended early or
    /// released a reservation.
    pub wake_at: Option<Millis>,
}

impl Plan {
    /// The jobs that the plan assigns, or for which it preempts.
    pub fn jobs(&self) -> impl Iterator<Item = JobId> {
        self.commands.iter().filter_map(subject)
    }
}
