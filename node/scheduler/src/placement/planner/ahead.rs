//! Assigns short jobs before their worker has a free slot, so that it never waits for the scheduler.
//!
//! Between the end of a job and the start of the next one on the same slot lie two log entries and several messages.
//! For a job that takes a millisecond, that is most of the time. So a full worker gets as many extra jobs as it has
//! finished in the last 100 ms. They queue in its agent, and start as slots become free.
//!
//! - A worker with long jobs finishes few, and gets none ahead.
//! - All attempts of the worker must request the same resources. Otherwise small jobs could starve a large one.
//! - Queue order is kept: if the worker could run the next job but that job requests other resources, the worker gets
//!   nothing ahead until that job is placed.
//! - An agent returns the attempts that it could not start within a second.
//!
//! Such an attempt has a lease and a fence like any other. If its worker dies, it is lost when the lease expires.

use std::collections::{BTreeMap, BTreeSet};

use hodei_state::{
    MAX_AHEAD, State,
    array::Array,
    command::Command,
    extensions::Extensions,
    ids::{JobId, Now, WorkerId},
    job::Job,
    registry::{Capacity, Worker},
    score::Choice,
};

use super::{
    Context,
    backfill::forecast::has_workers,
    candidate::Candidate,
    preemption::preempts_for,
    reserved::{Precedence, Reservations},
    short_jobs::ShortJobs,
};
use crate::placement::{
    demand::{Demand, Verdict},
    memory::LeaderMemory,
};

/// A worker must have finished this many short jobs recently before it gets jobs in advance of a free slot.
const MIN_FINISHED_JOBS: u32 = 2;
/// A call stops after this many classes for which it has assigned nothing.
const MAX_MISSES: u32 = 64;

/// From this feature level on, every member reads [`Command::AssignAhead`].
const ASSIGN_AHEAD_LEVEL: u32 = 2;

/// A worker that finishes many short jobs, and therefore gets more of them before it has a free slot.
struct FastWorker<'a> {
    candidate: Candidate<'a>,
    /// The resources that each of its live and recently finished attempts requests.
    per_job: Capacity,
    /// How many more jobs may be queued in its agent.
    remaining: u32,
}

/// Assigns jobs in queue order to full workers that finish jobs quickly, to be queued in their agents. Skips the jobs
/// in `placed`, which the plan has already handled.
pub(super) fn plan(cx: Context<'_>, placed: &BTreeSet<JobId>, reserved: &Reservations) -> Vec<Command> {
    let Context { state, memory, now } = cx;
    let mut commands = Vec::new();
    if state.feature_level() < ASSIGN_AHEAD_LEVEL {
        return commands;
    }

    let mut workers: BTreeMap<WorkerId, FastWorker<'_>> = memory
        .short_jobs()
        .filter_map(|(worker, ended)| Some((*worker, fast_worker(state, memory, now, state.worker(*worker)?, *ended)?)))
        .collect();

    // The walk yields the next job of a class only after `continue_class`. A plain `continue` skips the whole class.
    let mut misses = 0;
    let mut walk = state.indexes().queue.walk();
    while !workers.is_empty() && misses < MAX_MISSES {
        let Some(item @ (position, _)) = walk.next() else { break };
        let Some(job) = state.queued_job(position) else { continue };
        let Some(mut demand) = cx.demand(job).filter(|demand| !demand.unfit.awaits_check) else { continue };
        if placed.contains(&job.id) || preempts_for(state, job.id) {
            walk.continue_class(item);
            continue;
        }
        if memory.is_postponed(state, job.id) || (demand.machines > 1 && !has_workers(cx, &demand)) {
            continue;
        }

        if !reserved.is_empty() {
            let precedence = Precedence::of(state, job, position);
            let closed: Vec<_> = reserved.left_to_gpu_jobs(state, precedence, &demand).collect();
            demand.unfit.workers.extend(closed);
        }

        // These jobs are never assigned ahead, but later jobs must not overtake them.
        let is_never_ahead = state.limits_on(job).next().is_some()
            || demand.machines > 1
            || demand.footprint.is_exclusive
            || demand.footprint.shares_gpu;
        if is_never_ahead && state.blocking_limit_of(job).is_some() {
            // This job could not start on a free worker either, so overtaking it does no harm.
            continue;
        }

        // Assign the job, or as many tasks of an array as the workers take.
        let commands_before = commands.len();
        let tasks = state.array(job.id).map_or(1, Array::startable);
        for _ in 0..tasks {
            let Some(command) = assign(state, &mut workers, job, &demand, is_never_ahead) else { break };
            commands.push(command);
        }
        if commands.len() > commands_before {
            walk.continue_class(item);
        } else {
            misses += 1;
        }
    }
    commands
}

