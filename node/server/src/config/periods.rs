//! Settings that are periods of time.

use std::{fmt, str::FromStr, time::Duration};

use hodei_api_types::jobfile::units;

pub(super) const ONE_DAY: Duration = Duration::from_secs(86_400);

/// Parses a duration that must not be shorter than `minimum`.
pub(super) fn parse_at_least(text: &str, minimum: Duration) -> Result<Duration, String> {
    let duration = units::duration_ms(text).ok().map(Duration::from_millis).filter(|duration| *duration >= minimum);
    duration.ok_or_else(|| format!("{text:?}: expected {} or more", units::DurationText(minimum.as_secs() * 1_000)))
}

/// How long the files of the audit log are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuditRetention(pub Duration);

impl Default for AuditRetention {
    fn default() -> Self {
        Self(400 * ONE_DAY)
    }
}

impl FromStr for AuditRetention {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let duration = units::duration_ms(text).ok().map(Duration::from_millis).filter(|duration| *duration >= ONE_DAY);
        duration.map(Self).ok_or_else(|| format!("{text:?}: expected a day or more, for example 400d"))
    }
}

impl fmt::Display for AuditRetention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}h", self.0.as_secs().div_ceil(3_600))
    }
}

/// How long after its upgrade a node agrees to finalize it: the setting `finalize_after`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FinalizeAfter {
    Span(Duration),
    /// Only an administrator finalizes.
    Never,
}

impl Default for FinalizeAfter {
    fn default() -> Self {
        Self::Span(Duration::from_secs(7 * 24 * 60 * 60))
    }
}

impl FromStr for FinalizeAfter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "never" {
            return Ok(Self::Never);
        }
        let duration = units::duration_ms(text).map(|ms| Self::Span(Duration::from_millis(ms)));
        duration.map_err(|_| format!("{text:?}: expected `never` or {}", units::DURATION))
    }
}

impl fmt::Display for FinalizeAfter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Span(duration) = self else { return f.write_str("never") };
        let ms = duration.as_millis();
        let units = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];
        let (unit, length) = units.into_iter().find(|(_, length)| ms.is_multiple_of(*length)).unwrap_or(("ms", 1));
        write!(f, "{}{unit}", ms / length)
    }
}
