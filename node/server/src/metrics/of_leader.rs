//! The metrics of the leader: jobs, workers, the queue and the capacity.
//!
//! Gauges are computed from the state on each read, and only the leader exports them. Counters and histograms follow
//! the state's events. A node counts events only while it leads, so that the sum over all nodes is correct. Every node
//! exports its counters from the start, because Prometheus misses the first increase of a series that appears later.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use hodei_api_types::convert::explanation;
use hodei_common::blocking::spawn_blocking;
use hodei_raft::{Handle, Leadership};
use hodei_scheduler::backlog::{Backlog, backlog};
use hodei_state::{
    State,
    events::{EndReason, Event, EventPosition, EventRecord},
    ids::{JobId, Millis, WallTime},
    job::JobState,
    registry::Capacity,
};
use parking_lot::Mutex;
use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use super::{Registration, table};
use crate::leader::client::LeaderClient;

/// How often new events are polled. The state keeps at least 20,000 events.
const EVENT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A held job's waiting time counts from its release. At most this many release times are remembered.
const MAX_TRACKED_RELEASES: usize = 10_000;
/// The `blocker` label of jobs that are not blocked.
const NO_BLOCKER: &str = "none";
/// The values of the `health` label. Each is exported even if no schedule has it.
const HEALTHS: [&str; 7] = ["ok", "failed", "refused", "overdue", "blocked", "paused", "owner_revoked"];
/// How jobs can end: the state and the reason.
const ENDS: &[(&str, &str)] = &[
    ("completed", "exited"),
    ("failed", "exited"),
    ("failed", "signaled"),
    ("failed", "out_of_memory"),
    ("failed", "worker_lost"),
    ("failed", "not_provisioned"),
    ("failed", "could_not_start"),
    ("failed", "outputs_missing"),
    ("failed", "taken_back"),
    ("cancelled", "cancelled"),
    ("completed", "skipped"),
    ("cancelled", "skipped"),
    ("completed", "marked"),
    ("failed", "marked"),
    ("timeout", "timeout"),
];

type OneLabel = [(&'static str, &'static str); 1];
type TwoLabels = [(&'static str, &'static str); 2];

/// The metrics that the leader updates. Cheap to clone.
#[derive(Clone)]
pub struct LeaderMetrics {
    jobs: Family<OneLabel, Gauge>,
    workers: Family<OneLabel, Gauge>,
    schedules: Family<OneLabel, Gauge>,
    jobs_ended: Family<TwoLabels, Counter>,
    job_wait: Histogram,
    job_run: Histogram,
    blocked: Family<OneLabel, Gauge>,
    /// The number of pending jobs for each reason to wait seen so far. A reason that no longer occurs is exported as 0.
    blockers: Arc<Mutex<BTreeMap<&'static str, u64>>>,
    oldest: Gauge,
    capacity: Family<OneLabel, Gauge>,
    used: Family<OneLabel, Gauge>,
}

pub fn is_leader(handle: &Handle) -> bool {
    matches!(*handle.leadership().borrow(), Leadership::Leading { .. })
}

impl LeaderMetrics {
    /// Registers the metrics: those that only the leader exports, and those that every node exports.
    pub fn new(leader_registry: &mut Registry, node_registry: &mut Registry) -> Self {
        let seconds = || Histogram::new([0.1, 0.5, 1.0, 5.0, 15.0, 60.0, 300.0, 900.0, 3_600.0, 14_400.0, 86_400.0]);
        let this = Self {
            jobs: Family::default(),
            workers: Family::default(),
            schedules: Family::default(),
            jobs_ended: Family::default(),
            job_wait: seconds(),
            job_run: seconds(),
            blocked: Family::default(),
            blockers: Arc::new(Mutex::new(BTreeMap::from([(NO_BLOCKER, 0)]))),
            oldest: Gauge::default(),
            capacity: Family::default(),
            used: Family::default(),
        };

        // Create each series now, so that it is exported as 0.
        for (state, reason) in ENDS {
            drop(this.jobs_ended.get_or_create(&[("state", state), ("reason", reason)]));
        }

        let mut registration = Registration { registry: node_registry, table: table::LEADER_METRICS };
        registration.add("jobs_ended", this.jobs_ended.clone());
        registration.add("job_wait_seconds", this.job_wait.clone());
        registration.add("job_run_seconds", this.job_run.clone());

        let mut registration = Registration { registry: leader_registry, table: table::LEADER_METRICS };
        registration.add("jobs", this.jobs.clone());
        registration.add("workers", this.workers.clone());
        registration.add("schedules", this.schedules.clone());
        registration.add("queue_blocked", this.blocked.clone());
        registration.add("queue_oldest_seconds", this.oldest.clone());
        registration.add("capacity", this.capacity.clone());
        registration.add("capacity_used", this.used.clone());
        this
    }

