//! Why a job has no process. Watchdogs of other releases send and store these types, so their JSON must not change.

use std::io;

use nix::errno::Errno;
use serde::{Deserialize, Serialize};

use crate::host::shortage::Shortage;

/// Why a process could not be started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotStarted {
    pub obstacle: Obstacle,
    pub message: String,
}

/// The kinds of obstacles. [`crate::attempts::executor::outcome::could_not_start`] translates them for the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Obstacle {
    /// No such command or interpreter.
    NotFound,
    /// Not executable, no permission.
    NotPermitted,
    /// The job's user is not known on this machine. Watchdogs never report this.
    NoAccount,
    Other,
    /// The lease ran out before the start.
    TooLate,
    /// The watchdog was told to end the job, or ended itself, before it was the job's turn. Or the agent has given up
    /// fetching the inputs, and another worker may get them.
    Withdrawn,
    /// A secret that the job names does not exist any more.
    NoSecret,
    /// The working directory does not exist, or is no directory.
    NoDirectory,
    /// An input is gone, matches nothing, or cannot be unpacked.
    NoInput,
    /// It is not known whether the attempt has a process. Only watchdogs of version 0.1.0 report this.
    Unclear,
    /// The watchdog did not start, has died, or takes no further job. It is not known whether the attempt has a
    /// process.
    NoWatchdog,
    /// The machine lacks something that every process needs. This is not the job's fault.
    Lacking,
    /// Something that the job names is on a file system that does not answer here. It may answer elsewhere.
    Unreachable,
}

impl Obstacle {
    /// Whether a job could meet this on one machine and not on another.
    #[must_use]
    pub fn may_be_of_machine(self) -> bool {
        matches!(self, Self::NotFound | Self::NotPermitted | Self::NoAccount | Self::NoDirectory | Self::Unreachable)
    }
}

impl NotStarted {
    #[must_use]
    pub fn not_found(message: impl Into<String>) -> Self {
        Self { obstacle: Obstacle::NotFound, message: message.into() }
    }

    #[must_use]
    pub fn not_permitted(message: impl Into<String>) -> Self {
        Self { obstacle: Obstacle::NotPermitted, message: message.into() }
    }

    #[must_use]
    pub fn no_directory(message: impl Into<String>) -> Self {
        Self { obstacle: Obstacle::NoDirectory, message: message.into() }
    }

    #[must_use]
    pub fn no_account(name: &str) -> Self {
        Self { obstacle: Obstacle::NoAccount, message: format!("user {name}: not known on this machine") }
    }

    #[must_use]
    pub fn too_late() -> Self {
        Self { obstacle: Obstacle::TooLate, message: "its lease had already run out".to_owned() }
    }

    /// The order was withdrawn before it was the job's turn.
    #[must_use]
    pub fn withdrawn() -> Self {
        Self { obstacle: Obstacle::Withdrawn, message: "its watchdog did not start it in time".to_owned() }
    }

    #[must_use]
    pub fn closed() -> Self {
        Self { obstacle: Obstacle::NoWatchdog, message: "its watchdog takes no further job".to_owned() }
    }

    #[must_use]
    pub fn other(message: impl Into<String>) -> Self {
        Self { obstacle: Obstacle::Other, message: message.into() }
    }

    /// An error from the system about something that the job names.
    #[must_use]
    pub fn io(what: &str, error: &io::Error) -> Self {
        let obstacle = match error.kind() {
            io::ErrorKind::NotFound => Obstacle::NotFound,
            io::ErrorKind::PermissionDenied => Obstacle::NotPermitted,
            _ if Shortage::caused(error) => Obstacle::Lacking,
            _ if is_unreachable(error) => Obstacle::Unreachable,
            _ => Obstacle::Other,
        };
        Self { obstacle, message: format!("{what}: {error}") }
    }

    /// An error of the system about something that every job needs. It must not depend on what the job names, or one
    /// job could stop all workers.
    #[must_use]
    pub fn lacking(what: &str, error: &io::Error) -> Self {
        Self { obstacle: Obstacle::Lacking, message: format!("{what}: {error}") }
    }
}

/// Whether a file system does not answer: a server is gone, a disk is broken.
#[must_use]
pub fn is_unreachable(error: &io::Error) -> bool {
    let silent = [
        Errno::EIO,
        Errno::ENXIO,
        Errno::ENODEV,
        Errno::ESTALE,
        Errno::ENOTCONN,
        Errno::ESHUTDOWN,
        Errno::ETIMEDOUT,
        Errno::EHOSTDOWN,
        Errno::EHOSTUNREACH,
        Errno::EREMOTEIO,
        Errno::EUCLEAN,
    ];
    error.raw_os_error().is_some_and(|code| silent.contains(&Errno::from_raw(code)))
}
