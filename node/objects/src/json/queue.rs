//! How many jobs wait, and why.

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use super::{explanation::Start, spec::Constraint, worker::Capacity};
use crate::text::{text, time};

/// The queue, and how much of the workers' capacity is taken.
#[derive(Debug, Serialize, ToSchema)]
pub struct Queue {
    /// The number of jobs that wait.
    pub pending: u64,
    /// The number of jobs that a worker was chosen for and that do not run yet.
    pub scheduled: u64,
    /// The number of jobs that run.
    pub running: u64,
    /// The time at which all this was so.
    pub as_of: Option<String>,
    /// When the oldest job that waits was submitted.
    pub oldest_submitted_at: Option<String>,
    /// The number of jobs that wait by priority, the highest first, at most 100. Held jobs and jobs that wait for the
    /// end of their backoff do not count.
    pub priorities: Vec<Priority>,
    /// The number of jobs that wait by what keeps them waiting.
    pub blocked: Vec<Blocked>,
    /// Jobs with the same needs are one class. The class of the first job in the queue comes first, and there are at
    /// most 100.
    pub classes: Vec<Class>,
    /// The number of classes that are not in `classes`.
    pub classes_left_off: u64,
    /// The number of jobs that are not in `blocked`, because there are too many classes.
    pub jobs_not_judged: u64,
    /// What all workers that take jobs have together.
    pub capacity: Option<Capacity>,
    /// What of that is taken.
    pub used: Option<Capacity>,
    /// The number of workers by whether they take jobs.
    pub workers: Workers,
    /// Whether the leader was reached. Only the leader knows which workers it has heard from lately.
    pub heard: bool,
}

/// The number of jobs of one priority.
#[derive(Debug, Serialize, ToSchema)]
pub struct Priority {
    /// The priority.
    pub priority: i32,
    /// The number of jobs.
    pub jobs: u64,
}

/// The number of jobs that wait for the same reason.
#[derive(Debug, Serialize, ToSchema)]
pub struct Blocked {
    /// What keeps them waiting: as in the explanation of a job, or `behind`; null: nothing, they are being placed.
    pub blocker: Option<String>,
    /// The number of jobs.
    pub jobs: u64,
    /// When the first of them waits no longer, for `backoff` and `set_aside`.
    pub until: Option<String>,
}

/// Jobs with the same needs.
#[derive(Debug, Serialize, ToSchema)]
pub struct Class {
    /// The number of jobs.
    pub jobs: u64,
    /// The highest priority among them.
    pub highest_priority: i32,
    /// The lowest priority among them.
    pub lowest_priority: i32,
    /// What each of them needs.
    pub resources: ClassResources,
    /// The conditions that the worker must meet.
    pub constraints: Vec<Constraint>,
    /// The first of them in the queue.
    pub first_job_id: String,
    /// The name of the first.
    pub first_name: Option<String>,
    /// When the first was submitted.
    pub first_submitted_at: Option<String>,
    /// What keeps the first waiting; null: nothing.
    pub blocker: Option<String>,
    /// What keeps the others waiting, except those that are `behind`; null: nothing.
    pub others_blocker: Option<String>,
    /// There is room for some jobs of the class. This is the number of those that come after them.
    pub behind: u64,
    /// When the first should start.
    pub start: Start,
}

/// What each job of a class needs; 0: nothing beside a slot.
#[derive(Debug, Serialize, ToSchema)]
pub struct ClassResources {
    /// Thousandths of a core.
    pub cpu_millis: u64,
    /// Memory in MiB.
    pub memory_mb: u64,
    /// Disk space in MiB.
    pub storage_mb: u64,
    /// The number of GPUs.
    pub gpu: u32,
    /// The worker's architecture, for example `x86_64`.
    pub architecture: Option<String>,
}

/// The number of workers by whether they take jobs. Workers that are gone do not count.
#[derive(Debug, Serialize, ToSchema)]
pub struct Workers {
    /// Workers that take jobs.
    pub ready: u64,
    /// Workers that are drained.
    pub draining: u64,
    /// Workers that are set aside.
    pub set_aside: u64,
    /// Workers that lack something, such as disk space.
    pub lacking: u64,
    /// Workers whose agent is not connected, or is ending.
    pub absent: u64,
}

impl From<&v1::GetQueueStatusResponse> for Queue {
    fn from(answer: &v1::GetQueueStatusResponse) -> Self {
        Self {
            pending: answer.pending,
            scheduled: answer.scheduled,
            running: answer.running,
            as_of: time(answer.as_of_ms),
            oldest_submitted_at: time(answer.oldest_submitted_at_ms),
            priorities: answer.priorities.iter().map(Priority::from).collect(),
            blocked: answer.blocked.iter().map(Blocked::from).collect(),
            classes: answer.classes.iter().map(Class::from).collect(),
            classes_left_off: answer.classes_left_off,
            jobs_not_judged: answer.jobs_not_judged,
            capacity: answer.capacity.as_ref().map(Capacity::from),
            used: answer.used.as_ref().map(Capacity::from),
            workers: Workers::from(&answer.workers.unwrap_or_default()),
            heard: answer.heard,
        }
    }
}

impl From<&v1::PriorityCount> for Priority {
    fn from(count: &v1::PriorityCount) -> Self {
        Self { priority: count.priority, jobs: count.jobs }
    }
}

impl From<&v1::BlockedCount> for Blocked {
    fn from(count: &v1::BlockedCount) -> Self {
        Self { blocker: text(&count.blocker), jobs: count.jobs, until: time(count.until_ms) }
    }
}

impl From<&v1::QueueClass> for Class {
    fn from(class: &v1::QueueClass) -> Self {
        Self {
            jobs: class.jobs,
            highest_priority: class.highest_priority,
            lowest_priority: class.lowest_priority,
            resources: ClassResources::from(&class.resources.clone().unwrap_or_default()),
            constraints: class.constraints.iter().map(Constraint::from).collect(),
            first_job_id: class.first_job_id.clone(),
            first_name: text(&class.first_name),
            first_submitted_at: time(class.first_submitted_at_ms),
            blocker: text(&class.blocker),
            others_blocker: text(&class.others_blocker),
            behind: class.behind,
            start: Start { kind: class.start.clone(), at: time(class.start_at_ms) },
        }
    }
}

impl From<&v1::Resources> for ClassResources {
    fn from(resources: &v1::Resources) -> Self {
        Self {
            cpu_millis: resources.cpu_millis,
            memory_mb: resources.memory_mb,
            storage_mb: resources.storage_mb,
            gpu: resources.gpu,
            architecture: text(&resources.architecture),
        }
    }
}

impl From<&v1::WorkerCounts> for Workers {
    fn from(counts: &v1::WorkerCounts) -> Self {
        let v1::WorkerCounts { ready, draining, set_aside, absent, lacking } = *counts;
        Self { ready, draining, set_aside, lacking, absent }
    }
}
