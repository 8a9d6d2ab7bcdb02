//! The rows of pipelines, and of job options ([`JobOptions`]): a job's pipeline, hold, queue, limits and dependencies.
//!
//! A **pipeline** is a named group of jobs. It can be created empty and get jobs later. A **held** job is pending, but
//! not in the queue: it waits until a user starts it. Its queue position then counts from its release, and until
//! its first release its spec can still be replaced.
//!
//! A **plain** job has no options, and therefore no [`JobOptions`] row.
//!
//! ```text
//! submitted with a hold ──► held ──► released ──► queued, and so on like every job
//! submitted             ──► queued ──► held again ──► released ──► …
//! ```

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    format::extensions::{Extensions, RowExtensions, row_fields},
    model::{
        array::TaskUpdate,
        borrowing::Lenders,
        condition::Condition,
        dependencies::{DependencyState, PipelineProgress, RunWhen},
        gpu_fraction::{GpuFraction, GpuGroup},
        ids::{Caller, JobId, LogPosition, Millis, PipelineId, WallTime},
        interactive::Interactive,
        job::JobState,
        limit::Group,
        notification::NotifyOn,
        provider::name_key,
        team::Ownership,
    },
};

/// Maximum number of jobs in a pipeline.
pub const MAX_JOBS: u32 = 100_000;
pub const MAX_PIPELINES: usize = 100_000;
/// From this feature level on, the scheduler instead of `apply` decides when a waiting pipeline acquires its
/// concurrency limits. Also, the end of a pipeline emits an event.
pub const SCHEDULED_PIPELINES_LEVEL: u32 = 5;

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

    pub(crate) fn of_task(job: JobId, array: JobId, position: u32) -> Self {
        Self { job, extensions: Extensions::default().with(Self::TASK, &(array, position)), ..Self::default() }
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

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PipelineState {
    /// No job has been started yet.
    Created,
    /// At least one job was started. A pipeline that can get more jobs stays active.
    Active,
    /// All jobs have succeeded. `Succeeded` and `Failed` are never stored: [`crate::State::pipeline_state`] derives
    /// them.
    Succeeded,
    /// All jobs have ended, and one of them without success.
    Failed,
    /// The pipeline and its jobs were cancelled. It accepts no new jobs.
    Cancelled,
}

/// A named group of jobs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pipeline {
    pub id: PipelineId,
    /// Names need not be unique.
    pub name: String,
    /// Free text, at most 1,024 bytes.
    pub description: Option<String>,
    pub owner: Caller,
    /// The idempotency key that the owner chose, scoped to the owner.
    pub idempotency_key: Option<String>,
    /// SHA-256 of the request as received.
    pub digest: [u8; 32],
    /// Log index of its creation. Pipelines are listed by it.
    pub created_index: u64,
    /// Position of its creation within the log entry.
    pub created_offset: u32,
    pub state: PipelineState,
    pub jobs: JobCounts,
    pub created_at: Millis,
    /// When a job of the pipeline was last added, started or ended.
    pub updated_at: Millis,
    /// When the first of its jobs was started.
    pub started_at: Option<Millis>,
    /// When the pipeline was cancelled or, if it was created from a file, when its last job ended.
    pub ended_at: Option<Millis>,
    /// The job that was started last.
    pub last_started: Option<JobId>,
    /// When the pipeline's removal began. Removal takes several commands if there are many jobs.
    pub removed_at: Option<Millis>,
    pub extensions: RowExtensions<Self>,
}

