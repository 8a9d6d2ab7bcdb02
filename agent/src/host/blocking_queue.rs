//! Runs short blocking tasks, such as writes of small files, one after the other on one thread. With a thread for each
//! task, many short jobs would wake many threads.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::Mutex;
use tokio::{sync::oneshot, task::spawn_blocking};
use tracing::Span;

type Task = Box<dyn FnOnce() + Send>;

/// The queued tasks; `None` while no thread is draining the queue.
type Tasks = Mutex<Option<VecDeque<Task>>>;

/// A queue of short blocking tasks. Cheap to clone.
#[derive(Clone, Default)]
pub struct BlockingQueue(Arc<Tasks>);

impl BlockingQueue {
    /// Runs `work` after all earlier tasks, and returns its result. `work` runs even if this future is dropped.
    ///
    /// # Panics
    /// If `work` panics.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (sender, result) = oneshot::channel();
        let span = Span::current();
        self.push(Box::new(move || drop(sender.send(span.in_scope(work)))));
        result.await.expect("blocking tasks do not panic")
    }

    fn push(&self, task: Task) {
        let mut tasks = self.0.lock();
        if let Some(waiting) = &mut *tasks {
            waiting.push_back(task);
            return;
        }

        *tasks = Some(VecDeque::from([task]));
        drop(tasks);
        let tasks = Arc::clone(&self.0);
        drop(spawn_blocking(move || run_all(&tasks)));
    }
}

/// Runs `work` outside the queue, on a thread of the blocking pool and in the caller's span.
///
/// # Panics
/// If `work` panics.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let span = Span::current();
    let result = spawn_blocking(move || span.in_scope(work)).await;
    result.expect("the runtime outlives its jobs, and blocking work does not panic")
}

/// Runs queued tasks until the queue is empty.
fn run_all(tasks: &Arc<Tasks>) {
    /// If a task panics, another thread runs the rest.
    struct ContinueOnPanic<'a>(&'a Arc<Tasks>);
    impl Drop for ContinueOnPanic<'_> {
        fn drop(&mut self) {
            let tasks = Arc::clone(self.0);
            drop(spawn_blocking(move || run_all(&tasks)));
        }
    }

    let on_panic = ContinueOnPanic(tasks);
    while let Some(task) = next_task(tasks) {
        task();
    }
    // No task has panicked, so disarm the guard.
    std::mem::forget(on_panic);
}

/// Takes the next task. If there is none, records that no thread is draining the queue any more.
fn next_task(tasks: &Tasks) -> Option<Task> {
    let mut queue = tasks.lock();
    let task = queue.as_mut().and_then(VecDeque::pop_front);
    if task.is_none() {
        *queue = None;
    }
    task
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tasks_run_in_order_also_after_a_pause() {
        let queue = BlockingQueue::default();
        let sender = Arc::new(Mutex::new(Vec::new()));
        for round in 0..3 {
            let tasks = (0..50).map(|at| {
                let sender = Arc::clone(&sender);
                queue.run(move || sender.lock().push(round * 50 + at))
            });
            futures::future::join_all(tasks).await;
        }
        assert_eq!(*sender.lock(), (0..150).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn tasks_after_one_that_panics_still_run() {
        let queue = BlockingQueue::default();
        let other = queue.clone();
        assert!(tokio::spawn(async move { other.run(|| panic!("on purpose")).await }).await.is_err());
        assert_eq!(queue.run(|| 7).await, 7);
    }
}
