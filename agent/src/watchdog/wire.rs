//! The messages between agent and watchdog: short JSON, some of it with file descriptors.
//!
//! An agent may adopt a watchdog of an older or newer version. So unknown fields are ignored, and unknown messages are
//! dropped. A watchdog of version 0.1.0 has only one job: it takes plain [`Order`]s and sends plain [`Report`]s. Later
//! versions run several jobs, so orders and reports are [`Addressed`] to an attempt.

use std::{
    io,
    os::{
        fd::{BorrowedFd, OwnedFd},
        unix::process::ExitStatusExt as _,
    },
    process::ExitStatus,
};

use serde::{Deserialize, Serialize};

use crate::{
    host::{
        clock::Boot,
        socket::{Received, Socket},
    },
    process::{exit::Usage, not_started::NotStarted},
};

/// An order or a report, and the attempt that it is about. A watchdog ignores orders about an attempt that it no longer
/// has: otherwise a late [`Order::Extend`] would prolong the next job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addressed<Name, Message> {
    /// The [full name](crate::store::key::AttemptKey::full_name) of the attempt. [`Order::Adopt`] and [`Report::Ready`] have
    /// none.
    pub attempt: Name,
    pub message: Message,
}

/// A message from the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Start the process, once nothing is left of the jobs that were ordered before. The [`super::launch::Launch`]
    /// follows the order, after a zero byte or in a file. The message also comes with the namespaces of the process'
    /// sandbox and with its standard input, if it has them.
    Launch,
    /// Do not start the process. The watchdog ignores this if the process runs or is the next one.
    Withdraw,
    /// A new agent takes over. The watchdog answers with [`Report::Standing`].
    Adopt,
    /// The lease was extended to this moment.
    Extend(Boot),
    /// SIGTERM, then SIGKILL.
    Terminate {
        /// The reason, from whoever cancelled the job.
        reason: String,
        /// The time between the two signals.
        grace_ms: u64,
    },
    /// The agent is stopping: SIGTERM, then SIGKILL after the job's own grace period, or after `within_ms` if that is
    /// shorter.
    HandBack {
        /// The longest time between the two signals.
        within_ms: u64,
    },
    /// Start the process that runs a [command](crate::process::terminal::command) inside the job. The message comes with its
    /// standard input, a socket. The watchdog answers there with a line: an empty one, or why there is no process.
    Enter,
    /// SIGKILL at once.
    Kill(Cause),
    /// Forget the end of the attempt, because its result is on disk.
    Forget,
    /// Kill the idle warm process, if there is one. The message comes with a socket, which is closed when the process is gone.
    Evict,
}

/// A message from the watchdog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// The watchdog listens. It can now be told to start the process.
    Ready { pid: u32 },
    /// The process runs. The message comes with its [`Output`](crate::log::output::Output). It is not sent if the
    /// process ends at once and without output.
    Launched { pid: u32 },
    /// The answer to [`Order::Adopt`]. The message comes with the [`Output`](crate::log::output::Output).
    Standing {
        pid: u32,
        /// Until when it may run.
        deadline: Boot,
    },
    /// There is no process, and there will be none.
    NotStarted(NotStarted),
    /// Nothing of the job is left, or its warm process is frozen.
    Ended(End),
}

/// What made a job end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// Its main process ended by itself.
    #[default]
    Itself,
    Cancelled(String),
    Timeout,
    /// The agent or its machine had to end before the job did.
    HandedBack,
    /// Its lease was refused or ran out.
    LeaseLost,
    /// The guardian of its watchdog died.
    Unguarded,
}

/// How a job ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    pub cause: Cause,
    /// The status, as wait(2) returns it.
    pub status: i32,
    /// Whether the kernel has killed a process of the job because memory had run out.
    pub out_of_memory: bool,
    pub usage: Usage,
    /// Whether its control group [was killed](crate::host::cgroup::Cgroup::was_killed).
    #[serde(default)]
    pub group_killed: bool,
    /// How long other processes ran after a SIGTERM from outside had ended the main process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outlived_by: Option<std::time::Duration>,
    #[serde(default, skip_serializing_if = "WarmEnd::is_empty")]
    pub warm: WarmEnd,
    /// How long it has run. A watchdog of an earlier release does not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ran_ms: Option<u64>,
}

