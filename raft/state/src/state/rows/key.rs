//! The keys of rows. Encoded keys sort like the keys themselves, so storage keeps each table together and in key order.

use crate::model::{
    files::Digest,
    ids::{Caller, JobId, KeyId, NodeId, PipelineId, SecretId, TokenId, UserId, WallTime, WorkerId},
};

/// The key of one row. The number of a variant is stored on disk, so new variants go to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RowKey {
    /// The newest stamp and the newest dropped event.
    Meta,
    /// The cluster; absent before it is initialised.
    Cluster,
    /// A member, even if it was removed.
    Member(NodeId),
    /// The identity of a party to which a certificate was issued.
    Identity(Caller),
    Token(TokenId),
    /// One use of a token, by nonce.
    TokenUse(TokenId, [u8; 16]),
    Job(JobId),
    Spec(JobId),
    Attempt(JobId, u32),
    /// Where a part of an attempt's log is.
    LogPart(JobId, u32, u32),
    Worker(WorkerId),
    /// What is kept of a removed job.
    Tombstone(JobId),
    /// A secret's newest version.
    Secret(SecretId),
    /// A part of a secret's sealed value.
    SecretPart(SecretId, u32),
    /// Record of the secrets given to an attempt, by the position of its Assign in the log.
    SecretUse(u64, u32),
    /// A row of events, by the log index and the offset of its first event.
    Events(u64, u32),
    /// A provider, by the hash of its name. Level 2, like all variants below.
    Provider(u128),
    /// A pool, by the hash of its name.
    Pool(u128),
    /// A worker that the cluster makes.
    MadeWorker(WorkerId),
    /// What a job is subject to besides its spec. Plain jobs have no such row.
    Terms(JobId),
    Pipeline(PipelineId),
    ApiKey(KeyId),
    /// An array, by its job. Level 3, like all variants below.
    Array(JobId),
    /// The states of some tasks of an array.
    TaskStates(JobId, u32),
    /// Some entries of an array, by the position of the first.
    Entries(JobId, u32),
    /// A job that another one needs, and that other one.
    Need(JobId, JobId),
    /// What an ended job wrote for later ones.
    Values(JobId),
    PipelineFile(PipelineId),
    /// A limit, by the hash of its name.
    Limit(u128),
    /// A schedule, by the hash of its name.
    Schedule(u128),
    /// What a schedule starts.
    ScheduledWork(u128),
    /// A template, by the hash of its name.
    Template(u128),
    TemplateVersion(u128, u32),
    /// An open run that is no longer in the history of its schedule, by its due time. Level 4.
    OpenRun(u128, WallTime),
    /// What an attempt used. Level 4, like all variants below.
    AttemptUsage(JobId, u32),
    Bundle(Digest),
    /// A part of the files that a job was submitted with.
    JobFiles(JobId, u32),
    /// The sum of the outputs of a job or an array.
    Outputs(JobId),
    /// The outputs of a job, or of an array's task with this number.
    OutputBundle(JobId, u32),
    /// What keeps the outputs of a pipeline with a file.
    RunOutputs(PipelineId),
    /// A live attempt whose processes have ended.
    Uploading(JobId, u32),
    ArchiveMark,
    /// The present name of a user.
    User(UserId),
    /// A present or former name, by the hash of its lower-case spelling.
    UserName(u128),
    /// The users of a restricted secret, by the hash of its name.
    SecretUsers(u128),
    Rights,
    Ca(u32),
    /// A certificate above an intermediate CA.
    CaIssuer(u32, u32),
    /// The key that waits for its certificate from an external CA.
    CaRequest,
    /// A secrets key that a rotation has added, by its number.
    SecretsKey(u32),
    SecretLink(SecretId),
}

