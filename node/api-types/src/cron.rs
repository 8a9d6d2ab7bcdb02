//! The times at which a schedule is due: a cron expression, evaluated in a time zone.
//!
//! If a clock change skips a due time, the schedule is due at the end of the gap. If it repeats a due time, the
//! schedule is due only once. Neither rule applies to expressions with `*` or a step in the hour or the minute: they
//! simply follow the clock.

use croner::{
    Cron,
    parser::{CronParser, FixedTimeRule, Seconds, Year},
};
use hodei_proto::v1;
use hodei_state::ids::WallTime;
use jiff::{Timestamp, tz::TimeZone};

use crate::convert::from_proto::FieldError;

/// The state stores no longer expression.
const MAX_EXPRESSION_BYTES: usize = 256;

/// The valid values of each field of an expression, for error messages.
const FIELD_DESCRIPTIONS: [&str; 5] = [
    "a minute from 0 to 59",
    "an hour from 0 to 23",
    "a day from 1 to 31, or L",
    "a month from 1 to 12, or JAN to DEC",
    "a weekday from 0 to 7, or SUN to SAT",
];

/// The lowest and the highest value of each field.
const FIELD_RANGES: [(u32, u32); 5] = [(0, 59), (0, 23), (1, 31), (1, 12), (0, 6)];

#[derive(Clone, Debug)]
pub struct CronSchedule {
    cron: Cron,
    zone: TimeZone,
}

impl CronSchedule {
    /// Parses a user's expression. Unlike [`CronSchedule::new`], rejects misleading steps such as `*/90` minutes.
    ///
    /// # Errors
    /// The expression or the time zone is invalid. For a misleading step, the error suggests what to write instead.
    pub fn new_strict(cron: &str, timezone: &str) -> Result<Self, FieldError> {
        if cron.len() > MAX_EXPRESSION_BYTES {
            return Err(FieldError::new("cron", "1 to 256 bytes"));
        }
        check_steps(cron).map_err(|expected| FieldError::new("cron", expected))?;
        Self::new(cron, timezone)
    }

    /// Parses a stored expression and the name of a time zone. An empty name means UTC.
    pub fn new(cron: &str, timezone: &str) -> Result<Self, FieldError> {
        let cron = parse(cron).map_err(|expected| FieldError::new("cron", expected))?;
        let zone = if timezone.is_empty() { Ok(TimeZone::UTC) } else { TimeZone::get(timezone) };
        let zone = zone.map_err(|_| FieldError::new("timezone", "a time zone such as Europe/Madrid or UTC"))?;
        Ok(Self { cron, zone })
    }

    /// The first due time after `at`, if any.
    pub fn next_after(&self, at: WallTime) -> Option<WallTime> {
        let from = Timestamp::from_millisecond(i64::try_from(at.0).ok()?).ok()?.to_zoned_datetime(self.zone.clone());
        let next = self.cron.find_next_occurrence(&from, false).ok()?;
        u64::try_from(next.timestamp().as_millisecond()).ok().map(WallTime)
    }

    /// The latest due time after `since`, up to and including `until`.
    pub fn last_between(&self, since: WallTime, until: WallTime) -> Option<WallTime> {
        let from = Timestamp::from_millisecond(i64::try_from(until.0).ok()?).ok()?.to_zoned_datetime(self.zone.clone());
        let last = self.cron.find_previous_occurrence(&from, true).ok()?;
        let last = u64::try_from(last.timestamp().as_millisecond()).ok().map(WallTime)?;

        // The backward search misses due times that a clock change has skipped, so search forward from its result.
        let mut last = Some(last).filter(|last| *last > since);
        let mut next = self.next_after(last.unwrap_or(since));
        while let Some(later) = next.filter(|next| *next <= until) {
            last = Some(later);
            next = self.next_after(later);
        }
        last
    }

    /// Describes a due time: its local time, and whether a clock change has shifted it.
    pub fn describe(&self, at: WallTime) -> v1::DueTime {
        let at_ms = i64::try_from(at.0).unwrap_or(i64::MAX);
        let zoned = Timestamp::from_millisecond(at_ms).unwrap_or_default().to_zoned_datetime(self.zone.clone());
        let shifted = !self.cron.is_time_matching(&zoned).unwrap_or(true);
        let local = zoned.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string();
        v1::DueTime { at_ms, local, shifted }
    }

