//! The deadline of a handler: the caller's `grpc-timeout`, less the time that the answer needs to travel back.

use std::time::Duration;

use http::HeaderMap;
use tokio::time::Instant;

/// The timeout of a request without `grpc-timeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer timeouts are capped to this.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(300);

/// The time by which a request must be answered.
pub fn of<T>(request: &tonic::Request<T>) -> Instant {
    of_headers(request.metadata().as_ref())
}

/// As [`of`], but from the headers of an HTTP request.
pub fn of_headers(headers: &HeaderMap) -> Instant {
    after(timeout(headers))
}

/// The handler's deadline for a client that starts waiting now with the given timeout.
pub fn after(timeout: Option<Duration>) -> Instant {
    let timeout = timeout.unwrap_or(DEFAULT_TIMEOUT).min(MAX_TIMEOUT);
    // tonic ends the call at the deadline, on both sides. The answer must arrive before that, even on a busy machine.
    let travel = (timeout / 10).clamp(Duration::from_millis(100), Duration::from_millis(500)).min(timeout / 2);
    Instant::now() + timeout - travel
}

fn timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    // The gRPC specification allows at most eight digits.
    let value: u64 = digits.parse().ok().filter(|_| digits.len() <= 8)?;
    match unit {
        "H" => Some(Duration::from_secs(value * 3600)),
        "M" => Some(Duration::from_secs(value * 60)),
        "S" => Some(Duration::from_secs(value)),
        "m" => Some(Duration::from_millis(value)),
        "u" => Some(Duration::from_micros(value)),
        "n" => Some(Duration::from_nanos(value)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_specification_s_units() {
        let parse = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", text.parse().unwrap());
            timeout(&headers)
        };
        assert_eq!(parse("10S"), Some(Duration::from_secs(10)));
        assert_eq!(parse("1500m"), Some(Duration::from_millis(1500)));
        assert_eq!(parse("2M"), Some(Duration::from_secs(120)));
        for bad in ["", "S", "-1S", "123456789S", "5x"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}
