//! The scheduler: decides which pending job runs on which worker. It only proposes commands. `apply` checks every
//! decision again, so a plan based on an old state wastes at most a log entry.
//!
//! # An example
//!
//! One worker has 8 cores. Job A holds 4 of them, and times out in an hour. These jobs wait, in this order:
//!
//! ```text
//! job  cores  estimate   what the plan does
//! B    6                 B fits nowhere, and claims a reservation
//! C    4      3 h        C has room, so the claim is settled: B is expected in an hour, when A frees 4 cores. It needs 2 of the 4 that
//!                        are free now. C would still hold them then, and waits. It competes with B, so it reserves nothing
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
//! | [`Decisions`] | what has this plan started, and do the job's limits allow one more |
//! | [`Fleet`] | which worker is best. A gang gets all of its workers in one command ([`gangs`]) |
//! | [`Waitlist`] | what is reserved for the jobs ahead, and for this one if it cannot start ([`backfill`], [`reserved`], [`blocked`]) |
//! | [`Overtakers`] | which of the jobs that may overtake goes first |
//! | [`Preemption`] | which attempts make room |
//! | [`Skipped`] | what was tried in vain |
//!
//! After the walk, workers that end many jobs get more [`ahead`], pipelines get their limits ([`pipelines`]), and whatever is [`due`]
//! gets its command.
//!
//! A job whose secret source is down is passed over, with its class ([`hodei_state::secret_link`]). While the nodes' memory
//! [caps the attempts](Liveness::cap_attempts), jobs start only as others end.
//!
//! # Cost
//!
//! For jobs with equal requirements, the workers are ranked once per plan (`ranking`), which costs O(workers with a
//! free slot). After that, each such job costs O(log workers), and with weights O(log classes) more. Once a job does
//! not fit, the rest of its class is skipped (see `queue`), so the number of pending jobs does not matter.
//!
//! The worst case is very many classes that fit nowhere. The work for them is bounded per call, and the next call goes
//! on with the others. Classes that need more than any worker has left cost O(1) each. Running attempts are read only if a job could
//! overtake or preempt.

mod ahead;
pub(crate) mod backfill;
pub(crate) mod blocked;
pub(crate) mod candidate;
mod decisions;
mod due;
mod fleet;
mod gangs;
pub(crate) mod limits;
mod pipelines;
pub(crate) mod preemption;
mod ranking;
pub(crate) mod reserved;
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
    backfill::{Waitlist, overtakers::Overtakers},
    blocked::Blocked,
    decisions::{Decisions, subject},
    fleet::Fleet,
    preemption::Preemption,
    reserved::{Rank, Reservation, Reserved},
    skipped::Skipped,
};
use crate::{
    demand::{Demand, DemandKey},
    liveness::Liveness,
    memory::LeaderMemory,
    order::{Item, QueueOrder, usage::RecentUsage},
};

/// Makes a plan. Pass it to [`Liveness::planned`]. Call this again when its commands are applied, or when jobs or
/// workers have changed.
#[must_use]
pub fn plan(state: &State, liveness: &Liveness, now: Now) -> Plan {
    let mut planner = Planner::new(Context { state, memory: liveness.memory(), now });
    planner.walk(None);
    planner.finish()
}

/// The reservations that a plan would make for the first job of a class and for those ahead of it, even if no job could overtake them.
pub(crate) fn reservations_until(cx: Context<'_>, last: Item) -> Reserved {
    let mut planner = Planner::new(cx);
    planner.walk(Some(last));
    planner.waitlist.settle(&planner.decisions);
    planner.waitlist.reserved
}

/// What a plan is made from.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) state: &'a State,
    pub(crate) memory: &'a LeaderMemory,
    pub(crate) now: Now,
}

/// See the module.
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
            order: QueueOrder::new(state, Some(memory), now, |class| memory.blocked.is_passed_over(class)),
            decisions: Decisions::default(),
            fleet: Fleet::new(cx),
            waitlist: Waitlist::new(cx),
            overtakers: Overtakers::default(),
            preemption: Preemption::default(),
            skipped: Skipped::default(),
        }
    }
}

/// A job that looks for workers.
struct Request<'a> {
    job: &'a Job,
    item: Item,
    demand: Demand,
    key: DemandKey,
    rank: Rank,
}

/// Where the walk goes on after a job.
#[derive(Clone, Copy)]
enum Next {
    /// With the same job: another task of the array may find a worker.
    Same,
    /// With the next job of its class.
    InClass,
    /// Without its class.
    OtherClass,
    /// With the overtakers that are ahead of it, and then with the same job.
    AfterOvertakers,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Commands to propose: assigns, preemptions, drains whose deadline has passed, and workers that are no longer set
    /// aside. Propose them only in the term of the [`hodei_scheduler::Liveness`] that the plan was based on.
    pub commands: Vec<Command>,
    /// Workers whose gateways must ask for a heartbeat, because jobs wait for it. Each plan names them again until the
    /// heartbeat has arrived.
    pub ask_heartbeat: Vec<WorkerId>,
    /// Jobs that could be assigned, but wait for a better worker to answer.
    pub awaiting_better: Vec<JobId>,
    /// Classes that found no room.
    pub(crate) blocked: Blocked,
    /// What is reserved for waiting jobs.
    pub(crate) reservations: Arc<[Reservation]>,
    /// The usage of queues and users, with what this plan assigns.
    pub(crate) recent_usage: RecentUsage,
    /// When to plan again, unless something else triggers a plan earlier: at the next end of a backoff, deadline of a
    /// drain or end of a set-aside period, soon if jobs wait for a heartbeat, or at once if this plan ended early or
    /// released a reservation.
    pub wake_at: Option<Millis>,
}

impl Plan {
    /// The jobs that the plan assigns, or for which it makes room.
    pub fn jobs(&self) -> impl Iterator<Item = JobId> {
        self.commands.iter().filter_map(subject)
    }
}
