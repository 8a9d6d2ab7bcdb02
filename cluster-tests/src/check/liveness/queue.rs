//! L5: a job that needs only a slot does not wait for more than a second while a worker has a free slot.
//!
//! ```text
//! 20 s    worker w connects, with one free slot
//! 21 s    job a is submitted
//! 23 s    job a is scheduled                   <- it has waited for 2 s
//! ```
//!
//! The checker replays the log of events, with the times at which clients received the events. It judges
//!
//! - only first attempts, since later ones may have to wait for their backoff;
//! - only workers that are connected, not set aside and not reserved;
//! - only times with more free slots than tasks that may run, since tasks have no events;
//! - only times without a fault, and at least ten seconds after the last one.

use std::collections::{HashMap, HashSet};

use super::{Context, SECOND};
use crate::{
    check::{
        Judge,
        events::{EventLog, ReceivedEvent},
        flows,
    },
    history::{Capacity, Event, Note, Op, RecordIndex, Request},
};

/// How long after a fault waiting jobs are not judged. A leader must be elected first, and workers must reconnect.
const SETTLE_PERIOD_NS: u64 = 10 * SECOND;

/// Waiting jobs and free slots at one moment of the replay.
#[derive(Default)]
struct Queue<'a> {
    /// The slots of all workers that take any job, connected or not.
    capacities: HashMap<&'a str, u64>,
    /// For each waiting job: the time and the record of its submission's event.
    waiting: HashMap<&'a str, (u64, RecordIndex)>,
    /// For each worker with a free slot: the time since which it has had one.
    free: HashMap<&'a str, u64>,
    /// The slots of connected workers.
    slots: HashMap<&'a str, u64>,
    /// The attempts that hold slots of each worker.
    held: HashMap<&'a str, HashSet<(&'a str, u32)>>,
    set_aside: HashSet<&'a str>,
    /// Workers that get no more jobs.
    closed: HashSet<&'a str>,
    /// For each unfinished array: its dependency, if that has not ended yet, and the number of its tasks.
    arrays: HashMap<&'a str, (Option<&'a str>, u64)>,
    /// The time since which there have been more free slots than tasks that may occupy them. `None` if there are not.
    spare_since: Option<u64>,
}

pub(super) fn check(context: &Context<'_>, judge: &mut Judge<'_>) {
    let slot_only_jobs = slot_only_jobs(context);
    let queue = replay(context, |queue, received, clock| {
        // The event is not applied yet, so `queue` is the state that has held from the previous event until `clock`.
        check_waiting_time(context, judge, queue, clock);
        if received.event.kind == "job_submitted" && slot_only_jobs.contains(received.job) {
            queue.waiting.insert(received.job, (clock, received.at));
        }
        judge.judged(usize::from(received.event.kind == "job_scheduled"));
    });
    if let Some(queue) = queue {
        check_waiting_time(context, judge, &queue, context.end_ns);
    }
}

/// The jobs that wait for nothing but a slot.
fn slot_only_jobs<'a>(context: &Context<'a>) -> HashSet<&'a str> {
    let needs_only_slot = |op: &Op<'_>| {
        let Request::Submit(submit) = op.request else { return false };
        submit.needs == Capacity::default() && !submit.is_held && submit.after.is_empty() && submit.limit.is_empty()
    };
    context.evidence.ops().filter(needs_only_slot).map(|op| op.key).collect()
}

/// The times (from, to) at which all workers were connected and had no free slot. Jobs have to wait then.
pub(super) fn full_periods(context: &Context<'_>) -> Vec<(u64, u64)> {
    let mut full = Vec::new();
    let mut since = 0;
    let queue = replay(context, |queue, _, clock| {
        if queue.is_full() {
            full.push((since, clock));
        }
        since = clock;
    });
    full.extend(queue.filter(Queue::is_full).map(|_| (since, context.end_ns)));
    full
}

/// Replays all events. Before each event it calls `next` with the state so far, the event and its time. Returns the
/// last state, or `None` if the log of events is not complete.
fn replay<'a>(
    context: &Context<'a>,
    mut next: impl FnMut(&mut Queue<'a>, &ReceivedEvent<'a>, u64),
) -> Option<Queue<'a>> {
    let log = EventLog::of(context.evidence);
    if !matches!(log.covered()[..], [((0, 0), _)]) {
        return None;
    }

    let mut queue = Queue { capacities: capacities(context), arrays: arrays(context), ..Queue::default() };
    let mut clock = 0;
    for received in log.events.values() {
        // A resumed stream delivers old events late, but time must not go back.
        clock = context.evidence.record(received.at).t_ns.max(clock);
        next(&mut queue, received, clock);
        queue.apply(received.job, received.event);
        queue.update_free(clock);
    }
    Some(queue)
}

