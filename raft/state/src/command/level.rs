//! Feature levels: how stored data may change while nodes of two releases work together.
//!
//! The **feature level of the cluster** is part of the replicated state. A node proposes only commands of that level or
//! below, so that every member can read the log. The level rises by [`Command::SetFeatureLevel`] once every member has
//! reported that it supports a higher level, and never falls.
//!
//! # Rules
//!
//! What a release has written is frozen: structs and enums in the log, in rows, in snapshots and in messages between
//! nodes. Nodes compare hashes of encoded rows, so one more field in an old row would make equal nodes differ.
//!
//! - A new fact goes into a field of `extensions` ([`crate::extensions`]), or into a new kind of row
//!   (`state/rows/mod.rs`).
//! - A changed command is a new variant at the end of [`Command`].
//! - Changed behaviour of an old command needs a new level, and so does a new variant of an enum inside a command, a
//!   row or an outcome ([`Reason`], [`crate::events::Event`], [`crate::outcome::Outcome`]).
//! - A new struct, or a new command with named fields, ends with `extensions: Extensions`. It holds the fields that
//!   later releases add ([`crate::extensions::Extensions`]).
//! - `apply` must compute the same state from an old log for ever. So new behaviour depends on something that only a
//!   log of the new level has: a new command, a field in `extensions`, or [`crate::State::feature_level`], which rises
//!   at the same entry on every replica. It never depends on [`FEATURE_LEVEL`].
//!
//! [`Command::feature_level`] has no wildcard, so a new variant does not compile until it is given a level. The same
//! holds for a new field or kind of row.

use super::{Command, StartJob, SubmitWithOptions};
use crate::model::{
    array::TaskNumbers,
    checkpoint::{CHECKPOINT_LEVEL, PROBATION_LEVEL, Resume},
    condition::PATTERNS_LEVEL,
    files::EXCLUSIONS_LEVEL,
    gang,
    ids::Role,
    job::{Deadline, Eviction, Reason, StartFailure},
    limit::{EACH_USER, EACH_USER_LEVEL},
    mark::MARK_LEVEL,
    notification::NOTIFICATIONS_LEVEL,
    provider::{Failure, Phase},
    request::{ONCE_LEVEL, PIN_LEVEL},
    service::SERVICES_LEVEL,
    spec::{Body, Extras, JobSpec, OutputPolicy},
};

/// The highest feature level that this build reads and writes.
pub const FEATURE_LEVEL: u32 = 9;

/// The level of the first release. Every node reads it, also before the cluster has a level.
pub const FIRST_LEVEL: u32 = 1;

impl Command {
    /// The lowest feature level of the cluster at which this command may be proposed: from this level on, every member
    /// can read it and acts on it in the same way.
    pub fn feature_level(&self) -> u32 {
        self.variant_level().max(self.fields_level())
    }

