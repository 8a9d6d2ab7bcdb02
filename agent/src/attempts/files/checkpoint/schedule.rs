//! Decides when a running job's new content is taken as a checkpoint. This module only has rules; callers pass in the
//! [`Activity`] and the time.
//!
//! A checkpoint is due one interval after the last. It then waits for a good instant, and lowers its [`Demand`] as time
//! passes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::activity::Activity;
use crate::host::clock::BootTime;

/// A pause of this length shows that a save of several files is over.
pub const QUIET_PERIOD: Duration = Duration::from_secs(5);
/// How long a due checkpoint waits for quiet, unless the interval is shorter.
pub const MAX_QUIET_WAIT: Duration = Duration::from_secs(60);
const MAX_UNFINISHED_WAIT: Duration = Duration::from_secs(600);
/// The longest delay after a failed save.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// What must hold at the instant of a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Demand {
    /// No file is unfinished, and the [`QUIET_PERIOD`] has passed.
    Quiet,
    /// No file is unfinished.
    Finished,
    Nothing,
}

pub struct Schedule {
    interval: Duration,
    due_at: BootTime,
    /// Whether the last checkpoint was taken without quiet. It may have half a save, so a quiet one may follow early.
    may_improve: bool,
    wait: Option<Wait>,
}

/// The wait of a due checkpoint.
struct Wait {
    since: BootTime,
    checked_at: BootTime,
    /// How long it has waited for quiet. Time with unfinished files does not count, because a long save is no noise.
    for_quiet: Duration,
}

impl Schedule {
    pub fn new(interval: Duration) -> Self {
        Self { interval, due_at: BootTime::default(), may_improve: false, wait: None }
    }

    /// The demand with which to take a checkpoint now, if any. Call this after each inspection that finds new content.
    pub fn demand(&mut self, activity: &Activity, now: BootTime) -> Option<Demand> {
        if now < self.due_at {
            return (self.may_improve && is_quiet(activity, now)).then_some(Demand::Quiet);
        }

        let is_finished = activity.unfinished().is_none();
        let wait = self.wait.get_or_insert(Wait { since: now, checked_at: now, for_quiet: Duration::ZERO });
        if is_finished {
            wait.for_quiet += now.duration_since(wait.checked_at);
        }
        wait.checked_at = now;

        if now >= wait.since.plus(MAX_UNFINISHED_WAIT) {
            Some(Demand::Nothing)
        } else if is_finished && wait.for_quiet >= self.interval.min(MAX_QUIET_WAIT) {
            Some(Demand::Finished)
        } else {
            is_quiet(activity, now).then_some(Demand::Quiet)
        }
    }

    /// Whether a due checkpoint waits for its instant.
    pub fn is_waiting(&self) -> bool {
        self.wait.is_some()
    }

    /// The directories have no new content, so nothing waits.
    pub fn nothing_is_new(&mut self) {
        self.wait = None;
    }

    pub fn taken(&mut self, at: BootTime, was_quiet: bool) {
        self.due_at = at.plus(self.interval);
        self.may_improve = !was_quiet;
        self.wait = None;
    }

    pub fn failed(&mut self, now: BootTime) {
        self.due_at = now.plus(self.interval.min(RETRY_DELAY));
        self.may_improve = false;
        self.wait = None;
    }
}

/// Whether the job meets [`Demand::Quiet`].
pub fn is_quiet(activity: &Activity, now: BootTime) -> bool {
    activity.unfinished().is_none() && activity.quiet_for(now) >= QUIET_PERIOD
}

#[cfg(test)]
mod tests {
    use super::{
        super::activity::{
            Entry,
            tests::{at, closed, open},
        },
        *,
    };

    /// Inspects each second from `start` on. Returns the second and the demand of the first checkpoint.
    fn first_checkpoint(schedule: &mut Schedule, start: u64, entry_at: impl Fn(u64) -> Entry) -> (u64, Demand) {
        let mut activity = Activity::default();
        let inspect = |second| {
            activity.observe([("a".to_owned(), entry_at(second))], at(second));
            Some((second, schedule.demand(&activity, at(second))?))
        };
        (start..1_000).find_map(inspect).unwrap()
    }

    fn every(seconds: u64) -> Schedule {
        Schedule::new(Duration::from_secs(seconds))
    }

    fn replaced(second: u64) -> Entry {
        Entry { inode: second + 1, ..closed(1, 0) }
    }

    #[test]
    fn a_checkpoint_waits_for_five_quiet_seconds_but_at_most_an_interval_or_a_minute() {
        assert_eq!(first_checkpoint(&mut every(600), 0, |second| replaced(second.min(8))), (13, Demand::Quiet));
        assert_eq!(first_checkpoint(&mut every(600), 0, replaced), (60, Demand::Finished));
        assert_eq!(first_checkpoint(&mut every(10), 0, replaced), (10, Demand::Finished));
    }

    #[test]
    fn a_checkpoint_waits_for_unfinished_files_but_at_most_ten_minutes() {
        assert_eq!(first_checkpoint(&mut every(600), 0, |_| open(1, 0)), (30, Demand::Quiet));

        let always_new = |second| Entry { is_open: true, ..replaced(second) };
        assert_eq!(first_checkpoint(&mut every(10), 0, always_new), (600, Demand::Nothing));
    }

    #[test]
    fn a_long_save_of_many_files_is_not_cut_in_a_gap() {
        let shards =
            |second: u64| Entry { is_open: second < 200 && second % 10 != 9, ..replaced(second.min(199) / 10) };
        assert_eq!(first_checkpoint(&mut every(600), 0, shards), (204, Demand::Quiet));
    }

    #[test]
    fn only_a_quiet_checkpoint_that_improves_on_the_last_comes_before_the_interval() {
        for (was_quiet, noisy_until, expected) in [(true, 0, 600), (false, 20, 25), (false, 999, 660)] {
            let mut schedule = every(600);
            schedule.taken(at(0), was_quiet);
            assert_eq!(first_checkpoint(&mut schedule, 1, |second| replaced(second.min(noisy_until))).0, expected);
        }
    }
}