    /// Up to `count` due times after `from`.
    pub fn upcoming(&self, from: WallTime, count: usize) -> Vec<v1::DueTime> {
        let times = std::iter::successors(self.next_after(from), |last| self.next_after(*last));
        times.take(count).map(|at| self.describe(at)).collect()
    }
}

/// Rejects steps that cron implementations disagree on, and steps that exceed their field, such as `*/90` minutes.
fn check_steps(text: &str) -> Result<(), String> {
    let parts: Vec<_> = text.split_whitespace().collect();
    let [_, _, day, _, weekday] = parts[..] else { return Ok(()) };

    for (part, (lowest, highest)) in parts.iter().zip(FIELD_RANGES) {
        for (range, step) in part.split(',').filter_map(|item| item.split_once('/')) {
            if range != "*" && !range.contains('-') {
                let range = if range.is_empty() { "*".to_owned() } else { format!("{range}-{highest}") };
                return Err(format!("a range before a step: write {range}/{step}"));
            }

            let count = highest - lowest + 1;
            if step.parse::<u32>().is_ok_and(|step| step > count) {
                return Err(format!(
                    "a step of at most {count} in {part}: a step restarts in each hour, day, month or year. For every 90 \
                     minutes, use the two schedules 0 0-21/3 * * * and 30 1-22/3 * * *"
                ));
            }
        }
    }

    // If both the day and the weekday are restricted, most crons run when either matches. Vixie cron requires both if
    // one of them begins with `*`. Reject that case, unless a `+` before the weekday explicitly requires both.
    let is_restricted = |part: &str| part != "*" && part != "?";
    let are_both_restricted = is_restricted(day) && is_restricted(weekday);
    let has_star = || day.starts_with('*') || weekday.starts_with('*');
    if are_both_restricted && has_star() && !weekday.starts_with('+') {
        return Err("no */step in the day or the weekday if both are given, because crons disagree on its meaning: \
                    write SUN#1 for the first Sunday, +SUN for both to match, or a range such as 1-31/2 for either"
            .to_owned());
    }
    Ok(())
}

