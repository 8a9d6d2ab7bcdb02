//! Summarises the whole queue: how many jobs wait, what blocks them, and how much capacity the workers have.
//!
//! The summary describes classes of queued jobs in the same terms in which [`super::explain`] describes a single job.
//! It looks only at the first job of each class, so the number of pending jobs does not matter. Each judged class costs
//! O(workers). The number of judged classes is limited as in a plan; the others are only counted.
//!
//! All jobs of a class wait for the same thing, except the first one: it may avoid the worker on which it has just
//! failed, or attempts may be preempted for it. If only some jobs of a class fit now, the others count as
//! [`Blocker::Behind`].

use std::collections::BTreeMap;

use hodei_state::{
    State,
    ids::{JobId, Millis, Now, WorkerId},
    index::{
        Counts,
        queue::{JobClass, QueuePosition},
    },
    job::{Job, JobState},
    registry::{Capacity, Worker, WorkerState},
    spec::{Constraint, Resources},
};

use super::{StartEstimate, apply_attempt_cap, demand_of, judge::Judge, start_of, unmet_prerequisite};
use crate::placement::{
    demand::{Demand, key_of},
    memory::LeaderMemory,
    planner::reserved::Reservations,
    verdict::{Blocker, WorkerVerdict},
};

/// Maximum number of job classes whose blocker is determined by comparing them with all workers.
const MAX_CLASSES: usize = 1_000;
/// Maximum number of job classes that are read from the queue. It exceeds [`MAX_CLASSES`], because classes that differ
/// only in their owner count as one there.
const MAX_HEADS: usize = 10_000;
/// Maximum number of comparisons between a job class and a worker.
const MAX_PROBES: usize = 200_000;
/// Maximum number of priorities listed, from the highest on.
const MAX_PRIORITIES: usize = 100;

/// The number of jobs for each [`Blocker::kind`], with the earliest blocker of that kind.
type BlockerCounts = BTreeMap<Option<u8>, (Option<Blocker>, u64)>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// Number of jobs by state.
    pub counts: Counts,
    /// Number of queued jobs by priority, highest first, for at most a hundred priorities. Jobs in backoff and held
    /// jobs are not queued.
    pub priorities: Vec<(i32, u64)>,
    /// The submission time of the oldest job that is queued or in backoff.
    pub oldest: Option<Millis>,
    /// Number of pending jobs by blocker. `None`: nothing blocks them, and they are being assigned. Each kind of
    /// blocker is listed once, with the earliest of its times.
    pub blocked: Vec<(Option<Blocker>, u64)>,
    /// The job classes whose blocker was determined, in the queue order of their first jobs.
    pub classes: Vec<ClassStatus>,
    /// How many classes were left out of `classes` to bound the cost, and how many jobs they have. `blocked` does not
    /// count these jobs.
    pub omitted: (u64, u64),
    /// Total capacity of the workers that take jobs.
    pub capacity: Capacity,
    /// The part of [`Backlog::capacity`] that live attempts hold.
    pub used: Capacity,
    /// Number of workers by whether they take jobs.
    pub workers: WorkerCounts,
    /// Whether the newest heartbeats of the workers were known. Only a leader knows them.
    pub has_heartbeats: bool,
}

/// A class: jobs with equal requirements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClassStatus {
    /// Number of queued jobs of the class.
    pub jobs: u64,
    /// The resources that each job needs.
    pub resources: Resources,
    /// The constraints that a worker must meet.
    pub constraints: Vec<Constraint>,
    /// The highest and the lowest priority of the jobs.
    pub priorities: (i32, i32),
    /// The first job of the class in the queue.
    pub first: JobId,
    pub first_submitted_at: Millis,
    /// What blocks the first job; `None`: nothing.
    pub blocker: Option<Blocker>,
    /// What blocks the other jobs; `None`: nothing.
    pub others: Option<Blocker>,
    /// Number of jobs that wait only because earlier jobs of the class take the free capacity.
    pub behind: u64,
    /// When the first job is expected to be assigned.
    pub start: StartEstimate,
}

/// Number of workers, without those that are terminated or removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorkerCounts {
    pub ready: u64,
    pub draining: u64,
    pub set_aside: u64,
    /// Workers that lack something that every job needs, such as disk space.
    pub lacking: u64,
    /// Workers that have no stream or are terminating.
    pub absent: u64,
}

