//! Workers, which run the jobs.

use std::collections::BTreeMap;

use hodei_proto::v1::{self, JobState};
use serde::Serialize;
use utoipa::ToSchema;

use crate::text::{role_and_id, text, time};

view! {
    /// A worker.
    #[derive(Debug, Serialize, ToSchema)]
    #[schema(as = WorkerDetails)]
    pub struct Worker from worker: &v1::Worker {
        /// The worker's id, a UUID.
        pub id: String,
        /// `Creating`, `Connecting`, `Ready`, `Busy`, `Disconnected`, `Draining`, `Terminating` or `Terminated`.
        pub state: String,
        /// The worker's total capacity.
        pub capacity: Option<Capacity> = worker.capacity.as_ref().map(Capacity::from),
        /// The capacity that no job occupies.
        pub free: Option<Capacity> = worker.free.as_ref().map(Capacity::from),
        /// The number of its live attempts.
        pub running: u32,
        /// Its labels, which constraints can name.
        pub labels: BTreeMap<String, String>,
        /// The team whose jobs the worker is restricted to; null: it runs the jobs of all users.
        pub team: Option<String> = text(&worker.team),
        /// The node that its agent is connected to.
        pub gateway: Option<u64>,
        /// The provider that provisioned the worker.
        pub provider: Option<String> = text(&worker.provider),
        /// The version of its agent.
        pub version: Option<String> = text(&worker.version),
        /// The name of its machine.
        pub hostname: Option<String> = text(&worker.hostname),
        /// The machine's architecture, for example `x86_64`.
        pub architecture: Option<String> = text(&worker.architecture),
        /// The version of the machine's kernel.
        pub kernel: Option<String> = text(&worker.kernel),
        /// The current session. Each start of the agent opens a new one.
        pub session_id: Option<String> = text(&worker.session_id),
        /// When its agent first registered.
        pub registered_at: Option<String> = time(worker.registered_at_ms),
        /// When it was permanently removed.
        pub removed_at: Option<String> = time(worker.removed_at_ms),
        /// The scheduler's reliability score, from 0 to 1000. From feature level 8 on, only lost attempts lower it.
        pub recent: u32,
        /// The details of the drain, if the worker is drained.
        pub drain: Option<Drain> = worker.drain.as_ref().map(Drain::from),
        /// The time of the worker's planned drain. Until then, it takes no job whose timeout expires later.
        pub drains_at: Option<String> = time(worker.drains_at_ms),
        /// Why an administrator has drained the worker, or plans to.
        pub drain_reason: Option<String> = text(&worker.drain_reason),
        /// The reason of the planned drain, while `drain_reason` is that of a repair.
        pub plan_reason: Option<String> = text(&worker.plan_reason),
        /// Its GPUs. Omitted if it has none, or if its agent does not report them.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub gpus: Vec<WorkerGpu> = worker.gpus.iter().map(WorkerGpu::from).collect(),
        /// Why and until when the worker is set aside, if it is.
        pub set_aside: Option<SetAside> = worker.set_aside.as_ref().map(SetAside::from),
        /// What the worker lacks to take jobs, such as disk space or a passing health check.
        pub lacking: Option<String> = text(&worker.lacking),
        /// When the worker shuts down and its jobs are requeued, if its agent has `--ends-in`. It accepts only jobs
        /// whose timeout expires before then.
        pub ends_at: Option<String> = time(worker.ends_at_ms),
    }
}

view! {
    /// A worker with its live attempts.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct WorkerAndAttempts from worker: &v1::Worker {
        /// The worker.
        #[serde(flatten)]
        pub worker: Worker = worker.into(),
        /// Its attempts that have not ended.
        pub attempts: Vec<WorkerAttempt> = worker.attempts.iter().map(WorkerAttempt::from).collect(),
    }
}

view! {
    /// One GPU of a worker.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct WorkerGpu from gpu: &v1::WorkerGpu {
        /// Its name in the variables of jobs: an index or a UUID. A missing GPU is named by its UUID or PCI address.
        pub name: String = gpu.id.as_ref().map_or_default(|id| id.name.clone()),
        /// Its index, which changes when another GPU disappears; null: the driver does not list it.
        pub index: Option<u32> = gpu.id.as_ref().and_then(|id| id.index),
        /// Its UUID, if the driver has reported one.
        pub uuid: Option<String> = gpu.id.as_ref().and_then(|id| text(&id.uuid)),
        /// Its PCI address, if the driver has reported one.
        pub pci_address: Option<String> = gpu.id.as_ref().and_then(|id| text(&id.pci_address)),
        /// `free`, `busy`, `container`, `draining`, `drained`, `missing`, `excluded` or `unlisted`.
        pub state: String,
        /// The jobs whose processes had the GPU at the worker's last heartbeat.
        pub job_ids: Vec<String>,
        /// Whether an administrator has drained the GPU.
        pub is_drained: bool,
        /// Why it is drained.
        pub drain_reason: Option<String> = text(&gpu.drain_reason),
        /// The id of the worker whose container has the GPU.
        pub container: Option<String> = text(&gpu.container),
    }
}

/// The slots and resources of a worker.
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
        pub by: String = drain.by.as_ref().map_or_default(role_and_id),
        /// The name of the user in `by`.
        pub by_name: Option<String> = super::name(drain.by.as_ref()),
        /// When it was drained.
        pub at: Option<String> = time(drain.at_ms),
        /// When the remaining jobs are stopped and requeued; null: they may run to completion.
        pub deadline: Option<String> = time(drain.deadline_ms),
        /// Whether its jobs are stopped now and requeued.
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
        /// The number of lost agent sessions that caused the worker to be set aside.
        pub lost_sessions: u32 = aside.sessions,
        /// The number of lost attempts that caused the worker to be set aside. If both numbers are 0, jobs of several
        /// users have failed on the worker and succeeded elsewhere.
        pub lost_attempts: u32 = aside.attempts,
    }
}

/// A live attempt on a worker.
#[derive(Debug, Serialize, ToSchema)]
pub struct WorkerAttempt {
    /// The job.
    pub job_id: String,
    /// The job's name.
    pub name: Option<String>,
    /// The number of the attempt, from 1.
    pub attempt: u32,
    /// The fencing token, higher for each later attempt of any job. The job receives it in `HODEI_FENCE`.
    pub fence: u64,
    /// `Scheduled` or `Running`.
    pub state: &'static str,
    /// Whether the attempt is being evicted: it is stopped, and its job is requeued.
    pub taken_back: bool,
    /// When the worker was chosen.
    pub assigned_at: Option<String>,
    /// When the process started.
    pub started_at: Option<String>,
}

/// A worker that was permanently removed.
#[derive(Debug, Serialize)]
pub struct RemovedWorker {
    /// The worker's id.
    pub id: String,
    /// Always true.
    pub removed: bool,
}

/// The state of a live attempt.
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
    pub fn new(id: String) -> Self {
        Self { id, removed: true }
    }
}
