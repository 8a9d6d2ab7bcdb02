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
        clock::BootTime,
        socket::{ReceivedMessage, Socket},
    },
    log::short::ShortOutput,
    process::{exit::Usage, start_error::StartError},
};

/// The answer to [`Order::Probe`] if the job is not being stopped.
pub const PROBE_RUNNING: u8 = b'\n';
/// The answer to [`Order::Probe`] if a stop waits for [`Order::Proceed`].
pub const PROBE_STOPPING: u8 = b's';

/// An order or a report, and the attempt that it is about. A watchdog ignores orders about an attempt that it no longer
/// has: otherwise a late [`Order::Extend`] would prolong the next job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addressed<Name, Message> {
    /// The [full name](crate::store::key::AttemptKey::full_name) of the attempt. [`Order::Adopt`] and [`Report::Ready`]
    /// have none.
    pub attempt: Name,
    pub message: Message,
}

/// A message from the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Start the process once all earlier jobs have ended. The [`super::launch::Launch`] follows the order after a zero
    /// byte, or is in an attached file. The sandbox's namespaces and the process's stdin are attached too, if it has
    /// them.
    Launch,
    /// Remove the attempt from the queue. The watchdog ignores this if the process is running or about to start.
    Withdraw,
    /// A new agent takes over. The watchdog answers with [`Report::Adopted`].
    Adopt,
    /// The lease was extended to this moment.
    Extend(BootTime),
    /// Replaces the timeout of the running job. `None` removes it.
    SetTimeout(Option<std::time::Duration>),
    /// SIGTERM, then SIGKILL.
    Terminate {
        /// The reason given when the job was cancelled.
        reason: String,
        /// The time between the two signals.
        grace_ms: u64,
    },
    /// The agent is stopping: SIGTERM, then SIGKILL after the job's own grace period, or after `within_ms` if that is
    /// shorter.
    HandBack {
        /// The longest time until SIGKILL.
        within_ms: u64,
    },
    /// Start a process that runs a [command](crate::process::terminal::command) inside the job. The attached socket
    /// becomes its stdin. The watchdog writes one line to that socket: empty on success, or else the error.
    Enter,
    /// Write [`PROBE_RUNNING`] or [`PROBE_STOPPING`] to the attached socket, if the main process runs and has had no
    /// signal.
    Probe,
    /// Serve requests to [pause](super::checkpoint::pause) the job on the attached socket.
    Pause,
    /// The inodes of the logs and databases among the checkpoint's open files.
    Logs(Vec<u64>),
    /// The agent needs no more time for the checkpoint before a stop.
    Proceed,
    /// SIGKILL at once.
    Kill(Cause),
    /// Forget the end of the attempt, because its result is on disk.
    Forget,
    /// Kill the idle warm process, if there is one. The message comes with a socket, which is closed when the process
    /// is gone.
    Evict,
}

/// A message from the watchdog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// The watchdog is listening on its socket and accepts orders.
    Ready { pid: u32 },
    /// The process runs. The message comes with its [`Output`](crate::log::output::Output). It is not sent if the
    /// process ends at once and its output is [short](JobEnd::output).
    Launched { pid: u32 },
    /// The answer to [`Order::Adopt`]. The message comes with the [`Output`](crate::log::output::Output).
    #[serde(rename = "Standing")]
    Adopted {
        pid: u32,
        /// The deadline of the job's lease.
        deadline: BootTime,
    },
    /// The process was not started and never will be.
    NotStarted(StartError),
    /// The lease has expired, and the job is being frozen.
    Frozen,
    /// The job has a lease again, and continues.
    Thawed { frozen_for: std::time::Duration },
    /// A process of the job has survived SIGKILL for a long time. Repeated, so that a new agent learns of it too.
    Stuck,
    /// Nothing of the job is left, or its warm process is frozen.
    Ended(JobEnd),
}

/// Why a job ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The main process exited without being stopped by Hodei.
    #[default]
    #[serde(rename = "Itself")]
    Exited,
    Cancelled(String),
    Timeout,
    /// The agent or its machine shut down before the job finished.
    HandedBack,
    /// The lease was refused or has expired.
    LeaseLost,
    /// The watchdog's guardian died.
    #[serde(rename = "Unguarded")]
    GuardianDied,
}

/// How a job ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobEnd {
    pub cause: Cause,
    /// The status, as wait(2) returns it.
    pub status: i32,
    /// Whether the kernel has killed a process of the job because memory had run out.
    pub out_of_memory: bool,
    pub usage: Usage,
    /// Whether the job's cgroup [was killed](crate::host::cgroup::Cgroup::was_killed).
    #[serde(default)]
    pub group_killed: bool,
    /// How long other processes ran after a SIGTERM from outside had ended the main process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outlived_by: Option<std::time::Duration>,
    #[serde(default, skip_serializing_if = "WarmEnd::is_empty")]
    pub warm: WarmEnd,
    /// The job's run time, including the time for which it was frozen. Watchdogs of earlier releases do not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ran_ms: Option<u64>,
    /// Whether the job has ended within the [`AFTERMATH_PERIOD`](super::suspension::AFTERMATH_PERIOD) of a thaw.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_thaw: bool,
    #[serde(default, skip_serializing_if = "LastSave::is_unknown")]
    pub last_save: LastSave,
    /// The job's output, if its start was not reported. In a message, it follows the JSON after a zero byte. Only the
    /// agent process that has started the watchdog gets such a message.
    #[serde(skip)]
    pub output: ShortOutput,
}

