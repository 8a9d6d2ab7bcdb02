//! Retries requests that the API server has rejected only because it is overloaded or starting.

use std::time::Duration;

use hodei_common::retry::Backoff;
use hyper::{Request, Response, header::RETRY_AFTER};
use kube::client::Body;
use tokio::time::{Instant, Sleep, sleep_until};
use tower::{BoxError, retry::Policy};

/// The time for all retries of one call. A call's timeout is two seconds longer, so that the server's last message is
/// not lost.
const RETRY_TIMEOUT: Duration = Duration::from_secs(8);
/// The backoff if the server sends no `Retry-After`.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(2));

pub(super) const fn is_busy(status: u16) -> bool {
    matches!(status, 429 | 502..=504)
}

/// The retry policy. It is cloned for each call, and the deadline is set when that call is first rejected.
#[derive(Clone, Debug)]
pub(super) struct BusyRetries {
    deadline: Option<Instant>,
    backoff: Backoff,
}

impl Default for BusyRetries {
    fn default() -> Self {
        Self { deadline: None, backoff: RETRY_BACKOFF }
    }
}

impl<B> Policy<Request<Body>, Response<B>, BoxError> for BusyRetries {
    type Future = Sleep;

    fn retry(&mut self, _: &mut Request<Body>, response: &mut Result<Response<B>, BoxError>) -> Option<Sleep> {
        let response = response.as_ref().ok().filter(|response| is_busy(response.status().as_u16()))?;
        let retry_after = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
        let delay = retry_after.map_or(self.backoff.next_delay(), Duration::from_secs).max(RETRY_BACKOFF.peek());

        // A delay that overflows the clock is beyond the deadline too, so the call is not retried.
        let retry_at = Instant::now().checked_add(delay)?;
        let deadline = *self.deadline.get_or_insert_with(|| Instant::now() + RETRY_TIMEOUT);
        (retry_at <= deadline).then(|| sleep_until(retry_at))
    }

    fn clone_request(&mut self, request: &Request<Body>) -> Option<Request<Body>> {
        let mut copy = Request::new(request.body().try_clone()?);
        *copy.method_mut() = request.method().clone();
        *copy.uri_mut() = request.uri().clone();
        *copy.version_mut() = request.version();
        *copy.headers_mut() = request.headers().clone();
        *copy.extensions_mut() = request.extensions().clone();
        Some(copy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Answer = Response<()>;

    /// The pauses before each further try, in milliseconds.
    async fn pauses(status: u16, wanted: Option<&str>) -> Vec<u128> {
        let mut policy = BusyRetries::default();
        let mut request = Request::new(Body::empty());
        let mut pauses = Vec::new();
        loop {
            request = Policy::<_, Answer, _>::clone_request(&mut policy, &request).expect("it has no stream");
            let mut response = Response::builder().status(status);
            if let Some(wanted) = wanted {
                response = response.header(RETRY_AFTER, wanted);
            }
            let started_at = Instant::now();
            let Some(interval) = policy.retry(&mut request, &mut Ok(response.body(()).expect("it is an answer")))
            else {
                return pauses;
            };
            interval.await;
            pauses.push(started_at.elapsed().as_millis());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_server_is_asked_again_when_it_wants_that() {
        assert_eq!(pauses(503, None).await, [200, 400, 800, 1_600, 2_000, 2_000]);
        assert_eq!(pauses(429, Some("3")).await, [3_000, 3_000]);
        assert_eq!(pauses(429, Some("60")).await, [0; 0]);
        assert_eq!(pauses(403, Some("1")).await, [0; 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_huge_retry_after_ends_the_retries() {
        for seconds in [u64::MAX, u64::MAX / 2] {
            assert_eq!(pauses(429, Some(&seconds.to_string())).await, [0; 0]);
        }
    }
}
