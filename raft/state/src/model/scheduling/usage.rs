//! Usage: the requested resources of attempts multiplied by their run time, summed for each day and [`Account`].
//!
//! An attempt counts from the start of its process to its end, however it ends. Durations come from the stamps of the
//! log, and days from the majority's wall clock, in UTC ([`UsageClock`]). `state/scheduling/usage.rs` keeps the sums.

use std::{iter::successors, ops::Range};

use serde::{Deserialize, Serialize};

use crate::{
    format::extensions::{Extensions, RowExtensions, row_fields},
    model::{
        gpu_fraction::HUNDREDTHS_PER_GPU,
        ids::{Caller, Millis, WallTime},
        limit::Measure,
        registry::Capacity,
    },
};

/// From this feature level on, usage is counted.
pub const USAGE_LEVEL: u32 = 5;
pub const DAY_MS: u64 = 86_400_000;
/// How many days with usage are kept. Days expire by count and not by age, so a clock that jumps ahead deletes nothing.
pub const MAX_DAYS: usize = 400;
/// Maximum number of rows per user and day. Further queues are summed as [`OTHER_QUEUES`]. Only queues need a bound,
/// because users can create any number of them, unlike teams and pools.
pub const MAX_ROWS_PER_USER: usize = 32;
/// The placeholder for queues that are not shown separately. It is not a valid queue name.
pub const OTHER_QUEUES: &str = "(other)";
/// While attempts are live, the leader writes to the log at least this often, so that an outage shows as a gap between
/// stamps.
pub const TICK_INTERVAL_MS: u64 = 30_000;
/// A longer gap between two stamps means an outage, a restore or a clock jump. Such a gap is charged only to attempts
/// that turn out to have run through it.
pub(crate) const MAX_GAP_MS: u64 = 4 * TICK_INTERVAL_MS;
/// The usage clock is not corrected if it is this close to the wall clock, because readings arrive with a delay.
const CLOCK_TOLERANCE_MS: u64 = 1_000;

/// How many past [`Period`]s the clock keeps. Usage in older periods is not corrected when an attempt ends.
const MAX_PERIODS: usize = 64;

/// Days since the Unix epoch.
pub type Day = u32;

pub fn day_of(at: WallTime) -> Day {
    Day::try_from(at.0 / DAY_MS).unwrap_or(Day::MAX)
}

pub fn start_of(day: Day) -> WallTime {
    WallTime(u64::from(day) * DAY_MS)
}

/// The owner, team, queue and pool that an attempt is charged to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Account {
    pub owner: Caller,
    /// The team that the job is charged to.
    pub team: Option<String>,
    pub queue: String,
    /// The pool of the attempt's worker.
    pub pool: Option<String>,
}

/// The key under which usage is summed: an account, split by whether its team may read the jobs. The split lets reports
/// hide the queue names of jobs that a team pays for but may not read.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Subaccount {
    pub(crate) account: Account,
    pub(crate) is_only_charged: bool,
}

/// Resource usage over time, such as GPU-milliseconds: one value for each [`Measure`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amounts([u128; 4]);

impl Amounts {
    /// The usage of an attempt per millisecond.
    pub fn rate(needed: &Capacity) -> Self {
        Self(Measure::ALL.map(|measure| measure.of(needed).into()))
    }

    pub fn of(&self, measure: Measure) -> u128 {
        self.0[measure as usize]
    }

    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self(Measure::ALL.map(|measure| self.of(measure).saturating_add(other.of(measure))))
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        Self(Measure::ALL.map(|measure| self.of(measure).saturating_sub(other.of(measure))))
    }

    pub fn times(self, ms: u64) -> Self {
        Self(self.0.map(|amount| amount.saturating_mul(ms.into())))
    }
}

/// All that an account is charged. [`Amounts`] has a released format, so a row stores the rest in extension fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Charge {
    pub amounts: Amounts,
    /// A [`crate::price::Price`] times milliseconds.
    pub cost: u128,
}

impl Charge {
    /// The rate of a meter. Unlike rows, meters count GPUs in hundredths.
    pub(crate) fn metered(held: &Capacity, gpu_hundredths: u32, cost: u128) -> Self {
        Self { amounts: Amounts::rate(&Capacity { gpu: gpu_hundredths, ..*held }), cost }
    }

    /// Converts what a meter has counted. This loses less than a GPU-millisecond, and nothing of whole GPUs.
    pub(crate) fn in_row_units(mut self) -> Self {
        self.amounts.0[Measure::Gpus as usize] /= u128::from(HUNDREDTHS_PER_GPU);
        self
    }

    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self { amounts: self.amounts.plus(other.amounts), cost: self.cost.saturating_add(other.cost) }
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        Self { amounts: self.amounts.minus(other.amounts), cost: self.cost.saturating_sub(other.cost) }
    }

    pub(crate) fn times(self, ms: u64) -> Self {
        Self { amounts: self.amounts.times(ms), cost: self.cost.saturating_mul(ms.into()) }
    }
}

