//! The extension fields of commands ([`crate::extensions`]), and the feature levels that they require.

use std::collections::BTreeMap;

use super::{
    Command, CreateKey, CreatePipeline, DrainWithOptions, JobFinished, OrderWorker, PauseSchedule, PutLimit,
    PutSchedule, PutTemplate, SaveCheckpoint, ScheduleFired, StartJob, SubmitWithOptions, UpdateJob,
};
use crate::{
    format::extensions::{CommandFields, Extensions, fields},
    model::{
        array::{Entries, TaskSet},
        ca::CaRequest,
        checkpoint::{CheckpointOptions, Doubt, LeftBy, Resume},
        condition::Condition,
        dependencies::{Dependencies, RollbackTargets},
        files::{Digest, JobFiles, StoredBundle},
        gpu_fraction::GpuFraction,
        ids::{Caller, JobId, KeyId, Millis, PipelineId, UserId, WallTime},
        interactive::Interactive,
        job::AttemptUsage,
        limit::{Measure, QueueOptions},
        notification::NotifyOn,
        provider::{Pool, ProvisionedWorker},
        service::{AnonymousPulls, Service},
    },
};

/// Declares the extension fields of all commands. Each entry has this form:
///
/// ```text
/// Set in Variant(pattern) => extensions, Owner { fields };
/// ```
///
/// - `Set` is the type parameter of the command's `Extensions<Set>`.
/// - `Variant(pattern)` matches the command, and the expression `extensions` then yields its `Extensions`.
/// - `Owner` is the type that gets a constant for each field. This part is omitted if a row declares the fields.
macro_rules! command_fields {
    ($($set:ident in $variant:ident $parts:tt => $extensions:expr $(, $owner:ident $fields:tt)?;)+) => {
        $(impl CommandFields for $set {}
        $(fields!($set, $owner $fields);)?)+

        impl Command {
            /// The highest feature level of the fields that are set; 0 if none is.
            pub(super) fn fields_level(&self) -> u32 {
                let mut level = 0;
                $(if let Self::$variant $parts = self {
                    level = level.max($extensions.level());
                })+
                level
            }
        }
    };
}

