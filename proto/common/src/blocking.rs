//! Runs blocking work outside of the async runtime.
//!
//! A node starts all such work here, so that a simulation can [`replace`] the threads and schedule the work
//! deterministically. Work whose cost depends on a request goes through a [`Budget`].

use std::{
    pin::{Pin, pin},
    sync::{Arc, Mutex, OnceLock, PoisonError, Weak},
    time::Duration,
};

use tokio::{
    runtime::{self, Handle},
    sync::{Semaphore, oneshot},
    time::timeout,
};

/// How long work waits for a thread of its [`Budget`].
const QUEUE_TIMEOUT: Duration = Duration::from_secs(60);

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

/// The threads that all requests share for one kind of expensive work. A budget bounds the cores and the memory that
/// such work takes. Each kind has its own, so that a flood of one kind delays no other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Budget {
    /// Parsing a job file, the top level of a pipeline file, or a cron expression.
    Parsing,
    /// Expanding a pipeline file, and checking its jobs.
    Expansion,
    /// Compiling a pattern, and matching it against a log.
    Search,
    /// Computing an answer from a large part of the state.
    Report,
}

/// The work has no result. Another try, or another node, may succeed.
#[derive(Debug, thiserror::Error)]
pub enum BudgetError {
    #[error("this node is busy with other expensive requests; retry later")]
    Busy,
    #[error(transparent)]
    Unfinished(#[from] Unfinished),
}

impl From<BudgetError> for String {
    fn from(error: BudgetError) -> Self {
        error.to_string()
    }
}

impl Budget {
    /// Runs `work` once a thread is free, in the order of arrival. If the future is dropped, work that waits never
    /// starts, and work that has started keeps its thread until it returns.
    pub async fn run<T, W>(self, work: W) -> Result<T, BudgetError>
    where
        T: Send + 'static,
        W: FnOnce() -> T + Send + 'static,
    {
        let Ok(Ok(permit)) = timeout(QUEUE_TIMEOUT, self.permits().acquire_owned()).await else {
            return Err(BudgetError::Busy);
        };

        let working = spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        Ok(working.await?)
    }

    /// The number is the same on every machine, so that a simulation repeats.
    fn threads(self) -> usize {
        match self {
            Self::Parsing | Self::Expansion | Self::Report => 2,
            Self::Search => 4,
        }
    }

    /// Each runtime has its own permits, because a test or a simulation runs several nodes in one process.
    fn permits(self) -> Arc<Semaphore> {
        static IN_USE: Mutex<Vec<(runtime::Id, Budget, Weak<Semaphore>)>> = Mutex::new(Vec::new());

        let runtime = Handle::current().id();
        let mut in_use = IN_USE.lock().unwrap_or_else(PoisonError::into_inner);
        in_use.retain(|(.., permits)| permits.strong_count() > 0);

        let mut own = in_use.iter().filter(|(id, budget, _)| (*id, *budget) == (runtime, self));
        own.find_map(|(.., permits)| permits.upgrade()).unwrap_or_else(|| {
            let permits = Arc::new(Semaphore::new(self.threads()));
            in_use.push((runtime, self, Arc::downgrade(&permits)));
            permits
        })
    }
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

    #[tokio::test(start_paused = true)]
    async fn abandoned_work_keeps_its_thread_and_delays_only_its_own_kind() {
        let mut releases = Vec::new();
        for _ in 0..Budget::Expansion.threads() {
            let (start, started) = oneshot::channel();
            let (release, released) = oneshot::channel::<()>();
            let request = tokio::spawn(Budget::Expansion.run(|| (start.send(()), released.blocking_recv())));
            started.await.unwrap();
            request.abort();
            releases.push(release);
        }

        let waiting = tokio::spawn(Budget::Expansion.run(|| ()));
        tokio::task::yield_now().await;
        assert_eq!(Budget::Search.run(|| 7).await.unwrap(), 7);
        tokio::time::advance(QUEUE_TIMEOUT).await;
        assert!(matches!(waiting.await.unwrap(), Err(BudgetError::Busy)));

        drop(releases);
        assert_eq!(Budget::Expansion.run(|| 8).await.unwrap(), 8);
    }
}