/// The slots of each worker that takes any job.
fn capacities<'a>(context: &Context<'a>) -> HashMap<&'a str, u64> {
    let worker_slots = |(at, note): (RecordIndex, &Note)| match note {
        Note::Worker(capacity) if !capacity.reserved => {
            Some((context.evidence.record(at).key.as_str(), capacity.slots))
        }
        _ => None,
    };
    context.evidence.notes().filter_map(worker_slots).collect()
}

fn arrays<'a>(context: &Context<'a>) -> HashMap<&'a str, (Option<&'a str>, u64)> {
    let array_entry = |(array, jobs): (&'a String, &'a [String])| match jobs {
        [dependency, _dependent, tasks @ ..] => Some((array.as_str(), (Some(dependency.as_str()), tasks.len() as u64))),
        _ => None,
    };
    flows::jobs(context.evidence).filter_map(array_entry).collect()
}

/// Reports the job that has waited longest, if a slot was free for more than a second meanwhile.
fn check_waiting_time(context: &Context<'_>, judge: &mut Judge<'_>, queue: &Queue<'_>, now: u64) {
    let longest = queue.waiting.iter().min_by_key(|(_, since)| **since);
    let (Some((job, (waiting_since, at))), Some(free_since), Some(spare_since)) =
        (longest, queue.free.values().min(), queue.spare_since)
    else {
        return;
    };

    // The wait counts from the time at which both the job and a spare slot existed.
    let from = spare_since.max(*waiting_since.max(free_since));
    let at = *at;

    // Counts only the time without faults: after the last fault has settled, and before the next one.
    let first_fault = context.faults.iter().map(|period| period.from_ns).filter(|t_ns| *t_ns >= from).min();
    let settled = context.faults.iter().filter(|period| period.from_ns < from);
    let settled = settled.map(|period| period.to_ns.unwrap_or(period.from_ns) + SETTLE_PERIOD_NS).max().unwrap_or(0);
    let from = from.max(settled);
    let to = first_fault.unwrap_or(u64::MAX).min(now);

    if to.saturating_sub(from) > SECOND {
        let ms = (to - from) / 1_000_000;
        judge.late(
            Some(to - from - SECOND),
            format!("L5: {}: job {job} waited {ms} ms beside a free slot", judge.line(at)),
        );
    }
}

impl<'a> Queue<'a> {
    fn apply(&mut self, job: &'a str, event: &'a Event) {
        let worker = event.worker.as_str();

        // Forget an array that has ended, and unblock the arrays that depend on the job that has ended.
        if event.kind == "job_ended" {
            self.arrays.remove(job);
            for (dependency, _) in self.arrays.values_mut() {
                dependency.take_if(|dependency| *dependency == job);
            }
        }

        match event.kind.as_str() {
            "job_scheduled" => {
                self.waiting.remove(job);
                self.held.entry(worker).or_default().insert((job, event.attempt));
            }
            "job_requeued" | "job_ended" => {
                self.waiting.remove(job);
                self.held.entry(worker).or_default().remove(&(job, event.attempt));
            }

            // The other events change which workers can take jobs.
            "worker_set_aside" => {
                self.set_aside.insert(worker);
            }
            "worker_set_aside_ended" => {
                self.set_aside.remove(worker);
            }
            "worker_attached" | "worker_undrained" => {
                self.closed.remove(worker);
                self.slots.insert(worker, self.capacities.get(worker).copied().unwrap_or(0));
            }
            "worker_detached" => {
                self.slots.remove(worker);
            }
            "worker_closed" | "worker_drained" | "worker_removed" => {
                self.slots.remove(worker);
                self.closed.insert(worker);
            }
            _ => {}
        }
    }

    /// Whether all workers that may get jobs are connected and have no free slot.
    fn is_full(&self) -> bool {
        let mut workers = self.capacities.keys().filter(|worker| !self.closed.contains(*worker)).peekable();
        workers.peek().is_some() && workers.all(|worker| self.slots.contains_key(worker)) && self.free.is_empty()
    }

    /// Updates which workers have a free slot.
    fn update_free(&mut self, now: u64) {
        let is_free = |(worker, slots): &(&&'a str, &u64)| {
            !self.set_aside.contains(*worker) && self.held.get(*worker).map_or(0, HashSet::len) < **slots as usize
        };
        let free: Vec<&str> = self.slots.iter().filter(is_free).map(|(worker, _)| *worker).collect();

        let slots = free.iter().map(|worker| self.slots[worker] - self.held.get(worker).map_or(0, HashSet::len) as u64);
        let tasks = self.arrays.values().filter(|(before, _)| before.is_none()).map(|(_, tasks)| tasks);
        self.spare_since = (slots.sum::<u64>() > tasks.sum()).then(|| self.spare_since.unwrap_or(now));

        self.free.retain(|worker, _| free.contains(worker));
        for worker in free {
            self.free.entry(worker).or_insert(now);
        }
    }
}