/// The usage of an account on one day.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DailyUsage {
    pub account: Account,
    pub used: Amounts,
    pub extensions: RowExtensions<Self>,
}

row_fields!(DailyUsage {
    /// The account's team pays for these jobs, but may not read them.
    1, level 6, pub(crate) ONLY_CHARGED: ();
    /// [`Charge::cost`], unless it is 0.
    2, level 7, pub(crate) COST: u128 => cost;
});

impl DailyUsage {
    pub fn charge(&self) -> Charge {
        Charge { amounts: self.used, cost: self.cost().unwrap_or_default() }
    }
}

/// Maps stamps to wall-clock days. The leader corrects it with [`crate::command::Command::ReachTime`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageClock {
    /// The start of the recorded history.
    pub since: WallTime,
    /// The usage of running attempts up to this stamp has been written to the rows. All later usage belongs to `day`.
    pub(crate) settled: Millis,
    pub(crate) day: Day,
    /// Earlier periods, oldest first. They are kept because attempts that are still live may have run in them.
    pub(crate) past: Vec<Period>,
    pub(crate) current: Period,
    pub(crate) extensions: Extensions,
}

/// A range of stamps with a constant offset from the wall clock. It lasts until the next period begins. Each clock
/// correction begins a new period, and each gap in the stamps is a period of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Period {
    pub(crate) from: Millis,
    /// How far the stamps are ahead of the wall clock.
    pub(crate) ahead_ms: i64,
    /// Whether the log had no entries during this period, as in an outage. Usage does not accumulate during such a gap.
    pub(crate) is_gap: bool,
}

impl Period {
    /// Whether this period, which ends at `until`, is a gap in the log that is short enough for an attempt to have run
    /// through it on a lease of `lease_ms`. If an attempt is still live after a longer gap, that gap was a clock jump
    /// and not real time.
    pub(crate) fn is_outage(self, until: Millis, lease_ms: u64) -> bool {
        self.is_gap && until <= self.from.plus(lease_ms).plus(TICK_INTERVAL_MS)
    }

    fn wall_time(self, stamp: Millis) -> WallTime {
        WallTime(stamp.0.saturating_sub_signed(self.ahead_ms))
    }

    /// Splits a range of this period's stamps into days, and returns the milliseconds on each day.
    fn days(self, stamps: Range<Millis>) -> impl Iterator<Item = (Day, u64)> {
        let first = self.wall_time(stamps.start);
        let end = self.wall_time(stamps.end);

        let midnight = |at: WallTime| start_of(day_of(at)).plus(DAY_MS);
        let starts = successors(Some(first), move |at| Some(midnight(*at))).take_while(move |at| *at < end);
        starts.take(MAX_DAYS).map(move |at| (day_of(at), midnight(at).min(end).0.saturating_sub(at.0)))
    }
}

impl UsageClock {
    pub fn wall_time(&self, stamp: Millis) -> WallTime {
        self.current.wall_time(stamp)
    }

    pub(crate) fn stamp(&self, at: WallTime) -> Millis {
        Millis(at.0.saturating_add_signed(self.current.ahead_ms))
    }

    pub(crate) fn begin(&mut self, period: Period) {
        self.past.push(std::mem::replace(&mut self.current, period));
        self.past.drain(..self.past.len().saturating_sub(MAX_PERIODS));
    }

    /// Splits a range of stamps into days, and returns the milliseconds on each recorded day. Counts only the periods
    /// that `include` accepts. `include` is called with a period and its end.
    pub(crate) fn days(&self, stamps: Range<Millis>, include: impl Fn(Period, Millis) -> bool) -> Vec<(Day, u64)> {
        let newest_first = [&self.current].into_iter().chain(self.past.iter().rev());
        let with_ends =
            newest_first.scan(Millis(u64::MAX), |until, period| Some((*period, std::mem::replace(until, period.from))));

        with_ends
            .take_while(|(_, until)| *until > stamps.start)
            .filter(|(period, until)| include(*period, *until))
            .flat_map(|(period, until)| period.days(stamps.start.max(period.from)..stamps.end.min(until)))
            .filter(|(day, _)| *day >= day_of(self.since))
            .collect()
    }

    /// Whether the clock maps `stamp` to `now`, within the tolerance.
    pub fn is_accurate(&self, stamp: Millis, now: WallTime) -> bool {
        self.wall_time(stamp).0.abs_diff(now.0) <= CLOCK_TOLERANCE_MS
    }
}
