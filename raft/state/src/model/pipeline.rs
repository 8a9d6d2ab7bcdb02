//! The rows of pipelines, and the [`Terms`] of jobs: pipeline, hold, queue, limits and dependencies.
//!
//! A **pipeline** is a named group of jobs. It can be created empty and get jobs later. A **held** job is pending, but
//! not in the queue: it waits until a user starts it. Its place in the queue then counts from its release, and until
//! its first release its spec can still be replaced.
//!
//! [`Terms`] hold both facts for a job. A plain job has no such row.
//!
//! ```text
//! submitted with a hold ──► held ──► released ──► queued, and so on like every job
//! submitted             ──► queued ──► held again ──► released ──► …
//! ```

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    attended::Attended,
    condition::Condition,
    ids::{Caller, JobId, Millis, PipelineId, Position, WallTime},
    job::JobState,
    limit::Group,
    needs::{Dependent, Planned, When},
    provider::name_key,
    team::Ownership,
};
use crate::format::more::{More, RowMore, row_fields};

/// Maximum number of jobs in a pipeline.
pub const MAX_JOBS: u32 = 100_000;
pub const MAX_PIPELINES: usize = 100_000;
/// From this feature level on, the scheduler hands out the limits of pipelines, and their ends are events.
pub const SCHEDULED_PIPELINES_LEVEL: u32 = 5;

/// What a job is subject to besides its spec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    pub job: JobId,
    /// The pipeline that the job belongs to.
    pub pipeline: Option<PipelineId>,
    /// Free text for people, at most 1,024 bytes.
    pub description: Option<String>,
    /// If set, a pending job is held.
    pub hold: Option<Hold>,
    /// When the job was last released; `None` if it never was.
    pub released: Option<Released>,
    /// The newest request to start the job, so that a repeated one is recognised.
    pub start: Option<JobId>,
    /// The queue that the job is in; `None`: `default`.
    pub queue: Option<String>,
    /// The limits that count the job.
    pub limits: Vec<String>,
    /// How many jobs still have to end before this one may start. An array also waits for the end of a task.
    pub open_needs: u32,
    /// The job is not started before this time.
    pub start_at: Option<WallTime>,
    /// The job ends if it has not started by this time.
    pub start_by: Option<Millis>,
    /// The priority, if it was changed after the submission.
    pub priority: Option<i32>,
    pub more: RowMore<Self>,
}

row_fields!(Terms {
    /// The array and the position of a task; `None` if the job is no task.
    1, level 3, pub TASK: (JobId, u32) => task;
    /// What the job needs, and whether it then runs; `None` if it never needed anything.
    2, level 3, pub DEPENDENT: Dependent => dependent;
    /// How a person takes part in the job, if one does.
    3, level 3, pub ATTENDED: Attended => attended;
    /// What must hold of the values of upstream jobs.
    4, level 4, pub(crate) CONDITION: Condition => condition;
    /// The job follows the rules of [`crate::needs::ANCESTRY_LEVEL`].
    5, level 4, pub(crate) ANCESTRY: ();
    /// `--start-within` in milliseconds, if it counts only while the job is in the queue ([`crate::start_time`]).
    /// Jobs from before level 4 have only `start_by`.
    6, level 4, pub START_WITHIN: u64 => start_within;
    /// The job's team. Tasks, and the jobs of a pipeline, have a copy of it.
    7, level 5, pub TEAM: String => team;
    /// The key under which the job's process may stay for later jobs. Tasks use that of their array.
    8, level 5, pub WARM: String => warm;
    /// How many milliseconds the process may take to set itself up, before its time-out counts. Tasks have a copy of it.
    9, level 5, pub SETUP_TIMEOUT: u64 => setup_timeout;
    /// The job is a gang of so many members. These have a copy of it.
    10, level 5, pub MACHINES: u32 => machines;
    /// The job has [captured variables](crate::spec::Execution::captured), which `apply` cannot see in a payload file. Tasks use the
    /// field of their array.
    11, level 6, pub CAPTURED: ();
    /// The team that a job without [`Self::TEAM`] is charged to. It shares nothing with that team. Tasks have a copy of it.
    12, level 6, pub CHARGED_TEAM: String => only_charged_team;
    /// Each attempt takes a whole worker. Tasks have a copy of it.
    13, level 6, pub EXCLUSIVE: ();
    /// The job is a rollback. The value is [`crate::needs::Undoes::has_earlier_work`].
    14, level 6, pub(crate) ROLLBACK: bool;
    /// The job is a handler that was due when its pipeline was replaced.
    15, level 6, pub(crate) SPARED: ();
});

