//! How hard the clients of a run work.
//!
//! A light load stretches the pauses of a client. The factor belongs to the client's task, so workloads need not know it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The pauses of all clients must stay below the time that they have to stop.
const CLIENT_SLOWDOWN: u32 = 3;
/// Each poll makes a node ask all its peers, so polls cost the most in a large cluster.
const POLL_SLOWDOWN: u32 = 5;

tokio::task_local! {
    static SLOWDOWN: u32;
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Load {
    #[default]
    Full,
    /// For five nodes without optimization on a busy machine. Clients ask less, and each node has its own share of CPU time.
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

/// The length of a pause for the calling client.
pub(crate) fn stretched(pause: Duration) -> Duration {
    pause * SLOWDOWN.try_with(|factor| *factor).unwrap_or(1)
}
