//! Connects to the first of several servers that answers.
//!
//! A machine that is off does not refuse a connection; it times out. So connection attempts start at staggered times,
//! and the first that succeeds is used. Only connections race: a request is sent once, on the winner.

use std::{future::Future, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, sleep_until};

/// How long a server may take to accept a connection before the next one is tried, too.
const STAGGER_DELAY: Duration = Duration::from_millis(200);

/// Returns the first success among `attempts`, or `None` if there are none to try.
///
/// Each attempt starts [`STAGGER_DELAY`] after the previous one, or as soon as one fails. A failure ends the race if no
/// other attempt is running, or if it `is_final`.
pub async fn first<T, E, Attempt>(
    attempts: impl IntoIterator<Item = Attempt>,
    is_final: impl Fn(&E) -> bool,
) -> Option<Result<T, E>>
where
    Attempt: Future<Output = Result<T, E>>,
{
    let mut attempts = attempts.into_iter().fuse();
    let mut running: FuturesUnordered<Attempt> = attempts.next().into_iter().collect();
    // When to start the next attempt, or `None` once all have been started.
    let mut next_start = Some(Instant::now() + STAGGER_DELAY);

    loop {
        tokio::select! {
            ended = running.next() => match ended? {
                Err(failure) if !running.is_empty() && !is_final(&failure) => {
                    // Other attempts may still succeed. Start the next one at once.
                    next_start = next_start.map(|_| Instant::now());
                }
                result => return Some(result),
            },
            () = sleep_until(next_start.unwrap_or_else(Instant::now)), if next_start.is_some() => {
                let next = attempts.next();
                next_start = next.is_some().then(|| Instant::now() + STAGGER_DELAY);
                running.extend(next);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, future::pending};

    use tokio::time::sleep;

    use super::*;

    const SILENT: Option<(u64, Result<(), ()>)> = None;

    /// What came of ways that answer after so many milliseconds, how long that took, and which ways were begun.
    async fn race(answers: &[Option<(u64, Result<(), ()>)>]) -> (Option<Result<usize, usize>>, u128, usize) {
        let begin = Instant::now();
        let running = RefCell::new(0);
        let attempts = answers.iter().enumerate().map(|(at, answer)| {
            *running.borrow_mut() += 1;
            async move {
                let Some((after, result)) = answer else { return pending().await };
                sleep(Duration::from_millis(*after)).await;
                result.map(|()| at).map_err(|()| at)
            }
        });
        let first = first(attempts, |failed| *failed == 9).await;
        (first, begin.elapsed().as_millis(), running.into_inner())
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_server_costs_a_moment() {
        let works = Some((10, Ok(())));
        assert_eq!(race(&[works, works]).await, (Some(Ok(0)), 10, 1), "nobody else is asked");
        assert_eq!(race(&[SILENT, works]).await, (Some(Ok(1)), 210, 2));
        assert_eq!(race(&[SILENT, SILENT, works, works]).await, (Some(Ok(2)), 410, 3));
        assert_eq!(race(&[Some((300, Ok(()))), Some((150, Ok(())))]).await, (Some(Ok(0)), 300, 2), "slow, but first");
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_counts_if_nobody_else_may_still_answer() {
        let works = Some((10, Ok(())));
        let fails = Some((10, Err(())));
        assert_eq!(race(&[fails, works]).await, (Some(Err(0)), 10, 1), "the caller goes on to the next");
        assert_eq!(race(&[SILENT, fails, works]).await, (Some(Ok(2)), 220, 3), "no second moment is lost");
        assert_eq!(race(&[Some((1_000, Err(()))), fails]).await, (Some(Err(0)), 1_000, 2));
        assert_eq!(race(&[]).await, (None, 0, 0));
    }
}
