//! Limits the CPU time that the leader spends on scheduling rounds that produce few commands.
//!
//! A round visits every worker, whether it assigns one job or a thousand, and each heartbeat and each log entry
//! triggers another round. So on a large fleet the leader pauses between rounds, and each round gets more jobs. A small
//! cluster, or a single job on an idle fleet, stays within the budget and never waits.
//!
//! A round is charged its thread's CPU time, so time spent waiting for a core does not lengthen the pause.

use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// Scheduling rounds may use `1 / DUTY_CYCLE` of one core, plus [`TIME_PER_COMMAND`] for each command.
const DUTY_CYCLE: u32 = 10;
/// The CPU time that a round gets for free for each command that it proposes.
const TIME_PER_COMMAND: Duration = Duration::from_micros(10);
/// Unused budget accumulates for at most this long.
const BURST_WINDOW: Duration = Duration::from_millis(200);
/// Bounds how long a pause delays assignments and lease expiry.
const MAX_PAUSE: Duration = Duration::from_millis(250);
/// While memory is critically short, the leader pauses this long for each command of a round. A round assigns at most
/// about a thousand jobs, which gives a pause of about a second.
const LOW_MEMORY_PAUSE_PER_COMMAND: Duration = Duration::from_millis(1);
const MAX_LOW_MEMORY_PAUSE: Duration = Duration::from_secs(1);

/// The budget of the rounds of one term.
#[derive(Debug, Default)]
pub struct Pace {
    /// When enough budget will have accrued to pay for the rounds so far. A time in the past means unused budget.
    next_round_at: Option<Instant>,
}

/// The thread's CPU time at the start of a round. Do not await during a round: the task may change threads.
#[derive(Clone, Copy, Debug)]
pub struct Round(Duration);

impl Pace {
    pub fn begin(&self) -> Round {
        Round(thread_time())
    }

    /// Charges a finished round that has produced this many commands.
    pub fn end(&mut self, Round(began): Round, commands: usize) {
        self.charge(thread_time().saturating_sub(began), commands, Instant::now());
    }

    /// Delays the next round in proportion to `commands`, while memory is short. That gives retention, snapshots and
    /// the storage engine time to keep up with the jobs that start and end.
    pub fn pause_for_memory(&mut self, commands: usize) {
        let pause = LOW_MEMORY_PAUSE_PER_COMMAND.saturating_mul(u32::try_from(commands).unwrap_or(u32::MAX));
        self.next_round_at = self.next_round_at.max(Some(Instant::now() + pause.min(MAX_LOW_MEMORY_PAUSE)));
    }

    /// When the next round may begin; `None`: now.
    pub fn paused_until(&self) -> Option<Instant> {
        self.next_round_at.filter(|at| *at > Instant::now())
    }

    fn charge(&mut self, cost: Duration, commands: usize, now: Instant) {
        let earned = TIME_PER_COMMAND.saturating_mul(u32::try_from(commands).unwrap_or(u32::MAX));
        let earliest = now.checked_sub(BURST_WINDOW).unwrap_or(now);
        let from = self.next_round_at.map_or(earliest, |at| at.max(earliest));
        self.next_round_at = Some((from + cost.saturating_sub(earned) * DUTY_CYCLE).min(now + MAX_PAUSE));
    }
}

fn thread_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or_default(Duration::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many rounds of this cost run in ten seconds, if one is wanted `gap` after the last one. Also the longest rest.
    fn rounds(cost_us: u64, commands: usize, gap_us: u64) -> (u32, Duration) {
        let cost = Duration::from_micros(cost_us);
        let gap = Duration::from_micros(gap_us);
        let mut pace = Pace::default();
        let mut now = Instant::now();
        let mut rounds = 0;
        let mut longest = Duration::ZERO;
        let end = now + Duration::from_secs(10);
        while now < end {
            now += cost;
            pace.charge(cost, commands, now);
            let pause = pace.next_round_at.unwrap().saturating_duration_since(now);
            (now, rounds, longest) = (now + pause.max(gap), rounds + 1, longest.max(pause));
        }
        (rounds, longest)
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_spares_memory_starts_a_thousand_jobs_a_second() {
        for (commands, ms) in [(0, None), (200, Some(200)), (5_000, Some(1_000))] {
            let mut pace = Pace::default();
            pace.pause_for_memory(commands);
            assert_eq!(pace.paused_until().map(|at| (at - Instant::now()).as_millis()), ms);
        }
    }

    #[test]
    fn only_many_costly_rounds_that_decide_little_are_slowed_down() {
        assert_eq!(rounds(40, 0, 1_000).1, Duration::ZERO, "a small cluster");
        assert_eq!(rounds(8_000, 1, 100_000).1, Duration::ZERO, "single jobs on a large fleet");
        assert_eq!(rounds(8_000, 1_000, 0).1, Duration::ZERO, "full rounds");
        assert!((200..=210).contains(&rounds(5_000, 0, 0).0), "a tenth of the time");
        assert_eq!(rounds(1_000_000, 0, 0).1, MAX_PAUSE);
    }
}
