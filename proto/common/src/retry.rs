//! When a failed call is retried ([`Backoff`]), and on which server ([`Rotation`]).
//!
//! Neither reads a clock or sleeps. The caller decides which failures it retries, and until when.

use std::time::Duration;

/// Exponential backoff: delays double up to a limit. Declare it as a constant, and reset it by assigning that constant
/// again.
#[derive(Clone, Debug)]
pub struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { next: first, max }
    }

    /// What [`Backoff::next_delay`] will return.
    pub const fn peek(&self) -> Duration {
        self.next
    }

    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = delay.saturating_mul(2).min(self.max);
        delay
    }

    /// The next delay times a random factor between `min_share` and 1, so that callers do not retry in lockstep.
    #[cfg(feature = "full")]
    pub fn next_jittered(&mut self, min_share: f64) -> Duration {
        self.next_delay().mul_f64(rand::random_range(min_share..1.0))
    }
}

/// A round-robin list of servers with a current position.
#[derive(Clone, Debug, Default)]
pub struct Rotation {
    all: Vec<String>,
    current: usize,
}

impl Rotation {
    pub const fn new(all: Vec<String>) -> Self {
        Self { all, current: 0 }
    }

    pub fn all(&self) -> &[String] {
        &self.all
    }

    pub fn current(&self) -> Option<&String> {
        self.all.get(self.current)
    }

    /// Each server once, starting with the current one.
    pub fn round(&self) -> impl Iterator<Item = &String> {
        self.all[self.current..].iter().chain(&self.all[..self.current])
    }

    /// Appends the servers that are new.
    pub fn add(&mut self, servers: &[String]) {
        for server in servers {
            if !server.is_empty() && !self.all.contains(server) {
                self.all.push(server.clone());
            }
        }
    }

    pub fn advance(&mut self) {
        self.current = (self.current + 1) % self.all.len().max(1);
    }

    /// Advances to `server`. Returns false if it is unknown.
    pub fn move_to(&mut self, server: &str) -> bool {
        let Some(steps) = self.round().position(|known| known == server) else { return false };
        self.current = (self.current + steps) % self.all.len();
        true
    }

    /// Moves `server`, if it is in the list, to just after the current server. Unlike [`Rotation::move_to`], this skips
    /// no other server.
    pub fn put_next(&mut self, server: &str) {
        if let Some(index) = self.all.iter().position(|known| known == server).filter(|index| *index != self.current) {
            let next = self.all.remove(index);
            self.current -= usize::from(index < self.current);
            self.all.insert(self.current + 1, next);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_limit() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!([(); 5].map(|()| backoff.next_delay().as_secs()), [1, 2, 4, 5, 5]);
    }

    #[test]
    fn a_server_that_is_listed_twice_does_not_hide_the_others() {
        let mut servers = Rotation::new(vec!["a".into(), "a".into()]);
        servers.add(&["b".into(), "a".into()]);
        servers.advance();
        assert!(servers.move_to("a") && !servers.move_to("c"));
        assert_eq!(servers.round().collect::<Vec<_>>(), ["a", "b", "a"]);
    }
}
