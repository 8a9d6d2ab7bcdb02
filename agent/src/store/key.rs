//! The key of an attempt.

use std::fmt;

use hodei_proto::v1::AttemptRef;
use tracing::Span;
use uuid::Uuid;

/// One attempt of one job, with its fence. It is an [`AttemptRef`] that has been checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AttemptKey {
    pub job: Uuid,
    /// The number of the attempt: 1, 2, 3 …
    pub attempt: u32,
    /// The index of the entry in the Raft log that assigned the attempt.
    pub fence: u64,
}

impl AttemptKey {
    /// Parses an [`AttemptRef`]; `None` if it is missing or invalid.
    pub fn from_wire(wire: Option<&AttemptRef>) -> Option<Self> {
        let wire = wire?;
        let job = Uuid::try_parse(&wire.job_id).ok()?;
        (wire.attempt > 0).then_some(Self { job, attempt: wire.attempt, fence: wire.fence })
    }

    pub fn to_wire(self) -> AttemptRef {
        AttemptRef { job_id: self.job.to_string(), attempt: self.attempt, fence: self.fence }
    }

    /// A span for log lines about the attempt. It has no parent, because an attempt outlives connections. Its level is
    /// `ERROR`, so that warnings name the attempt even if `INFO` is filtered out.
    #[must_use]
    pub fn span(self) -> Span {
        tracing::error_span!(parent: None, "attempt", job = %self.job, attempt = self.attempt, fence = self.fence)
    }

    /// The name of the attempt's directories: `<job>-<attempt>`.
    pub fn dir_name(self) -> String {
        format!("{}-{}", self.job, self.attempt)
    }

    /// The attempt's unique name: `<job>-<attempt>-<fence>`.
    pub fn full_name(self) -> String {
        format!("{}-{}-{}", self.job, self.attempt, self.fence)
    }
}

impl fmt::Display for AttemptKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.job, self.attempt)
    }
}
