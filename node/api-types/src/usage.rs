//! Builds usage reports from the daily totals.

use std::collections::BTreeMap;

use hodei_proto::v1;
use hodei_state::{
    State,
    ids::WallTime,
    limit::Measure,
    team::Viewer,
    usage::{Charge, DailyUsage, Day, USAGE_LEVEL, day_of, start_of},
};
use jiff::civil::Date;
use tonic::Status;

use crate::{
    convert::to_proto::wall_ms,
    error,
    jobfile::{Instant, units},
    price, text,
};

/// The maximum number of rows in a report, so that it fits into a gRPC message.
const MAX_ROWS: usize = 25_000;
/// By default, a report begins this many days before its last day.
const DEFAULT_DAYS: Day = 30;
const EXPECTED_TIME: &str = "a time ago such as 30d, a month such as 2026-11, or a day such as 2026-11-30";

/// Reports the usage up to `now`. The caller fills in the response's `position`.
///
/// # Errors
/// Bad input, too many rows, or the cluster does not count usage yet.
pub fn report(
    state: &State,
    viewer: Viewer,
    request: &v1::GetUsageRequest,
    now: WallTime,
) -> Result<v1::GetUsageResponse, Status> {
    let or_default = |given: &str, default| text::text(given).unwrap_or_else(|| String::from(default));
    // Determine the first and the last day. By default, the report ends "0s" ago, which is today.
    let (_, last) = parse_day_bounds(&or_default(&request.until, "0s"), now)
        .ok_or_else(|| error::invalid("until", EXPECTED_TIME))?;
    let first = match request.since.as_str() {
        "" => last.min(day_of(now)).saturating_sub(DEFAULT_DAYS),
        since => {
            let (first, _) = parse_day_bounds(since, now).ok_or_else(|| error::invalid("since", EXPECTED_TIME))?;
            first
        }
    };
    if first > last {
        return Err(error::invalid("since", format!("a time before the end of {}", day_text(last))));
    }

    // Choose the name by which rows are grouped.
    let by = or_default(&request.by, "user");
    let group_name: &dyn Fn(&DailyUsage, Day) -> String = match by.as_str() {
        "user" => &|row, _| state.display_name(row.account.owner),
        "team" => &|row, _| row.account.team.clone().unwrap_or_default(),
        "queue" => &|row, day| state.visible_queue(viewer, row, day).to_owned(),
        "pool" => &|row, _| row.account.pool.clone().unwrap_or_default(),
        _ => return Err(error::invalid("by", "user, team, queue or pool")),
    };

    let ledger = state.ledger(now).ok_or_else(|| {
        error::failed_precondition(format!(
            "usage is not counted yet: that needs feature level {USAGE_LEVEL}, and the cluster is at level {} until its upgrade is \
             finalized (`hodei-node cluster upgrade finalize`)",
            state.feature_level()
        ))
    })?;

    // Sum the rows by group, and also by day if the request is for daily rows.
    let mut sums = BTreeMap::<_, Charge>::new();
    for (day, usage) in ledger.rows(first..=last) {
        let group = (request.daily.then_some(day), group_name(usage, day));
        let sum = sums.entry(group).or_default();
        *sum = sum.plus(usage.charge());
        if sums.len() > MAX_ROWS {
            return Err(error::invalid("since", "fewer days, because an answer has at most 25,000 rows"));
        }
    }

    let mut rows: Vec<_> = sums.into_iter().map(|((day, name), used)| row(day, name, &used)).collect();
    if !request.daily {
        rows.sort_by(|a, b| b.gpu_hours.total_cmp(&a.gpu_hours).then(b.core_hours.total_cmp(&a.core_hours)));
    }

    // Tell the client if counting began only after the start of the first day.
    let counted_since_ms = wall_ms(Some(ledger.clock.since).filter(|since| *since > start_of(first)));
    Ok(v1::GetUsageResponse {
        rows,
        by,
        first_day: day_text(first),
        last_day: day_text(last),
        counted_since_ms,
        position: None,
    })
}

fn row(day: Option<Day>, name: String, used: &Charge) -> v1::UsageRow {
    // Convert milliseconds to hours with six decimal places: round to millionths of an hour, which are 3.6 ms each.
    let hours = |measure, unit: f64| (used.amounts.of(measure) as f64 / unit / 3.6).round() / 1e6;
    v1::UsageRow {
        day: day.map_or_default(day_text),
        name,
        core_hours: hours(Measure::Cpu, 1_000.0),
        gpu_hours: hours(Measure::Gpus, 1.0),
        memory_gib_hours: hours(Measure::Memory, 1_024.0),
        job_hours: hours(Measure::Jobs, 1.0),
        cost: price::cost(used.cost),
    }
}

/// Parses a bound of a report. Returns the day that it means as `since`, and the day that it means as `until`. For a
/// month, these are its first and its last day.
fn parse_day_bounds(text: &str, now: WallTime) -> Option<(Day, Day)> {
    if let Ok(ago) = units::duration_ms(text) {
        let day = day_of(WallTime(now.0.saturating_sub(ago)));
        return Some((day, day));
    }

    let day = |ms: i64| day_of(WallTime(ms.try_into().unwrap_or(0)));
    if let Ok(Instant(at)) = text.parse() {
        return Some((day(at), day(at - 1)));
    }

    // A month (`2026-11`) or a day (`2026-11-30`).
    let (first, last): (Date, Date) = match text.len() {
        7 => format!("{text}-01").parse().map(|first: Date| (first, first.last_of_month())).ok()?,
        10 => text.parse().map(|date| (date, date)).ok()?,
        _ => return None,
    };
    let day = |date: Date| day(date.duration_since(Date::constant(1970, 1, 1)).as_secs() * 1_000);
    Some((day(first), day(last)))
}

fn day_text(day: Day) -> String {
    // Add a millisecond, because `text::time` treats 0 as unset.
    let time = text::time(wall_ms(start_of(day).plus(1))).unwrap_or_default();
    time.split('T').next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_whole_days() {
        let now = WallTime(u64::try_from("2026-12-29T17:00:00Z".parse::<Instant>().unwrap().0).unwrap());
        let range =
            |text| parse_day_bounds(text, now).map(|(first, last)| format!("{} {}", day_text(first), day_text(last)));
        assert_eq!(range("30d").unwrap(), "2026-11-29 2026-11-29");
        assert_eq!(range("2028-02").unwrap(), "2028-02-01 2028-02-29");
        assert_eq!(range("2026-11-30").unwrap(), "2026-11-30 2026-11-30");
        assert_eq!(range("2026-12-01T01:00:00+01:00").unwrap(), "2026-12-01 2026-11-30");
        assert_eq!(range("99999d").unwrap(), "1970-01-01 1970-01-01");
        assert_eq!(["30", "2026-13", "2026-11-31", "last month", "-1d"].map(range), [const { None }; 5]);
    }
}
