//! Decides when a subscriber is done with an attempt's log. Pure functions over plain data.

use std::time::Duration;

use hodei_api_types::convert::to_proto;
use hodei_state::{
    State,
    ids::NodeId,
    job::{Attempt, AttemptEnd, EndedBy},
    registry::WorkerState,
};
use tokio::time::Instant;

use super::tally::Tally;

/// How long to wait for entries that are known to be missing. An agent can move to another gateway in this time.
const MISSING_ENTRIES_TIMEOUT: Duration = Duration::from_secs(10);
/// Replaces [`MISSING_ENTRIES_TIMEOUT`] for a subscriber that does not follow the log.
const NO_FOLLOW_MISSING_ENTRIES_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an agent may take after an attempt's end to deliver entries that no other node has. Its gateway's disk may
/// be full for a while.
const DELIVERY_TIMEOUT_MS: u64 = 60_000;

/// What a subscriber knows when it has sent all that its file holds.
pub struct ReadStatus<'a> {
    /// How the attempt ended, if it has.
    pub end: Option<&'a AttemptEnd>,
    /// The totals of the file; all zero if there is none.
    pub tally: Tally,
    /// See [`super::source::Feed`]. If the attempt was lost, only answers from after its end count.
    pub settled: bool,
    /// See [`super::source::Feed`].
    pub missing: &'a [NodeId],
    /// See [`is_gone`].
    pub gone: bool,
    /// This node cannot cache the holders' entries, so the subscriber will get no more from this node.
    pub has_cache_error: bool,
    /// Whether the subscriber wants to wait for new entries.
    pub follow: bool,
    /// The [`MissingEntriesTimer`] has expired.
    pub timed_out: bool,
}

/// How long a subscriber still waits for entries that are known to be missing.
///
/// The timer restarts when the attempt's end becomes known, and whenever entries arrive. The restart at the end matters
/// because a job may be silent for long, and its end may arrive before its last lines. While the attempt runs, a cache
/// error also restarts the timer.
#[derive(Clone, Copy, Debug)]
pub struct MissingEntriesTimer {
    timeout: Duration,
    since: Instant,
    has_ended: bool,
    /// A cache error has occurred, and no entries have arrived since.
    has_cache_error: bool,
}

impl MissingEntriesTimer {
    pub fn new(now: Instant) -> Self {
        Self { timeout: MISSING_ENTRIES_TIMEOUT, since: now, has_ended: false, has_cache_error: false }
    }

    /// Sets how long to wait. A subscriber that follows the log waits longer for an agent that is still
    /// [awaited](is_awaited). If that agent loses its stream, the timer restarts, because the agent may be
    /// reconnecting.
    pub fn set_timeout(&mut self, follow: bool, awaited: bool, now: Instant) {
        if self.timeout > MISSING_ENTRIES_TIMEOUT && !awaited && !self.has_cache_error {
            self.since = self.since.max(now.min(self.until() - MISSING_ENTRIES_TIMEOUT));
        }
        self.timeout = match (follow, awaited) {
            (true, true) => Duration::from_millis(DELIVERY_TIMEOUT_MS),
            (true, false) => MISSING_ENTRIES_TIMEOUT,
            (false, _) => NO_FOLLOW_MISSING_ENTRIES_TIMEOUT,
        };
    }

    /// Restarts the timer because entries have arrived.
    pub fn record_data(&mut self, now: Instant) {
        self.since = now;
        self.has_cache_error = false;
    }

    /// Restarts the timer because the attempt has ended. Only the first call has an effect.
    pub fn ended(&mut self, now: Instant) {
        if !self.has_ended {
            self.since = now;
            self.has_ended = true;
        }
    }

    /// Restarts the timer at the first cache error since entries last arrived. Does nothing after the attempt's end.
    pub fn record_cache_error(&mut self, now: Instant) {
        if !self.has_ended && !self.has_cache_error {
            self.since = now;
            self.has_cache_error = true;
        }
    }

    /// When the subscriber stops waiting, if nothing comes.
    pub fn until(&self) -> Instant {
        self.since + self.timeout
    }

    /// Whether the subscriber has waited long enough.
    pub fn is_over(&self, now: Instant) -> bool {
        now >= self.until()
    }
}

