//! The status of a worker, as its engine reports it.

use crate::{Failure, FailureKind};

/// One worker, as its engine sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedWorker {
    /// The id that the engine has assigned. It is never reused.
    pub id: String,
    pub worker: String,
    pub phase: Phase,
    /// The engine's status message, or the last output line of a failed agent. Often empty.
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The worker has not started. With a custom provider, its machine is queued or booting.
    Created,
    /// The worker's agent is running.
    Running,
    /// All of the worker's processes have exited, so none of its attempts can still be running.
    Exited(Exit),
}

/// A worker's exit status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exit {
    /// The agent's exit code, or 128 plus the signal number if it was killed.
    pub code: i64,
    /// Whether memory ran out in this worker, for the agent or a job.
    pub out_of_memory: bool,
}

impl Exit {
    /// The exit code of a worker whose machine was reclaimed, such as a spot instance: 128 + SIGTERM.
    pub const RECLAIMED: i64 = 143;
}

/// The result of [`crate::WorkerLifecycle::poll`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolledWorker {
    pub observed: ObservedWorker,
    /// The kind of failure to report if the worker has exited before its agent enrolled.
    pub cause: FailureKind,
    /// Whether the engine reports the worker as exited, but without an exit code. Its processes may still be alive, so
    /// its phase stays [`Phase::Running`].
    pub is_lost: bool,
    /// The last line of the worker's output, if the engine has shown any.
    pub last_line: Option<String>,
}

/// A worker in a list.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WorkerEntry {
    /// The id that the engine has assigned.
    pub id: String,
    pub worker: String,
}

impl ObservedWorker {
    /// The worker's failure, if its agent has exited with a nonzero code.
    pub fn failure(&self) -> Option<Failure> {
        match self.phase {
            Phase::Exited(exit) if exit.code != 0 => {
                let memory = if exit.out_of_memory { ", out of memory" } else { "" };
                let message = format!("the agent exited with code {}{memory}: {}", exit.code, self.message);
                Some(Failure::new(FailureKind::AgentFailed, message.trim_end_matches(": ")))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_is_a_failure() {
        let ended = |code, out_of_memory, message: &str| ObservedWorker {
            id: "c".to_owned(),
            worker: "w".to_owned(),
            phase: Phase::Exited(Exit { code, out_of_memory }),
            message: message.to_owned(),
        };
        assert_eq!(ended(0, false, "bye").failure(), None);
        assert_eq!(ObservedWorker { phase: Phase::Running, ..ended(0, false, "") }.failure(), None);
        let said = |observed: ObservedWorker| observed.failure().map_or_default(|failure| failure.to_string());
        assert_eq!(said(ended(2, false, "no token")), "agent_failed: the agent exited with code 2: no token");
        assert_eq!(said(ended(137, true, "")), "agent_failed: the agent exited with code 137, out of memory");
    }
}
