//! Notifications tell an owner that a job, an array or a pipeline has ended, or that a job cannot save checkpoints.
//!
//! ```text
//! the work ends ─► a Notification row ─► the leader runs a command ─► RemoveNotification
//! ```
//!
//! The command that ends the work also writes the row, and the row is removed only after its delivery. So an election
//! may repeat a notification, but loses none. A row holds all that its message needs, because retention may remove the
//! work first. It holds nothing that private rights hide from other users.

use serde::{Deserialize, Serialize};

use crate::{
    format::{
        extensions::{Extensions, RowExtensions, row_fields},
        invalid::{InvalidField, check},
    },
    model::{
        array::TaskCounts,
        events::EndReason,
        ids::{Caller, JobId, Millis, PipelineId},
        job::JobState,
        pipeline::{JobCounts, PipelineState},
    },
};

/// The feature level that introduces notifications and email addresses.
pub const NOTIFICATIONS_LEVEL: u32 = 7;
/// Maximum number of undelivered notifications. One more drops the oldest.
pub const MAX_NOTIFICATIONS: usize = 10_000;
/// How long a failed delivery is retried, counted from the end of the work.
pub const RETRY_PERIOD_MS: u64 = 24 * 3_600_000;
/// How long dropped notifications are reported.
pub const DROP_REPORT_PERIOD_MS: u64 = 24 * 3_600_000;
/// The longest address that SMTP carries (RFC 5321).
const MAX_EMAIL_BYTES: usize = 254;

/// Which results cause a notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotifyOn {
    Always,
    /// Every result but success, so also a timeout or a cancellation.
    Failure,
}

impl NotifyOn {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Always => "always",
            Self::Failure => "failure",
        }
    }

    /// The reverse of [`Self::as_str`].
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Always, Self::Failure].into_iter().find(|on| on.as_str() == name)
    }
}

/// An undelivered notification. The row's key is a number that grows with each notification, and is never reused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notification {
    pub work: EndedWork,
    pub name: Option<String>,
    pub owner: Caller,
    pub ended_at: Millis,
    pub extensions: RowExtensions<Self>,
}

row_fields!(Notification {
    /// The job has not ended, but cannot save checkpoints.
    1, level 8, pub SAVES_FAIL: ();
});

/// What has ended, and how. A gang counts as a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndedWork {
    Job { id: JobId, state: JobState, reason: Option<EndReason> },
    Array { id: JobId, state: JobState, tasks: TaskCounts },
    Pipeline { id: PipelineId, state: PipelineState, jobs: JobCounts },
}

impl EndedWork {
    pub(crate) fn has_succeeded(self) -> bool {
        match self {
            Self::Job { state, .. } | Self::Array { state, .. } => state == JobState::Succeeded,
            Self::Pipeline { state, .. } => state == PipelineState::Succeeded,
        }
    }
}

/// Why a notification is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeliveryResult {
    Delivered,
    /// Its retry period is over, or too many notifications wait.
    Dropped,
}

/// The single row that counts notifications.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NotificationCounters {
    /// The number of the newest notification.
    pub(crate) newest: u64,
    /// How many were dropped. The count restarts after [`DROP_REPORT_PERIOD_MS`] without a drop.
    pub(crate) dropped: u64,
    pub(crate) last_dropped_at: Millis,
    pub(crate) extensions: Extensions,
}

/// Checks that a string is a single plain address. A mailer can take it neither for an option, nor for a file or a pipe.
pub fn check_email(email: &str) -> Result<(), InvalidField> {
    let is_part = |part: &str, punctuation: &str| {
        part.starts_with(|first: char| first.is_ascii_alphanumeric())
            && part.chars().all(|char| char.is_ascii_alphanumeric() || punctuation.contains(char))
    };
    let is_address = email.split_once('@').is_some_and(|(user, host)| is_part(user, "._+-='") && is_part(host, ".-"));
    check(is_address && email.len() <= MAX_EMAIL_BYTES, "email", "one ASCII address, such as ana@example.org")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_email_is_one_plain_address() {
        for valid in ["ana@example.org", "a.o'neil+jobs@mail-1.example.org", "root@localhost"] {
            assert_eq!(check_email(valid), Ok(()));
        }

        let too_long = format!("{}@b", "a".repeat(MAX_EMAIL_BYTES));
        for invalid in ["", "ana", "a@", "@b", "-a@b", "a@b,c@d", "A <a@b>", "a@b\n", "a|b@c", "/a@b", &too_long] {
            assert!(check_email(invalid).is_err(), "{invalid:?}");
        }
    }
}