impl Terms {
    /// The team that the job counts for, whether it shares its content or not.
    pub(crate) fn charged_team(&self) -> Option<String> {
        self.team().or_else(|| self.only_charged_team())
    }

    /// The gang of which the job is a member.
    pub(crate) fn gang(&self) -> Option<JobId> {
        Some(self.more.has(Self::MACHINES).then(|| self.task())??.0)
    }

    pub(crate) fn of_task(job: JobId, array: JobId, position: u32) -> Self {
        Self { job, more: More::default().with(Self::TASK, &(array, position)), ..Self::default() }
    }

    pub(crate) fn is_exclusive(&self) -> bool {
        self.more.has(Self::EXCLUSIVE)
    }

    pub(crate) fn is_rollback(&self) -> bool {
        self.more.has(Self::ROLLBACK)
    }

    pub(crate) fn is_task(&self) -> bool {
        self.more.has(Self::TASK)
    }

    /// Whether the job stands for its ancestors.
    pub(crate) fn has_ancestry(&self) -> bool {
        self.more.has(Self::ANCESTRY)
    }

    /// Whether the job stands for ancestors that have not ended.
    pub(crate) fn has_open_ancestors(&self) -> bool {
        self.has_ancestry() && self.dependent().is_some_and(|dependent| dependent.open > 0)
    }

    /// Whether the job runs even if its pipeline is cancelled.
    pub(crate) fn runs_always(&self) -> bool {
        self.more.has(Self::SPARED) || self.dependent().is_some_and(|dependent| dependent.when == When::Always)
    }
}

/// Why a job is not in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    pub by: Caller,
    pub since: Millis,
    /// Whether the job was never in the queue. Only then may its spec be replaced.
    pub fresh: bool,
}

impl Hold {
    /// Whether nobody held the job, but the cluster was restored from a backup. Nodes hold no jobs otherwise.
    #[must_use]
    pub fn is_of_restore(self) -> bool {
        matches!(self.by, Caller::Node(_))
    }
}

/// When a held job entered the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Released {
    /// Log index of the release. Within a priority, the queue is ordered by it.
    pub index: u64,
    /// Position of the release within its log entry. A command that releases several jobs must give each of them a
    /// number of its own; the upper 16 bits are free for this, because an entry holds at most 1,024 commands.
    pub offset: u32,
    /// The stamp of the release.
    pub at: Millis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PipelineState {
    /// None of its jobs was started yet.
    Created,
    /// At least one of its jobs was started. A pipeline that can get more jobs stays active.
    Active,
    /// All jobs have succeeded. No command writes this or the next state yet: [`crate::State::pipeline_state`] derives
    /// them.
    Succeeded,
    /// All jobs have ended, and one of them without success.
    Failed,
    /// It was cancelled with its jobs, and gets no more of them.
    Cancelled,
}

/// A named group of jobs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pipeline {
    pub id: PipelineId,
    /// Its name. Several pipelines may have the same.
    pub name: String,
    /// Free text for people, at most 1,024 bytes.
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
    /// When it last changed: it got a job, or one of its jobs was started or ended.
    pub updated_at: Millis,
    /// When the first of its jobs was started.
    pub started_at: Option<Millis>,
    /// When it was cancelled, or when the last job of a complete pipeline ended.
    pub ended_at: Option<Millis>,
    /// The job that was started last.
    pub last: Option<JobId>,
    /// When its removal began. It takes several commands if there are many jobs.
    pub removed_at: Option<Millis>,
    pub more: RowMore<Self>,
}

row_fields!(Pipeline {
    /// How far a pipeline with a file is; `None` if it has none.
    1, level 3, pub PLANNED: Planned => planned;
    /// Its jobs follow the rules of [`crate::needs::ANCESTRY_LEVEL`].
    2, level 4, pub(crate) ANCESTRY: ();
    /// The names of the limits that it holds as a whole.
    3, level 4, pub(crate) LIMITS: Vec<String>;
    /// It has acquired these limits.
    4, level 4, pub(crate) ADMITTED: ();
    /// The names of the other limits that its jobs need.
    5, level 4, pub(crate) JOB_LIMITS: Vec<String>;
    6, level 5, pub TEAM: String => team;
    /// Its jobs may need [`crate::needs::ancestors_of`] each other.
    7, level 5, pub(crate) SHARED_NEEDS: ();
    8, level 5, pub LABELS: BTreeMap<String, String> => labels;
    /// The group in which it cancels the earlier pipelines of its team or owner, and waits for their end.
    9, level 5, pub REPLACE: String => replace;
    /// As [`Terms::CHARGED_TEAM`], for its jobs.
    10, level 6, pub CHARGED_TEAM: String => only_charged_team;
    /// It follows the rules of [`crate::needs::ROLLBACK_LEVEL`].
    11, level 6, pub(crate) ROLLBACK_RULES: ();
});

