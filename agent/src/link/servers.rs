//! Chooses the node to connect to next, and the delay before connecting.

use std::time::Duration;

use hodei_common::retry::{Backoff, Rotation};
use hodei_proto::v1::Spread;
use rand::RngExt as _;

const MIN_RECONNECT_DELAY: Duration = Duration::from_millis(50);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(2);
pub const RECONNECT_BACKOFF: Backoff = Backoff::new(MIN_RECONNECT_DELAY, MAX_RECONNECT_DELAY);
/// The fixed fraction of a backoff delay. The rest is random, so that agents do not reconnect in lockstep.
pub const MIN_DELAY_SHARE: f64 = 0.5;
/// The random delay before a reconnect is at most the agent's shortest lease divided by this.
const LEASE_DIVISOR: u32 = 8;
/// The upper limit of the random delay before a reconnect. The delay's range doubles each time all nodes have failed.
const MAX_RECONNECT_WINDOW: Duration = Duration::from_secs(30);

/// The nodes, in the order in which the agent tries them.
#[derive(Clone, Debug)]
pub struct Servers {
    configured: Vec<String>,
    rotation: Rotation,
    /// The node to try first if the current one fails.
    next: String,
    /// Failures since the last success. The first round over all nodes has no backoff.
    failures: usize,
    backoff: Backoff,
    /// Whether the current node has served the agent.
    is_attached: bool,
    reconnect_window: Duration,
}

impl Servers {
    /// The servers that the operator named come first, then the remembered ones.
    pub fn new(configured: Vec<String>, remembered: &[String]) -> Self {
        let mut servers = Self {
            configured,
            rotation: Rotation::default(),
            next: String::new(),
            failures: 0,
            backoff: RECONNECT_BACKOFF,
            is_attached: false,
            reconnect_window: Duration::ZERO,
        };
        servers.update_members(remembered);
        servers
    }

    /// Updates the list with the members that a node has reported. Returns whether the list has changed.
    pub fn update_members(&mut self, members: &[String]) -> bool {
        let before = std::mem::replace(&mut self.rotation, Rotation::new(self.configured.clone()));
        self.rotation.add(members);
        if let Some(current) = before.current() {
            self.rotation.move_to(current);
        }
        self.rotation.all() != before.all()
    }

    /// Sets the node to try first if the current one fails. The current node recommends it, as the best one to receive
    /// the rest of the jobs' logs.
    pub fn set_failover(&mut self, next: String) {
        self.next = next;
    }

    /// Switches to the node `address`, with the previous node as its failover. Returns false if `address` is unknown.
    pub fn move_to(&mut self, address: &str) -> bool {
        let current = self.current().unwrap_or_default();
        let is_known = self.rotation.move_to(address);
        if is_known {
            self.next = current;
            self.is_attached = false;
        }
        is_known
    }

    /// Applies the gateway's load-balancing advice. Returns the addresses to move to, in order of preference. If the
    /// cluster has just become large, they include the current node, so that the agent reconnects to it with
    /// [longer timeouts](super::Dial::dial_with_timeouts).
    pub fn apply_spread(&mut self, Spread { move_to, reconnect_window_ms }: Spread) -> Vec<String> {
        let was_large = self.is_large();
        let current = self.current();
        self.reconnect_window = Duration::from_millis(reconnect_window_ms.into());

        let other = Some(move_to).filter(|address| !address.is_empty() && Some(address) != current.as_ref());
        let has_become_large = self.is_large() && !was_large;
        other.into_iter().chain(current.filter(|_| has_become_large)).collect()
    }

    /// Whether the cluster has so many workers that its nodes have asked them to spread out their reconnects.
    pub fn is_large(&self) -> bool {
        !self.reconnect_window.is_zero()
    }

    /// Whether there is more than one node.
    pub fn has_alternative(&self) -> bool {
        self.rotation.all().len() > 1
    }

    /// Whether there is another node that has not failed since the last success.
    pub fn has_untried(&self) -> bool {
        self.failures + 1 < self.rotation.all().len()
    }

    pub fn current(&self) -> Option<String> {
        self.rotation.current().cloned()
    }

    /// Records that the current node has accepted this agent.
    pub fn record_success(&mut self) {
        self.failures = 0;
        self.is_attached = true;
        self.backoff = RECONNECT_BACKOFF;
    }

    /// Records that the current node has failed, and advances to the next one. Returns the delay before connecting.
    pub fn record_failure(&mut self) -> Duration {
        self.rotation.put_next(&std::mem::take(&mut self.next));
        self.rotation.advance();
        self.failures += 1;
        if self.failures < self.rotation.all().len() {
            Duration::ZERO
        } else {
            self.backoff.next_jittered(MIN_DELAY_SHARE)
        }
    }

