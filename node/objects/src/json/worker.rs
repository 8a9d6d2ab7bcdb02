//! Workers, which run the jobs.

use std::collections::BTreeMap;

use hodei_proto::v1::{self, JobState};
use serde::Serialize;
use utoipa::ToSchema;

use crate::text::{party, text, time};

view! {
    /// A worker.
    #[derive(Debug, Serialize, ToSchema)]
    #[schema(as = WorkerDetails)]
    pub struct Worker from worker: &v1::Worker {
        /// The worker's id, a UUID.
        pub id: String,
        /// `Creating`, `Connecting`, `Ready`, `Busy`, `Disconnected`, `Draining`, `Terminating` or `Terminated`.
        pub state: String,
        /// What it has for jobs.
        pub capacity: Option<Capacity> = worker.capacity.as_ref().map(Capacity::from),
        /// What of that no job holds.
        pub free: Option<Capacity> = worker.free.as_ref().map(Capacity::from),
        /// The number of attempts that it has and that have not ended.
        pub running: u32,
        /// Its labels, which constraints can name.
        pub labels: BTreeMap<String, String>,
        /// It runs only the jobs of this team; null: those of everybody.
        pub team: Option<String> = text(&worker.team),
        /// The node that its agent is connected to.
        pub gateway: Option<u64>,
        /// The provider that made its machine.
        pub provider: Option<String> = text(&worker.provider),
        /// The version of its agent.
        pub version: Option<String> = text(&worker.version),
        /// The name of its machine.
        pub hostname: Option<String> = text(&worker.hostname),
        /// The machine's architecture, for example `x86_64`.
        pub architecture: Option<String> = text(&worker.architecture),
        /// The version of the machine's kernel.
        pub kernel: Option<String> = text(&worker.kernel),
        /// Its agent process; each start of the agent has a new one.
        pub session_id: Option<String> = text(&worker.session_id),
        /// When its agent first came.
        pub registered_at: Option<String> = time(worker.registered_at_ms),
        /// When it was removed for good.
        pub removed_at: Option<String> = time(worker.removed_at_ms),
        /// How its newest attempts ended, in thousandths: 1000 if all succeeded or there were none.
        pub recent: u32,
        /// Why it gets no jobs, if it is drained.
        pub drain: Option<Drain> = worker.drain.as_ref().map(Drain::from),
        /// Until when it gets no jobs, if it is set aside.
        pub set_aside: Option<SetAside> = worker.set_aside.as_ref().map(SetAside::from),
        /// When it hands back its jobs, if its agent has `--ends-in`. It takes only jobs whose timeout passes before that.
        pub ends_at: Option<String> = time(worker.ends_at_ms),
    }
}

view! {
    /// A worker and what it runs.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct WorkerAndAttempts from worker: &v1::Worker {
        /// The worker.
        #[serde(flatten)]
        pub worker: Worker = worker.into(),
        /// Its attempts that have not ended.
        pub attempts: Vec<WorkerAttempt> = worker.attempts.iter().map(WorkerAttempt::from).collect(),
    }
}

/// What a worker has for jobs.
#[derive(Debug, Serialize, ToSchema)]
pub struct Capacity {
    /// How many attempts it runs at once.
    pub slots: u32,
    /// Thousandths of a core.
    pub cpu_millis: u64,
    /// Memory in MiB.
    pub memory_mb: u64,
    /// Disk space in MiB.
    pub storage_mb: u64,
    /// The number of GPUs.
    pub gpu: u32,
}

view! {
    /// A drained worker gets no more jobs until it is undrained.
    #[derive(Debug, Serialize, ToSchema)]
    #[schema(as = DrainDetails)]
    pub struct Drain from drain: &v1::WorkerDrain {
        /// Who drained it, as `role/id`.
        pub by: String = drain.by.as_ref().map(party).unwrap_or_default(),
        /// That user's name.
        pub by_name: Option<String> = super::name(drain.by.as_ref()),
        /// When it was drained.
        pub at: Option<String> = time(drain.at_ms),
        /// Jobs that still run then are stopped and put back in the queue; null: they may run to their end.
        pub deadline: Option<String> = time(drain.deadline_ms),
        /// Whether its jobs are stopped now and put back in the queue.
        pub requeue: bool,
    }
}

view! {
    /// A worker that loses sessions or attempts gets no jobs for a while.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct SetAside from aside: &v1::WorkerSetAside {
        /// When it was set aside.
        pub since: Option<String> = time(aside.since_ms),
        /// When it gets jobs again.
        pub until: Option<String> = time(aside.until_ms),
        /// The number of lost agent processes that led to it.
        pub lost_sessions: u32 = aside.sessions,
        /// The number of lost attempts that led to it.
        pub lost_attempts: u32 = aside.attempts,
    }
}

/// An attempt that a worker has.
#[derive(Debug, Serialize, ToSchema)]
pub struct WorkerAttempt {
    /// The job.
    pub job_id: String,
    /// The job's name.
    pub name: Option<String>,
    /// The number of the attempt, from 1.
    pub attempt: u32,
    /// Higher for each later attempt of any job. The job finds it in `HODEI_FENCE`.
    pub fence: u64,
    /// `Scheduled` or `Running`.
    pub state: &'static str,
    /// Whether the worker was told to stop it, and its job goes back to the queue.
    pub taken_back: bool,
    /// When the worker was chosen.
    pub assigned_at: Option<String>,
    /// When the process started.
    pub started_at: Option<String>,
}

/// A worker that was removed for good.
#[derive(Debug, Serialize)]
pub struct RemovedWorker {
    /// The worker's id.
    pub id: String,
    /// Always true.
    pub removed: bool,
}

/// The state of an attempt that a worker has.
#[must_use]
pub fn attempt_state(attempt: &v1::WorkerAttempt) -> &'static str {
    if attempt.state() == JobState::Running { "Running" } else { "Scheduled" }
}

impl From<&v1::Capacity> for Capacity {
    fn from(capacity: &v1::Capacity) -> Self {
        let v1::Capacity { slots, cpu_millis, memory_mb, storage_mb, gpu } = *capacity;
        Self { slots, cpu_millis, memory_mb, storage_mb, gpu }
    }
}

impl From<&v1::WorkerAttempt> for WorkerAttempt {
    fn from(attempt: &v1::WorkerAttempt) -> Self {
        let id = attempt.attempt.clone().unwrap_or_default();
        Self {
            job_id: id.job_id,
            name: text(&attempt.name),
            attempt: id.attempt,
            fence: id.fence,
            state: attempt_state(attempt),
            taken_back: attempt.taken_back,
            assigned_at: time(attempt.assigned_at_ms),
            started_at: time(attempt.started_at_ms),
        }
    }
}

impl RemovedWorker {
    /// The worker with this id.
    #[must_use]
    pub fn new(id: String) -> Self {
        Self { id, removed: true }
    }
}
