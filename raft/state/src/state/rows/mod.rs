//! The kinds of rows. One line of `rows!` declares a kind's key, the key's encoding and its table in the [`State`].

mod events;
mod key;
mod specs;
mod table;

pub(super) use self::table::Table;
use self::{
    events::Events,
    key::KeyPart,
    specs::Specs,
    table::{Dirty, RowValue},
};
use super::{CorruptRow, index::Indexes};
use crate::{
    format::codec,
    model::{
        access, array, ca, checkpoint, clock_step, dependencies,
        events::EventPosition,
        files::{self, Digest},
        gpus, history,
        ids::{
            Caller, JobId, KeyId, Millis, NodeId, PipelineId, RequestId, SecretId, TokenId, UserId, WallTime, WorkerId,
        },
        job,
        key::ApiKey,
        limit, notification, parts, pipeline, progress,
        provider::{self, name_key},
        registry, request, retention, schedule, secret, secret_link, secrets_key, service, shares, team, template,
        usage,
    },
};

/// Facts about the state itself, in a single row.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Meta {
    /// The newest applied stamp. It never goes back, not even after a restart.
    pub(crate) stamp: Millis,
    /// The position of the newest dropped event.
    pub(crate) dropped: EventPosition,
}

/// Implements [`RowValue`] for the value of a [`Table`].
macro_rules! row_value {
    ($variant:ident $(($($parts:tt)+))?) => {};
    ($variant:ident $(($($part:ident: $type:ty),+))? => $value:ty $(, |$row:ident| $fits:expr)?) => {
        #[allow(unused_parens, unused_variables, clippy::unused_unit, reason = "a key has any number of parts")]
        impl RowValue for $value {
            type Key = ($($($type),+)?);
            fn row_key(($($($part),+)?): Self::Key) -> RowKey {
                RowKey::$variant $(($($part),+))?
            }
            fn key_of(row: RowKey) -> Option<Self::Key> {
                let RowKey::$variant $(($($part),+))? = row else { return None };
                let key = ($($($part),+)?);
                Some(key)
            }
            fn has_key(&self, ($($($part),+)?): Self::Key) -> bool {
                $(let $row = self;
                if !$fits {
                    return false;
                })?
                true
            }
        }
    };
}

