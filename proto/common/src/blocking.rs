//! Runs blocking work outside of the async runtime.
//!
//! A node starts all such work here, so that a simulation can [`replace`] the threads and schedule the work
//! deterministically.

use std::{
    pin::{Pin, pin},
    sync::OnceLock,
};

use tokio::{runtime::Handle, sync::oneshot};

/// Where blocking work runs.
pub trait Threads: Send + Sync {
    fn spawn(&self, work: Box<dyn FnOnce() + Send>);
    /// Blocks the caller until the future completes.
    fn block_on(&self, runtime: &Handle, future: Pin<&mut dyn Future<Output = ()>>);
}

struct Pool;

impl Threads for Pool {
    fn spawn(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }

    fn block_on(&self, runtime: &Handle, future: Pin<&mut dyn Future<Output = ()>>) {
        runtime.block_on(future);
    }
}

static THREADS: OnceLock<&dyn Threads> = OnceLock::new();

fn threads() -> &'static dyn Threads {
    *THREADS.get_or_init(|| &Pool)
}

/// Replaces tokio's blocking pool for the whole process.
///
/// # Panics
/// If blocking work has run before.
pub fn replace(threads: &'static dyn Threads) {
    assert!(THREADS.set(threads).is_ok(), "the threads are replaced before their first use");
}

#[derive(Debug, thiserror::Error)]
#[error("the work panicked, or the runtime is shutting down")]
pub struct Unfinished;

/// Starts the work immediately. It continues even if the returned future is dropped.
pub fn spawn_blocking<T, W>(work: W) -> impl Future<Output = Result<T, Unfinished>> + Send + use<T, W>
where
    T: Send + 'static,
    W: FnOnce() -> T + Send + 'static,
{
    let (sender, receiver) = oneshot::channel();
    threads().spawn(Box::new(move || drop(sender.send(work()))));
    async move { receiver.await.map_err(|_| Unfinished) }
}

/// Waits for a future within blocking work.
///
/// # Panics
/// If called from async code.
pub fn block_on<T>(runtime: &Handle, future: impl Future<Output = T>) -> T {
    let mut output = None;
    threads().block_on(runtime, pin!(async { output = Some(future.await) }));
    output.expect("the future has ended")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_can_wait_for_the_runtime_and_its_panic_is_an_error() {
        let (send, sent) = oneshot::channel();
        let waiting = spawn_blocking(|| block_on(&Handle::current(), sent));
        send.send(7).unwrap();
        assert_eq!(waiting.await.unwrap(), Ok(7));
        assert!(spawn_blocking(|| panic!("in the work")).await.is_err());
    }
}