/// Parses an expression. An error says what was expected.
fn parse(text: &str) -> Result<Cron, String> {
    let parser = CronParser::builder()
        .seconds(Seconds::Disallowed)
        .year(Year::Disallowed)
        .fixed_time_rule(FixedTimeRule::NoWildcard)
        .build();
    let parts: Vec<_> = text.split_whitespace().collect();
    let wrong = match parser.parse(text.trim()) {
        Ok(cron) if parts.len() == 5 || text.trim().starts_with('@') => return Ok(cron),
        Ok(_) | Err(_) => "five parts such as 30 2 * * *: minute, hour, day, month and weekday",
    };

    if parts.len() != FIELD_DESCRIPTIONS.len() {
        return Err(wrong.to_owned());
    }

    // Find the invalid field by parsing each field alone, with `*` in all others.
    let is_invalid = |at: &usize| {
        let alone: Vec<_> =
            (0..FIELD_DESCRIPTIONS.len()).map(|place| if place == *at { parts[*at] } else { "*" }).collect();
        parser.parse(&alone.join(" ")).is_err()
    };
    Err((0..FIELD_DESCRIPTIONS.len()).find(is_invalid).map_or(wrong, |at| FIELD_DESCRIPTIONS[at]).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn due(cron: &str, timezone: &str, from: &str, count: usize) -> Vec<String> {
        let from = from.parse::<Timestamp>().unwrap().as_millisecond();
        let times = CronSchedule::new(cron, timezone).unwrap().upcoming(WallTime(from.try_into().unwrap()), count);
        times.into_iter().map(|time| time.local + if time.shifted { " shifted" } else { "" }).collect()
    }

    #[test]
    fn a_skipped_time_is_due_at_the_end_of_the_gap() {
        assert_eq!(
            due("30 2 * * *", "Europe/Madrid", "2027-03-27T12:00:00Z", 2),
            ["2027-03-28T03:00:00+02:00 shifted", "2027-03-29T02:30:00+02:00"]
        );
        assert_eq!(
            due("30 2 * * *", "America/New_York", "2027-03-13T12:00:00Z", 2),
            ["2027-03-14T03:00:00-04:00 shifted", "2027-03-15T02:30:00-04:00"]
        );
        // Half an hour is skipped there.
        assert_eq!(
            due("15 2 * * *", "Australia/Lord_Howe", "2027-10-02T00:00:00Z", 2),
            ["2027-10-03T02:30:00+11:00 shifted", "2027-10-04T02:15:00+11:00"]
        );
        // The gap ends at midnight.
        assert_eq!(
            due("30 23 * * *", "America/Nuuk", "2027-03-27T12:00:00Z", 2),
            ["2027-03-28T00:00:00-01:00 shifted", "2027-03-28T23:30:00-01:00"]
        );
    }

    #[test]
    fn a_time_that_comes_twice_is_due_once() {
        assert_eq!(
            due("30 2 * * *", "Europe/Madrid", "2027-10-30T12:00:00Z", 2),
            ["2027-10-31T02:30:00+02:00", "2027-11-01T02:30:00+01:00"]
        );
        assert_eq!(
            due("30 1 * * *", "America/New_York", "2027-11-06T12:00:00Z", 2),
            ["2027-11-07T01:30:00-04:00", "2027-11-08T01:30:00-05:00"]
        );
        assert_eq!(
            due("45 1 * * *", "Australia/Lord_Howe", "2027-04-03T00:00:00Z", 2),
            ["2027-04-04T01:45:00+11:00", "2027-04-05T01:45:00+10:30"]
        );
        // Every half hour goes on through the repeated hour.
        assert_eq!(due("*/30 * * * *", "Europe/Madrid", "2027-10-30T23:45:00Z", 4).len(), 4);
    }

    #[test]
    fn the_last_time_is_found_in_a_gap_too() {
        let times = CronSchedule::new("30 2 * * *", "Europe/Madrid").unwrap();
        let ms = |text: &str| WallTime(text.parse::<Timestamp>().unwrap().as_millisecond().try_into().unwrap());
        let since = ms("2027-03-25T00:00:00Z");
        let until = ms("2027-03-28T05:00:00Z");
        assert_eq!(times.last_between(since, until), Some(ms("2027-03-28T01:00:00Z")));
        assert_eq!(times.last_between(since, ms("2027-03-28T00:59:59Z")), Some(ms("2027-03-27T01:30:00Z")));
        assert_eq!(times.last_between(until, ms("2027-03-28T06:00:00Z")), None);
    }

    #[test]
    fn a_misleading_step_is_refused_with_a_spelling_that_works() {
        for (cron, advice) in
            [("0 3 1-7 * */7", "SUN#1"), ("*/90 * * * *", "30 1-22/3 * * *"), ("5/15 * * * *", "write 5-59/15")]
        {
            assert!(CronSchedule::new_strict(cron, "").unwrap_err().to_string().contains(advice), "{cron}");
        }
        for cron in
            ["5-59/15 * * * *", "*/60 */24 */2 * *", "30 1-22/3 * * *", "0 0 1-31/2 * MON", "0 0 */2 * +MON", "@daily"]
        {
            CronSchedule::new_strict(cron, "").unwrap();
        }
        for cron in ["0 3 * * SUN#1", "0 3 1-7 * +SUN"] {
            let firsts = ["2027-01-03T03:00:00+00:00", "2027-02-07T03:00:00+00:00"];
            assert_eq!(due(cron, "", "2027-01-01T00:00:00Z", 2), firsts);
        }
        assert!(
            CronSchedule::new_strict(&format!("{}0 * * * *", "*,".repeat(200)), "")
                .unwrap_err()
                .to_string()
                .contains("256 bytes")
        );
        assert!(CronSchedule::new("*/90 * * * *", "").is_ok(), "a stored schedule keeps running");
    }

    #[test]
    fn the_wrong_part_is_named() {
        for (cron, expected) in [
            ("61 2 * * *", "cron: expected a minute from 0 to 59"),
            ("0 24 * * *", "cron: expected an hour from 0 to 23"),
            ("0 0 32 * *", "cron: expected a day from 1 to 31"),
            ("0 0 * JUX *", "cron: expected a month from 1 to 12"),
            ("0 0 * * 8", "cron: expected a weekday from 0 to 7"),
            ("0 0 * *", "cron: expected five parts"),
            ("0 0 0 * * *", "cron: expected five parts"),
            ("", "cron: expected five parts"),
        ] {
            let wrong = CronSchedule::new(cron, "").unwrap_err().to_string();
            assert!(wrong.starts_with(expected), "{cron}: {wrong}");
        }
        assert!(CronSchedule::new("@daily", "Europe/Madrid").is_ok());
        assert!(
            CronSchedule::new("0 0 * * *", "Europe/Madird").unwrap_err().to_string().starts_with("timezone: expected")
        );
    }
}
