//! What the watchdog does with its job at the moment.

use std::{fs::File, io::Write as _, os::fd::OwnedFd, time::Duration};

use super::{job::Job, silence::Silence, termination::Termination, wire::End};
use crate::clock::Boot;

pub enum Phase {
    /// There is no job.
    Idle,
    Running(Box<Job>, Termination),
    /// The main process has ended by itself, but other processes may still write its last output. The main process is
    /// not reaped yet, so that no other process group gets its number.
    Lingering(Box<Job>, Termination, Silence),
    /// The main process of a stopped job has ended and is not reaped. The others have the rest of the grace period.
    Stopping(Box<Job>, Termination),
    /// The remaining processes were killed, and are not gone yet.
    Ending {
        job: Box<Job>,
        end: End,
        until: Boot,
        look: Duration,
        look_at: Boot,
    },
}

impl Phase {
    /// Obeys [`Order::Enter`](super::wire::Order::Enter). `is_current` says whether it is about the present job.
    pub fn enter(&self, mut along: Vec<OwnedFd>, is_current: bool) {
        let Some(connection) = along.pop() else { return };
        let refusal = match (self, connection.try_clone()) {
            (Self::Running(job, _), Ok(stdin)) if is_current => job.enter(stdin).err().map(|why| why.message),
            (_, Err(error)) => Some(error.to_string()),
            _ => Some("the job has ended".to_owned()),
        };
        // The socket is empty, so this does not block.
        let _ = File::from(connection).write_all(format!("{}\n", refusal.unwrap_or_default()).as_bytes());
    }

    /// When and why the job is ended, as long as its main process is not reaped.
    pub fn termination(&mut self) -> Option<&mut Termination> {
        match self {
            Self::Running(_, termination) | Self::Stopping(_, termination) | Self::Lingering(_, termination, _) => {
                Some(termination)
            }
            Self::Idle | Self::Ending { .. } => None,
        }
    }
}