/// Returns the worker if it may get jobs before it has a free slot: it is full of equal short jobs, and its agent can
/// queue more.
fn fast_worker<'a>(
    state: &'a State,
    memory: &LeaderMemory,
    now: Now,
    worker: &'a Worker,
    short_jobs: ShortJobs,
) -> Option<FastWorker<'a>> {
    let ended = Some(short_jobs.recent(now.mono)).filter(|ended| *ended >= MIN_FINISHED_JOBS)?;
    let queued = worker.used.slots.saturating_sub(worker.capacity.slots);
    let max_queued = ended.min(MAX_AHEAD).min(memory.queue_capacity(worker));
    let remaining = max_queued.checked_sub(queued).filter(|remaining| *remaining > 0)?;

    let per_job = split_evenly(&worker.used).filter(|per_job| *per_job == short_jobs.per_job)?;

    if worker.free().can_hold(&per_job) || !memory.may_take_jobs(state, worker) || state.is_held_exclusively(worker.id)
    {
        return None;
    }

    let candidate = Candidate::new(state, worker, &state.weights(), Some(memory), now);
    Some(FastWorker { candidate, per_job, remaining })
}

/// Divides a worker's used capacity by its number of attempts. Returns `None` if it does not divide evenly.
fn split_evenly(used: &Capacity) -> Option<Capacity> {
    let slots = u64::from(used.slots);
    if slots == 0 {
        return None;
    }

    let even = [used.cpu_millis, used.memory_mb, used.storage_mb, used.gpu.into()].iter().all(|all| all % slots == 0);
    even.then(|| Capacity {
        slots: 1,
        cpu_millis: used.cpu_millis / slots,
        memory_mb: used.memory_mb / slots,
        storage_mb: used.storage_mb / slots,
        gpu: used.gpu / used.slots,
    })
}

/// Assigns a job ahead to the first worker that can take it. Removes the workers that may get no further jobs from
/// `workers`.
fn assign(
    state: &State,
    workers: &mut BTreeMap<WorkerId, FastWorker<'_>>,
    job: &Job,
    demand: &Demand,
    is_never_ahead: bool,
) -> Option<Command> {
    let spec = &demand.spec;
    let needed = demand.requested();

    let mut command = None;
    let mut closed_workers = Vec::new();
    for (id, fast) in workers.iter_mut() {
        let worker = fast.candidate.worker;
        if fast.candidate.verdict(demand) != Verdict::Fits || job.avoid_worker == Some(worker.id) {
            continue;
        }

        // The worker could run the job. If the job cannot be queued there now, close the worker to later jobs, so that
        // they do not overtake this job.
        let may_queue = needed == fast.per_job && !is_never_ahead;
        let Some(heartbeat) = fast.candidate.fresh_heartbeat(spec).filter(|_| may_queue) else {
            closed_workers.push(*id);
            continue;
        };

        let choice = Choice { candidates: 1, score: fast.candidate.score(&state.weights(), demand) };
        let attempt = job.attempt.saturating_add(1);
        let on = worker.session_ref();
        let extensions = Extensions::default();
        command = Some(match state.array(job.id) {
            Some(_) => Command::StartTask { array: job.id, on, heartbeat, choice, ahead: true, extensions },
            None => Command::AssignAhead { job: job.id, attempt, on, heartbeat, choice, extensions },
        });
        fast.remaining -= 1;
        if fast.remaining == 0 {
            closed_workers.push(*id);
        }
        break;
    }

    for id in closed_workers {
        workers.remove(&id);
    }
    command
}