row_fields!(Pipeline {
    /// The progress of a pipeline with a file. Unset for other pipelines.
    1, level 3, pub PROGRESS: PipelineProgress => progress;
    /// The dependencies of the pipeline's jobs are transitive ([`crate::dependencies::ANCESTRY_LEVEL`]).
    2, level 4, pub(crate) ANCESTRY: ();
    /// The names of the concurrency limits in which the pipeline occupies a slot from its start to its end.
    3, level 4, pub(crate) LIMITS: Vec<String>;
    /// The pipeline has acquired its [`Self::LIMITS`].
    4, level 4, pub(crate) ADMITTED: ();
    /// The names of the limits that individual jobs of the pipeline need, apart from [`Self::LIMITS`].
    5, level 4, pub(crate) JOB_LIMITS: Vec<String>;
    6, level 5, pub TEAM: String => team;
    /// The pipeline's jobs may share dependency rows through [`crate::dependencies::ancestors_barrier`].
    7, level 5, pub(crate) SHARED_DEPENDENCIES: ();
    8, level 5, pub LABELS: BTreeMap<String, String> => labels;
    /// The replacement group. The pipeline cancels earlier pipelines of its team or owner in the same group, and waits
    /// until they have ended.
    9, level 5, pub REPLACE: String => replace;
    /// The [`JobOptions::CHARGED_TEAM`] of the pipeline's jobs.
    10, level 6, pub CHARGED_TEAM: String => only_charged_team;
    /// In this pipeline, only jobs that undo other jobs count as rollbacks. Without this flag, every failure handler
    /// does ([`crate::dependencies::ROLLBACK_LEVEL`]).
    11, level 6, pub(crate) ROLLBACK_RULES: ();
    /// Which results the owner is notified of.
    12, level 7, pub NOTIFY: NotifyOn => notify;
    /// A replacement waits for the pipeline's running deployments, and a cancel rolls back those that it interrupts.
    13, level 7, pub(crate) PROTECTS_DEPLOYMENTS: ();
    14, level 7, pub DEFERRED_REPLACEMENT: DeferredReplacement => deferred_replacement;
    /// The pipeline is a retry whose file or uploads were changed, or descends from such a retry.
    15, level 7, pub(crate) CHANGED: ();
});

/// A replacement that waits for a deployment and its tests before it cancels the pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeferredReplacement {
    pub by: Caller,
    /// The replacement is tried again when this job ends.
    pub awaited: JobId,
}

/// The concurrency limits that a pipeline needs in order to run.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LimitDemand {
    /// The limits in which the pipeline itself occupies a slot from its start to its end.
    pub own: Vec<Group>,
    /// The limits that individual jobs of the pipeline occupy while they run.
    pub(crate) of_jobs: Vec<Group>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobCounts {
    pub all: u32,
    pub ended: u32,
    /// Jobs that have ended without success.
    pub failed: u32,
}

impl JobCounts {
    pub(crate) fn add(&mut self, state: JobState) {
        self.all = self.all.saturating_add(1);
        self.ended = self.ended.saturating_add(u32::from(state.is_terminal()));
        self.failed = self.failed.saturating_add(u32::from(is_failure(state)));
    }

    pub(crate) fn sub(&mut self, state: JobState) {
        self.all = self.all.saturating_sub(1);
        self.ended = self.ended.saturating_sub(u32::from(state.is_terminal()));
        self.failed = self.failed.saturating_sub(u32::from(is_failure(state)));
    }
}

pub(crate) fn is_failure(state: JobState) -> bool {
    state.is_terminal() && state != JobState::Succeeded
}

impl Pipeline {
    pub fn ownership(&self) -> Ownership {
        Ownership { owner: self.owner, team: self.team(), created_at: self.created_at }
    }

    pub(crate) fn has_ancestry(&self) -> bool {
        self.extensions.has(Self::ANCESTRY)
    }

    /// Whether the pipeline's jobs may share dependency rows through [`crate::dependencies::ancestors_barrier`].
    pub fn shares_dependencies(&self) -> bool {
        self.extensions.has(Self::SHARED_DEPENDENCIES)
    }

    /// Whether only jobs that undo other jobs count as rollbacks, instead of every failure handler
    /// ([`crate::dependencies::ROLLBACK_LEVEL`]).
    pub fn has_rollback_rules(&self) -> bool {
        self.extensions.has(Self::ROLLBACK_RULES)
    }

    pub(crate) fn protects_deployments(&self) -> bool {
        self.extensions.has(Self::PROTECTS_DEPLOYMENTS)
    }