command_fields! {
    SubmitWithOptions in SubmitWithOptions(command) => command.extensions, SubmitWithOptions {
        /// The job is an array of these tasks.
        1, level 3, pub TASKS: TaskSet, named("array");
        /// The job's dependencies. Do not rename this or the other constants: their names appear in the refusals of
        /// malformed commands.
        2, level 3, pub NEEDS: Dependencies, named("depends_on");
        /// When the job may start.
        3, level 3, pub QUEUING: QueueOptions, named("queue");
        /// The job is interactive.
        4, level 3, pub ATTENDED: Interactive;
        /// A condition on the values of upstream jobs.
        5, level 4, pub CONDITION: Condition, named("if");
        /// The job is a retry of this ended array, and skips the tasks that succeeded there.
        6, level 4, pub RESUMES: JobId, named("retry_of");
        /// The job's input and output files.
        7, level 4, pub FILES: JobFiles, large();
        8, level 5, pub TEAM: String;
        /// A bundle that [`Self::FILES`] refers to, and that was sent with the submission instead of being uploaded
        /// before it.
        9, level 5, pub BUNDLE: StoredBundle;
        /// See [`crate::pipeline::JobOptions::WARM`].
        10, level 5, pub WARM: String;
        /// See [`crate::pipeline::JobOptions::SETUP_TIMEOUT`].
        11, level 5, pub SETUP_TIMEOUT: u64;
        /// The job is a gang with this number of members.
        12, level 5, pub MACHINES: u32;
        /// See [`crate::pipeline::JobOptions::CAPTURED`].
        13, level 6, pub CAPTURED: (), named("captured_env");
        /// The team to charge for a job that belongs to no team. Ignored unless the job's owner is in the named team.
        14, level 6, pub CHARGED_TEAM: String;
        /// See [`crate::pipeline::JobOptions::EXCLUSIVE`].
        15, level 6, pub EXCLUSIVE: ();
        /// The job is a rollback.
        16, level 6, pub UNDOES: RollbackTargets, large();
        /// See [`crate::pipeline::JobOptions::NOTIFY`].
        17, level 7, pub NOTIFY: NotifyOn;
        18, level 7, pub CHECKPOINT: CheckpointOptions;
        /// The job retries this ended job, and inherits its checkpoints.
        19, level 7, pub RESUME_FROM: (JobId, Resume), named("resume");
        /// The job has outputs and names its working directory. `apply` cannot tell, because it does not read bodies.
        20, level 7, pub EXTERNAL_OUTPUTS: ();
        /// See [`crate::pipeline::JobOptions::GPU_FRACTION`].
        21, level 7, pub GPU_FRACTION: GpuFraction;
        /// The job also depends on its owner's unfinished jobs of the same name. `apply` looks them up, so that
        /// simultaneous submissions are ordered too. Without [`Self::NEEDS`], the job runs whatever their results.
        22, level 8, pub AFTER_SAME_NAME: ();
        23, level 8, pub SERVICES: Vec<Service>;
        /// See [`crate::pipeline::JobOptions::STARTED_BY`].
        24, level 9, pub STARTED_BY: Caller;
    };
    OrderWorker in OrderWorker(command) => command.extensions, OrderWorker {
        /// The services that run beside the worker, which then runs only one job.
        1, level 8, pub SERVICES: Vec<Service>;
        2, level 9, pub ANONYMOUS_PULLS: AnonymousPulls;
    };
    CreatePipeline in CreatePipeline(command) => command.extensions, CreatePipeline {
        /// The pipeline has a file, so its jobs start only after all of them are submitted. The value is the pipeline
        /// that this one retries, if any.
        1, level 3, pub PLANNED: Option<PipelineId>, named("retry_of");
        /// The dependencies of the pipeline's jobs are transitive ([`crate::dependencies::ANCESTRY_LEVEL`]). This is
        /// fixed when the pipeline is created.
        2, level 4, pub ANCESTRY: ();
        /// The concurrency limits in which the pipeline occupies a slot from its start to its end. Only for pipelines
        /// with a file.
        3, level 4, pub LIMITS: Vec<String>;
        /// The limits that the pipeline's jobs need in addition to [`Self::LIMITS`].
        4, level 4, pub JOB_LIMITS: Vec<String>, named("limits");
        5, level 5, pub TEAM: String;
        6, level 5, pub LABELS: BTreeMap<String, String>;
        /// See [`crate::pipeline::Pipeline::REPLACE`].
        7, level 5, pub REPLACE: String;
        /// As [`SubmitWithOptions::CHARGED_TEAM`].
        8, level 6, pub CHARGED_TEAM: String;
        /// Only jobs that undo other jobs count as rollbacks, instead of every failure handler
        /// ([`crate::dependencies::ROLLBACK_LEVEL`]).
        9, level 6, pub ROLLBACK_RULES: ();
        /// See [`crate::pipeline::Pipeline::NOTIFY`]. Only for pipelines with a file, because others have no final end.
        10, level 7, pub NOTIFY: NotifyOn;
        /// The pipeline is a retry with another file or other uploads.
        11, level 7, pub CHANGED: ();
    };
    JobFinished in JobFinished(command) => command.extensions, JobFinished {
        1, level 4, pub USAGE: AttemptUsage;
        /// The bundle of the attempt's outputs.
        2, level 4, pub OUTPUTS: Digest;
        /// The job could not start because this worker lacks something that another worker may have.
        3, level 5, pub UNFIT: ();
        /// The bundle of [`Self::OUTPUTS`], if it came with the result.
        4, level 5, pub BUNDLE: StoredBundle;
        /// The attempt failed in a warm process, perhaps because of earlier attempts. The job gets a free retry in a
        /// new process.
        5, level 5, pub RETRY_COLD: ();
        /// How long the attempt has run, as its agent has measured it.
        6, level 5, pub RAN_MS: u64;
    };
    SaveCheckpoint in SaveCheckpoint(command) => command.extensions, SaveCheckpoint {
        1, level 8, pub DOUBT: Doubt;
        /// The error has lasted for a whole interval.
        2, level 8, pub FAILING: ();
        /// The checkpoint is the final content of its attempt.
        3, level 9, pub LEFT_BY: LeftBy;
    };
    DrainWithOptions in DrainWithOptions(command) => command.extensions, DrainWithOptions {
        /// The drain is a [repair](crate::maintenance::Repair), if the worker has a plan.
        1, level 8, pub KEEP_PLAN: ();
    };
    StartJob in StartJob(command) => command.extensions, StartJob {
        /// The checkpoint from which an ended job resumes when it is run again.
        1, level 7, pub RESUME: Resume;
    };
    UpdateJob in UpdateJob(command) => command.extensions, UpdateJob {
        /// The job's new [progress](crate::progress). An empty string deletes it.
        1, level 8, pub PROGRESS: String;
    };
    PutSchedule in PutSchedule(command) => command.extensions, PutSchedule {
        /// The current time by the wall clocks of a majority of nodes. The schedule's `next` due time was computed from
        /// it.
        1, level 4, pub NOW: WallTime;
        /// The longest expected time without a success, in milliseconds.
        2, level 4, pub EXPECT_SUCCESS_WITHIN: u64;
        /// The uploads that each run gets. They are kept as long as the schedule refers to them.
        3, level 4, pub BUNDLES: Vec<Digest>;
        4, level 5, pub TEAM: String;
        /// As [`PutTemplate::CURRENT_DIALECT`].
        5, level 5, pub CURRENT_DIALECT: ();
        /// As [`PutTemplate::SECOND_VERSION`].
        6, level 9, pub SECOND_VERSION: ();
    };
    PutLimit in PutLimit(command) => command.extensions, PutLimit {
        /// The resource bounds to change. `None`: unlimited.
        1, level 5, pub RESOURCES: BTreeMap<Measure, Option<u64>>;
        /// The timeout of new jobs that have none, in milliseconds. `None` removes it.
        2, level 7, pub DEFAULT_TIMEOUT: Option<u64>;
        /// The longest timeout, in milliseconds. `None` removes it.
        3, level 7, pub MAX_TIMEOUT: Option<u64>;
        /// See [`crate::limit::Limit::BORROW`].
        4, level 7, pub BORROW: bool;
        /// The highest priority. `None` removes it.
        5, level 8, pub MAX_PRIORITY: Option<u64>;
        /// The longest grace period, in milliseconds. `None` removes it.
        6, level 8, pub MAX_GRACE_PERIOD: Option<u64>;
    };
    PutTemplate in PutTemplate(command) => command.extensions, PutTemplate {
        1, level 5, pub TEAM: String;
        /// See [`crate::template::TemplateVersion::CURRENT_DIALECT`].
        2, level 5, pub CURRENT_DIALECT: ();
        /// See [`crate::template::TemplateVersion::SECOND_VERSION`].
        3, level 9, pub SECOND_VERSION: ();
    };
    SettleDependencies in SettleDependencies { extensions } => extensions, Command {
        /// For [`Command::SettleDependencies`]: waiting pipelines that acquire their concurrency limits now, before the
        /// command resolves any dependencies.
        1, level 5, pub ADMIT: Vec<PipelineId>;
    };
    AddBundle in AddBundle { extensions, .. } => extensions, Command {
        /// For [`Command::AddBundle`]: the user who uploaded the bundle.
        1, level 5, pub UPLOADER: UserId;
    };
    PauseSchedule in PauseSchedule(command) => command.extensions, PauseSchedule {
        /// As [`PutSchedule::NOW`].
        1, level 4, pub NOW: WallTime;
    };
    ScheduleFired in ScheduleFired(command) => command.extensions, ScheduleFired {
        /// The past due time for which a user has started the run.
        1, level 7, pub DUE: WallTime;
    };
    FailJobs in FailJobs { extensions, .. } => extensions, Command {
        /// For [`Command::FailJobs`]: the jobs have missed their start deadline.
        1, level 3, pub TOO_LATE: bool;
        /// For [`Command::FailJobs`]: the jobs could not start because their worker lacked something that they need,
        /// and no other worker can run them.
        2, level 5, pub ALL_UNFIT: ();
    };
    CancelTasks in CancelTasks { extensions, .. } => extensions, Command {
        /// For [`Command::CancelTasks`]: a user cancels one task, started or not. Holds its number and the reason.
        1, level 4, pub ONE_TASK: (u32, String), named("reason");
    };
    CancelPipeline in CancelPipeline { extensions, .. } => extensions, Command {
        /// For [`Command::CancelPipeline`]: also cancel the jobs that always run.
        1, level 3, pub CANCEL_ALL: bool, named("all");
        /// For [`Command::CancelPipeline`]: the pipeline is cancelled because a newer one replaces it. Failure handlers
        /// that a failure has already triggered still run. During a rollback, the command does nothing.
        2, level 6, pub AS_REPLACED: ();
    };
    JobReturned in JobReturned { extensions, .. } => extensions, Command {
        /// For [`Command::JobReturned`]: which secret could not be read from its source, and why.
        1, level 4, pub SOURCE_ERROR: String;
    };
    CreateKey in CreateKey(command) => command.extensions, CreateKey {
        /// The API key that authenticated the request.
        1, level 5, pub PARENT: KeyId;
    };
    RevokeKey in RevokeKey { extensions, .. } => extensions, Command {
        /// For [`Command::RevokeKey`]: also revoke all keys that were created with this key, recursively.
        1, level 5, pub DESCENDANTS: ();
    };
    ProviderHealth in ProviderHealth { extensions, .. } => extensions, Command {
        /// For [`Command::ProviderHealth`]: when the failed order was placed. Concurrent orders count as one failure.
        1, level 5, pub ORDERED_AT: Millis;
        /// For [`Command::ProviderHealth`]: instead of health, the command reports whether a custom provider runs
        /// images, and whether it can list its workers.
        2, level 5, pub DESCRIPTION: (bool, bool);
    };
    WorkerExited in WorkerExited { extensions, .. } => extensions, Command {
        /// For [`Command::WorkerExited`]: the machine was reclaimed or reached its time limit. Its jobs use no retry.
        1, level 5, pub TAKEN_AWAY: ();
    };
    ReleaseWorker in ReleaseWorker { extensions, .. } => extensions, Command {
        /// For [`Command::ReleaseWorker`]: if the worker has live attempts, drain it instead of refusing the command.
        1, level 5, pub DRAIN: ();
    };
    ReachTime in ReachTime { extensions, .. } => extensions, Command {
        /// For [`Command::ReachTime`]: the log's time is behind the wall clocks, and jumps forward to this value
        /// ([`crate::clock_step`]).
        1, level 6, pub STEP_TO: Millis;
    };
    PinSelector in PinSelector { extensions, .. } => extensions, Command {
        /// For [`Command::PinSelector`]: the idempotency key that the request claims.
        1, level 9, pub IDEMPOTENCY_KEY: String;
    };
    Pool in PutPool(command) => command.extensions;
    ProvisionedWorker in WorkerProgress { extensions, .. } => extensions;
}

