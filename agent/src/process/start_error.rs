//! Errors that prevent a job from starting. Watchdogs of other releases send and store these types, so their JSON must
//! not change.

use std::io;

use nix::errno::Errno;
use serde::{Deserialize, Serialize};

use crate::host::shortage::ShortageMonitor;

/// Why a process could not be started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartError {
    #[serde(rename = "obstacle")]
    pub kind: StartErrorKind,
    pub message: String,
}

/// The kind of a start failure. [`crate::attempts::executor::outcome::could_not_start`] translates it for the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StartErrorKind {
    /// No such command or interpreter.
    NotFound,
    /// The program is not executable, or permission was denied.
    NotPermitted,
    /// The job's user is not known on this machine. Watchdogs never report this.
    NoAccount,
    Other,
    /// The lease expired before the start.
    #[serde(rename = "TooLate")]
    LeaseExpired,
    /// The job was stopped, or its watchdog exited, while the job was still queued. Also used if the agent has given up
    /// fetching the inputs, which another worker may be able to get.
    Withdrawn,
    /// A secret that the job names does not exist any more.
    NoSecret,
    /// The working directory does not exist, or is not a directory.
    NoDirectory,
    /// An input is gone, matches nothing, or cannot be unpacked.
    NoInput,
    /// It is not known whether the attempt has a process. Only watchdogs of version 0.1.0 report this.
    #[serde(rename = "Unclear")]
    Unknown,
    /// The watchdog did not start, has died, or accepts no more jobs. It is not known whether the attempt has a
    /// process.
    NoWatchdog,
    /// The machine lacks a resource that every process needs. This is not the job's fault.
    #[serde(rename = "Lacking")]
    Shortage,
    /// A path of the job is on a file system that does not respond. It may work on another machine.
    Unreachable,
}

impl StartErrorKind {
    /// Whether the failure may be specific to this machine.
    pub fn may_be_machine_specific(self) -> bool {
        matches!(self, Self::NotFound | Self::NotPermitted | Self::NoAccount | Self::NoDirectory | Self::Unreachable)
    }
}

impl StartError {
    pub fn not_found(message: impl Into<String>) -> Self {
        Self { kind: StartErrorKind::NotFound, message: message.into() }
    }

    pub fn not_permitted(message: impl Into<String>) -> Self {
        Self { kind: StartErrorKind::NotPermitted, message: message.into() }
    }

    pub fn no_directory(message: impl Into<String>) -> Self {
        Self { kind: StartErrorKind::NoDirectory, message: message.into() }
    }

    pub fn no_account(name: &str) -> Self {
        Self { kind: StartErrorKind::NoAccount, message: format!("user {name}: not known on this machine") }
    }

    pub fn lease_expired() -> Self {
        Self { kind: StartErrorKind::LeaseExpired, message: "its lease had already run out".to_owned() }
    }

    /// The start was cancelled while the job was still queued.
    pub fn withdrawn() -> Self {
        Self { kind: StartErrorKind::Withdrawn, message: "its watchdog did not start it in time".to_owned() }
    }

    pub fn watchdog_closed() -> Self {
        Self { kind: StartErrorKind::NoWatchdog, message: "its watchdog takes no further job".to_owned() }
    }

    pub fn other(message: impl Into<String>) -> Self {
        Self { kind: StartErrorKind::Other, message: message.into() }
    }

    /// Classifies an I/O error on a path that the job specifies.
    pub fn io(subject: &str, error: &io::Error) -> Self {
        let kind = match error.kind() {
            io::ErrorKind::NotFound => StartErrorKind::NotFound,
            io::ErrorKind::PermissionDenied => StartErrorKind::NotPermitted,
            _ if ShortageMonitor::is_shortage_error(error) => StartErrorKind::Shortage,
            _ if is_unreachable(error) => StartErrorKind::Unreachable,
            _ => StartErrorKind::Other,
        };
        Self { kind, message: format!("{subject}: {error}") }
    }

    /// An I/O error on a resource that every job needs, which makes the worker pause. The error must not depend on the
    /// job's spec, or one job could stop all workers.
    pub fn shortage(subject: &str, error: &io::Error) -> Self {
        Self { kind: StartErrorKind::Shortage, message: format!("{subject}: {error}") }
    }
}

/// Whether the error means that a file system is unavailable, as with a dead server or a broken disk.
pub fn is_unreachable(error: &io::Error) -> bool {
    let unreachable_errors = [
        Errno::EIO,
        Errno::ENXIO,
        Errno::ENODEV,
        Errno::ESTALE,
        Errno::ENOTCONN,
        Errno::ESHUTDOWN,
        Errno::EHOSTDOWN,
        Errno::EHOSTUNREACH,
        Errno::EREMOTEIO,
        Errno::EUCLEAN,
    ];
    error.kind() == io::ErrorKind::TimedOut
        || error.raw_os_error().is_some_and(|code| unreachable_errors.contains(&Errno::from_raw(code)))
}
