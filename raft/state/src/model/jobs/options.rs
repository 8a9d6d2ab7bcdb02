//! [`JobOptions`], the row with what applies to a job besides its spec: its pipeline, hold, queue, limits and
//! dependencies. Its conversions read the state, so they are a layer above, in `state/jobs/options.rs`.
//!
//! A **held** job is pending, but not in the queue: it waits until a user starts it. Its queue position then counts
//! from its release, and until its first release its spec can still be replaced.
//!
//! A **plain** job has no options, and therefore no [`JobOptions`] row.
//!
//! ```text
//! submitted with a hold ──► held ──► released ──► queued, and so on like every job
//! submitted             ──► queued ──► held again ──► released ──► …
//! ```

use serde::{Deserialize, Serialize};

use crate::{
    format::extensions::{RowExtensions, row_fields},
    model::{
        array::TaskUpdate,
        borrowing::Lenders,
        condition::Condition,
        dependencies::{DependencyState, RunWhen},
        gpu_fraction::{GpuFraction, GpuGroup},
        ids::{Caller, JobId, Millis, PipelineId, WallTime},
        interactive::Interactive,
        notification::NotifyOn,
        service::ServicesSummary,
    },
};

/// The feature level of [`JobOptions::STARTED_BY`].
pub const STARTED_BY_LEVEL: u32 = 9;

/// The options that apply to a job besides its spec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobOptions {
    pub job: JobId,
    /// The pipeline that the job belongs to.
    pub pipeline: Option<PipelineId>,
    /// Free text, at most 1,024 bytes.
    pub description: Option<String>,
    /// If set, a pending job is held.
    pub hold: Option<Hold>,
    /// When the job was last released from a hold; `None` if it never was.
    pub released: Option<HoldRelease>,
    /// The id of the newest request to start the job, for recognising a repeated request.
    pub start_request: Option<JobId>,
    /// The name of the job's queue; `None` means `default`.
    pub queue: Option<String>,
    /// The named limits that apply to the job.
    pub limits: Vec<String>,
    /// The number of unsettled dependencies, plus 1 for an array that may not start another task now, and for a
    /// prepared task. The job is queued only while this is 0.
    pub blockers: u32,
    /// The job is not started before this time.
    pub start_at: Option<WallTime>,
    /// The job times out if it has not started by this time.
    pub start_by: Option<Millis>,
    /// The priority, if it was changed after the submission.
    pub priority: Option<i32>,
    pub extensions: RowExtensions<Self>,
}

row_fields!(JobOptions {
    /// Set for a task: its array, and its position in that array.
    1, level 3, pub TASK: (JobId, u32) => task;
    /// The state of the job's dependencies. Unset if it never had any.
    2, level 3, pub DEPENDENCY_STATE: DependencyState => dependency_state;
    /// The options of an interactive job.
    3, level 3, pub INTERACTIVE: Interactive => interactive;
    /// A condition on the values of upstream jobs. The job runs only if it is true.
    4, level 4, pub(crate) CONDITION: Condition => condition;
    /// The job's dependencies are transitive: even if the job does not run, its dependents wait for its upstream jobs
    /// and see their failures ([`crate::dependencies::ANCESTRY_LEVEL`]).
    5, level 4, pub(crate) ANCESTRY: ();
    /// `--start-within` in milliseconds. The time counts only while the job is in the queue ([`crate::start_time`]).
    /// Jobs from before level 4 have only `start_by`.
    6, level 4, pub START_WITHIN: u64 => start_within;
    /// The job's team. Tasks, and the jobs of a pipeline, have a copy of it.
    7, level 5, pub TEAM: String => team;
    /// The key for reusing processes: a job may run in a process that an earlier job with the same key has left. Tasks
    /// use their array's key.
    8, level 5, pub WARM: String => warm;
    /// The setup time in milliseconds that the process gets before the job's timeout starts. Copied to tasks.
    9, level 5, pub SETUP_TIMEOUT: u64 => setup_timeout;
    /// Set for a gang: its number of members. Copied to the members.
    10, level 5, pub MACHINES: u32 => machines;
    /// The job has [variables from its submitter's environment](crate::spec::Execution::captured). The job's body lists
    /// them, but `apply` needs this flag because it cannot read a body that is stored as a file. Tasks use their
    /// array's flag.
    11, level 6, pub CAPTURED: ();
    /// The team that a job without [`Self::TEAM`] is charged to. That team gets no access to the job. Copied to tasks.
    12, level 6, pub CHARGED_TEAM: String => only_charged_team;
    /// Each attempt occupies a whole worker. Copied to tasks.
    13, level 6, pub EXCLUSIVE: ();
    /// Marks a rollback, a job that undoes other jobs. The value says whether one of those jobs may have started in an
    /// earlier run of the pipeline.
    14, level 6, pub(crate) ROLLBACK: bool;
    /// The job is a failure handler that runs although its pipeline is cancelled, because a failure had triggered it
    /// before the cancellation, or because the cancellation has interrupted a deployment.
    15, level 6, pub(crate) SPARED: ();
    /// Which results the owner is notified of. Not copied to tasks.
    16, level 7, pub NOTIFY: NotifyOn => notify;
    /// The timeout in milliseconds that the job's limits gave it, because its spec has none. Copied to tasks.
    17, level 7, pub DEFAULT_TIMEOUT: u64 => default_timeout;
    /// The job was updated, so its attempts or tasks may have started with other values.
    18, level 7, pub UPDATED: ();
    /// The number of an attempt that has survived a restart of its agent, and whose watchdog accepts a new timeout.
    19, level 7, pub(crate) UPDATABLE_ATTEMPT: u32 => updatable_attempt;
    /// The limits that have lent to the job's newest attempt. Never empty.
    20, level 7, pub(crate) LENDERS: Lenders => lenders;
    /// The values that were changed for this task alone. The same task in a retry of the array inherits them.
    21, level 7, pub(crate) TASK_UPDATE: TaskUpdate => task_update;
    /// The job is a rollback that must be skipped, because its deployment had finished when the pipeline was cancelled.
    22, level 7, pub(crate) DEPLOYMENT_STAYS: ();
    /// The job needs only this part of the one GPU that its spec requests. Copied to tasks.
    23, level 7, pub GPU_FRACTION: GpuFraction => gpu_fraction;
    /// The GPU group of the job's newest attempt with a fraction.
    24, level 7, pub(crate) GPU_GROUP: GpuGroup => gpu_group;
    /// The job is a prepared task that waits for its turn ([`crate::array`]).
    25, level 8, pub(crate) PREPARED: ();
    /// The job has checkpoints, so its agent stops it in stages ([`crate::index::stop_ms`]). Copied to tasks.
    26, level 8, pub(crate) STAGED_STOP: () => staged_stop;
    /// The owner has been notified that the job or one of its tasks cannot save checkpoints.
    27, level 8, pub(crate) NOTIFIED_OF_SAVES: ();
    /// The job has services. Copied to tasks.
    28, level 8, pub(crate) SERVICES: ServicesSummary => services;
    /// The user who has started the job for its owner, by a retry or by running a schedule. Not copied to tasks.
    29, level 9, pub STARTED_BY: Caller => started_by;
    /// The job declares outputs or checkpoints, so it may have to wait for disk space. Copied to tasks.
    30, level 9, pub(crate) RETURNS_FILES: () => returns_files;
});