/// Whether the agent may still deliver the missing entries of a log. If so, they must not be reported as lost.
///
/// This requires that the attempt ended recently, its worker still exists, and no `missing` holder is a member. The
/// agent need not be connected, because it may be moving to another gateway.
pub fn may_still_arrive(state: &State, attempt: &Attempt, missing: &[NodeId]) -> bool {
    let ended_recently =
        |end: &AttemptEnd| end.log.is_some() && state.stamp() < state.as_timer(end.at).plus(DELIVERY_TIMEOUT_MS);
    let worker_exists = state.worker(attempt.worker).is_some_and(|worker| worker.state != WorkerState::Terminated);
    !missing.iter().any(|holder| state.is_member(*holder))
        && worker_exists
        && attempt.end.as_ref().is_some_and(ended_recently)
}

/// Whether the missing entries of an attempt's log are expected from its agent: they [may come](may_still_arrive),
/// and the agent has a stream.
pub fn is_awaited(state: &State, attempt: &Attempt, missing: &[NodeId]) -> bool {
    let gateway = || state.log_location(attempt.id.job, attempt.id.attempt).gateway;
    may_still_arrive(state, attempt, missing) && gateway().is_some_and(|gateway| state.is_member(gateway))
}

/// Whether the missing entries of a log were lost with removed nodes. Three things must hold: all holders were asked,
/// every `missing` holder has left the cluster, and one of them is the last holder, which had the whole log.
pub fn is_gone(state: &State, attempt: &Attempt, asked_all: bool, missing: &[NodeId]) -> bool {
    let last = || state.log_location(attempt.id.job, attempt.id.attempt).last;
    let left = missing.iter().all(|holder| !state.is_member(*holder));
    asked_all && left && last().is_some_and(|last| missing.contains(&last))
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The subscriber is done with this log.
    End {
        /// Whether everything was sent and the totals are right.
        complete: bool,
        /// Nodes that hold entries which could not be read.
        missing: Vec<NodeId>,
        /// Set if the `missing` nodes have left the cluster: the number of entries lost at the log's end, or 0 if
        /// unknown.
        gone: Option<u64>,
    },
    /// The attempt is still running, and the subscriber does not wait for it.
    Stop {
        /// Nodes that hold entries which could not be read.
        missing: Vec<NodeId>,
    },
    /// More will come.
    Wait {
        /// Whether to wait only for as long as [`MissingEntriesTimer`] allows, because entries are known to be missing.
        with_timeout: bool,
    },
}

/// Decides what a subscriber does after sending all available entries: finish the log, stop early, or wait for more.
pub fn verdict(now: &ReadStatus<'_>) -> Verdict {
    let end = |complete: bool| Verdict::End { complete, missing: Vec::new(), gone: None };
    // `missing` is empty if everything that the holders have was read.
    let incomplete = |lacking: u64| {
        let gone = now.gone.then_some(lacking);
        Verdict::End { complete: false, missing: now.missing.to_vec(), gone }
    };

    match now.end {
        // The attempt has ended, and its agent has reported the log's length.
        Some(AttemptEnd { log: Some(totals), .. }) => {
            let totals = to_proto::log_end(totals);
            if now.tally.last_sequence >= totals.last_sequence {
                end(now.tally.matches(&totals))
            } else if now.timed_out {
                incomplete(totals.last_sequence - now.tally.last_sequence)
            } else {
                Verdict::Wait { with_timeout: true }
            }
        }
        // The attempt never started, so there is no log and nothing is missing.
        Some(AttemptEnd { by: EndedBy::Declined, .. }) => end(true),
        // The attempt was lost. The holders probably have all its entries, although late lines may still arrive.
        Some(_) if now.settled || now.timed_out => incomplete(0),
        // The attempt is still running.
        None if now.follow && !now.has_cache_error => Verdict::Wait { with_timeout: false },
        None if now.settled || now.timed_out => Verdict::Stop { missing: now.missing.to_vec() },
        Some(_) | None => Verdict::Wait { with_timeout: true },
    }
}

#[cfg(test)]
mod tests {
    use hodei_state::{
        ids::Millis,
        job::{LogEnd, Reason, RetryDecision},
    };

    use super::*;

    fn ended(last_sequence: Option<u64>) -> AttemptEnd {
        AttemptEnd {
            at: Millis(1),
            by: if last_sequence.is_some() { EndedBy::Result } else { EndedBy::Expiry },
            reason: Reason::Exited { code: 0 },
            next: RetryDecision::End,
            log: last_sequence.map(|last_sequence| LogEnd {
                last_sequence,
                bytes: last_sequence,
                ..Default::default()
            }),
        }
    }

