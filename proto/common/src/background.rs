//! Tasks that stop when the node shuts down: streams to clients, agents and other nodes, and the loops behind them.

use std::pin::Pin;

use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::Instrument as _;

/// Owns the tasks. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Background {
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Background {
    /// Tasks are never aborted: each must exit on its own when `stop` is cancelled.
    pub fn new(stop: CancellationToken) -> Self {
        Self { tasks: TaskTracker::new(), stop }
    }

    /// Cancelled when the node stops.
    pub fn stop_token(&self) -> &CancellationToken {
        &self.stop
    }

    /// Spawns a task in the caller's span. The task must exit when [`Background::stop_token`] is cancelled.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    /// Not generic, so that tokio's task code is compiled once.
    fn spawn_boxed(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.tasks.spawn(task.in_current_span());
    }

    /// Signals all tasks to exit, and waits for them.
    pub async fn shut_down(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}