/// The limits that a pipeline holds as a whole, and those that its jobs need meanwhile.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LimitDemand {
    pub(crate) own: Vec<Group>,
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
    #[must_use]
    pub fn ownership(&self) -> Ownership {
        Ownership { owner: self.owner, team: self.team(), since: self.created_at }
    }

    pub(crate) fn has_ancestry(&self) -> bool {
        self.more.has(Self::ANCESTRY)
    }

    /// Whether its jobs may need [`crate::needs::ancestors_of`] each other.
    #[must_use]
    pub fn shares_needs(&self) -> bool {
        self.more.has(Self::SHARED_NEEDS)
    }

    /// Whether it follows the rules of [`crate::needs::ROLLBACK_LEVEL`].
    #[must_use]
    pub fn has_rollback_rules(&self) -> bool {
        self.more.has(Self::ROLLBACK_RULES)
    }

    /// The names of the limits that the pipeline holds from its start to its end.
    #[must_use]
    pub fn limits(&self) -> Vec<String> {
        self.more.stored(Self::LIMITS).unwrap_or_default()
    }

    /// If it has limits of its own: the names of the other limits that its jobs need.
    pub(crate) fn job_limits(&self) -> Vec<String> {
        self.more.stored(Self::JOB_LIMITS).unwrap_or_default()
    }

    pub(crate) fn demand(&self) -> LimitDemand {
        let groups = |names: Vec<String>| names.into_iter().map(|name| Group::Named(name_key(&name)));
        let own = groups(self.limits()).chain(self.replace_group()).collect();
        LimitDemand { own, of_jobs: groups(self.job_limits()).collect() }
    }

    /// The limit of one that stands for [`Self::REPLACE`]. No name of a limit has a colon.
    pub(crate) fn replace_group(&self) -> Option<Group> {
        let name = self.replace()?;
        let user = self.owner.user()?;
        let scope = self.team().map_or_else(|| format!("user:{user}"), |team| format!("team:{team}"));
        Some(Group::Named(name_key(&format!("{scope}:{name}"))))
    }

    /// Whether the jobs of a pipeline with a file may run: all are there, and the pipeline has acquired its limits.
    pub(crate) fn is_admitted(&self) -> bool {
        let has_limits =
            !(self.more.has(Self::LIMITS) || self.more.has(Self::REPLACE)) || self.more.has(Self::ADMITTED);
        has_limits && self.planned().is_none_or(|planned| planned.started)
    }

    /// Whether only its limits keep the pipeline from running.
    #[must_use]
    pub fn waits_for_limits(&self) -> bool {
        self.state == PipelineState::Active && !self.is_admitted() && !self.is_at_rest()
    }

    /// Whether its limits count the pipeline.
    pub(crate) fn holds_limits(&self) -> bool {
        self.more.has(Self::ADMITTED) && !self.is_at_rest()
    }

    /// Whether a pipeline with a file was cancelled before all of its jobs were there.
    #[must_use]
    pub fn is_abandoned(&self) -> bool {
        self.state == PipelineState::Cancelled && self.planned().is_some_and(|planned| !planned.started)
    }

    /// Whether a pipeline with a file has run to its end. Other pipelines can get more jobs.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.is_at_rest() && self.planned().is_some_and(|planned| planned.started)
    }

    /// Whether it has a result. A pipeline without a file goes on if it gets another job.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        let has_jobs = || self.jobs.all > 0 && self.planned().is_none_or(|planned| planned.started);
        self.is_at_rest() && (self.state == PipelineState::Cancelled || has_jobs())
    }

    /// Whether all of its jobs have ended. Only then can the pipeline be removed.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        self.jobs.ended == self.jobs.all
    }

    pub(crate) fn position(&self) -> Position {
        (self.created_index, self.created_offset)
    }

    /// The place among the pipelines at rest: those with jobs first, then by time.
    pub(crate) fn rest(&self) -> Option<(bool, Millis, PipelineId)> {
        let since = self.removed_at.filter(|_| self.is_empty_shell()).unwrap_or(self.updated_at);
        self.is_at_rest().then_some((self.jobs.all == 0, since, self.id))
    }

    /// Whether only its idempotency key is still needed: it was removed with all of its jobs.
    pub(crate) fn is_empty_shell(&self) -> bool {
        self.removed_at.is_some() && self.jobs.all == 0
    }
}
