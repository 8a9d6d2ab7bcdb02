//! Parses the times of `sbatch --begin` and `sacct --starttime`, in the local time zone.

use jiff::{
    SignedDuration, Timestamp,
    civil::{Date, Time},
    tz::TimeZone,
};

const EXPECTED: &str = "expected now+NUMBER[UNIT], HH:MM[:SS], YYYY-MM-DD[THH:MM[:SS]], tomorrow, midnight or noon";
const UNITS: [(&str, i64); 5] = [("second", 1), ("minute", 60), ("hour", 3_600), ("day", 86_400), ("week", 7 * 86_400)];
const NAMED_HOURS: [(&str, i8); 5] = [("midnight", 0), ("elevenses", 11), ("noon", 12), ("fika", 15), ("teatime", 16)];

/// Which day is meant by a time of day without a date.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DefaultDay {
    Today,
    /// Today, or tomorrow if the time has passed.
    NextOccurrence,
}

/// Parses a start time. A time of day that has passed means tomorrow.
pub fn future(text: &str, now: Timestamp, zone: &TimeZone) -> Result<Timestamp, &'static str> {
    parse(text, now, zone, DefaultDay::NextOccurrence).ok_or(EXPECTED)
}

/// Parses the time of a query. A time of day always means today.
pub fn past(text: &str, now: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
    parse(text, now, zone, DefaultDay::Today)
}

fn parse(text: &str, now: Timestamp, zone: &TimeZone, default_day: DefaultDay) -> Option<Timestamp> {
    let text = text.to_ascii_lowercase();
    match text.strip_prefix("now") {
        Some("") => Some(now),
        Some(offset) => delay(offset).and_then(|delay| now.checked_add(delay).ok()),
        None => civil(&text, now, zone, default_day),
    }
}

/// Parses an offset such as `+60` or `-2hours`.
fn delay(text: &str) -> Option<SignedDuration> {
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let text = text.strip_prefix(['+', '-'])?;
    let (digits, unit) = text.split_at(text.find(|next: char| !next.is_ascii_digit()).unwrap_or(text.len()));
    let unit = if unit.is_empty() { "second" } else { unit.strip_suffix('s').unwrap_or(unit) };
    let (_, seconds) = UNITS.into_iter().find(|(name, _)| *name == unit)?;
    Some(SignedDuration::from_secs(sign * i64::from(digits.parse::<u32>().ok()?) * seconds))
}

/// Parses a date, a time of day, or both.
fn civil(text: &str, now: Timestamp, zone: &TimeZone, default_day: DefaultDay) -> Option<Timestamp> {
    let now = zone.to_datetime(now);
    let (date, time) = match (date(text, now.date()), time(text)) {
        (Some(date), _) => (date, Time::midnight()),
        (None, Some(time)) if default_day == DefaultDay::Today || time > now.time() => (now.date(), time),
        (None, Some(time)) => (now.date().tomorrow().ok()?, time),
        (None, None) => {
            let (day, clock) = text.rsplit_once(['t', ' ', '-'])?;
            (date(day, now.date())?, time(clock)?)
        }
    };
    zone.to_timestamp(date.to_datetime(time)).ok()
}

fn date(text: &str, today: Date) -> Option<Date> {
    match text {
        "today" => Some(today),
        "tomorrow" => today.tomorrow().ok(),
        "yesterday" => today.yesterday().ok(),
        _ => {
            let read = |format, text: &str| Date::strptime(format, text).ok();
            let with_year = |format| read(format, text);
            let this_year = |format| read(format, &format!("{} {text}", today.year()));

            let date = ["%Y-%m-%d", "%m/%d/%y", "%m.%d.%y"].into_iter().find_map(with_year);
            let date = date.or_else(|| with_year("%m%d%y").filter(|_| text.len() == 6));
            date.or_else(|| {
                ["%Y %m%d", "%Y %m/%d", "%Y %m.%d"].into_iter().find_map(this_year).filter(|_| text.len() > 3)
            })
        }
    }
}

fn time(text: &str) -> Option<Time> {
    if let Some((_, hour)) = NAMED_HOURS.into_iter().find(|(name, _)| *name == text) {
        return Time::new(hour, 0, 0, 0).ok();
    }

    let formats = ["%H:%M", "%H:%M:%S", "%I:%M %p", "%I:%M:%S %p"];
    formats.into_iter().find_map(|format| Time::strptime(format, text).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_local_and_lie_ahead() {
        let now = "2027-03-01T13:00:00Z".parse().unwrap();
        let zone = TimeZone::get("Europe/Madrid").unwrap();
        for (text, expected) in [
            ("now", "2027-03-01T13:00:00Z"),
            ("now+90", "2027-03-01T13:01:30Z"),
            ("now+1hour", "2027-03-01T14:00:00Z"),
            ("NOW+2days", "2027-03-03T13:00:00Z"),
            ("16:00", "2027-03-01T15:00:00Z"),
            ("4:30PM", "2027-03-01T15:30:00Z"),
            ("noon", "2027-03-02T11:00:00Z"),
            ("tomorrow", "2027-03-01T23:00:00Z"),
            ("2027-07-01T12:34:56", "2027-07-01T10:34:56Z"),
            ("07/01/27", "2027-06-30T22:00:00Z"),
        ] {
            assert_eq!(future(text, now, &zone).unwrap().to_string(), expected, "{text}");
        }
        for text in ["", "now+", "now+1year", "now+4000000000weeks", "25:00", "2027-02-30", "soon"] {
            assert!(future(text, now, &zone).is_err(), "{text}");
        }
    }

    #[test]
    fn a_period_may_begin_in_the_past() {
        let now = "2027-03-01T13:00:00Z".parse().unwrap();
        for (text, expected) in [
            ("now-2days", "2027-02-27T13:00:00Z"),
            ("midnight", "2027-03-01T00:00:00Z"),
            ("08:30", "2027-03-01T08:30:00Z"),
            ("0214", "2027-02-14T00:00:00Z"),
            ("02/14-08:30", "2027-02-14T08:30:00Z"),
            ("021426", "2026-02-14T00:00:00Z"),
            ("2027-02-14-08:30:01", "2027-02-14T08:30:01Z"),
        ] {
            assert_eq!(past(text, now, &TimeZone::UTC).unwrap().to_string(), expected, "{text}");
        }
    }
}