    /// Sets the gauges. Returns false if this node does not lead.
    pub async fn refresh(&self, handle: &Handle, leader: &LeaderClient) -> bool {
        if !is_leader(handle) {
            return false;
        }
        let Some((memory, now)) = leader.memory().await else { return false };

        let state = handle.view().state;
        let snapshot = state.clone();
        let Ok(summary) = spawn_blocking(move || backlog(&snapshot, Some(&memory), now)).await else { return false };
        self.set(&summary, now.stamp);

        let mut schedules = BTreeMap::from(HEALTHS.map(|health| (health, 0)));
        let wall = WallTime(u64::try_from(super::unix_ms()).unwrap_or_default());
        for schedule in state.schedules() {
            *schedules.entry(state.schedule_health(schedule, wall).name()).or_default() += 1;
        }
        set(&self.schedules, "health", &Vec::from_iter(schedules));
        true
    }

    fn set(&self, summary: &Backlog, now: Millis) {
        let Backlog { counts, oldest, blocked, capacity, used, workers, .. } = summary;
        set(
            &self.jobs,
            "state",
            &[("pending", counts.pending), ("scheduled", counts.scheduled), ("running", counts.running)],
        );
        set(
            &self.workers,
            "state",
            &[
                ("ready", workers.ready),
                ("draining", workers.draining),
                ("set_aside", workers.set_aside),
                ("lacking", workers.lacking),
                ("absent", workers.absent),
            ],
        );

        let wait_seconds = oldest.map_or(0, |oldest| now.0.saturating_sub(oldest.0) / 1_000);
        self.oldest.set(integer(wait_seconds));
        set(&self.capacity, "resource", &resources(capacity));
        set(&self.used, "resource", &resources(used));

        let mut blockers = self.blockers.lock();
        for jobs in blockers.values_mut() {
            *jobs = 0;
        }
        blockers
            .extend(blocked.iter().map(|(blocker, jobs)| (blocker.map_or(NO_BLOCKER, explanation::blocker), *jobs)));
        set(&self.blocked, "blocker", &blockers.iter().map(|(blocker, jobs)| (*blocker, *jobs)).collect::<Vec<_>>());
    }

    /// Counts jobs that start and end, until `stop`.
    pub async fn follow(self, handle: Handle, stop: CancellationToken) {
        let mut ticks = interval(EVENT_POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut after = handle.inspect(State::newest_event);
        let mut released = HashMap::new();
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            if handle.inspect(State::newest_event) == after {
                continue;
            }

            let state = handle.view().state;
            if is_leader(&handle) {
                self.count(&state, after, &mut released);
            } else {
                released.clear();
            }
            after = state.newest_event();
        }
    }