    /// The feature level that the command's variant and its values need. `fields_level` adds the declared levels of its
    /// extension fields.
    fn variant_level(&self) -> u32 {
        match self {
            Self::CreateToken(create) => role_level(create.role),
            Self::UseToken(used) => role_level(used.role),
            Self::SubmitJob(submission) => spec_level(&submission.spec),
            Self::SubmitWithOptions(submission) if has_later_checkpoint_options(submission) => PROBATION_LEVEL,
            Self::StartJob(start) if resumes_unconfirmed(start) => PROBATION_LEVEL,
            Self::SubmitWithOptions(submission) if is_interactive_gang(submission) => gang::INTERACTIVE_LEVEL,
            Self::SubmitWithOptions(submission) if has_pattern(submission) => PATTERNS_LEVEL,
            Self::SubmitWithOptions(submission) if has_exclusions(submission) => EXCLUSIONS_LEVEL,
            Self::SubmitWithOptions(submission) if has_entries_with_gaps(submission) => 4,
            Self::SubmitWithOptions(submission) => spec_level(&submission.job.spec).max(2),
            Self::StartJob(start) => start.spec.as_ref().map_or(2, |changed| spec_level(changed).max(2)),
            Self::PutLimit(put) if put.name == EACH_USER => EACH_USER_LEVEL,
            Self::RemoveLimit(limit) if limit.name == EACH_USER => EACH_USER_LEVEL,
            Self::WorkerProgress { phase: Phase::Failed { failure: Failure::ServiceFailed, .. }, .. }
            | Self::SaveServiceOutput(_) => SERVICES_LEVEL,
            Self::JobResult { reason, .. } => reason_level(reason),
            Self::Init(_)
            | Self::NodeHello(_)
            | Self::RemoveNode { .. }
            | Self::SetFeatureLevel { .. }
            | Self::RevokeToken { .. }
            | Self::CancelJob { .. }
            | Self::RemoveJobs { .. }
            | Self::Assign { .. }
            | Self::AttemptLost { .. }
            | Self::AttemptOverdue { .. }
            | Self::OpenSession(_)
            | Self::AttachWorker { .. }
            | Self::DetachWorker { .. }
            | Self::CloseSession { .. }
            | Self::JobStarted { .. }
            | Self::JobDeclined { .. }
            | Self::PlaceLog { .. }
            | Self::DrainWorker(_)
            | Self::DrainOverdue { .. }
            | Self::UndrainWorker { .. }
            | Self::RemoveWorker { .. }
            | Self::ConfigureScheduler { .. }
            // The job that is retried was submitted at a level that allowed it, and levels never fall.
            | Self::RetryJob { .. }
            | Self::Preempt { .. }
            | Self::PutSecret(_)
            | Self::RemoveSecret { .. }
            | Self::SetAsideOver { .. }
            | Self::ReplaceNode(_)
            | Self::Recover { .. } => 1,
            Self::RevokeUser { .. }
            | Self::JobRejected { .. }
            | Self::PutProvider(_)
            | Self::SetProviderState { .. }
            | Self::ProviderHealth { .. }
            | Self::RemoveProvider { .. }
            | Self::RemovePool { .. }
            | Self::OrderWorker(_)
            | Self::WorkerExited { .. }
            | Self::ReleaseWorker { .. }
            | Self::WorkerGone { .. }
            | Self::PutPool(_)
            | Self::WorkerProgress { .. }
            | Self::FailJobs { .. }
            | Self::CreatePipeline(_)
            | Self::CancelPipeline { .. }
            | Self::RemovePipelines { .. }
            | Self::HoldJob { .. }
            | Self::CreateKey(_)
            | Self::RevokeKey { .. }
            | Self::AssignAhead { .. }
            | Self::JobReturned { .. } => 2,
            Self::RetireNode(_)
            | Self::StartTask { .. }
            | Self::CancelTasks { .. }
            | Self::AddEntries(_)
            | Self::StartPipeline(_)
            | Self::SettleDependencies { .. }
            | Self::PutLimit(_)
            | Self::RemoveLimit(_)
            | Self::SetPriority(_)
            | Self::PutSchedule(_)
            | Self::PauseSchedule(_)
            | Self::RemoveSchedule(_)
            | Self::FireSchedule(_)
            | Self::ScheduleFired(_)
            | Self::PutTemplate(_)
            | Self::RemoveTemplate(_) => 3,
            Self::JobFinished(finished) => reason_level(&finished.reason).max(3),
            Self::Access(command) => command.feature_level(),
            Self::UpdateJob(_) => crate::model::timeout::UPDATE_LEVEL,
            Self::DrainWithOptions(_) => crate::model::maintenance::MAINTENANCE_LEVEL,
            Self::Retention(command) => command.feature_level(),
            Self::ReachTime { .. }
            | Self::ChangeCa(_)
            | Self::SettleRuns(_)
            | Self::AddBundle { .. }
            | Self::PlaceBundles { .. }
            | Self::RemoveFiles { .. }
            | Self::AddSecretsKey(_)
            | Self::Reseal(_)
            | Self::LinkSecret(_)
            | Self::ProcessEnded { .. }
            | Self::MarkArchived { .. } => 4,
            Self::RemoveNotification { .. } => NOTIFICATIONS_LEVEL,
            Self::SaveCheckpoint(_) => CHECKPOINT_LEVEL,
            Self::PrepareTask { .. } => crate::model::array::PREPARED_TASKS_LEVEL,
            Self::StartRound { .. } => 5,
            Self::ChangeScheduler(_) => 6,
            Self::MarkJob(_) => MARK_LEVEL,
            Self::Parts(_) => crate::model::parts::PARTS_LEVEL,
            Self::Gpus(_) => crate::model::gpus::GPUS_LEVEL,
            Self::SaveShares(_) => crate::model::shares::SAVED_SHARES_LEVEL,
            Self::SaveHistory(_) => crate::model::history::HISTORY_LEVEL,
            Self::PinSelector { .. } => PIN_LEVEL,
            Self::Once(once) => once.command.feature_level().max(ONCE_LEVEL),
        }
    }
}