/// Generates [`RowKey`] and [`State`]. Each line gives a row kind's stored number, feature level, key and table, and
/// optionally a check that a loaded value matches its key.
macro_rules! rows {
    ($($(#[$doc:meta])* $number:literal, level $level:literal, $variant:ident $(($($part:ident: $type:ty),+))?
        => $table:ident: $store:ident $(<$value:ty>)? $(, |$row:ident| $fits:expr)?;)+) => {
        const _: () = assert!(codec::is_consecutive_from(0, &[$($number),+]), "a new kind of row goes to the end");

        /// The key of one row.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum RowKey {
            $($(#[$doc])* $variant $(($($type),+))?,)+
        }

        impl RowKey {
            /// The encoded key: the variant's number, then its parts in big endian. This preserves the order of keys.
            pub fn to_bytes(self) -> Vec<u8> {
                let mut bytes = Vec::with_capacity(33);
                match self {$(
                    Self::$variant $(($($part),+))? => {
                        bytes.push($number);
                        $($($part.write(&mut bytes);)+)?
                    }
                )+}
                bytes
            }

            /// The reverse of [`Self::to_bytes`]; `None` if the bytes are not an encoded key.
            pub fn from_bytes(mut bytes: &[u8]) -> Option<Self> {
                let key = match u8::read(&mut bytes)? {
                    $($number => Self::$variant $(($(<$type>::read(&mut bytes)?),+))?,)+
                    _ => return None,
                };
                bytes.is_empty().then_some(key)
            }
        }

        $(row_value!($variant $(($($part: $type),+))? $(=> $value)? $(, |$row| $fits)?);)+

        /// The replicated state. A clone shares all tables with the original and costs O(number of tables). It also
        /// copies the changes that [`State::take_changes`] has not returned yet, so take them first.
        #[derive(Clone, Debug, Default)]
        pub struct State {
            $(pub(crate) $table: $store $(<$value>)?,)*
            pub(crate) indexes: Indexes,
            pub(crate) dirty: Dirty,
            /// The pipelines that the current command has ended. Their events are emitted after their jobs' events.
            pub(crate) just_ended_pipelines: Vec<PipelineId>,
            /// The pipelines with a deferred replacement that the current command has written.
            pub(crate) replacements_to_check: Vec<PipelineId>,
        }

        impl State {
            /// The encoded rows in key order, starting with the key `from`. The node writes them to disk in this form.
            pub fn rows_from(&self, from: RowKey) -> impl Iterator<Item = (RowKey, Vec<u8>)> + '_ {
                // A chain of all tables would be a type too deep for the compiler.
                let tables = [$(Box::new(self.$table.encoded_from(from)) as Box<dyn Iterator<Item = _> + Send>),*];
                tables.into_iter().flatten()
            }

            /// The rolling hash: the wrapping sum over all rows of xxh3-128(key, value). It is equal on all nodes that
            /// applied the same log at the same feature level.
            pub fn hash(&self) -> u128 {
                0_u128$(.wrapping_add(self.$table.hash()))*
            }

            /// The number of rows, excluding specs and events.
            pub(crate) fn row_count(&self) -> usize {
                0 $($(+ Table::<$value>::len(&self.$table))?)*
            }

            /// Puts a stored row into its table.
            pub(crate) fn load(&mut self, key: RowKey, bytes: &[u8]) -> Result<(), CorruptRow> {
                $(if let Some(loaded) = self.$table.load(key, bytes) {
                    return loaded.map_err(|reason| CorruptRow { key, reason });
                })*
                Err(CorruptRow { key, reason: "unknown kind of row".to_owned() })
            }

            /// The highest feature level of any stored row or field. This reads all rows, and is meant for tests that
            /// compare it with the cluster's level.
            pub fn stored_level(&self) -> u32 {
                let mut level = 0;
                $($(for (_, row) in self.$table.iter() {
                    level = level.max($level).max(<$value>::fields_level(row));
                })?)+
                level
            }
        }
    };
}

rows! {
    /// The newest stamp and the newest dropped event.
    0, level 1, Meta => meta: Table<Meta>;
    /// The cluster; absent before it is initialised.
    1, level 1, Cluster => cluster: Table<registry::Cluster>;
    /// A member, even if it was removed.
    2, level 1, Member(node: NodeId) => members: Table<registry::Member>, |row| row.id == node;
    /// A node, agent or user to which a certificate was issued.
    3, level 1, Identity(who: Caller) => identities: Table<registry::Identity>, |row| row.caller == who;
    4, level 1, Token(token: TokenId) => tokens: Table<registry::Token>, |row| row.id == token;
    /// One use of a token, by nonce.
    5, level 1, TokenUse(token: TokenId, nonce: [u8; 16]) => token_uses: Table<registry::TokenUse>,
        |row| row.nonce == nonce;
    6, level 1, Job(job: JobId) => jobs: Table<job::Job>, |row| row.id == job;
    7, level 1, Spec(job: JobId) => specs: Specs;
    8, level 1, Attempt(job: JobId, n: u32) => attempts: Table<job::Attempt>,
        |row| (row.id.job, row.id.attempt) == (job, n);
    /// The location of a part of an attempt's log.
    9, level 1, LogPart(job: JobId, n: u32, part: u32) => log_parts: Table<job::LogPart>,
        |row| (row.job, row.attempt, row.number) == (job, n, part);
    10, level 1, Worker(worker: WorkerId) => workers: Table<registry::Worker>, |row| row.id == worker;
    /// The marker of a removed job.
    11, level 1, Tombstone(job: JobId) => tombstones: Table<registry::Tombstone>;
    /// A secret's newest version.
    12, level 1, Secret(id: SecretId) => secrets: Table<secret::Secret>, |row| row.id == id;
    /// A part of a secret's sealed value.
    13, level 1, SecretPart(id: SecretId, n: u32) => secret_parts: Table<secret::SecretPart>;
    /// Record of the secrets given to an attempt, by the position of its Assign in the log.
    14, level 1, SecretUse(index: u64, offset: u32) => secret_uses: Table<secret::SecretUse>;
    /// A row of events, by the log index and the offset of its first event.
    15, level 1, Events(index: u64, offset: u32) => events: Events;
    /// A provider, by the hash of its name.
    16, level 2, Provider(name: u128) => providers: Table<provider::Provider>, |row| name_key(&row.name) == name;
    /// A pool, by the hash of its name.
    17, level 2, Pool(name: u128) => pools: Table<provider::Pool>, |row| name_key(&row.name) == name;
    /// A worker that the cluster has ordered from a provider.
    18, level 2, ProvisionedWorker(id: WorkerId) => provisioned_workers: Table<provider::ProvisionedWorker>, |row| row.id == id;
    /// A job's options. Jobs without options have no such row.
    19, level 2, JobOptions(job: JobId) => job_options: Table<pipeline::JobOptions>, |row| row.job == job;
    20, level 2, Pipeline(id: PipelineId) => pipelines: Table<pipeline::Pipeline>, |row| row.id == id;
    21, level 2, ApiKey(id: KeyId) => api_keys: Table<ApiKey>, |row| row.id == id;
    /// An array, by its job.
    22, level 3, Array(job: JobId) => arrays: Table<array::Array>, |row| row.job == job;
    /// The states of a block of an array's tasks.
    23, level 3, TaskStates(job: JobId, n: u32) => task_states: Table<array::TaskStates>;
    /// A block of an array's entries, by the position of its first task.
    24, level 3, Entries(job: JobId, first: u32) => entries: Table<array::Entries>, |row| row.first == first;
    /// A dependency, by upstream job and dependent.
    25, level 3, Dependency(earlier: JobId, later: JobId) => dependencies: Table<dependencies::Dependency>;
    /// The values that an ended job wrote for its dependents.
    26, level 3, Values(job: JobId) => values: Table<dependencies::Values>;
    27, level 3, PipelineFile(id: PipelineId) => pipeline_files: Table<dependencies::PipelineFile>;
    /// A limit, by the hash of its name.
    28, level 3, Limit(name: u128) => limits: Table<limit::Limit>, |row| name_key(&row.name) == name;
    /// A schedule, by the hash of its name.
    29, level 3, Schedule(name: u128) => schedules: Table<schedule::Schedule>, |row| name_key(&row.name) == name;
    /// The job or pipeline that a schedule starts.
    30, level 3, ScheduledWork(name: u128) => scheduled_work: Table<schedule::ScheduledWork>;
    /// A template, by the hash of its name.
    31, level 3, Template(name: u128) => templates: Table<template::Template>, |row| name_key(&row.name) == name;
    32, level 3, TemplateVersion(name: u128, n: u32) => template_versions: Table<template::TemplateVersion>,
        |row| row.version == n;
    /// A run that has dropped out of its schedule's history before its result was recorded, by schedule and due time.
    33, level 4, OpenRun(name: u128, at: WallTime) => open_runs: Table<schedule::OpenRun>, |row| row.run.at == at;
    /// The measured resource usage of an attempt.
    34, level 4, AttemptUsage(job: JobId, n: u32) => attempt_usage: Table<job::AttemptUsage>;
    35, level 4, Bundle(digest: Digest) => bundles: Table<files::Bundle>, |row| row.info.digest == digest;
    /// A part of the files that a job was submitted with.
    36, level 4, JobFiles(job: JobId, n: u32) => job_files: Table<files::FilesPart>;
    /// The totals of the outputs of a job or an array.
    37, level 4, Outputs(job: JobId) => outputs: Table<files::Outputs>;
    /// The outputs of a job, or of an array's task with this number.
    38, level 4, OutputBundle(job: JobId, number: u32) => output_bundles: Table<files::OutputBundle>;
    /// Keeps the outputs of one run of a pipeline file.
    39, level 4, RunOutputs(id: PipelineId) => run_outputs: Table<files::RunOutputs>;
    /// A live attempt whose processes have exited.
    40, level 4, Uploading(job: JobId, n: u32) => uploading: Table<files::Uploading>;
    41, level 4, ArchiveMark => archive_mark: Table<files::ArchiveMark>;
    /// The current name of a user.
    42, level 4, User(id: UserId) => users: Table<access::User>, |row| row.id == id;
    /// A current or former user name, by the hash of its lower-case spelling.
    43, level 4, UserName(name: u128) => user_names: Table<access::UserName>;
    /// The users of a restricted secret, by the hash of its name.
    44, level 4, SecretUsers(name: u128) => secret_users: Table<access::SecretUsers>;
    45, level 4, Rights => rights_setting: Table<access::RightsSetting>;
    46, level 4, Ca(number: u32) => cas: Table<ca::ClusterCa>, |row| row.number == number;
    /// An issuer certificate in the chain from an intermediate CA to its root.
    47, level 4, CaIssuer(number: u32, n: u32) => ca_issuers: Table<ca::CaIssuer>;
    /// The key that waits for its certificate from an external CA.
    48, level 4, CaRequest => ca_request: Table<ca::CaRequest>;
    /// A secrets key that a rotation has added, by its number.
    49, level 4, SecretsKey(n: u32) => secrets_keys: Table<secrets_key::SecretsKey>, |row| row.number == n;
    50, level 4, SecretLink(id: SecretId) => secret_links: Table<secret_link::SecretLink>;
    51, level 5, Team(id: UserId) => teams: Table<team::Team>, |row| team::team_id(&row.name) == id;
    52, level 5, Profile(user: UserId) => profiles: Table<access::Profile>;
    53, level 5, UserKey(key: [u8; 32]) => user_keys: Table<access::UserKey>;
    54, level 5, Retention => retention: Table<retention::Policy>;
    55, level 5, UsageClock => usage_clock: Table<usage::UsageClock>;
    /// An account's usage on one day, by day, owner and hash of the account.
    56, level 5, Usage(day: u32, owner: Caller, account: u64) => usage: Table<usage::DailyUsage>,
        |row| row.account.owner == owner;
    57, level 6, ClockSteps => clock_steps: Table<clock_step::ClockSteps>;
    /// An undelivered notification, by its number.
    58, level 7, Notification(number: u64) => notifications: Table<notification::Notification>;
    59, level 7, NotificationCounters => notification_counters: Table<notification::NotificationCounters>;
    60, level 7, AttemptOutputs(job: JobId) => attempt_outputs: Table<files::AttemptOutputs>;
    61, level 7, CheckpointOptions(job: JobId) => checkpoint_options: Table<checkpoint::CheckpointOptions>;
    /// The checkpoints of a job, or of an array's task with this number.
    62, level 7, Checkpoints(job: JobId, number: u32) => checkpoints: Table<checkpoint::Checkpoints>;
    /// The outcome of an unsafe command, for its repeats.
    63, level 8, RequestOutcome(caller: Caller, id: RequestId) => request_outcomes: Table<request::RequestOutcome>;
    /// The progress that a user has reported for an unfinished job.
    64, level 8, Progress(job: JobId) => reported_progress: Table<progress::Progress>;
    /// The location of an attempt's usage history.
    65, level 8, AttemptHistory(job: JobId, n: u32) => attempt_histories: Table<history::AttemptHistory>;
    /// The time up to which a worker's attempts have been removed. The id 0 stands for all workers.
    66, level 8, WorkerPast(worker: WorkerId) => worker_pasts: Table<history::WorkerPast>;
    67, level 8, JobServices(job: JobId) => job_services: Table<service::JobServices>;
    68, level 8, WorkerServices(worker: WorkerId) => worker_services: Table<service::WorkerServices>;
    /// The location of the output of an attempt's services.
    69, level 8, ServiceOutput(job: JobId, n: u32) => service_outputs: Table<service::ServiceOutput>;
    /// A worker's GPUs, numbered from 0 without gaps.
    70, level 8, WorkerGpu(worker: WorkerId, n: u32) => worker_gpus: Table<gpus::WorkerGpu>;
    71, level 8, GpuClaim(worker: WorkerId) => gpu_claims: Table<gpus::GpuClaim>;
    /// A part of the leader's recent usage, numbered from 0 without gaps.
    72, level 8, SavedShares(n: u32) => saved_shares: Table<shares::SavedShares>;
    /// The parts of a bundle, in rows that are numbered from 0 without gaps.
    73, level 8, PartList(bundle: Digest, n: u32) => part_lists: Table<parts::PartList>;
}