/// What is to say about the end of a job that has a socket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WarmEnd {
    /// The process is frozen, and holds its pipes.
    pub stays: bool,
    /// The entries of the working directory that belong to the frozen process.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keep_files: Vec<String>,
    /// The process has had earlier attempts.
    pub is_reused: bool,
    /// The process has ended without reading this attempt.
    pub is_unread: bool,
    /// What the process has written against the protocol.
    pub violation: Option<String>,
}

impl WarmEnd {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl End {
    #[must_use]
    pub fn status(&self) -> ExitStatus {
        ExitStatus::from_raw(self.status)
    }
}

/// Whether the main process was killed, or, as shells report it, a child that it waited for.
#[must_use]
pub fn was_killed(status: ExitStatus) -> bool {
    status.signal() == Some(9) || status.code() == Some(137)
}

/// Sends a message, and file descriptors with it.
pub fn send_message(socket: &Socket, message: &impl Serialize, along: &[BorrowedFd<'_>]) -> io::Result<()> {
    socket.send(&serde_json::to_vec(message).map_err(io::Error::other)?, along)
}

/// Parses a report. Returns the full name of its attempt, the report, and the file descriptors that came with it;
/// `None` if this version does not know the report. Watchdogs of version 0.1.0 do not name the attempt.
#[must_use]
pub fn parse_report(received: Received) -> Option<(Option<String>, Report, Vec<OwnedFd>)> {
    let Received { bytes, descriptors } = received;
    match serde_json::from_slice::<Addressed<String, Report>>(&bytes) {
        Ok(Addressed { attempt, message }) => Some((Some(attempt), message, descriptors)),
        Err(_) => Some((None, serde_json::from_slice(&bytes).ok()?, descriptors)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json_fixtures::{assert_rewritten, assert_round_trip};

    #[test]
    fn the_json_of_orders_is_stable() {
        assert_round_trip::<Addressed<String, Order>>(r#"{"attempt":"a", "message":"Launch"}"#);
        assert_round_trip::<Vec<Order>>(
            r#"["Withdraw", "Adopt", {"Extend":{"secs":1, "nanos":0}}, {"Terminate":{"reason":"r",
                "grace_ms":2}}, {"HandBack":{"within_ms":3}}, "Enter", {"Kill":"LeaseLost"}, "Forget", "Evict"]"#,
        );
    }

    #[test]
    fn the_json_of_reports_is_stable() {
        assert_round_trip::<Vec<Report>>(
            r#"[{"Ready":{"pid":1}}, {"Launched":{"pid":2}}, {"Standing":{"pid":3, "deadline":{"secs":4,
                "nanos":0}}}, {"NotStarted":{"obstacle":"NotFound", "message":"m"}}]"#,
        );
        assert_round_trip::<Report>(
            r#"{"Ended":{"cause":"Itself", "status":0, "out_of_memory":false, "usage":{"user_ms":1,
                "system_ms":2, "largest_kib":3}, "group_killed":true, "outlived_by":{"secs":4, "nanos":0},
                "warm":{"stays":true, "keep_files":["f"], "is_reused":true, "is_unread":true, "violation":"v"},
                "ran_ms":5}}"#,
        );

        assert_round_trip::<Vec<Cause>>(
            r#"["Itself", {"Cancelled":"r"}, "Timeout", "HandedBack", "LeaseLost", "Unguarded"]"#,
        );
        assert_round_trip::<Vec<crate::process::not_started::Obstacle>>(
            r#"["NotFound", "NotPermitted", "NoAccount", "Other", "TooLate", "Withdrawn", "NoSecret",
                "NoDirectory", "NoInput", "Unclear", "NoWatchdog", "Lacking", "Unreachable"]"#,
        );
    }

    #[test]
    fn a_report_without_the_newer_fields_is_read() {
        assert_rewritten::<End>(
            r#"{"cause":"Itself", "status":0, "out_of_memory":false, "usage":{"user_ms":1, "system_ms":2,
                "largest_kib":3}}"#,
            r#"{"cause":"Itself", "status":0, "out_of_memory":false, "usage":{"user_ms":1, "system_ms":2,
                "largest_kib":3}, "group_killed":false}"#,
        );
        assert_rewritten::<WarmEnd>(
            r#"{}"#,
            r#"{"stays":false, "is_reused":false, "is_unread":false, "violation":null}"#,
        );
    }
}
