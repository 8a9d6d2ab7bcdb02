//! Ids and times. Ids are UUIDv7 made by clients and stored here as 128-bit numbers. The only ids that this crate
//! creates are [`NodeId`]s.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

pub use hodei_common::role::{Role, UnknownRole};

/// The id of a Raft node. The state assigns it and never reuses it.
pub type NodeId = u64;

/// Milliseconds since the Unix epoch. The leader stamps each log entry with this time, and `apply` knows no other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Millis(pub u64);

impl Millis {
    /// This time plus `ms` milliseconds, saturating.
    #[must_use]
    pub fn plus(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }

    /// This time minus `ms` milliseconds, saturating.
    #[must_use]
    pub fn minus(self, ms: u64) -> Self {
        Self(self.0.saturating_sub(ms))
    }
}

/// Milliseconds since the Unix epoch on a wall clock, such as a time that a user names. Unlike the stamps of the log, wall
/// clocks can go back or jump, so the two are never compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WallTime(pub u64);

impl WallTime {
    /// This time plus `ms` milliseconds, saturating.
    #[must_use]
    pub fn plus(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }
}

/// Milliseconds on the leader's monotonic clock, from an arbitrary origin. Never stored, and never compared between
/// nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mono(pub u64);

impl Mono {
    /// This time plus `ms` milliseconds, saturating.
    #[must_use]
    pub fn plus(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }
}

/// The leader's clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// The monotonic clock, for leases.
    pub mono: Mono,
    /// The stamp that a log entry proposed now would get, for backoffs.
    pub stamp: Millis,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a UUID such as 0199a1b2-c3d4-7e5f-8a9b-0c1d2e3f4a5b")]
pub struct ParseIdError;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub u128);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                format_uuid(self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                format_uuid(self.0, f)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;
            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                parse_uuid(text).map(Self)
            }
        }
    };
}

id!(ClusterId);

impl ClusterId {
    /// The first 32 bits of the id of a copy. As a UUIDv7, such an id would be from the year 10889.
    const COPY: u128 = 0xffff_ffff << 96;

    /// An id that marks a cluster as a copy of another one.
    #[must_use]
    pub fn of_copy(random: u128) -> Self {
        Self(random | Self::COPY)
    }

    /// Whether the cluster was restored as a copy. Then none of its nodes makes backups or sends alerts.
    #[must_use]
    pub fn is_copy(self) -> bool {
        self.0 & Self::COPY == Self::COPY
    }
}

id!(JobId);
id!(
    /// A worker: one installation of the agent. It stays the same when the agent process restarts.
    WorkerId
);
id!(
    /// A session: one agent process.
    SessionId
);
id!(
    /// An enrolment token. The id is not the token's secret.
    TokenId
);
id!(
    /// A version of a secret.
    SecretId
);
id!(
    /// A user or an administrator.
    UserId
);
id!(
    /// A pipeline: a named group of jobs.
    PipelineId
);
id!(
    /// An API key. The id is not the key's secret.
    KeyId
);

fn format_uuid(value: u128, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let mut text = [b'-'; 36];
    let mut rest = value;
    for (at, place) in text.iter_mut().enumerate().rev() {
        if ![8, 13, 18, 23].contains(&at) {
            *place = b"0123456789abcdef"[(rest & 15) as usize];
            rest >>= 4;
        }
    }
    f.write_str(str::from_utf8(&text).map_err(|_| fmt::Error)?)
}

fn parse_uuid(text: &str) -> Result<u128, ParseIdError> {
    let bytes = text.as_bytes();
    if bytes.len() != 36 || [8, 13, 18, 23].iter().any(|&at| bytes[at] != b'-') {
        return Err(ParseIdError);
    }
    let mut value = 0u128;
    for (at, &byte) in bytes.iter().enumerate() {
        if [8, 13, 18, 23].contains(&at) {
            continue;
        }
        let digit = (byte as char).to_digit(16).ok_or(ParseIdError)?;
        value = (value << 4) | u128::from(digit);
    }
    Ok(value)
}

/// One attempt of a job, with its fence. Every message about an attempt must carry the fence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AttemptRef {
    pub job: JobId,
    /// 1, 2, 3 …
    pub attempt: u32,
    /// The log index of the attempt's Assign.
    pub fence: u64,
}

/// The party that sends a command. The node takes it from the certificate, and `apply` checks that it is not revoked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Caller {
    /// A member of the cluster.
    Node(NodeId),
    /// An agent. Its worker has the same id.
    Agent(WorkerId),
    /// A user, who may submit, read and cancel jobs.
    User(UserId),
    /// An administrator, who may also manage tokens, members, workers, providers and secrets.
    Admin(UserId),
}

impl Caller {
    /// The id of a user or an administrator.
    #[must_use]
    pub fn user(self) -> Option<UserId> {
        if let Self::User(id) | Self::Admin(id) = self { Some(id) } else { None }
    }
    /// Whether the caller is a user or an administrator.
    #[must_use]
    pub fn is_person(self) -> bool {
        matches!(self, Self::User(_) | Self::Admin(_))
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => write!(f, "node/{id}"),
            Self::Agent(id) => write!(f, "agent/{id}"),
            Self::User(id) => write!(f, "user/{id}"),
            Self::Admin(id) => write!(f, "admin/{id}"),
        }
    }
}

/// When a job was submitted: log index, and position within the log entry.
pub(crate) type Position = (u64, u32);

/// The caller that a worker's certificate names.
impl From<WorkerId> for Caller {
    fn from(worker: WorkerId) -> Self {
        Self::Agent(worker)
    }
}