/// The lowest feature level at which a spec may be submitted.
///
/// An image, an array or dependencies need level 2, because a leader of level 1 would ignore them and just run the
/// command on the host. A job name that consists of hex digits needs level 3, because older nodes refuse it.
fn spec_level(spec: &JobSpec) -> u32 {
    if spec.name.as_ref().is_some_and(|name| name.bytes().all(|byte| byte.is_ascii_hexdigit())) {
        return 3;
    }

    // These patterns are exhaustive, so that a new variant does not compile until it is given a level.
    let (Body::Inline(_) | Body::Payload { .. }) = spec.body;
    let (OutputPolicy::Block | OutputPolicy::Drop) = spec.output_policy;

    let Some(extras) = &spec.extras else { return 1 };
    let Extras { constraints: _, preferences: _, depends_on, array, image, secrets: _, user: _ } = &**extras;
    if image.is_some() || array.is_some() || !depends_on.is_empty() { 2 } else { 1 }
}

/// Whether the job is an array with entries (input strings) whose tasks are not numbered 1, 2, 3 … Such an array needs
/// feature level 4.
fn has_entries_with_gaps(submission: &SubmitWithOptions) -> bool {
    // A task list that does not decode needs no particular level, because `apply` rejects it at every level.
    let Ok(Some(tasks)) = submission.extensions.get(SubmitWithOptions::TASKS) else { return false };
    tasks.has_entries && !matches!(tasks.numbers[..], [TaskNumbers { first: 1, step: 1, .. }])
}

/// Whether the job's checkpoint is not a single subdirectory, or the job resumes from an unconfirmed one.
fn has_later_checkpoint_options(submission: &SubmitWithOptions) -> bool {
    let options = submission.extensions.get(SubmitWithOptions::CHECKPOINT);
    matches!(options, Ok(Some(options)) if options.feature_level() >= PROBATION_LEVEL)
        || matches!(submission.extensions.get(SubmitWithOptions::RESUME_FROM), Ok(Some((_, Resume::Unconfirmed))))
}

fn resumes_unconfirmed(start: &StartJob) -> bool {
    start.extensions.get(StartJob::RESUME) == Ok(Some(Resume::Unconfirmed))
}

fn has_pattern(submission: &SubmitWithOptions) -> bool {
    matches!(submission.extensions.get(SubmitWithOptions::CONDITION), Ok(Some(condition)) if condition.has_pattern())
}

fn is_interactive_gang(submission: &SubmitWithOptions) -> bool {
    submission.extensions.has(SubmitWithOptions::MACHINES) && submission.extensions.has(SubmitWithOptions::ATTENDED)
}

fn has_exclusions(submission: &SubmitWithOptions) -> bool {
    matches!(submission.extensions.get(SubmitWithOptions::FILES), Ok(Some(files)) if files.has_exclusions())
}

fn role_level(role: Role) -> u32 {
    match role {
        Role::Node | Role::Agent | Role::User | Role::Admin => 1,
    }
}