impl RowKey {
    /// The encoded key: the variant's number, then its parts in big endian. This preserves the order of keys.
    #[must_use]
    pub fn to_bytes(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(33);
        match self {
            Self::Meta => bytes.push(0),
            Self::Cluster => bytes.push(1),
            Self::Member(node) => put(&mut bytes, 2, &[&node.to_be_bytes()]),
            Self::Identity(caller) => {
                let (role, id) = caller_parts(caller);
                put(&mut bytes, 3, &[&[role], &id.to_be_bytes()]);
            }
            Self::Token(token) => put(&mut bytes, 4, &[&token.0.to_be_bytes()]),
            Self::TokenUse(token, nonce) => put(&mut bytes, 5, &[&token.0.to_be_bytes(), &nonce]),
            Self::Job(job) => put(&mut bytes, 6, &[&job.0.to_be_bytes()]),
            Self::Spec(job) => put(&mut bytes, 7, &[&job.0.to_be_bytes()]),
            Self::Attempt(job, n) => put(&mut bytes, 8, &[&job.0.to_be_bytes(), &n.to_be_bytes()]),
            Self::LogPart(job, n, part) => {
                put(&mut bytes, 9, &[&job.0.to_be_bytes(), &n.to_be_bytes(), &part.to_be_bytes()]);
            }
            Self::Worker(worker) => put(&mut bytes, 10, &[&worker.0.to_be_bytes()]),
            Self::Tombstone(job) => put(&mut bytes, 11, &[&job.0.to_be_bytes()]),
            Self::Secret(id) => put(&mut bytes, 12, &[&id.0.to_be_bytes()]),
            Self::SecretPart(id, n) => put(&mut bytes, 13, &[&id.0.to_be_bytes(), &n.to_be_bytes()]),
            Self::SecretUse(index, offset) => put(&mut bytes, 14, &[&index.to_be_bytes(), &offset.to_be_bytes()]),
            Self::Events(index, offset) => put(&mut bytes, 15, &[&index.to_be_bytes(), &offset.to_be_bytes()]),
            Self::Provider(name) => put(&mut bytes, 16, &[&name.to_be_bytes()]),
            Self::Pool(name) => put(&mut bytes, 17, &[&name.to_be_bytes()]),
            Self::MadeWorker(worker) => put(&mut bytes, 18, &[&worker.0.to_be_bytes()]),
            Self::Terms(job) => put(&mut bytes, 19, &[&job.0.to_be_bytes()]),
            Self::Pipeline(pipeline) => put(&mut bytes, 20, &[&pipeline.0.to_be_bytes()]),
            Self::ApiKey(key) => put(&mut bytes, 21, &[&key.0.to_be_bytes()]),
            Self::Array(job) => put(&mut bytes, 22, &[&job.0.to_be_bytes()]),
            Self::TaskStates(job, n) => put(&mut bytes, 23, &[&job.0.to_be_bytes(), &n.to_be_bytes()]),
            Self::Entries(job, first) => put(&mut bytes, 24, &[&job.0.to_be_bytes(), &first.to_be_bytes()]),
            Self::Need(earlier, later) => put(&mut bytes, 25, &[&earlier.0.to_be_bytes(), &later.0.to_be_bytes()]),
            Self::Values(job) => put(&mut bytes, 26, &[&job.0.to_be_bytes()]),
            Self::PipelineFile(pipeline) => put(&mut bytes, 27, &[&pipeline.0.to_be_bytes()]),
            Self::Limit(name) => put(&mut bytes, 28, &[&name.to_be_bytes()]),
            Self::Schedule(name) => put(&mut bytes, 29, &[&name.to_be_bytes()]),
            Self::ScheduledWork(name) => put(&mut bytes, 30, &[&name.to_be_bytes()]),
            Self::Template(name) => put(&mut bytes, 31, &[&name.to_be_bytes()]),
            Self::TemplateVersion(name, n) => put(&mut bytes, 32, &[&name.to_be_bytes(), &n.to_be_bytes()]),
            Self::OpenRun(name, at) => put(&mut bytes, 33, &[&name.to_be_bytes(), &at.0.to_be_bytes()]),
            Self::AttemptUsage(job, n) => put(&mut bytes, 34, &[&job.0.to_be_bytes(), &n.to_be_bytes()]),
            Self::Bundle(digest) => put(&mut bytes, 35, &[&digest]),
            Self::JobFiles(job, n) => put(&mut bytes, 36, &[&job.0.to_be_bytes(), &n.to_be_bytes()]),
            Self::Outputs(job) => put(&mut bytes, 37, &[&job.0.to_be_bytes()]),
            Self::OutputBundle(job, n) => put(&mut bytes, 38, &[&job.0.to_be_bytes(), &n.to_be_bytes()]),
            Self::RunOutputs(pipeline) => put(&mut bytes, 39, &[&pipeline.0.to_be_bytes()]),
            Self::Uploading(job, n) => put(&mut bytes, 40, &[&job.0.to_be_bytes(), &n.to_be_bytes()]),
            Self::ArchiveMark => bytes.push(41),
            Self::User(user) => put(&mut bytes, 42, &[&user.0.to_be_bytes()]),
            Self::UserName(name) => put(&mut bytes, 43, &[&name.to_be_bytes()]),
            Self::SecretUsers(name) => put(&mut bytes, 44, &[&name.to_be_bytes()]),
            Self::Rights => bytes.push(45),
            Self::Ca(number) => put(&mut bytes, 46, &[&number.to_be_bytes()]),
            Self::CaIssuer(number, n) => put(&mut bytes, 47, &[&number.to_be_bytes(), &n.to_be_bytes()]),
            Self::CaRequest => bytes.push(48),
            Self::SecretsKey(n) => put(&mut bytes, 49, &[&n.to_be_bytes()]),
            Self::SecretLink(id) => put(&mut bytes, 50, &[&id.0.to_be_bytes()]),
        }
        bytes
    }

