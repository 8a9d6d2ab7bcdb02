//! How many jobs wait, and why.

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use super::{explanation::Start, spec::Constraint, worker::Capacity};
use crate::{
    jobfile::Gpus,
    reason::blocker_text,
    text::{text, time},
};

view! {
    /// The status of the queue, and how much of the workers' capacity is in use.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Queue from response: &v1::GetQueueStatusResponse {
        /// The number of pending jobs.
        pub pending: u64,
        /// The number of jobs that are assigned to a worker, but not running yet.
        pub scheduled: u64,
        /// The number of running jobs.
        pub running: u64,
        /// When this status was computed.
        pub as_of: Option<String> = time(response.as_of_ms),
        /// When the oldest pending job was submitted.
        pub oldest_submitted_at: Option<String> = time(response.oldest_submitted_at_ms),
        /// The number of pending jobs per priority, for the 100 highest priorities in descending order. Held jobs and
        /// jobs in backoff are not counted.
        pub priorities: Vec<Priority> = response.priorities.iter().map(Priority::from).collect(),
        /// The number of pending jobs per blocker.
        pub blocked: Vec<Blocked> = response.blocked.iter().map(Blocked::from).collect(),
        /// The pending jobs, grouped into classes with the same requirements. Lists at most 100 classes, in the queue
        /// order of their first jobs.
        pub classes: Vec<Class> = response.classes.iter().map(Class::from).collect(),
        /// The number of classes that are not in `classes`.
        pub classes_left_off: u64,
        /// The number of jobs that are not in `blocked`, because there are too many classes.
        pub jobs_not_judged: u64,
        /// The total capacity of the workers that accept jobs.
        pub capacity: Option<Capacity> = response.capacity.as_ref().map(Capacity::from),
        /// The part of `capacity` that is in use.
        pub used: Option<Capacity> = response.used.as_ref().map(Capacity::from),
        /// The number of workers, by availability.
        pub workers: Workers = Workers::from(&response.workers.unwrap_or_default()),
        /// Whether the leader was reached. Only the leader knows the latest heartbeats of the workers.
        pub heard: bool,
    }
}

view! {
    /// The number of jobs of one priority.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Priority from count: &v1::PriorityCount {
        /// The priority.
        pub priority: i32,
        /// The number of jobs.
        pub jobs: u64,
    }
}

view! {
    /// The number of jobs that wait for the same reason.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Blocked from count: &v1::BlockedCount {
        /// Why the jobs wait: a blocker as in a job's explanation, or `behind`; null: the jobs are being placed.
        pub blocker: Option<String> = text(&count.blocker),
        /// A human-readable description of the blocker.
        pub blocker_text: String = blocker_text(&count.blocker).to_owned(),
        /// The number of jobs.
        pub jobs: u64,
        /// For `backoff` and `set_aside`: when the first of the jobs is unblocked.
        pub until: Option<String> = time(count.until_ms),
    }
}

view! {
    /// Pending jobs with the same requirements.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Class from class: &v1::QueueClass {
        /// The number of jobs.
        pub jobs: u64,
        /// The highest priority in the class.
        pub highest_priority: i32,
        /// The lowest priority in the class.
        pub lowest_priority: i32,
        /// The resources that each job requests.
        pub resources: ClassResources = ClassResources::from(&class.resources.clone().unwrap_or_default()),
        /// The conditions that the worker must meet.
        pub constraints: Vec<Constraint> = class.constraints.iter().map(Constraint::from).collect(),
        /// The class's first job in the queue.
        pub first_job_id: String,
        /// The name of the first job.
        pub first_name: Option<String> = text(&class.first_name),
        /// When the first job was submitted.
        pub first_submitted_at: Option<String> = time(class.first_submitted_at_ms),
        /// Why the first job waits; null if nothing blocks it.
        pub blocker: Option<String> = text(&class.blocker),
        /// A human-readable description of the blocker.
        pub blocker_text: String = blocker_text(&class.blocker).to_owned(),
        /// Why the other jobs wait, except those counted in `behind`; null if nothing blocks them.
        pub others_blocker: Option<String> = text(&class.others_blocker),
        /// If there is capacity for only some jobs of the class, the number of jobs that are left over.
        pub behind: u64,
        /// When the first job is expected to start.
        pub start: Start = Start { kind: class.start.clone(), at: time(class.start_at_ms) },
    }
}

view! {
    /// The resources that each job of a class requests besides a slot; 0: not requested.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct ClassResources from resources: &v1::Resources {
        /// Thousandths of a core.
        pub cpu_millis: u64,
        /// Memory in MiB.
        pub memory_mb: u64,
        /// Disk space in MiB.
        pub storage_mb: u64,
        /// The number of GPUs, rounded up.
        pub gpu: u32,
        /// The part of its GPU that the job needs, such as 0.25. Absent for whole GPUs.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(nullable = false)]
        pub gpu_fraction: Option<f64> = Gpus::of(resources).fraction(),
        /// The worker's architecture, for example `x86_64`.
        pub architecture: Option<String> = text(&resources.architecture),
    }
}

/// The number of workers, by availability. Terminated workers are not counted.
#[derive(Debug, Serialize, ToSchema)]
pub struct Workers {
    /// Workers that take jobs.
    pub ready: u64,
    /// Workers that are drained.
    pub draining: u64,
    /// Workers that are set aside.
    pub set_aside: u64,
    /// Workers that are short of a resource, such as disk space.
    pub lacking: u64,
    /// Workers whose agent is disconnected or shutting down.
    pub absent: u64,
}

impl From<&v1::WorkerCounts> for Workers {
    fn from(counts: &v1::WorkerCounts) -> Self {
        let v1::WorkerCounts { ready, draining, set_aside, absent, lacking } = *counts;
        Self { ready, draining, set_aside, lacking, absent }
    }
}