impl Command {
    /// Attaches a bundle to a submission or a result. Other commands are returned unchanged.
    #[must_use]
    pub fn with_bundle(mut self, bundle: &StoredBundle) -> Self {
        match &mut self {
            Self::SubmitWithOptions(submit) => submit.extensions.set(SubmitWithOptions::BUNDLE, bundle),
            Self::JobFinished(finished) => finished.extensions.set(JobFinished::BUNDLE, bundle),
            _ => {}
        }
        self
    }
}

// Marker types for the variants of `Command` that have no struct of their own.
#[derive(Clone, PartialEq, Eq)]
pub enum FailJobs {}
#[derive(Clone, PartialEq, Eq)]
pub enum CancelTasks {}
#[derive(Clone, PartialEq, Eq)]
pub enum CancelPipeline {}
#[derive(Clone, PartialEq, Eq)]
pub enum JobReturned {}
#[derive(Clone, PartialEq, Eq)]
pub enum AddBundle {}
#[derive(Clone, PartialEq, Eq)]
pub enum RevokeKey {}
#[derive(Clone, PartialEq, Eq)]
pub enum SettleDependencies {}
#[derive(Clone, PartialEq, Eq)]
pub enum ProviderHealth {}
#[derive(Clone, PartialEq, Eq)]
pub enum WorkerExited {}
#[derive(Clone, PartialEq, Eq)]
pub enum ReleaseWorker {}
#[derive(Clone, PartialEq, Eq)]
pub enum ReachTime {}
#[derive(Clone, PartialEq, Eq)]
pub enum PinSelector {}

// Asserts that these types have no extension fields. Commands embed them whole, so such a field would not count towards
// the command's feature level. Add the field to the command instead.
const _: fn(Interactive, AttemptUsage, CaRequest, Entries, Service) -> [Extensions; 5] =
    |a, b, c, d, e| [a.extensions, b.extensions, c.extensions, d.extensions, e.extensions];