    /// The reverse of [`Self::to_bytes`]; `None` if the bytes are not an encoded key.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (&kind, rest) = bytes.split_first()?;
        let mut parts = Parts(rest);
        let key = match kind {
            0 => Self::Meta,
            1 => Self::Cluster,
            2 => Self::Member(parts.u64()?),
            3 => Self::Identity(caller_from_parts(parts.u8()?, parts.u128()?)?),
            4 => Self::Token(TokenId(parts.u128()?)),
            5 => Self::TokenUse(TokenId(parts.u128()?), parts.take()?),
            6 => Self::Job(JobId(parts.u128()?)),
            7 => Self::Spec(JobId(parts.u128()?)),
            8 => Self::Attempt(JobId(parts.u128()?), parts.u32()?),
            9 => Self::LogPart(JobId(parts.u128()?), parts.u32()?, parts.u32()?),
            10 => Self::Worker(WorkerId(parts.u128()?)),
            11 => Self::Tombstone(JobId(parts.u128()?)),
            12 => Self::Secret(SecretId(parts.u128()?)),
            13 => Self::SecretPart(SecretId(parts.u128()?), parts.u32()?),
            14 => Self::SecretUse(parts.u64()?, parts.u32()?),
            15 => Self::Events(parts.u64()?, parts.u32()?),
            16 => Self::Provider(parts.u128()?),
            17 => Self::Pool(parts.u128()?),
            18 => Self::MadeWorker(WorkerId(parts.u128()?)),
            19 => Self::Terms(JobId(parts.u128()?)),
            20 => Self::Pipeline(PipelineId(parts.u128()?)),
            21 => Self::ApiKey(KeyId(parts.u128()?)),
            22 => Self::Array(JobId(parts.u128()?)),
            23 => Self::TaskStates(JobId(parts.u128()?), parts.u32()?),
            24 => Self::Entries(JobId(parts.u128()?), parts.u32()?),
            25 => Self::Need(JobId(parts.u128()?), JobId(parts.u128()?)),
            26 => Self::Values(JobId(parts.u128()?)),
            27 => Self::PipelineFile(PipelineId(parts.u128()?)),
            28 => Self::Limit(parts.u128()?),
            29 => Self::Schedule(parts.u128()?),
            30 => Self::ScheduledWork(parts.u128()?),
            31 => Self::Template(parts.u128()?),
            32 => Self::TemplateVersion(parts.u128()?, parts.u32()?),
            33 => Self::OpenRun(parts.u128()?, WallTime(parts.u64()?)),
            34 => Self::AttemptUsage(JobId(parts.u128()?), parts.u32()?),
            35 => Self::Bundle(parts.take()?),
            36 => Self::JobFiles(JobId(parts.u128()?), parts.u32()?),
            37 => Self::Outputs(JobId(parts.u128()?)),
            38 => Self::OutputBundle(JobId(parts.u128()?), parts.u32()?),
            39 => Self::RunOutputs(PipelineId(parts.u128()?)),
            40 => Self::Uploading(JobId(parts.u128()?), parts.u32()?),
            41 => Self::ArchiveMark,
            42 => Self::User(UserId(parts.u128()?)),
            43 => Self::UserName(parts.u128()?),
            44 => Self::SecretUsers(parts.u128()?),
            45 => Self::Rights,
            46 => Self::Ca(parts.u32()?),
            47 => Self::CaIssuer(parts.u32()?, parts.u32()?),
            48 => Self::CaRequest,
            49 => Self::SecretsKey(parts.u32()?),
            50 => Self::SecretLink(SecretId(parts.u128()?)),
            _ => return None,
        };
        parts.0.is_empty().then_some(key)
    }
}

fn put(bytes: &mut Vec<u8>, kind: u8, parts: &[&[u8]]) {
    bytes.push(kind);
    for part in parts {
        bytes.extend_from_slice(part);
    }
}

fn caller_parts(caller: Caller) -> (u8, u128) {
    match caller {
        Caller::Node(id) => (0, u128::from(id)),
        Caller::Agent(id) => (1, id.0),
        Caller::User(id) => (2, id.0),
        Caller::Admin(id) => (3, id.0),
    }
}

fn caller_from_parts(role: u8, id: u128) -> Option<Caller> {
    match role {
        0 => Some(Caller::Node(u64::try_from(id).ok()?)),
        1 => Some(Caller::Agent(WorkerId(id))),
        2 => Some(Caller::User(UserId(id))),
        3 => Some(Caller::Admin(UserId(id))),
        _ => None,
    }
}

/// The bytes of a key that are not decoded yet.
struct Parts<'a>(&'a [u8]);

impl Parts<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }

    fn u8(&mut self) -> Option<u8> {
        self.take::<1>().map(|[byte]| byte)
    }

    fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_be_bytes)
    }

    fn u128(&mut self) -> Option<u128> {
        self.take().map(u128::from_be_bytes)
    }
}
