//! The rows of pipelines. A **pipeline** is a named group of jobs. It can be created empty and get jobs later.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    format::extensions::{RowExtensions, row_fields},
    model::{
        dependencies::PipelineProgress,
        ids::{Caller, JobId, LogPosition, Millis, PipelineId},
        job::JobState,
        limit::Group,
        notification::NotifyOn,
        provider::name_key,
        team::Ownership,
    },
};

pub use crate::model::jobs::options::{Hold, HoldRelease, JobOptions, STARTED_BY_LEVEL};

/// Maximum number of jobs in a pipeline.
pub const MAX_JOBS: u32 = 100_000;
pub const MAX_PIPELINES: usize = 100_000;
/// From this feature level on, the scheduler instead of `apply` decides when a waiting pipeline acquires its
/// concurrency limits. Also, the end of a pipeline emits an event.
pub const SCHEDULED_PIPELINES_LEVEL: u32 = 5;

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
