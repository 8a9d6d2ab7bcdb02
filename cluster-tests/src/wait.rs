//! Waits for conditions, each with a deadline.

use std::{
    future::Future,
    time::{Duration, Instant},
};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `probe` until it returns `Some`, for at most `within`.
///
/// # Panics
/// If the time is over. The message contains `what`.
pub async fn until<T, F>(what: &str, within: Duration, mut probe: impl FnMut() -> F) -> T
where
    F: Future<Output = Option<T>>,
{
    let start = Instant::now();
    loop {
        if let Some(value) = probe().await {
            return value;
        }
        assert!(start.elapsed() < within, "not within {within:?}: {what}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Like [`until`], for a condition without a value.
///
/// # Panics
/// If the time is over. The message contains `what`.
pub async fn until_true<F>(what: &str, within: Duration, mut probe: impl FnMut() -> F)
where
    F: Future<Output = bool>,
{
    until(what, within, || {
        let answer = probe();
        async move { answer.await.then_some(()) }
    })
    .await;
}