    fn tally(last_sequence: u64, bytes: u64) -> Tally {
        Tally { last_sequence, bytes, ..Tally::default() }
    }

    #[test]
    fn patience_begins_with_the_end_and_anew_with_whatever_comes() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let mut timer = MissingEntriesTimer::new(begun);
        assert!(!timer.is_over(at(9)) && timer.is_over(at(10)));
        timer.record_data(at(5));
        // The job was silent for a minute.
        timer.ended(at(60));
        assert!(!timer.is_over(at(69)) && timer.is_over(at(70)));
        timer.record_data(at(65));
        timer.ended(at(70));
        assert_eq!(timer.until(), at(75));
        for (follow, awaited, until) in [(false, true, 68), (false, false, 68), (true, true, 125), (true, false, 90)] {
            timer.set_timeout(follow, awaited, at(80));
            assert_eq!(timer.until(), at(until), "follow {follow}, awaited {awaited}");
        }
    }

    #[test]
    fn patience_with_a_node_that_cannot_keep_what_comes_begins_when_that_shows() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let mut timer = MissingEntriesTimer::new(begun);
        timer.record_cache_error(at(60));
        timer.record_cache_error(at(65));
        assert_eq!(timer.until(), at(70));
        timer.record_data(at(66));
        timer.record_cache_error(at(67));
        assert_eq!(timer.until(), at(77));
        timer.ended(at(70));
        timer.record_cache_error(at(71));
        assert_eq!(timer.until(), at(80));
    }

    #[test]
    fn every_situation_has_its_verdict() {
        let whole = |complete| Verdict::End { complete, missing: vec![], gone: None };
        let lacks = |node| Verdict::End { complete: false, missing: vec![node], gone: None };
        let lost_with = |node, lost| Verdict::End { complete: false, missing: vec![node], gone: Some(lost) };
        let wait = |with_timeout| Verdict::Wait { with_timeout };
        let result = Some(ended(Some(5)));
        let lost = Some(ended(None));
        let none = None;
        let cases = [
            // end, last sequence, bytes, settled, missing (9: it has left the cluster), follow, timer over
            (&result, 5, 5, true, vec![], true, false, whole(true)),
            (&result, 5, 4, true, vec![], true, false, whole(false)),
            (&result, 3, 3, true, vec![], true, false, wait(true)),
            (&result, 3, 3, true, vec![], false, false, wait(true)),
            (&result, 3, 3, false, vec![2], true, false, wait(true)),
            (&result, 3, 3, false, vec![2], true, true, lacks(2)),
            (&result, 3, 3, true, vec![], true, true, whole(false)),
            (&result, 3, 3, false, vec![9], true, false, wait(true)),
            (&result, 3, 3, false, vec![9], true, true, lost_with(9, 2)),
            (&result, 5, 5, false, vec![9], true, true, whole(true)),
            (&lost, 3, 3, true, vec![], true, false, whole(false)),
            (&lost, 3, 3, false, vec![], true, false, wait(true)),
            (&lost, 3, 3, false, vec![1], true, true, lacks(1)),
            (&lost, 3, 3, false, vec![9], true, true, lost_with(9, 0)),
            (&none, 3, 3, true, vec![], true, false, wait(false)),
            (&none, 3, 3, false, vec![1], true, true, wait(false)),
            (&none, 3, 3, true, vec![], false, false, Verdict::Stop { missing: vec![] }),
            (&none, 3, 3, false, vec![], false, false, wait(true)),
            (&none, 3, 3, false, vec![1], false, true, Verdict::Stop { missing: vec![1] }),
        ];
        for (at, (end, last, bytes, settled, missing, follow, timed_out, expected)) in cases.into_iter().enumerate() {
            let now = ReadStatus {
                end: end.as_ref(),
                tally: tally(last, bytes),
                settled,
                missing: &missing,
                gone: missing == [9],
                has_cache_error: false,
                follow,
                timed_out,
            };
            assert_eq!(verdict(&now), expected, "case {at}");
        }
        for (timed_out, expected) in [(false, wait(true)), (true, Verdict::Stop { missing: vec![] })] {
            let tally = tally(3, 3);
            let settled = false;
            let missing = [].as_slice();
            let running = ReadStatus {
                end: None,
                tally,
                settled,
                missing,
                gone: false,
                has_cache_error: true,
                follow: true,
                timed_out,
            };
            assert_eq!(verdict(&running), expected, "a node that cannot keep what comes of a running attempt");
        }
    }
}
