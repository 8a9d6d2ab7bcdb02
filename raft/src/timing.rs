//! Timeouts that grow while answers come late: slow means slower, never stopped.
//!
//! A [`Timing`] and every timeout of a call suit a LAN with fast disks. Each node measures its **delay**: how long its disk takes for
//! a write, and how long the others take to confirm the leader or to vote. These calls wait as long as any delay may be, so a late
//! answer is measured and not lost. All other timeouts get a multiple of the delay on top ([`Timeouts`]).

use std::{collections::VecDeque, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

/// A longer delay makes no timeout longer.
pub(crate) const MAX_DELAY: Duration = Duration::from_secs(5);
/// Measurements within this time count as one, so that a busy moment does not push out all others.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
const SAMPLES: usize = 8;

/// Heartbeats and elections. The defaults suit a LAN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Time between two heartbeats of a leader.
    pub heartbeat: Duration,
    /// A follower stands for election after a random time between `election_min` and `election_max` without a
    /// heartbeat.
    pub election_min: Duration,
    /// See `election_min`.
    pub election_max: Duration,
    /// Time between two comparisons of the state's hash with the other members.
    pub compare: Duration,
}

impl Timing {
    /// The same for a node with this delay. A heartbeat leaves only when the one before it is answered, so the newest answer may be
    /// to one that is two delays old.
    pub(crate) fn delayed(self, delay: Duration) -> Self {
        Self { election_min: self.election_min + 2 * delay, election_max: self.election_max + 2 * delay, ..self }
    }

    /// How long a node may be silent before it counts as away: two election time-outs, so that one lost vote does not
    /// matter.
    #[must_use]
    pub fn silence_limit(&self) -> Duration {
        self.election_max * 2
    }

    /// How long a node may lack a leader or wait for its disk before it is not healthy. Longer than an election.
    pub(crate) fn outage_limit(&self) -> Duration {
        self.silence_limit() * 2 + self.confirm_interval()
    }

    /// Time between two read indexes that a node gets for no reader.
    pub(crate) fn confirm_interval(&self) -> Duration {
        self.heartbeat * 10
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(300),
            election_max: Duration::from_millis(600),
            compare: Duration::from_secs(5),
        }
    }
}

/// The newest measurements of one duration.
#[derive(Debug, Default)]
pub struct Samples(VecDeque<(Instant, Duration)>);

impl Samples {
    pub fn note(&mut self, took: Duration) {
        match self.0.back_mut() {
            Some((at, longest)) if at.elapsed() < SAMPLE_INTERVAL => *longest = took.max(*longest),
            _ => self.0.push_back((Instant::now(), took)),
        }
        if self.0.len() > SAMPLES {
            self.0.pop_front();
        }
    }

    /// What to expect next: the median, or the newest if that is longer. So a single stall is soon forgotten.
    fn expected(&self) -> Duration {
        self.0.back().map_or(Duration::ZERO, |(_, newest)| *newest).max(self.median())
    }

    fn median(&self) -> Duration {
        let mut all = [Duration::ZERO; SAMPLES];
        self.0.iter().zip(&mut all).for_each(|((_, took), slot)| *slot = *took);
        let all = &mut all[..self.0.len().max(1)];
        all.sort_unstable();
        all[(all.len() - 1) / 2]
    }

    /// What it has taken at least, several times in a row.
    #[must_use]
    pub fn lasting(&self) -> Duration {
        let newest = self.0.iter().rev().map(|(_, took)| *took).chain(std::iter::repeat(Duration::ZERO));
        newest.take(SAMPLES / 2).min().unwrap_or_default()
    }
}

/// The writes to the log, which end in the order in which they begin.
#[derive(Debug, Default)]
pub(crate) struct Writes {
    under_way: VecDeque<Instant>,
    pub(crate) times: Samples,
}

impl Writes {
    pub(crate) fn begin(&mut self) {
        self.under_way.push_back(Instant::now());
    }

    pub(crate) fn end(&mut self) {
        self.under_way.pop_front().into_iter().for_each(|begun| self.times.note(begun.elapsed()));
    }

    /// For how long the oldest write has waited for the disk, if any does.
    pub(crate) fn waiting(&self) -> Option<Duration> {
        self.under_way.front().map(Instant::elapsed)
    }
}

/// The timeouts of one node. Clones share their measurements.
#[derive(Clone)]
pub(crate) struct Timeouts {
    usual: Timing,
    answers: Arc<Mutex<Samples>>,
    pub(crate) writes: Arc<Mutex<Writes>>,
}

impl Timeouts {
    pub(crate) fn new(usual: Timing, writes: Arc<Mutex<Writes>>) -> Self {
        Self { usual, answers: Arc::default(), writes }
    }

    /// Measures a call that may take as long as [`Timeouts::longest`], if it succeeds.
    pub(crate) async fn measure<T, E>(&self, call: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let begun = Instant::now();
        call.await.inspect(|_| self.answers.lock().note(begun.elapsed()))
    }

    pub(crate) fn delay(&self) -> Duration {
        if hodei_state::armed!("bug::timeouts-fixed") {
            return Duration::ZERO;
        }
        let answer = self.answers.lock().expected();
        answer.max(self.writes.lock().times.expected()).min(MAX_DELAY)
    }

    /// Whether only the newest answer was late.
    pub(crate) fn rests_on_one_answer(&self) -> bool {
        let answers = self.answers.lock();
        answers.expected() > answers.median() + self.usual.heartbeat
    }

    pub(crate) fn timing(&self) -> Timing {
        self.usual.delayed(self.delay())
    }

    /// What a timeout gets on top: enough to connect, or for a command to be forwarded, wait for its turn and commit.
    pub(crate) fn slack(&self) -> Duration {
        3 * self.delay()
    }

    pub(crate) fn longest(&self) -> Duration {
        self.usual.delayed(MAX_DELAY).election_max
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeouts_follow_a_lasting_delay_up_to_a_cap_and_forget_a_stall() {
        let timeouts = Timeouts::new(Timing::default(), Arc::default());
        let after = async |answers: &[u64]| {
            for ms in answers {
                sleep(SAMPLE_INTERVAL).await;
                timeouts.measure(sleep(Duration::from_millis(*ms)).map(Ok::<_, ()>)).await.unwrap();
            }
            timeouts.delay().as_millis()
        };
        assert_eq!(timeouts.timing(), Timing::default());
        assert_eq!((after(&[1, 1, 3_000]).await, timeouts.rests_on_one_answer()), (3_000, true));
        assert_eq!((after(&[1]).await, timeouts.rests_on_one_answer()), (1, false));
        assert_eq!([after(&[600; 6]).await, after(&[1]).await, after(&[1; 4]).await], [600, 600, 1]);
        assert_eq!(after(&[60_000]).await, MAX_DELAY.as_millis());
        assert_eq!(timeouts.answers.lock().lasting(), Duration::from_millis(1));
    }
}
