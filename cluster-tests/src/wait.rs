//! Waits for conditions, each with a deadline.

use std::{
    future::Future,
    time::{Duration, Instant},
};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(400);

/// Calls `probe` until it returns `Some`, for at most `within`.
///
/// The interval grows with the probe's duration and with the time waited so far. A probe that spawns a command costs
/// much CPU time, so frequent probes would starve the clusters of concurrent tests.
///
/// # Panics
/// If the time is over. The message contains `what`.
pub async fn until<T, F>(what: &str, within: Duration, mut probe: impl FnMut() -> F) -> T
where
    F: Future<Output = Option<T>>,
{
    let start = Instant::now();
    loop {
        let asked = Instant::now();
        if let Some(value) = probe().await {
            return value;
        }
        assert!(start.elapsed() < within, "not within {within:?}: {what}");
        let interval = (asked.elapsed() * 5).min(start.elapsed() / 3);
        tokio::time::sleep(interval.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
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
