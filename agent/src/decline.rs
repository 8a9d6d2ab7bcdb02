//! Why the agent gives back an attempt that never had a process.

use crate::watchdog::wire::{NotStarted, Obstacle};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decline {
    /// The reason, for people.
    pub reason: String,
    /// The machine lacks something that every job needs. This does not count against the job's retries.
    pub lacks: bool,
    /// The attempt has waited for free capacity too long. This does not count against the job's retries.
    pub no_room: bool,
}

impl Decline {
    /// The machine lacks `what`.
    #[must_use]
    pub fn lacking(what: &str) -> Self {
        Self { reason: format!("the worker lacks something: {what}"), lacks: true, no_room: false }
    }

    /// Why an attempt is declined that was not started for this reason; `None` if the reason may be the job's fault, or
    /// if it is not certain that there was no process.
    #[must_use]
    pub fn of(why: &NotStarted) -> Option<Self> {
        match why.obstacle {
            Obstacle::TooLate | Obstacle::Withdrawn => Some(why.message.clone().into()),
            Obstacle::Lacking => Some(Self::lacking(&why.message)),
            _ => None,
        }
    }

    /// There was no room in time.
    #[must_use]
    pub fn no_room() -> Self {
        Self { reason: "the agent had no room in time".to_owned(), lacks: false, no_room: true }
    }
}

impl From<String> for Decline {
    fn from(reason: String) -> Self {
        Self { reason, lacks: false, no_room: false }
    }
}

impl From<&str> for Decline {
    fn from(reason: &str) -> Self {
        reason.to_owned().into()
    }
}