    /// Whether this retry or an earlier one has changed the file or the uploads of the first run.
    pub fn is_changed(&self) -> bool {
        self.extensions.has(Self::CHANGED)
    }

    /// The names of the concurrency limits in which the pipeline occupies a slot from its start to its end.
    pub fn limits(&self) -> Vec<String> {
        self.extensions.stored(Self::LIMITS).unwrap_or_default()
    }

    /// The names of the limits that individual jobs need, apart from [`Self::limits`]. Recorded only if the pipeline
    /// has limits of its own.
    pub(crate) fn job_limits(&self) -> Vec<String> {
        self.extensions.stored(Self::JOB_LIMITS).unwrap_or_default()
    }

    pub(crate) fn demand(&self) -> LimitDemand {
        let groups = |names: Vec<String>| names.into_iter().map(|name| Group::Named(name_key(&name)));
        let own = groups(self.limits()).chain(self.replace_group()).collect();
        LimitDemand { own, of_jobs: groups(self.job_limits()).collect() }
    }

    /// The implicit limit that lets only one pipeline of a [`Self::REPLACE`] group run at a time. Its name contains a
    /// colon, so it cannot collide with a named limit.
    pub(crate) fn replace_group(&self) -> Option<Group> {
        let name = self.replace()?;
        let user = self.owner.user()?;
        let scope = self.team().map_or_else(|| format!("user:{user}"), |team| format!("team:{team}"));
        Some(Group::Named(name_key(&format!("{scope}:{name}"))))
    }

    /// Whether the pipeline's jobs may run: all have been submitted, and the pipeline has acquired its limits.
    pub(crate) fn is_admitted(&self) -> bool {
        let needs_limits = self.extensions.has(Self::LIMITS) || self.extensions.has(Self::REPLACE);
        let has_acquired_limits = !needs_limits || self.extensions.has(Self::ADMITTED);
        has_acquired_limits && self.progress().is_none_or(|progress| progress.started)
    }

    /// Whether only its limits keep the pipeline from running.
    pub fn waits_for_limits(&self) -> bool {
        self.state == PipelineState::Active && !self.is_admitted() && !self.all_jobs_ended()
    }

    /// Whether the pipeline currently counts against its limits.
    pub(crate) fn holds_limits(&self) -> bool {
        self.extensions.has(Self::ADMITTED) && !self.all_jobs_ended()
    }

    /// Whether a pipeline with a file was cancelled before all of its jobs were submitted.
    pub fn is_abandoned(&self) -> bool {
        self.state == PipelineState::Cancelled && self.progress().is_some_and(|progress| !progress.started)
    }

    /// Whether a pipeline with a file has run to its end. Other pipelines are never complete: they can get more jobs.
    pub fn is_complete(&self) -> bool {
        self.all_jobs_ended() && self.progress().is_some_and(|progress| progress.started)
    }

    /// Whether the pipeline has a result. A pipeline without a file becomes active again if it gets another job.
    pub fn has_ended(&self) -> bool {
        let has_jobs = || self.jobs.all > 0 && self.progress().is_none_or(|progress| progress.started);
        self.all_jobs_ended() && (self.state == PipelineState::Cancelled || has_jobs())
    }

    /// Whether all of its jobs have ended. Only then can the pipeline be removed.
    pub fn all_jobs_ended(&self) -> bool {
        self.jobs.ended == self.jobs.all
    }

    pub(crate) fn position(&self) -> LogPosition {
        (self.created_index, self.created_offset)
    }

    /// The pipeline's key in the index that retention reads; `None` while a job is unfinished. Pipelines with jobs sort
    /// before empty ones, and then by time.
    pub(crate) fn retention_key(&self) -> Option<(bool, Millis, PipelineId)> {
        let since = self.removed_at.filter(|_| self.is_tombstone()).unwrap_or(self.updated_at);
        self.all_jobs_ended().then_some((self.jobs.all == 0, since, self.id))
    }

    /// Whether the pipeline and all its jobs were removed, and the row remains only for its idempotency key.
    pub fn is_tombstone(&self) -> bool {
        self.removed_at.is_some() && self.jobs.all == 0
    }
}