/// What the watchdog has seen of the last save of a job with checkpoints, besides the job's exit status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LastSave {
    #[default]
    #[serde(alias = "LogsInterrupted")]
    Unknown,
    /// The job was about to be stopped, but has exited before its SIGTERM.
    NotRequested,
    /// The job's shell has died of SIGTERM, and all its programs have exited with 0.
    Finished,
    /// A signal has killed the writer of an unfinished file.
    WriterKilled,
    /// A program has died of a signal that the watchdog has not sent: after its SIGTERM, or before the job has failed.
    Crashed,
}

impl LastSave {
    fn is_unknown(&self) -> bool {
        *self == Self::Unknown
    }
}

/// Additional facts about the end of a job whose process talks to the watchdog over a socket, either to be reused for
/// further attempts or to report the end of its setup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WarmEnd {
    /// The process is frozen for reuse, and keeps its output pipes open.
    pub stays: bool,
    /// The entries of the working directory that belong to the frozen process.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keep_files: Vec<String>,
    /// The process has had earlier attempts.
    pub is_reused: bool,
    /// The warm process exited before it read the message that announced this attempt.
    ///
    /// Also set if a frozen process has its output only in `output_base64`. An agent before 0.8.0 cannot read that, and
    /// so repeats the attempt instead of reporting it without its output.
    pub is_unread: bool,
    /// A description of the process's protocol violation, if any.
    pub violation: Option<String>,
    /// The frozen process can take its next task file through the socket.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub takes_task_file: bool,
    /// The content of the job's output file, if the process has sent it through the socket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub output_base64: Option<Box<str>>,
}

impl WarmEnd {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl JobEnd {
    pub fn status(&self) -> ExitStatus {
        ExitStatus::from_raw(self.status)
    }
}

/// Whether the main process died of SIGKILL, or exited with 137, which is how a shell reports that its child did.
pub fn was_killed(status: ExitStatus) -> bool {
    status.signal() == Some(9) || status.code() == Some(137)
}

/// Sends a message, and file descriptors with it.
pub fn send_message(socket: &Socket, message: &impl Serialize, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    socket.send(&serde_json::to_vec(message).map_err(io::Error::other)?, descriptors)
}

/// Sends a report about an attempt, and file descriptors with it.
pub fn send_report(socket: &Socket, attempt: &str, report: &Report, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut bytes = serde_json::to_vec(&Addressed { attempt, message: report })?;
    if let Report::Ended(end) = report
        && !end.output.is_empty()
    {
        bytes.push(0);
        end.output.encode(&mut bytes);
    }
    socket.send(&bytes, descriptors)
}

/// Splits a message into its JSON and the bytes after a zero byte.
pub fn split_message(bytes: &[u8]) -> (&[u8], &[u8]) {
    memchr::memchr(0, bytes).map_or((bytes, &[]), |at| (&bytes[..at], &bytes[at + 1..]))
}

/// Parses a report. Returns the full name of its attempt, the report, and the file descriptors that came with it;
/// `None` if this version does not know the report. Watchdogs of version 0.1.0 do not name the attempt.
pub fn parse_report(received: ReceivedMessage) -> Option<(Option<String>, Report, Vec<OwnedFd>)> {
    let ReceivedMessage { bytes, descriptors } = received;
    let (json, rest) = split_message(&bytes);
    let (attempt, mut report) = match serde_json::from_slice::<Addressed<String, Report>>(json) {
        Ok(Addressed { attempt, message }) => (Some(attempt), message),
        Err(_) => (None, serde_json::from_slice(json).ok()?),
    };

    if let Report::Ended(end) = &mut report {
        end.output = ShortOutput::decode(rest).unwrap_or_default();
    }
    Some((attempt, report, descriptors))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json_fixtures::{assert_rewritten, assert_round_trip};

    #[test]
    fn the_json_of_orders_is_stable() {
        assert_round_trip::<Addressed<String, Order>>(r#"{"attempt":"a", "message":"Launch"}"#);
        assert_round_trip::<Vec<Order>>(r#"["Pause", {"Logs":[1]}, "Proceed"]"#);
        assert_round_trip::<Vec<Order>>(
            r#"["Withdraw", "Probe", "Adopt", {"Extend":{"secs":1, "nanos":0}}, {"Terminate":{"reason":"r",
                "grace_ms":2}}, {"HandBack":{"within_ms":3}}, "Enter", {"Kill":"LeaseLost"}, "Forget", "Evict",
                {"SetTimeout":{"secs":4, "nanos":0}}, {"SetTimeout":null}]"#,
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
                "ran_ms":5, "last_save":"WriterKilled"}}"#,
        );

        assert_round_trip::<Vec<LastSave>>(r#"["NotRequested", "WriterKilled", "Crashed"]"#);
        assert_eq!(serde_json::from_str::<LastSave>(r#""LogsInterrupted""#).unwrap(), LastSave::Unknown);
        assert_round_trip::<Vec<Cause>>(
            r#"["Itself", {"Cancelled":"r"}, "Timeout", "HandedBack", "LeaseLost", "Unguarded"]"#,
        );
        assert_round_trip::<Vec<crate::process::start_error::StartErrorKind>>(
            r#"["NotFound", "NotPermitted", "NoAccount", "Other", "TooLate", "Withdrawn", "NoSecret",
                "NoDirectory", "NoInput", "Unclear", "NoWatchdog", "Lacking", "Unreachable"]"#,
        );
    }

    #[test]
    fn a_report_without_the_newer_fields_is_read() {
        assert_rewritten::<JobEnd>(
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
