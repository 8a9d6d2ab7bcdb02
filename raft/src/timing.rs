//! Adaptive timeouts. A slow disk or network slows the cluster down, but does not stop it.
//!
//! The default [`Timing`] and all RPC timeouts suit a LAN with fast disks. Each node measures its **delay**: how long
//! its disk takes for a write, and how long its peers take to confirm the leader or to vote. The measured RPCs use the
//! longest possible timeout, so that a slow response becomes a sample instead of a failure. All other timeouts are
//! extended by a multiple of the delay ([`Timeouts`]).
//!
//! Other crates get such a timeout from `Handle::deadline`.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

/// The cap on the measured disk and RPC latency. Timeouts grow with that latency, so this bounds them too.
pub(crate) const MAX_DELAY: Duration = Duration::from_secs(5);
/// Measurements within this interval are merged into one sample, so that a burst does not evict all other samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
const MAX_SAMPLES: usize = 8;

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
    /// Extends the election timeouts by twice the `delay`. A heartbeat takes one delay to be acknowledged. Only then is
    /// the next heartbeat sent, which takes another delay. So the newest acknowledged heartbeat may be two delays old.
    pub(crate) fn delayed(self, delay: Duration) -> Self {
        Self { election_min: self.election_min + 2 * delay, election_max: self.election_max + 2 * delay, ..self }
    }

    /// How long a node may be silent before it counts as unreachable: two election timeouts, so that one lost vote does
    /// not matter.
    pub fn silence_limit(&self) -> Duration {
        self.election_max * 2
    }

    /// How long a node may lack a leader or wait for its disk before it is unhealthy. Longer than an election.
    pub(crate) fn outage_limit(&self) -> Duration {
        self.silence_limit() * 2 + self.confirm_interval()
    }

    /// Interval at which the health check requests a read index.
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

/// The most recent latency measurements of one operation.
#[derive(Debug, Default)]
pub struct LatencySamples(VecDeque<(Instant, Duration)>);

impl LatencySamples {
    pub fn record(&mut self, latency: Duration) {
        match self.0.back_mut() {
            Some((at, longest)) if at.elapsed() < SAMPLE_INTERVAL => *longest = latency.max(*longest),
            _ => self.0.push_back((Instant::now(), latency)),
        }
        if self.0.len() > MAX_SAMPLES {
            self.0.pop_front();
        }
    }

    /// Predicts the next latency: the median, or the newest sample if that is longer. So a single stall is soon
    /// forgotten.
    fn expected(&self) -> Duration {
        self.0.back().map_or(Duration::ZERO, |(_, newest)| *newest).max(self.median())
    }

    fn median(&self) -> Duration {
        let mut buffer = [Duration::ZERO; MAX_SAMPLES];
        for (slot, (_, latency)) in buffer.iter_mut().zip(&self.0) {
            *slot = *latency;
        }
        let latencies = &mut buffer[..self.0.len().max(1)];
        latencies.sort_unstable();
        latencies[(latencies.len() - 1) / 2]
    }

    /// The sustained latency: the minimum of the last few samples, or zero if there are too few.
    pub fn sustained(&self) -> Duration {
        let newest = self.0.iter().rev().map(|(_, latency)| *latency).chain(std::iter::repeat(Duration::ZERO));
        newest.take(MAX_SAMPLES / 2).min().unwrap_or_default()
    }
}

/// Measures the writes to the log. They complete in the order of their submission.
#[derive(Debug, Default)]
pub(crate) struct WriteLatency {
    in_flight: VecDeque<Instant>,
    pub(crate) latencies: LatencySamples,
}

impl WriteLatency {
    pub(crate) fn begin(&mut self) {
        self.in_flight.push_back(Instant::now());
    }

    pub(crate) fn end(&mut self) {
        if let Some(started) = self.in_flight.pop_front() {
            self.latencies.record(started.elapsed());
        }
    }

    /// How long the oldest pending write has waited for the disk. `None` if no write is pending.
    pub(crate) fn oldest_pending(&self) -> Option<Duration> {
        self.in_flight.front().map(Instant::elapsed)
    }
}

/// The timeouts of one node. Clones share their measurements.
#[derive(Clone)]
pub(crate) struct Timeouts {
    base: Timing,
    rpc_latencies: Arc<Mutex<LatencySamples>>,
    pub(crate) writes: Arc<Mutex<WriteLatency>>,
}

impl Timeouts {
    pub(crate) fn new(base: Timing, writes: Arc<Mutex<WriteLatency>>) -> Self {
        Self { base, rpc_latencies: Arc::default(), writes }
    }

    /// Awaits an RPC and records its latency if it succeeds. The RPC's timeout should be [`Timeouts::longest`].
    pub(crate) async fn measure<T, E>(&self, call: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let started = Instant::now();
        let response = call.await?;
        self.rpc_latencies.lock().record(started.elapsed());
        Ok(response)
    }

    pub(crate) fn delay(&self) -> Duration {
        if hodei_state::armed!("bug::timeouts-fixed") {
            return Duration::ZERO;
        }

        let rpc_latency = self.rpc_latencies.lock().expected();
        let write_latency = self.writes.lock().latencies.expected();
        rpc_latency.max(write_latency).min(MAX_DELAY)
    }

    /// Whether the newest RPC was much slower than the median.
    pub(crate) fn is_last_rpc_outlier(&self) -> bool {
        let rpc_latencies = self.rpc_latencies.lock();
        rpc_latencies.expected() > rpc_latencies.median() + self.base.heartbeat
    }

    pub(crate) fn timing(&self) -> Timing {
        self.base.delayed(self.delay())
    }

    /// The time to add to a timeout: three times the measured latency. That suffices to connect, or to forward, queue
    /// and commit a command.
    pub(crate) fn slack(&self) -> Duration {
        3 * self.delay()
    }

    pub(crate) fn longest(&self) -> Duration {
        self.base.delayed(MAX_DELAY).election_max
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
        let after = async |rpc_latencies: &[u64]| {
            for ms in rpc_latencies {
                sleep(SAMPLE_INTERVAL).await;
                timeouts.measure(sleep(Duration::from_millis(*ms)).map(Ok::<_, ()>)).await.unwrap();
            }
            timeouts.delay().as_millis()
        };
        assert_eq!(timeouts.timing(), Timing::default());
        assert_eq!((after(&[1, 1, 3_000]).await, timeouts.is_last_rpc_outlier()), (3_000, true));
        assert_eq!((after(&[1]).await, timeouts.is_last_rpc_outlier()), (1, false));
        assert_eq!([after(&[600; 6]).await, after(&[1]).await, after(&[1; 4]).await], [600, 600, 1]);
        assert_eq!(after(&[60_000]).await, MAX_DELAY.as_millis());
        assert_eq!(timeouts.rpc_latencies.lock().sustained(), Duration::from_millis(1));
    }
}