    /// Like [`Servers::record_failure`], but may add a random delay, because all agents of a dead node lose their
    /// streams at once. The delay is added after a working stream is lost, and each time all nodes have failed.
    pub fn record_stream_loss(&mut self, shortest_lease: Option<Duration>) -> Duration {
        let was_attached = std::mem::take(&mut self.is_attached);
        let delay = self.record_failure();
        let is_round_complete = self.failures.is_multiple_of(self.rotation.all().len());
        if !was_attached && !is_round_complete {
            return delay;
        }

        let rounds = (self.failures / self.rotation.all().len().max(1)).min(16);
        let max_window =
            shortest_lease.map_or(MAX_RECONNECT_WINDOW, |lease| MAX_RECONNECT_WINDOW.min(lease / LEASE_DIVISOR));
        let window = (self.reconnect_window * (1_u32 << rounds)).min(max_window);
        delay + window.mul_f64(rand::rng().random_range(0.0..1.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_link_pauses_only_after_it_has_tried_all_nodes() {
        let mut servers = Servers::new(vec!["a".into()], &["b".into(), "a".into(), "c".into()]);
        let mut tried: Vec<String> = Vec::new();
        let mut pauses = Vec::new();
        let mut untried = Vec::new();
        for _ in 0..4 {
            tried.push(servers.current().unwrap());
            untried.push(servers.has_untried());
            pauses.push(servers.record_failure());
        }
        assert_eq!(
            (tried, untried),
            (vec!["a".into(), "b".into(), "c".into(), "a".into()], vec![true, true, false, false])
        );
        assert_eq!(pauses[..2], [Duration::ZERO; 2]);
        assert!(
            pauses[2] >= MIN_RECONNECT_DELAY / 2 && pauses[2] < MIN_RECONNECT_DELAY && pauses[3] >= MIN_RECONNECT_DELAY
        );
        assert_eq!(servers.current().unwrap(), "b");
        assert!(servers.update_members(&["b".into(), "d".into()]));
        assert_eq!(servers.current().unwrap(), "b", "learning does not move the agent");
        servers.record_success();
        assert_eq!(servers.record_failure(), Duration::ZERO);
    }

    #[test]
    fn a_crowd_reconnects_over_a_window_that_leases_shorten() {
        let first_pauses = |lease| -> Vec<Duration> {
            let delay = || {
                let mut servers = Servers::new(["a", "b", "c"].map(str::to_owned).to_vec(), &[]);
                servers.apply_spread(Spread { move_to: String::new(), reconnect_window_ms: 4_000 });
                servers.record_success();
                let delay = servers.record_stream_loss(lease);
                assert_eq!(servers.record_stream_loss(lease), Duration::ZERO, "the next node is tried at once");
                delay
            };
            std::iter::repeat_with(delay).take(200).collect()
        };
        for (lease, window) in [(None, 4), (Some(120), 4), (Some(8), 1)] {
            let pauses = first_pauses(lease.map(Duration::from_secs));
            let window = Duration::from_secs(window);
            assert!(pauses.iter().all(|delay| *delay <= window));
            assert!(
                pauses.iter().any(|delay| *delay < window / 4) && pauses.iter().any(|delay| *delay > window * 3 / 4)
            );
        }
    }

    #[test]
    fn a_crowd_that_no_node_serves_waits_ever_longer() {
        let mut servers = Servers::new(vec!["a".to_owned()], &[]);
        servers.apply_spread(Spread { move_to: String::new(), reconnect_window_ms: 250 });
        let max_window = (0..200).map(|_| servers.record_stream_loss(Some(Duration::from_secs(120)))).max().unwrap();
        assert!(max_window > Duration::from_secs(10) && max_window <= Duration::from_secs(15) + MAX_RECONNECT_DELAY);
    }

    #[test]
    fn a_failed_move_leads_back_at_once() {
        let mut servers = Servers::new(["a", "b", "c"].map(str::to_owned).to_vec(), &[]);
        servers.record_success();
        let mut told =
            |address: &str| servers.apply_spread(Spread { move_to: address.into(), reconnect_window_ms: 4_000 });
        assert_eq!(told("b"), ["b", "a"], "the first connection is not patient");
        assert_eq!((told("b"), told("a"), told("")), (vec!["b".into()], vec![], vec![]));
        assert!(!servers.move_to("unknown") && servers.move_to("b"));
        assert_eq!((servers.record_stream_loss(None), servers.current().unwrap()), (Duration::ZERO, "a".to_owned()));
    }

    #[test]
    fn the_node_with_second_copies_is_tried_first_and_all_others_after_it() {
        for (current, next) in [(0, "d"), (3, "b"), (1, "c"), (2, "gone")] {
            let mut servers = Servers::new(["a", "b", "c", "d"].map(str::to_owned).to_vec(), &[]);
            for _ in 0..current {
                servers.record_failure();
            }
            servers.set_failover(next.to_owned());
            let mut tried: Vec<_> = std::iter::repeat_with(|| {
                let tried = servers.current().unwrap();
                servers.record_failure();
                tried
            })
            .take(4)
            .collect();
            assert!(tried[1] == next || next == "gone", "{tried:?}");
            tried.sort();
            assert_eq!(tried, ["a", "b", "c", "d"]);
        }
    }
}
