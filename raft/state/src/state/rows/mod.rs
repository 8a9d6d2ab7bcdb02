//! Which value is stored under which key: one line for each kind of row.

pub(crate) mod events;
pub(crate) mod key;
pub(crate) mod specs;
pub(crate) mod table;

use self::{key::RowKey, table::RowValue};
use crate::model::{
    access::{RightsSetting, SecretUsers, User, UserName},
    array::{Array, Entries, TaskStates},
    ca::{CaIssuer, CaNumber, CaRequest, ClusterCa},
    events::EventPosition,
    files::{ArchiveMark, Bundle, Digest, FilesPart, OutputBundle, Outputs, RunOutputs, Uploading},
    ids::{Caller, JobId, KeyId, Millis, NodeId, PipelineId, SecretId, TokenId, UserId, WallTime, WorkerId},
    job::{Attempt, AttemptUsage, Job, LogPart},
    key::ApiKey,
    limit::Limit,
    needs::{Need, PipelineFile, Values},
    pipeline::{Pipeline, Terms},
    provider::{MadeWorker, Pool, Provider, name_key},
    registry::{Cluster, Identity, Member, Token, TokenUse, Tombstone, Worker},
    schedule::{OpenRun, Schedule, ScheduledWork},
    secret::{Secret, SecretPart, SecretUse},
    secret_link::SecretLink,
    secrets_key::SecretsKey,
    template::{Template, TemplateVersion},
};

/// Facts about the state itself, in a single row.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Meta {
    /// The newest applied stamp. It never goes back, not even after a restart.
    pub(crate) stamp: Millis,
    /// The position of the newest dropped event.
    pub(crate) dropped: EventPosition,
}

/// For each kind of row: its value, the parts of its key, its variant of [`RowKey`], and how a value shows that it has
/// that key.
macro_rules! rows {
    ($($value:ty, $key:ty, $parts:tt => $variant:ident $(($($part:ident),+))?, $row:pat => $fits:expr;)*) => {
        $(impl RowValue for $value {
            type Key = $key;
            fn row_key(key: $key) -> RowKey {
                let $parts = key;
                RowKey::$variant $(($($part),+))?
            }
            fn key_of(row: RowKey) -> Option<$key> {
                if let RowKey::$variant $(($($part),+))? = row { Some($parts) } else { None }
            }
            #[allow(unused_variables, reason = "not every value repeats its key")]
            fn has_key(&self, key: $key) -> bool {
                let ($parts, $row) = (key, self);
                $fits
            }
        })*
    };
}

rows! {
    Meta, (), () => Meta, _ => true;
    Cluster, (), () => Cluster, _ => true;
    Member, NodeId, node => Member(node), row => row.id == node;
    Identity, Caller, who => Identity(who), row => row.who == who;
    Token, TokenId, token => Token(token), row => row.id == token;
    TokenUse, (TokenId, [u8; 16]), (token, nonce) => TokenUse(token, nonce), row => row.nonce == nonce;
    Job, JobId, job => Job(job), row => row.id == job;
    Attempt, (JobId, u32), (job, n) => Attempt(job, n), row => (row.id.job, row.id.attempt) == (job, n);
    LogPart, (JobId, u32, u32), (job, n, part) => LogPart(job, n, part),
        row => (row.job, row.attempt, row.number) == (job, n, part);
    Worker, WorkerId, worker => Worker(worker), row => row.id == worker;
    Tombstone, JobId, job => Tombstone(job), _ => true;
    Secret, SecretId, id => Secret(id), row => row.id == id;
    SecretPart, (SecretId, u32), (id, n) => SecretPart(id, n), _ => true;
    SecretUse, (u64, u32), (index, offset) => SecretUse(index, offset), _ => true;
    Provider, u128, name => Provider(name), row => name_key(&row.name) == name;
    Pool, u128, name => Pool(name), row => name_key(&row.name) == name;
    MadeWorker, WorkerId, id => MadeWorker(id), row => row.id == id;
    Terms, JobId, job => Terms(job), row => row.job == job;
    Pipeline, PipelineId, id => Pipeline(id), row => row.id == id;
    ApiKey, KeyId, id => ApiKey(id), row => row.id == id;
    Array, JobId, job => Array(job), row => row.job == job;
    TaskStates, (JobId, u32), (job, n) => TaskStates(job, n), _ => true;
    Entries, (JobId, u32), (job, first) => Entries(job, first), row => row.first == first;
    Need, (JobId, JobId), (earlier, later) => Need(earlier, later), _ => true;
    Values, JobId, job => Values(job), _ => true;
    PipelineFile, PipelineId, id => PipelineFile(id), _ => true;
    Limit, u128, name => Limit(name), row => name_key(&row.name) == name;
    Schedule, u128, name => Schedule(name), row => name_key(&row.name) == name;
    ScheduledWork, u128, name => ScheduledWork(name), _ => true;
    Template, u128, name => Template(name), row => name_key(&row.name) == name;
    TemplateVersion, (u128, u32), (name, n) => TemplateVersion(name, n), row => row.version == n;
    OpenRun, (u128, WallTime), (name, at) => OpenRun(name, at), row => row.run.at == at;
    AttemptUsage, (JobId, u32), (job, n) => AttemptUsage(job, n), _ => true;
    Bundle, Digest, digest => Bundle(digest), row => row.info.digest == digest;
    FilesPart, (JobId, u32), (job, n) => JobFiles(job, n), _ => true;
    Outputs, JobId, job => Outputs(job), _ => true;
    OutputBundle, (JobId, u32), (job, number) => OutputBundle(job, number), _ => true;
    RunOutputs, PipelineId, id => RunOutputs(id), _ => true;
    Uploading, (JobId, u32), (job, n) => Uploading(job, n), _ => true;
    ArchiveMark, (), () => ArchiveMark, _ => true;
    User, UserId, id => User(id), row => row.id == id;
    UserName, u128, name => UserName(name), _ => true;
    SecretUsers, u128, name => SecretUsers(name), _ => true;
    RightsSetting, (), () => Rights, _ => true;
    ClusterCa, CaNumber, number => Ca(number), row => row.number == number;
    CaIssuer, (CaNumber, u32), (number, n) => CaIssuer(number, n), _ => true;
    CaRequest, (), () => CaRequest, _ => true;
    SecretsKey, u32, n => SecretsKey(n), row => row.number == n;
    SecretLink, SecretId, id => SecretLink(id), _ => true;
}