/// Summarises the queue. `memory` contains what the leader knows from heartbeats, if this node is the leader.
pub fn backlog(state: &State, memory: Option<&LeaderMemory>, now: Now) -> Backlog {
    let queue = &state.indexes().queue;
    let oldest = state.indexes().pending.get_min().and_then(|position| state.submitted_at_position(*position));
    let mut backlog = Backlog {
        counts: state.counts(),
        priorities: queue.priorities().take(MAX_PRIORITIES).collect(),
        oldest: oldest.map(|job| job.submitted_at),
        has_heartbeats: memory.is_some(),
        ..Backlog::default()
    };
    let workers: Vec<&Worker> = state.known_workers().collect();
    for worker in &workers {
        backlog.count_worker(worker, memory);
    }

    // The state counts both a gang and its waiting members as pending. Report a waiting gang as one pending job, and a
    // running gang as none.
    for gang in state.arrays().filter(|array| array.is_gang()) {
        let runs = gang.tasks.live > 0 && state.job(gang.job).is_some_and(|job| state.hold(job).is_none());
        backlog.counts.pending -= u64::from(gang.tasks.waiting) + u64::from(runs);
    }

    // Count the jobs by blocker: first those outside the queue, then the queued ones, class by class.
    let mut blocked = BlockerCounts::new();
    let unqueued = count_unqueued(state, &mut blocked, backlog.counts.pending);

    let classes_read = backlog.judge_classes(state, memory, now, &workers);

    for class in &backlog.classes {
        let others = class.jobs.saturating_sub(1);
        add(&mut blocked, class.blocker, 1);
        add(&mut blocked, Some(Blocker::Behind), class.behind);
        add(&mut blocked, class.others, others.saturating_sub(class.behind));
    }

    let queued = backlog.counts.pending - unqueued;
    let judged_jobs: u64 = backlog.classes.iter().map(|class| class.jobs).sum();
    let omitted_classes = queue.heads().len().saturating_sub(classes_read);
    backlog.omitted = (omitted_classes as u64, queued.saturating_sub(judged_jobs));
    backlog.blocked = blocked.into_values().collect();
    backlog
}

/// Adds the pending jobs that are not in the queue to `blocked`, and returns their number.
fn count_unqueued(state: &State, blocked: &mut BlockerCounts, all_pending: u64) -> u64 {
    let in_backoff = state.indexes().backoff.len() as u64;
    if let Some(&(until, first)) = state.indexes().backoff.get_min() {
        let blocker = Blocker::of_delay(state, state.submitted_at_position(first), until);
        add(blocked, Some(blocker), in_backoff);
    }

    let held = state.indexes().held.len() as u64;
    add(blocked, Some(Blocker::Held), held);

    let deferred = state.indexes().deferred.len() as u64;
    add(blocked, state.next_start_time().map(|at| Blocker::StartAt { at }), deferred);

    let waiting = all_pending - state.indexes().pending.len() as u64 - held - deferred;
    count_waiting(state, blocked, waiting);

    in_backoff + held + deferred + waiting
}

/// Splits `waiting` jobs into those that wait for their pipeline's limits, arrays that wait for their tasks or entries,
/// and the rest, which wait for dependencies.
fn count_waiting(state: &State, blocked: &mut BlockerCounts, mut waiting: u64) {
    let unadmitted = state.indexes().admission.waiting.values().filter_map(|pipeline| state.pipeline(*pipeline));
    let limited =
        unadmitted.map(|pipeline| u64::from(pipeline.jobs.all - pipeline.jobs.ended)).sum::<u64>().min(waiting);
    add(blocked, Some(Blocker::Limit), limited);
    waiting -= limited;

    let is_pending = |job: &&Job| job.state == JobState::Pending && state.hold(job).is_none();
    let arrays = state.arrays().filter(|array| !array.is_gang() || array.tasks.live == 0);
    let arrays = arrays.filter_map(|array| state.job(array.job)).filter(is_pending);
    let arrays = arrays.filter(|array| state.pipeline_limit(array).is_none());
    for blocker in arrays.filter_map(|array| unmet_prerequisite(state, array.id)) {
        add(blocked, Some(blocker), 1);
        waiting = waiting.saturating_sub(1);
    }

    add(blocked, Some(Blocker::Dependencies { unfinished: 1 }), waiting);
}

/// Adds jobs to the count of their kind of blocker, and keeps the earliest time.
fn add(blocked: &mut BlockerCounts, blocker: Option<Blocker>, jobs: u64) {
    if jobs > 0 {
        let (earliest, sum) = blocked.entry(blocker.map(Blocker::kind)).or_insert((blocker, 0));
        *earliest = blocker.min(*earliest);
        *sum += jobs;
    }
}

/// The first job of a class in the queue.
#[derive(Clone, Copy)]
struct ClassHead {
    order: QueuePosition,
    class: JobClass,
    /// What blocks the class regardless of workers: a limit or a secret source.
    job_blocker: Option<Blocker>,
    /// Whether the job is the first of the whole queue.
    is_first: bool,
}

