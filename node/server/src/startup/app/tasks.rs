//! The tasks of a node. One token ends all of them. If a task ends by itself, the whole node ends.

use std::{future::Future, panic::AssertUnwindSafe, time::Duration};

use futures::{FutureExt as _, future::BoxFuture};
use hodei_client::failure::Failure;
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

pub struct Tasks {
    stop: CancellationToken,
    set: JoinSet<()>,
    failure_sender: mpsc::Sender<Failure>,
    failures: tokio::sync::Mutex<mpsc::Receiver<Failure>>,
}

impl Tasks {
    /// A set without tasks. Each task that is added must end when `stop` is cancelled.
    pub fn new(stop: CancellationToken) -> Self {
        let (sender, receiver) = mpsc::channel(1);
        Self { stop, set: JoinSet::new(), failure_sender: sender, failures: tokio::sync::Mutex::new(receiver) }
    }

    /// Starts a task that may fail. An error names the task by `name`.
    pub fn spawn(&mut self, name: &'static str, task: impl Future<Output = Result<(), String>> + Send + 'static) {
        self.spawn_boxed(name, task.boxed());
    }

    fn spawn_boxed(&mut self, name: &'static str, task: BoxFuture<'static, Result<(), String>>) {
        let stop = self.stop.clone();
        let failures = self.failure_sender.clone();
        self.set.spawn(async move {
            // A panic is a failure like any other.
            let result = AssertUnwindSafe(task).catch_unwind().await;
            if stop.is_cancelled() {
                return;
            }

            let reason = match result {
                Ok(Ok(())) => "exited unexpectedly".to_owned(),
                Ok(Err(error)) => error,
                Err(_) => "panicked".to_owned(),
            };
            // One failure is enough to end the node.
            let _ = failures.try_send(Failure::other(format!("{name}: {reason}")));
        });
    }

    /// Starts a task that cannot fail. It must end only when the token is cancelled.
    pub fn run(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn(name, task.boxed().map(Ok));
    }

    /// Returns when a task has ended by itself.
    pub async fn failed(&self) -> Failure {
        match self.failures.lock().await.recv().await {
            Some(failure) => failure,
            // This never happens, because this set holds a sender.
            None => std::future::pending().await,
        }
    }

    /// Waits for all tasks, and aborts those that have not ended within `grace_period`.
    pub async fn shutdown(self, grace_period: Duration) {
        let deadline = Instant::now() + grace_period;
        let mut set = self.set;
        while let Ok(Some(_)) = timeout_at(deadline, set.join_next()).await {}

        if !set.is_empty() {
            tracing::info!(streams = set.len(), "aborting tasks that are still running");
        }
        set.shutdown().await;
    }
}
