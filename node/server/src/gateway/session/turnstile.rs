//! Keeps many agents that attach at once from starving the node's other tasks.
//!
//! When a node dies, its agents move to the others, each with hundreds of attempts to reconcile. If all their tasks
//! ran at once, Raft's tasks would wait behind them for longer than an election timeout.
//!
//! The wait for a turn has no timeout, because all sessions would time out together and then run at once. A session
//! keeps serving its stream while it waits.

use std::sync::Arc;

use tokio::{sync::Mutex, task::yield_now};

/// Admits one task at a time, and yields to the runtime in between. Cheap to clone.
#[derive(Clone, Default)]
pub struct Turnstile(Arc<Mutex<()>>);

impl Turnstile {
    pub async fn pass(&self) {
        let _turn = self.0.lock().await;
        yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn other_tasks_run_between_those_that_pass() {
        let turnstile = Turnstile::default();
        let passed = Arc::new(AtomicUsize::new(0));
        for _ in 0..100 {
            let turnstile = turnstile.clone();
            let passed = passed.clone();
            tokio::spawn(async move {
                turnstile.pass().await;
                passed.fetch_add(1, Ordering::Relaxed);
            });
        }
        let other = async move {
            let mut turns = 0;
            while passed.load(Ordering::Relaxed) < 100 {
                turns += 1;
                yield_now().await;
            }
            turns
        };
        assert!(tokio::spawn(other).await.unwrap() >= 50);
    }
}
