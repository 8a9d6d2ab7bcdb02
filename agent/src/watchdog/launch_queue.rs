//! The jobs that a watchdog has been ordered to start next.

use std::{collections::VecDeque, io, os::fd::OwnedFd};

use super::{
    launch::{self, Launch},
    wire::Order,
};
use crate::host::cgroup::Cgroup;

/// A job that waits for its start.
pub struct QueuedLaunch {
    pub attempt: String,
    pub launch: Launch,
    /// The standard input of the process, if it has one.
    pub stdin: Option<OwnedFd>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OrderEffect {
    NotQueued,
    StillQueued,
    Removed,
}

/// The queued jobs, in the order of their start.
#[derive(Default)]
pub struct LaunchQueue(VecDeque<QueuedLaunch>);

impl LaunchQueue {
    /// Adds a job. The order's message or the first attached file describes it.
    pub fn add(&mut self, attempt: String, inline: &[u8], along: Vec<OwnedFd>) -> io::Result<()> {
        let mut along = along.into_iter();
        let launch = if inline.is_empty() {
            Launch::read(&launch::from_file(along.next().ok_or(io::ErrorKind::UnexpectedEof)?)?)?
        } else {
            Launch::read(inline)?
        };
        self.0.push_back(QueuedLaunch { attempt, launch, stdin: along.next() });
        Ok(())
    }

    /// Applies an order to a job in the queue. Every order that would end the job removes it from the queue.
    pub fn apply(&mut self, attempt: &str, order: &Order) -> OrderEffect {
        let Some(at) = self.0.iter().position(|queued| queued.attempt == attempt) else {
            return OrderEffect::NotQueued;
        };
        if let Order::Extend(to) = order {
            let deadline = &mut self.0[at].launch.deadline;
            *deadline = (*deadline).max(*to);
            return OrderEffect::StillQueued;
        }
        self.0.remove(at);
        OrderEffect::Removed
    }

    #[must_use]
    pub fn is_next(&self, attempt: &str) -> bool {
        self.0.front().is_some_and(|queued| queued.attempt == attempt)
    }

    pub fn next(&mut self) -> Option<QueuedLaunch> {
        self.0.pop_front()
    }
}

impl QueuedLaunch {
    #[must_use]
    pub fn groups(&self) -> Vec<Cgroup> {
        self.launch.cgroup.iter().chain(&self.launch.limits).cloned().map(Cgroup::at).collect()
    }
}
