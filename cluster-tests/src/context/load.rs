//! How hard the clients of a run work.
//!
//! A light load stretches the pauses of a client. The factor belongs to the client's task, so workloads need not know it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The factor by which a light load lengthens a client's pauses. A pause must stay below the client's stop timeout.
const CLIENT_SLOWDOWN: u32 = 3;
/// The factor by which a light load lengthens a poller's pauses. Polls are costly: each makes a node query all its
/// peers.
const POLL_SLOWDOWN: u32 = 5;

tokio::task_local! {
    static SLOWDOWN: u32;
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Load {
    #[default]
    Full,
    /// Clients send fewer requests, and each node has its own share of CPU time. Five unoptimized nodes need this on a
    /// busy machine.
    Light,
}

impl Load {
    pub(crate) fn client<F: Future>(self, client: F) -> impl Future<Output = F::Output> {
        self.slowed(CLIENT_SLOWDOWN, client)
    }

    pub(crate) fn poller<F: Future>(self, poller: F) -> impl Future<Output = F::Output> {
        self.slowed(POLL_SLOWDOWN, poller)
    }

    fn slowed<F: Future>(self, factor: u32, future: F) -> impl Future<Output = F::Output> {
        SLOWDOWN.scope(if self == Self::Light { factor } else { 1 }, future)
    }
}

/// Stretches a pause by the factor of the calling task.
pub(crate) fn stretched(pause: Duration) -> Duration {
    pause * SLOWDOWN.try_with(|factor| *factor).unwrap_or(1)
}
