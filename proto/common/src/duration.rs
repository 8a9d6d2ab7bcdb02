//! Durations in options, such as `500ms`, `1h30m` or `7d`.

use std::time::Duration;

use jiff::fmt::friendly::SpanParser;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A duration that [`parse`] does not accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a duration such as 500ms, 4s, 1h30m or 7d")]
pub struct InvalidDuration;

/// Parses a duration. A day has 24 hours. Months and years are rejected, because their length varies.
pub fn parse(text: &str) -> Result<Duration, InvalidDuration> {
    // Zero needs no unit.
    if text == "0" {
        return Ok(Duration::ZERO);
    }

    // `Span::to_duration` would link the arithmetic of time zones into the agent.
    let span = SpanParser::new().parse_span(text).map_err(|_| InvalidDuration)?;
    let days = u32::try_from(span.get_weeks() * 7 + span.get_days()).map_err(|_| InvalidDuration)?;
    let rest = Duration::try_from(span.weeks(0).days(0)).map_err(|_| InvalidDuration)?;
    Ok(DAY * days + rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_units_up_to_weeks() {
        for (text, ms) in [
            ("0", 0),
            ("0s", 0),
            ("500ms", 500),
            ("1.5s", 1_500),
            ("90min", 5_400_000),
            ("1h30m", 5_400_000),
            ("1h 30m", 5_400_000),
            ("1day 2h", 93_600_000),
            ("400d", 34_560_000_000),
            ("2w1d", 1_296_000_000),
        ] {
            assert_eq!(parse(text), Ok(Duration::from_millis(ms)), "{text}");
        }

        for text in ["", "4", "s", "4x", "-1s", "-1d", "1h ago", "1M", "1mo", "1y", "99999999999999999999d"] {
            assert_eq!(parse(text), Err(InvalidDuration), "{text}");
        }
    }
}
