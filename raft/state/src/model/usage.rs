//! Usage: what attempts have requested, times how long they ran, summed for each day and [`Account`].
//!
//! An attempt counts from the start of its process to its end, however it ends. Durations come from the stamps of the log, and days
//! from the majority's wall clock, in UTC ([`UsageClock`]). `state/usage.rs` keeps the sums.

use std::{iter::successors, ops::Range};

use serde::{Deserialize, Serialize};

use super::{
    ids::{Caller, Millis, WallTime},
    limit::Measure,
    registry::Capacity,
};
use crate::format::more::{More, RowMore, row_fields};

/// From this feature level on, usage is counted.
pub const USAGE_LEVEL: u32 = 5;
pub const DAY_MS: u64 = 86_400_000;
/// How many days with usage are kept. They are counted and not dated, so a clock that jumps ahead deletes no history.
pub const MAX_DAYS: usize = 400;
/// How many rows a user has for one day before further queues count as [`OTHER_QUEUES`]. Users can invent queues, but no teams or pools.
pub const MAX_ROWS_PER_USER: usize = 32;
/// No queue has this name.
pub const OTHER_QUEUES: &str = "(other)";
/// While attempts are live, the leader writes to the log at least this often.
pub const TICK_INTERVAL_MS: u64 = 30_000;
/// So a longer gap between two stamps is an outage, a restore or a jump of the clocks. It counts only for attempts that
/// turn out to have run through it.
pub(crate) const MAX_GAP_MS: u64 = 4 * TICK_INTERVAL_MS;
/// A smaller difference between two readings of the wall clock is their delay.
const CLOCK_TOLERANCE_MS: u64 = 1_000;

/// How many [`Period`]s the clock keeps. The end of an attempt corrects no earlier time.
const MAX_PERIODS: usize = 64;

/// Days since the Unix epoch.
pub type Day = u32;

#[must_use]
pub fn day_of(at: WallTime) -> Day {
    Day::try_from(at.0 / DAY_MS).unwrap_or(Day::MAX)
}

#[must_use]
pub fn start_of(day: Day) -> WallTime {
    WallTime(u64::from(day) * DAY_MS)
}

/// Whom an attempt counts for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Account {
    pub owner: Caller,
    /// The team that its job is charged to.
    pub team: Option<String>,
    pub queue: String,
    /// The pool that has created its worker.
    pub pool: Option<String>,
}

/// What has a meter, and a row for each day. Jobs that share nothing with their team count apart, because it must not see their queues.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Subaccount {
    pub(crate) account: Account,
    pub(crate) is_only_charged: bool,
}

/// An amount of each [`Measure`], times milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amounts([u128; 4]);

impl Amounts {
    /// What an attempt counts in one millisecond.
    pub(crate) fn rate(needed: &Capacity) -> Self {
        Self(Measure::ALL.map(|measure| measure.of(needed).into()))
    }

    #[must_use]
    pub fn of(&self, measure: Measure) -> u128 {
        self.0[measure as usize]
    }

    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self(Measure::ALL.map(|it| self.of(it).saturating_add(other.of(it))))
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        Self(Measure::ALL.map(|it| self.of(it).saturating_sub(other.of(it))))
    }

    pub(crate) fn times(self, ms: u64) -> Self {
        Self(self.0.map(|amount| amount.saturating_mul(ms.into())))
    }
}

/// What an account has used on one day.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DailyUsage {
    pub account: Account,
    pub used: Amounts,
    pub more: RowMore<Self>,
}

row_fields!(DailyUsage {
    /// The jobs have shared nothing with the account's team.
    1, level 6, pub(crate) ONLY_CHARGED: ();
});

/// Relates the stamps to days. The leader corrects it by [`crate::command::Command::ReachTime`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageClock {
    /// Nothing is known of earlier usage.
    pub since: WallTime,
    /// The rows have the time of running attempts up to this stamp. All later time belongs to `day`.
    pub(crate) settled: Millis,
    pub(crate) day: Day,
    /// The periods before the present one in which attempts that are still live may have run, oldest first.
    pub(crate) past: Vec<Period>,
    pub(crate) present: Period,
    pub(crate) more: More,
}

/// The stamps between two gaps or corrections of the clock, or those of a gap. It lasts until the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Period {
    pub(crate) from: Millis,
    /// How far the stamps are ahead of the wall clock.
    pub(crate) ahead_ms: i64,
    /// The meters have stood still.
    pub(crate) is_gap: bool,
}

impl Period {
    /// Whether it is a gap that an attempt with this lease can have survived. In a longer one, the clocks have jumped.
    pub(crate) fn is_outage(self, until: Millis, lease_ms: u64) -> bool {
        self.is_gap && until <= self.from.plus(lease_ms).plus(TICK_INTERVAL_MS)
    }

    fn wall_time(self, stamp: Millis) -> WallTime {
        WallTime(stamp.0.saturating_sub_signed(self.ahead_ms))
    }

    /// The milliseconds that some of its stamps have on each day.
    fn days(self, stamps: Range<Millis>) -> impl Iterator<Item = (Day, u64)> {
        let first = self.wall_time(stamps.start);
        let end = self.wall_time(stamps.end);
        let midnight = |at: WallTime| start_of(day_of(at)).plus(DAY_MS);
        let starts = successors(Some(first), move |at| Some(midnight(*at))).take_while(move |at| *at < end);
        starts.take(MAX_DAYS).map(move |at| (day_of(at), midnight(at).min(end).0.saturating_sub(at.0)))
    }
}

impl UsageClock {
    pub(crate) fn wall_time(&self, stamp: Millis) -> WallTime {
        self.present.wall_time(stamp)
    }

    pub(crate) fn stamp(&self, at: WallTime) -> Millis {
        Millis(at.0.saturating_add_signed(self.present.ahead_ms))
    }

    pub(crate) fn begin(&mut self, period: Period) {
        self.past.push(std::mem::replace(&mut self.present, period));
        self.past.drain(..self.past.len().saturating_sub(MAX_PERIODS));
    }

    /// The milliseconds that these stamps have on each known day, in the periods that are wanted. `is_wanted` also gets the period's end.
    pub(crate) fn days(&self, stamps: Range<Millis>, is_wanted: impl Fn(Period, Millis) -> bool) -> Vec<(Day, u64)> {
        let all = [&self.present].into_iter().chain(self.past.iter().rev());
        all.scan(Millis(u64::MAX), |until, period| Some((*period, std::mem::replace(until, period.from))))
            .take_while(|(_, until)| *until > stamps.start)
            .filter(|(period, until)| is_wanted(*period, *until))
            .flat_map(|(period, until)| period.days(stamps.start.max(period.from)..stamps.end.min(until)))
            .filter(|(day, _)| *day >= day_of(self.since))
            .collect()
    }

    /// Whether it shows this time at this stamp.
    #[must_use]
    pub fn is_right(&self, stamp: Millis, now: WallTime) -> bool {
        self.wall_time(stamp).0.abs_diff(now.0) <= CLOCK_TOLERANCE_MS
    }
}
