//! A thread for the clients' connections.
//!
//! Faults block the run's thread while they mount disks or change addresses. If that thread also read the sockets, a
//! request could time out although the node's answer had arrived.

use tokio::runtime::{Builder, Runtime};

/// Drives connections. Dropping it closes them.
#[derive(Debug)]
pub struct Transport {
    /// Present until the drop.
    runtime: Option<Runtime>,
}

impl Transport {
    /// Starts the thread, in the network namespace of the calling thread.
    ///
    /// # Panics
    /// If no thread can be started.
    pub fn start() -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("transport").enable_all().build();
        Self { runtime: Some(runtime.expect("a thread can be started")) }
    }

    /// Calls `connect`. The connections that it creates run on this thread.
    pub fn adopt<T>(&self, connect: impl FnOnce() -> T) -> T {
        let _entered = self.runtime.as_ref().map(Runtime::enter);
        connect()
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        // A plain drop would block, which panics in a task.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
