//! The leases of one worker's attempts.
//!
//! Nearly all leases of a worker were last extended by the same heartbeat. So that time is stored once, and an attempt
//! has an entry only if its lease differs. Everything else about an attempt is in the state's index ([`LiveAttempt`]).

use std::collections::BTreeMap;

use hodei_state::{
    State,
    ids::{AttemptRef, Millis, Mono},
    index::LiveAttempt,
    job::lease_ms,
};

/// If an agent does not enforce a job's timeout, the leader does so this long after the timeout and the grace period.
const BACKSTOP_DELAY_MS: u64 = 30_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Lease {
    pub(super) last_extension: Mono,
    /// When this leader first saw that the attempt was cancelled or evicted.
    pub(super) stop_seen: Option<Mono>,
    /// The lease expired in this term: it is never extended again.
    pub(super) closing: bool,
    /// The earliest time at which the leader may propose again that the attempt is lost or overdue.
    pub(super) repeat_at: Mono,
}

impl Lease {
    pub(super) fn extended_at(last_extension: Mono) -> Self {
        Self { last_extension, ..Self::default() }
    }

    pub(super) fn lost_at(&self, live: &LiveAttempt, stamps: StampConverter) -> Mono {
        self.last_extension.max(stamps.outage_end).plus(lease_ms(live.lost_after_ms))
    }

    /// When the leader must next propose that the attempt is lost or overdue.
    pub(super) fn due(&self, live: &LiveAttempt, stamps: StampConverter) -> Mono {
        if self.closing {
            return self.repeat_at;
        }

        let lost_at = self.lost_at(live, stamps);
        let Some((started_at, allowed_ms)) = live.time_limit() else { return lost_at };
        let overdue_at = stamps.after(started_at, allowed_ms.saturating_add(BACKSTOP_DELAY_MS));
        overdue_at.max(self.repeat_at).min(lost_at)
    }
}

/// Converts stamps (the times of log entries) to the leader's monotonic clock. The leader sees a stamp only after it
/// was issued, so a converted time may be late, but is never early.
#[derive(Clone, Copy, Debug)]
pub(super) struct StampConverter {
    /// All stamps of earlier terms convert to this time. The stamp may jump to the wall clock at any election, so the
    /// distance between two such stamps does not show how much time has passed.
    at_election: Observation,
    /// Converts the stamps of this term. Of all observations so far, this one saw its stamp soonest after it was
    /// issued.
    best: Observation,
    /// [`State::stepped_ms`] of the last observed state. It is subtracted from all stamps, so clock steps have no
    /// effect.
    stepped_ms: u64,
    /// When the last outage of this term ended. No lease counts from an earlier time.
    outage_end: Mono,
}

/// A stamp, and the monotonic time at which the leader saw it.
#[derive(Clone, Copy, Debug)]
struct Observation {
    stamp: Millis,
    at: Mono,
}

impl Observation {
    fn mono(self, stamp: Millis) -> Mono {
        Mono(self.at.0.saturating_add(stamp.0).saturating_sub(self.stamp.0))
    }
}

impl StampConverter {
    pub(super) fn elected(state: &State, now: Mono) -> Self {
        let stepped_ms = state.stepped_ms();
        let first = Observation { stamp: state.stamp().minus(stepped_ms), at: now };
        Self { at_election: first, best: first, stepped_ms, outage_end: Mono(0) }
    }

    /// An outage counts like an election, because attempts were frozen for an unknown part of it.
    pub(super) fn after_outage(state: &State, now: Mono) -> Self {
        Self { outage_end: now, ..Self::elected(state, now) }
    }

    pub(super) fn observe(&mut self, state: &State, now: Mono) {
        self.stepped_ms = state.stepped_ms();
        let stamp = state.stamp().minus(self.stepped_ms);
        if now < self.best.mono(stamp) {
            self.best = Observation { stamp, at: now };
        }
    }

    /// The monotonic time `delay_ms` after the stamp `timer`.
    fn after(self, timer: Millis, delay_ms: u64) -> Mono {
        let stamp = timer.minus(self.stepped_ms);
        if stamp <= self.at_election.stamp {
            return self.at_election.at.plus(delay_ms);
        }
        self.best.mono(stamp.plus(delay_ms))
    }
}

#[derive(Clone, Debug)]
pub(super) struct WorkerLeases {
    /// The last extension of each attempt that has no entry in `exceptions`.
    common: Mono,
    exceptions: BTreeMap<AttemptRef, Lease>,
    /// The earliest [`Lease::due`]; `None` without attempts.
    pub(super) due: Option<Mono>,
}

impl WorkerLeases {
    pub(super) fn extended_at(common: Mono) -> Self {
        Self { common, exceptions: BTreeMap::new(), due: None }
    }

    pub(super) fn begin(&mut self, id: AttemptRef, last_extension: Mono) {
        self.exceptions.insert(id, Lease::extended_at(last_extension));
    }

    /// Calls `change` on the lease of each live attempt, and drops the leases of all other attempts.
    ///
    /// `likely_extension` is the extension time that most leases will probably have afterwards. It only saves memory,
    /// and changes no lease.
    pub(super) fn update<'a>(
        &mut self,
        attempts: impl Iterator<Item = (AttemptRef, &'a LiveAttempt)>,
        stamps: StampConverter,
        likely_extension: Option<Mono>,
        mut change: impl FnMut(AttemptRef, &LiveAttempt, &mut Lease),
    ) {
        let common = likely_extension.map_or(self.common, |likely_extension| likely_extension.max(self.common));
        let before = std::mem::replace(self, Self::extended_at(common));

        for (id, live) in attempts {
            let mut lease = before.exceptions.get(&id).copied().unwrap_or(Lease::extended_at(before.common));
            change(id, live, &mut lease);
            let due = lease.due(live, stamps);
            self.due = Some(self.due.map_or(due, |earliest| earliest.min(due)));
            if lease != Lease::extended_at(common) {
                self.exceptions.insert(id, lease);
            }
        }
    }
}