impl Reason {
    /// Converts the reason into one that a cluster of this feature level can store.
    #[must_use]
    pub fn at_level(self, level: u32) -> Self {
        match self {
            Self::ExitedAfterKill { code } if level < reason_level(&self) => Self::Exited { code },
            Self::CouldNotStart { cause: StartFailure::Declined, message } if level < reason_level(&self) => {
                Self::CouldNotStart { cause: StartFailure::Other, message }
            }
            other => other,
        }
    }
}

fn reason_level(reason: &Reason) -> u32 {
    match reason {
        Reason::Exited { .. }
        | Reason::Signaled { .. }
        | Reason::OutOfMemory
        | Reason::WorkerLost { .. }
        | Reason::NotProvisioned { .. }
        | Reason::Cancelled { .. }
        | Reason::Timeout { deadline: Deadline::Run | Deadline::Backstop }
        | Reason::Evicted { eviction: Eviction::Drained | Eviction::Preempted { .. }, .. } => 1,
        Reason::Evicted { eviction: Eviction::WorkerShortage | Eviction::NoCapacity, .. } => 2,
        Reason::ExitedAfterKill { .. } | Reason::Skipped { .. } | Reason::Timeout { deadline: Deadline::Start } => 3,
        Reason::OutputsMissing { .. } | Reason::SecretUnavailable { .. } => 4,
        Reason::Evicted { eviction: Eviction::RoundEnded, .. } => 5,
        Reason::Marked { .. } => MARK_LEVEL,
        Reason::CouldNotStart { cause, .. } => match cause {
            StartFailure::NotFound
            | StartFailure::NotPermitted
            | StartFailure::Other
            | StartFailure::NoSecret
            | StartFailure::NoDirectory => 1,
            StartFailure::NoInput => 4,
            StartFailure::Declined => 5,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::SubmitJob;
    use crate::format::extensions::Extensions;
    use crate::model::{
        ids::JobId,
        spec::{Array, Extras},
    };

    #[test]
    fn commands_that_an_old_leader_would_ignore_need_level_2() {
        let level = |extras: Extras| {
            let spec = JobSpec { extras: Some(Box::new(extras)), ..JobSpec::default() };
            let submission = SubmitJob { job: JobId(1), digest: [0; 32], idempotency_key: None, spec };
            Command::SubmitJob(Box::new(submission)).feature_level()
        };
        assert_eq!(level(Extras { user: Some("nobody".to_string()), ..Extras::default() }), 1);
        assert_eq!(level(Extras { image: Some("debian:12".to_string()), ..Extras::default() }), 2);
        assert_eq!(level(Extras { array: Some(Array { count: 2, max_parallel: 0 }), ..Extras::default() }), 2);
        assert_eq!(level(Extras { depends_on: vec![JobId(7)], ..Extras::default() }), 2);
    }

    #[test]
    fn a_name_of_hex_digits_needs_level_3_however_it_is_submitted() {
        for (name, plain, later) in [("e2e", 3, 3), ("20261221", 3, 3), ("e2e-test", 1, 2)] {
            let spec = JobSpec { name: Some(name.to_string()), ..JobSpec::default() };
            let submission = SubmitJob { job: JobId(1), digest: [0; 32], idempotency_key: None, spec: spec.clone() };
            let start = StartJob {
                job: JobId(1),
                request: JobId(2),
                rerun_if_ended: false,
                spec: Some(spec),
                constraints: Vec::new(),
                extensions: Extensions::default(),
            };
            let on_terms = SubmitWithOptions {
                job: submission.clone(),
                pipeline: None,
                hold: true,
                description: None,
                extensions: Extensions::default(),
            };
            assert_eq!(Command::SubmitJob(Box::new(submission)).feature_level(), plain, "{name}");
            assert_eq!(Command::SubmitWithOptions(Box::new(on_terms)).feature_level(), later, "{name}");
            assert_eq!(Command::StartJob(Box::new(start)).feature_level(), later, "{name}");
        }
    }
}
