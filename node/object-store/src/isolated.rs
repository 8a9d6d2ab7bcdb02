//! Isolates the calls to a store from the caller's async runtime.
//!
//! A call can block forever, for example on an NFS share whose server is gone, and a library can panic. So each call
//! has its own thread and runtime, and the caller waits for it only until a deadline. The deadline is extended while
//! data flows.

use std::{
    fmt::Debug,
    sync::{Arc, Mutex, PoisonError},
    thread,
    time::Duration,
};

use futures::future::BoxFuture;
use object_store::ObjectStore;
use tokio::{
    runtime,
    sync::{Semaphore, SemaphorePermit, oneshot},
    time::{Instant, timeout, timeout_at},
};

use crate::StoreConfig;

/// The limit on concurrent calls in this process, including those that hang.
const MAX_CALLS: usize = 16;
/// The slowest upload rate that is tolerated, in bytes per second. `object_store` reports no progress within a request,
/// so its time is estimated.
const MIN_UPLOAD_RATE: u64 = 16 << 10;

static CALLS: Semaphore = Semaphore::const_new(MAX_CALLS);

/// Opens stores and runs their calls. The simulation provides its own implementation.
pub trait Backend: Debug + Send + Sync {
    fn open(&self, config: &StoreConfig) -> Result<Box<dyn ObjectStore>, String>;

    /// Runs a call to completion, and holds the permit until all of the call's work has finished.
    ///
    /// # Errors
    /// The call cannot be started.
    fn spawn(&self, call: BoxFuture<'static, ()>, permit: SemaphorePermit<'static>) -> Result<(), String>;
}

/// The real [`Backend`]: it opens S3 buckets and directories, and runs each call on a thread of its own.
#[derive(Debug)]
pub struct Isolated;

impl Backend for Isolated {
    fn open(&self, config: &StoreConfig) -> Result<Box<dyn ObjectStore>, String> {
        config.open()
    }

    fn spawn(&self, call: BoxFuture<'static, ()>, permit: SemaphorePermit<'static>) -> Result<(), String> {
        let spawned = thread::Builder::new().name("store".to_owned()).spawn(move || {
            // Dropping the runtime waits for its blocking threads, so the permit is held until they finish too.
            let _permit = permit;
            if let Ok(runtime) = runtime::Builder::new_current_thread().enable_all().build() {
                runtime.block_on(call);
            }
        });
        spawned.map(drop).map_err(|error| format!("cannot start a thread: {error}"))
    }
}

/// The time at which the caller stops waiting for a call.
#[derive(Clone)]
pub struct Deadline {
    idle: Duration,
    at: Arc<Mutex<Instant>>,
}

impl Deadline {
    /// Records progress: moves the deadline to at least the idle timeout from now, plus the time to upload `uploading`
    /// bytes.
    pub fn extend(&self, uploading: u64) {
        let at = Instant::now() + self.idle + Duration::from_secs(uploading / MIN_UPLOAD_RATE);
        let mut current = self.at.lock().unwrap_or_else(PoisonError::into_inner);
        *current = at.max(*current);
    }

    fn at(&self) -> Instant {
        *self.at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs `call` until it finishes, makes no progress for `idle`, or this future is dropped.
pub async fn run<T, F>(
    backend: &dyn Backend,
    idle: Duration,
    call: impl FnOnce(Deadline) -> F + Send + 'static,
) -> Result<T, String>
where
    T: Send + 'static,
    F: Future<Output = Result<T, String>> + Send,
{
    let Ok(Ok(permit)) = timeout(idle, CALLS.acquire()).await else {
        return Err("earlier requests to the store still hang".to_owned());
    };

    let deadline = Deadline { idle, at: Arc::new(Mutex::new(Instant::now() + idle)) };
    let (mut sender, mut receiver) = oneshot::channel();
    let progress = deadline.clone();
    let task = async move {
        let result = tokio::select! {
            result = call(progress) => result,
            () = sender.closed() => return,
        };
        let _ = sender.send(result);
    };
    backend.spawn(Box::pin(task), permit)?;

    loop {
        match timeout_at(deadline.at(), &mut receiver).await {
            Ok(result) => return result.unwrap_or_else(|_| Err("the store's client has crashed".to_owned())),
            // The call has extended its deadline in the meantime.
            Err(_) if deadline.at() > Instant::now() => {}
            Err(_) => return Err(format!("no answer for {} s", idle.as_secs())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

    #[tokio::test]
    async fn a_call_that_panics_or_blocks_only_fails() {
        // Printing a backtrace can take seconds.
        let panicked: Result<(), _> = run(&Isolated, 60 * IDLE_TIMEOUT, async |_| panic!("in a library")).await;
        assert_eq!(panicked.unwrap_err(), "the store's client has crashed");
        let (_release, blocked) = mpsc::channel::<()>();
        let hung = run(&Isolated, IDLE_TIMEOUT, async move |_| blocked.recv().map_err(|error| error.to_string())).await;
        assert_eq!(hung.unwrap_err(), "no answer for 1 s");
    }

    /// The test notes the progress in place of the call, because only its own runtime has the paused clock.
    #[tokio::test(start_paused = true)]
    async fn only_idle_time_counts() {
        let (give, take) = mpsc::channel::<Deadline>();
        let (finish, finished) = oneshot::channel::<()>();
        let call = move |deadline: Deadline| async move {
            assert!(give.send(deadline).is_ok());
            finished.await.map_err(|error| error.to_string())
        };
        let steady = async move {
            // The clock stands still while a blocking task runs.
            let deadline = tokio::task::spawn_blocking(move || take.recv().unwrap()).await.unwrap();
            for _ in 0..30 {
                tokio::time::sleep(IDLE_TIMEOUT / 20).await;
                deadline.extend(0);
            }
            // The call's thread has a minute for its answer.
            deadline.extend(60 * MIN_UPLOAD_RATE);
            tokio::time::resume();
            let _ = finish.send(());
        };
        assert_eq!(tokio::join!(run(&Isolated, IDLE_TIMEOUT, call), steady).0, Ok(()));
    }
}