    /// Updates the counters and histograms from the events after `after`. `released` remembers when held jobs were
    /// released, because their waiting time counts from then.
    fn count(&self, state: &State, after: EventPosition, released: &mut HashMap<JobId, Millis>) {
        let events = match state.events_after(after) {
            Ok(events) => events,
            Err(compacted) => {
                tracing::debug!(?compacted, "some jobs are missing in the metrics");
                return;
            }
        };

        for EventRecord { at, event, .. } in events {
            match event {
                Event::JobReleased { job, .. } if released.len() < MAX_TRACKED_RELEASES => {
                    released.insert(job, at);
                }
                Event::JobStarted { job, .. } => {
                    // Measure the wait only at a job's first start, not at retries.
                    if let Some(job) = state.job(job).filter(|job| job.started_at == Some(at)) {
                        let since = released.remove(&job.id).unwrap_or(job.submitted_at);
                        self.job_wait.observe(seconds(since, at));
                    }
                }
                Event::JobEnded { job, state: ended, end, .. } => {
                    released.remove(&job);
                    self.jobs_ended.get_or_create(&[("state", name(ended)), ("reason", reason(end))]).inc();
                    if let Some(started) = state.job(job).and_then(|job| job.started_at) {
                        self.job_run.observe(seconds(started, at));
                    }
                }
                _ => {}
            }
        }
    }
}

fn set(family: &Family<OneLabel, Gauge>, label: &'static str, values: &[(&'static str, u64)]) {
    for &(value, number) in values {
        family.get_or_create(&[(label, value)]).set(integer(number));
    }
}

fn integer(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// The resources of a capacity, with their names in the API.
fn resources(capacity: &Capacity) -> [(&'static str, u64); 5] {
    let Capacity { slots, cpu_millis, memory_mb, storage_mb, gpu } = *capacity;
    [
        ("slots", slots.into()),
        ("cpu_millis", cpu_millis),
        ("memory_mb", memory_mb),
        ("storage_mb", storage_mb),
        ("gpu", gpu.into()),
    ]
}

fn seconds(from: Millis, to: Millis) -> f64 {
    Duration::from_millis(to.0.saturating_sub(from.0)).as_secs_f64()
}

/// A job state's name in the HTTP API, in lower case.
fn name(state: JobState) -> &'static str {
    match state {
        JobState::Pending => "pending",
        JobState::Scheduled => "scheduled",
        JobState::Running => "running",
        JobState::Succeeded => "completed",
        JobState::Failed => "failed",
        JobState::Cancelled => "cancelled",
        JobState::Timeout => "timeout",
    }
}

fn reason(end: EndReason) -> &'static str {
    match end {
        EndReason::Exited(_) => "exited",
        EndReason::Signaled(_) => "signaled",
        EndReason::OutOfMemory => "out_of_memory",
        EndReason::WorkerLost => "worker_lost",
        EndReason::NotProvisioned => "not_provisioned",
        EndReason::Cancelled => "cancelled",
        EndReason::Timeout => "timeout",
        EndReason::CouldNotStart(_) => "could_not_start",
        EndReason::OutputsMissing => "outputs_missing",
        EndReason::SecretUnavailable => "secret_unavailable",
        EndReason::Evicted(_) => "taken_back",
        EndReason::Skipped(_) => "skipped",
        EndReason::Marked(_) => "marked",
    }
}

#[cfg(test)]
mod tests {
    use hodei_state::job::{Eviction, StartFailure};

    use super::*;

    #[test]
    fn every_end_of_a_job_has_a_series_from_the_start() {
        let mut registry = Registry::default();
        let metrics = LeaderMetrics::new(&mut Registry::default(), &mut registry);
        for (state, end) in [
            (JobState::Succeeded, EndReason::Exited(0)),
            (JobState::Failed, EndReason::Exited(1)),
            (JobState::Failed, EndReason::Signaled(9)),
            (JobState::Failed, EndReason::OutOfMemory),
            (JobState::Failed, EndReason::WorkerLost),
            (JobState::Failed, EndReason::NotProvisioned),
            (JobState::Failed, EndReason::CouldNotStart(StartFailure::NotFound)),
            (JobState::Failed, EndReason::Evicted(Eviction::Drained)),
            (JobState::Cancelled, EndReason::Cancelled),
            (JobState::Timeout, EndReason::Timeout),
        ] {
            let labels = [("state", name(state)), ("reason", reason(end))];
            assert_eq!(metrics.jobs_ended.get(&labels).map(|ended| ended.get()), Some(0), "{labels:?}");
        }
    }
}