impl JobOptions {
    /// The team that the job is charged to, whether or not that team may read the job.
    pub(crate) fn charged_team(&self) -> Option<String> {
        self.team().or_else(|| self.only_charged_team())
    }

    /// The gang of which the job is a member.
    pub(crate) fn gang(&self) -> Option<JobId> {
        if !self.extensions.has(Self::MACHINES) {
            return None;
        }
        self.task().map(|(gang, _rank)| gang)
    }

    pub(crate) fn is_exclusive(&self) -> bool {
        self.extensions.has(Self::EXCLUSIVE)
    }

    pub(crate) fn is_rollback(&self) -> bool {
        self.extensions.has(Self::ROLLBACK)
    }

    pub(crate) fn is_task(&self) -> bool {
        self.extensions.has(Self::TASK)
    }

    /// For a prepared task: its array, whether it is held, and its position in the array.
    pub(crate) fn prepared_key(&self) -> Option<(JobId, bool, u32)> {
        let (array, position) = self.extensions.has(Self::PREPARED).then(|| self.task())??;
        Some((array, self.hold.is_some(), position))
    }

    /// Whether the job's dependents also depend on its ancestors ([`crate::dependencies::ANCESTRY_LEVEL`]).
    pub(crate) fn has_ancestry(&self) -> bool {
        self.extensions.has(Self::ANCESTRY)
    }

    /// Whether the job has unfinished ancestors for which its dependents must wait too.
    pub(crate) fn has_open_ancestors(&self) -> bool {
        self.has_ancestry() && self.dependency_state().is_some_and(|dependent| dependent.unsettled > 0)
    }

    /// Whether the job runs even if its pipeline is cancelled.
    pub(crate) fn runs_always(&self) -> bool {
        self.extensions.has(Self::SPARED)
            || self.dependency_state().is_some_and(|dependent| dependent.when == RunWhen::Always)
    }
}

/// Keeps a pending job out of the queue until a user starts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    pub by: Caller,
    pub since: Millis,
    /// Whether the job was never in the queue. Only then may its spec be replaced.
    pub never_queued: bool,
}

impl Hold {
    /// Whether a restore from a backup placed the hold. That is the only case in which a node holds a job.
    pub fn is_from_restore(self) -> bool {
        matches!(self.by, Caller::Node(_))
    }
}

/// When a held job entered the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldRelease {
    /// Log index of the release. Within a priority, the queue is ordered by it.
    pub index: u64,
    /// Position of the release within its log entry. If one command releases several jobs, each needs a distinct
    /// offset. The command can use the upper 16 bits for that, because an entry holds at most 1,024 commands.
    pub offset: u32,
    /// The stamp of the release.
    pub at: Millis,
}