/// Finds what blocks the first job of a class, and what blocks its other jobs. Returns `None` if the first job is gone.
fn class_status(
    state: &State,
    memory: Option<&LeaderMemory>,
    reserved: &Reservations,
    now: Now,
    workers: &[&Worker],
    ClassHead { order, class, job_blocker, is_first }: ClassHead,
) -> Option<ClassStatus> {
    let job = state.queued_job(order)?;
    let demand = demand_of(state, memory, now, job)?;
    let spec = &demand.spec;
    let (jobs, priorities) = state.indexes().queue.size(class);

    // Judge the class in general, for all jobs but its first.
    let class_judge = Judge::new(state, memory, reserved, now, None, &demand);
    let verdicts = class_judge.verdicts(workers.iter().copied());
    let ahead_of_last = jobs.saturating_sub(1);
    let others_blocker =
        job_blocker.or_else(|| apply_attempt_cap(class_judge.blocker(&verdicts), state, memory, ahead_of_last));

    // Judge its first job. A start time is predicted only for the head of the whole queue.
    let mut first_judge = Judge::new(state, memory, reserved, now, Some(job), &demand);
    if is_first {
        first_judge = first_judge.with_holders();
    }
    let first_verdicts = first_judge.verdicts(workers.iter().copied());
    let blocker = job_blocker.or_else(|| apply_attempt_cap(first_judge.blocker(&first_verdicts), state, memory, 0));

    // If nothing blocks the class, the jobs beyond the free capacity wait only for the earlier jobs of the class.
    let behind = if others_blocker.is_none() {
        let startable = fit_count(state, &verdicts, workers, &demand) / demand.machines as u64;
        jobs.saturating_sub(startable.max(1))
    } else {
        0
    };
    Some(ClassStatus {
        jobs,
        resources: spec.resources.clone(),
        constraints: hodei_state::fit::constraints(spec).to_vec(),
        priorities,
        first: job.id,
        first_submitted_at: job.submitted_at,
        blocker,
        others: others_blocker,
        behind,
        start: start_of(blocker, is_first.then_some(0), &first_verdicts, &demand),
    })
}

/// How many attempts with this demand fit on the workers now.
fn fit_count(state: &State, verdicts: &[(WorkerId, WorkerVerdict)], workers: &[&Worker], demand: &Demand) -> u64 {
    let fitting = verdicts.iter().zip(workers).filter(|((_, verdict), _)| matches!(verdict, WorkerVerdict::Fits(_)));
    let shared = &state.indexes().shared_gpus;
    fitting
        .map(|(_, worker)| demand.fit_count(worker, &worker.free(), shared.on(worker.id)))
        .fold(0, u64::saturating_add)
}

impl ClassStatus {
    /// Adds the jobs of another class with the same requirements.
    fn add(&mut self, (jobs, (highest, lowest)): (u64, (i32, i32))) {
        self.jobs += jobs;
        self.priorities = (self.priorities.0.max(highest), self.priorities.1.min(lowest));
        self.behind += if self.others.is_none() { jobs } else { 0 };
    }
}

impl Backlog {
    /// Fills `classes` in queue order, and returns how many of the queue's classes they cover.
    fn judge_classes(&mut self, state: &State, memory: Option<&LeaderMemory>, now: Now, workers: &[&Worker]) -> usize {
        let queue = &state.indexes().queue;
        let max_judged = MAX_CLASSES.min(MAX_PROBES / workers.len().max(1)).max(1);
        let reserved = Reservations::new(state, memory, now);

        let mut index_by_key = BTreeMap::<_, usize>::new();
        let mut classes_read = 0;
        for (order, class) in queue.heads().take(MAX_HEADS) {
            let job = state.queued_job(order);
            let job_blocker = job.and_then(|job| {
                let postponement = memory.and_then(|memory| memory.postponement(state, job.id));
                postponement.or_else(|| reserved.blocking_limit(state, job, order).map(|_| Blocker::Limit))
            });

            // Users see jobs with equal requirements as one class, even if their owners differ.
            let key = (job.map(|job| key_of(state, job, class, class.timeout_ms())), job_blocker);
            match index_by_key.get(&key) {
                Some(index) => self.classes[*index].add(queue.size(class)),
                None if self.classes.len() >= max_judged => break,
                None => {
                    let head = ClassHead { order, class, job_blocker, is_first: self.classes.is_empty() };
                    if let Some(status) = class_status(state, memory, &reserved, now, workers, head) {
                        index_by_key.insert(key, self.classes.len());
                        self.classes.push(status);
                    }
                }
            }
            classes_read += 1;
        }
        classes_read
    }

    fn count_worker(&mut self, worker: &Worker, memory: Option<&LeaderMemory>) {
        let on = worker.session_ref();
        if worker.takes_jobs() && memory.is_some_and(|memory| memory.shortage(on).is_some()) {
            self.workers.lacking += 1;
        } else if worker.takes_jobs() {
            self.workers.ready += 1;
            self.capacity = self.capacity.plus(&worker.capacity);
            // `used` includes attempts that are queued in the agent and do not run yet, so cap it at the capacity.
            self.used = self.used.plus(&worker.used.min_each(&worker.capacity));
        } else if worker.is_serving() {
            self.workers.set_aside += 1;
        } else if worker.state == WorkerState::Draining {
            self.workers.draining += 1;
        } else {
            self.workers.absent += 1;
        }
    }
}
