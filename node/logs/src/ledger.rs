//! What the log plane needs from the replicated state.

use std::time::Duration;

use futures::future::BoxFuture;
use hodei_proto::v1;
use hodei_state::{
    State,
    command::Command,
    ids::{JobId, WorkerId},
};
use tokio::{sync::watch, time::Instant};
use tonic::Status;

pub trait Ledger: Send + Sync + 'static {
    fn state(&self) -> State;
    fn feature_level(&self) -> u32 {
        self.state().feature_level()
    }
    /// A counter that changes with the job's state, its attempts or the location of its logs.
    fn watch_job(&self, job: JobId) -> watch::Receiver<u64>;
    /// A counter that changes whenever something about the worker changes, above all its gateway.
    fn watch_worker(&self, worker: WorkerId) -> watch::Receiver<u64>;
    /// Whether a linearizable read succeeds before `by`: a majority answers through the leader, and this node has
    /// applied what the majority has committed.
    fn reaches_majority(&self, by: Instant) -> BoxFuture<'_, bool>;
    /// The time to add to timeouts while the cluster responds slowly.
    fn slack(&self) -> Duration {
        Duration::ZERO
    }
    /// Whether writes to this node's disk hang.
    fn disk_hangs(&self) -> bool {
        false
    }
    /// Commits a command of this node. A refusal is an error.
    fn commit(&self, command: Command, by: Instant) -> BoxFuture<'_, Result<(), Status>>;
    /// How the job ended, as reported to clients; `None` if the job was removed.
    fn describe(&self, job: JobId) -> BoxFuture<'_, Option<v1::JobEnd>>;
}
