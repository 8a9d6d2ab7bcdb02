//! The lease table: until when each attempt may run. It holds data and rules only; callers pass in the time.
//!
//! The agent records the time at which it sends each heartbeat. If the leader extends a lease for heartbeat `n`, the
//! new deadline is the send time of `n` plus the attempt's `lost_after`. The leader counts from the moment at which it
//! received `n`, which is later. So the agent always stops an attempt before the leader frees it.
//!
//! ```text
//! valid ── the deadline passes ──► expired: the attempt is frozen ── a refusal ──► lost: it is killed
//!   ▲                                │
//!   └──────── a new grant ───────────┘
//! ```
//!
//! A grant proves that the leader had not freed the attempt when it received the heartbeat, and will not free it before
//! the new deadline. A lost lease is never revived.
//!
//! The reply to a packed heartbeat lists only the refused attempts, and implicitly extends the rest. So each lease
//! records which heartbeats have listed its attempt, and only the replies to those extend it.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    time::Duration,
};

use hodei_proto::{
    packed,
    v1::{AttemptRef, LeaseExtended, WorkerHeartbeat},
};

use crate::{host::clock::BootTime, store::key::AttemptKey};

/// How many send times of heartbeats are kept. Old ones are not needed: a new job's lease counts from a recent
/// heartbeat, whose age is at most a third of the lease duration.
const MAX_SEND_TIMES: usize = 65_536;
/// The minimum time for which a heartbeat's send time is kept, unless [`MAX_SEND_TIMES`] is exceeded.
const SEND_TIME_RETENTION_PERIOD: Duration = Duration::from_secs(600);

/// Why an attempt may not be started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotAdmitted {
    /// The lease counts from a heartbeat whose send time is not known, or not known any more.
    #[error("the agent does not know the heartbeat from which its lease counts")]
    UnknownHeartbeat,
    #[error("its lease had already run out")]
    TooLate,
}

#[derive(Debug)]
struct Lease {
    /// The lease duration: how long the attempt may run after a heartbeat that the leader has confirmed.
    lost_after: Duration,
    deadline: BootTime,
    state: LeaseState,
    /// The sequence numbers of the latest run of consecutive heartbeats that listed the attempt.
    listed_in: Range<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaseState {
    /// The attempt may run until the deadline, and a grant moves the deadline.
    Running,
    /// The attempt must never run again.
    Lost,
    /// No process of the attempt is left. Heartbeats list the attempt until its end is acknowledged.
    Ended,
}

/// The send times of heartbeats, and the lease of each attempt.
#[derive(Debug, Default)]
pub struct LeaseTable {
    send_times: VecDeque<(u64, BootTime)>,
    leases: BTreeMap<AttemptKey, Lease>,
    /// The shortest duration of any lease. Cached, because it is read for each outgoing message.
    shortest: Option<Duration>,
    /// Whether the leader has allowed heartbeats on this stream to list attempts in the compact [`packed`] encoding.
    may_pack: bool,
}

impl LeaseTable {
    /// Stops using the [`packed`] encoding in heartbeats, because the new stream's node may be too old to read it.
    pub fn new_stream(&mut self) {
        self.may_pack = false;
    }

    /// Lists `attempts` in a heartbeat that is about to be sent, and records its send time.
    pub fn fill_heartbeat(&mut self, heartbeat: &mut WorkerHeartbeat, attempts: &[AttemptKey], now: BootTime) {
        let sequence = heartbeat.sequence;
        self.record_send_time(sequence, now);

        for key in attempts {
            if let Some(Lease { listed_in, .. }) = self.leases.get_mut(key) {
                let first = if listed_in.end == sequence { listed_in.start } else { sequence };
                *listed_in = first..sequence + 1;
            }
        }

        if self.may_pack {
            heartbeat.packed_attempts =
                packed::pack(attempts.iter().map(|key| (key.job.as_u128(), key.attempt, key.fence)));
        } else {
            heartbeat.attempts = attempts.iter().map(|key| key.to_wire()).collect();
        }
    }

    /// Applies the leader's answer to a heartbeat. Returns the deadlines that have moved.
    pub fn answered(&mut self, answer: &LeaseExtended, now: BootTime) -> Vec<(AttemptKey, BootTime)> {
        self.may_pack = answer.may_pack;
        let key = |wire: &AttemptRef| AttemptKey::from_wire(Some(wire));
        for refused in answer.refused.iter().filter_map(key) {
            self.refuse(refused);
        }

        let mut extended: Vec<_> = answer.extended.iter().filter_map(key).collect();
        if crate::armed!("bug::thaw-after-freed") {
            extended.extend(self.expired(now));
        }
        if answer.rest_extended {
            let listed = self.leases.iter().filter(|(_, lease)| lease.listed_in.contains(&answer.sequence));
            extended.extend(listed.map(|(key, _)| *key));
        }

        extended.into_iter().filter_map(|key| Some((key, self.extend(key, answer.sequence, now)?))).collect()
    }

    /// Records the send time of heartbeat `sequence`, and drops old send times. Sequence numbers must increase.
    fn record_send_time(&mut self, sequence: u64, now: BootTime) {
        debug_assert!(self.send_times.back().is_none_or(|(last, _)| *last < sequence), "heartbeat sequences grow");
        self.send_times.push_back((sequence, now));

        let retention = self.longest().unwrap_or_default().max(SEND_TIME_RETENTION_PERIOD);
        while self.send_times.len() > MAX_SEND_TIMES
            || self.send_times.front().is_some_and(|(_, at)| at.plus(retention) < now)
        {
            self.send_times.pop_front();
        }
    }

    /// Adds an attempt whose lease counts from heartbeat `sequence`. Returns the deadline.
    pub fn admit(
        &mut self,
        key: AttemptKey,
        sequence: u64,
        lost_after: Duration,
        now: BootTime,
    ) -> Result<BootTime, NotAdmitted> {
        let deadline = self.send_time(sequence).ok_or(NotAdmitted::UnknownHeartbeat)?.plus(lost_after);
        if deadline <= now {
            return Err(NotAdmitted::TooLate);
        }

        self.adopt(key, lost_after, deadline);
        Ok(deadline)
    }

    /// Adds the lease of an attempt that an earlier agent process has started. `deadline` is the last deadline that
    /// the leader granted to that agent process.
    pub fn adopt(&mut self, key: AttemptKey, lost_after: Duration, deadline: BootTime) {
        self.leases.insert(key, Lease { lost_after, deadline, state: LeaseState::Running, listed_in: 0..0 });
        self.shortest = self.shortest.into_iter().chain([lost_after]).min();
    }

    /// Applies the leader's extension of a lease for heartbeat `sequence`. Returns the new deadline if it has moved.
    fn extend(&mut self, key: AttemptKey, sequence: u64, now: BootTime) -> Option<BootTime> {
        let sent = if crate::armed!("bug::lease-counts-from-the-answer") { now } else { self.send_time(sequence)? };
        let lease = self.leases.get_mut(&key)?;
        let deadline = sent.plus(lease.lost_after);

        if lease.state != LeaseState::Running || deadline <= lease.deadline.max(now) {
            return None;
        }

        lease.deadline = deadline;
        Some(deadline)
    }

    /// The deadline of the attempt's lease; `None` if the attempt may not run now.
    pub fn deadline(&self, key: AttemptKey, now: BootTime) -> Option<BootTime> {
        let lease = self.leases.get(&key)?;
        (lease.state == LeaseState::Running && lease.deadline > now).then_some(lease.deadline)
    }

    /// Ends a lease that the leader has refused to extend.
    pub fn refuse(&mut self, key: AttemptKey) {
        if let Some(lease) = self.leases.get_mut(&key)
            && lease.state == LeaseState::Running
            && !crate::armed!("bug::thaw-after-freed")
        {
            lease.state = LeaseState::Lost;
        }
    }

    /// The attempts that must not run until a new grant arrives.
    pub fn expired(&self, now: BootTime) -> impl Iterator<Item = AttemptKey> + '_ {
        let expired = self.leases.iter().filter(move |(_, it)| it.state == LeaseState::Running && it.deadline <= now);
        expired.map(|(key, _)| *key)
    }

    /// Ends the leases that have expired, so that no grant thaws their attempts.
    pub fn refuse_expired(&mut self, now: BootTime) {
        for key in self.expired(now).collect::<Vec<_>>() {
            self.refuse(key);
        }
    }

    /// The attempts to kill: their lease is lost, and they have not ended yet.
    pub fn lost(&self) -> impl Iterator<Item = AttemptKey> + '_ {
        self.leases.iter().filter(|(_, lease)| lease.state == LeaseState::Lost).map(|(key, _)| *key)
    }

    /// Records that no process of `key` is left. Returns whether the attempt had lost its lease before.
    pub fn mark_ended(&mut self, key: AttemptKey) -> bool {
        let Some(lease) = self.leases.get_mut(&key) else { return false };
        let was_lost = lease.state == LeaseState::Lost;
        lease.state = LeaseState::Ended;
        was_lost
    }

    pub fn forget(&mut self, key: AttemptKey) {
        self.leases.remove(&key);
        self.shortest = self.leases.values().map(|lease| lease.lost_after).min();
    }

    /// The earliest deadline that is later than `after`.
    pub fn next_deadline(&self, after: BootTime) -> Option<BootTime> {
        let running = self.leases.values().filter(|lease| lease.state == LeaseState::Running);
        running.map(|lease| lease.deadline).filter(|deadline| *deadline > after).min()
    }

    /// The shortest lease duration of all attempts, which determines the heartbeat interval. Ended attempts count too,
    /// because their leases must last until the leader has their results.
    pub fn shortest(&self) -> Option<Duration> {
        self.shortest
    }

    /// The longest lease duration of all attempts. After this time without a heartbeat, the leader considers all of
    /// the attempts lost.
    pub fn longest(&self) -> Option<Duration> {
        self.leases.values().map(|lease| lease.lost_after).max()
    }

    fn send_time(&self, sequence: u64) -> Option<BootTime> {
        let at = self.send_times.binary_search_by_key(&sequence, |(sent, _)| *sent).ok()?;
        Some(self.send_times[at].1)
    }
}

#[cfg(test)]
mod model;

#[cfg(test)]
mod tests {
    use super::*;

    fn key(attempt: u32) -> AttemptKey {
        AttemptKey { job: uuid::Uuid::nil(), attempt, fence: 7 }
    }

    fn at(seconds: u64) -> BootTime {
        BootTime(Duration::from_secs(seconds))
    }

    const LEASE_DURATION: Duration = Duration::from_secs(10);

    fn table() -> LeaseTable {
        let mut table = LeaseTable::default();
        table.record_send_time(1, at(100));
        table.record_send_time(2, at(103));
        table
    }

    #[test]
    fn an_attempt_runs_until_the_send_time_of_its_heartbeat_plus_lost_after() {
        let mut table = table();
        assert_eq!(table.admit(key(1), 1, LEASE_DURATION, at(105)), Ok(at(110)));
        assert_eq!(table.deadline(key(1), at(109)), Some(at(110)));
        assert_eq!(table.deadline(key(1), at(110)), None);
        assert_eq!(table.expired(at(109)).count(), 0);
        assert_eq!(table.expired(at(110)).collect::<Vec<_>>(), [key(1)]);
    }

    #[test]
    fn a_grant_counts_from_when_its_heartbeat_was_sent_not_from_when_it_arrives() {
        let mut table = table();
        table.admit(key(1), 1, LEASE_DURATION, at(104)).unwrap();
        table.extend(key(1), 2, at(109));
        assert_eq!(table.next_deadline(at(109)), Some(at(113)));
        // An older extension that arrives late does not move the deadline back.
        table.extend(key(1), 1, at(109));
        assert_eq!(table.next_deadline(at(109)), Some(at(113)));
        // An extension for a heartbeat that was never sent has no effect.
        table.extend(key(1), 99, at(109));
        assert_eq!(table.next_deadline(at(109)), Some(at(113)));
    }

    #[test]
    fn an_adopted_attempt_keeps_its_deadline_until_the_new_session_extends_it() {
        let mut table = table();
        table.adopt(key(1), LEASE_DURATION, at(106));
        assert_eq!(table.deadline(key(1), at(105)), Some(at(106)));
        assert_eq!(table.extend(key(1), 2, at(105)), Some(at(113)));
        assert_eq!(table.extend(key(1), 2, at(105)), None, "it has not moved");
    }

    fn heartbeat(table: &mut LeaseTable, sequence: u64, attempts: &[AttemptKey], now: BootTime) -> WorkerHeartbeat {
        let mut heartbeat = WorkerHeartbeat { sequence, ..WorkerHeartbeat::default() };
        table.fill_heartbeat(&mut heartbeat, attempts, now);
        heartbeat
    }

    #[test]
    fn the_rest_is_what_the_answered_heartbeat_named_and_the_answer_does_not_refuse() {
        let mut table = table();
        for attempt in 1..=4 {
            table.admit(key(attempt), 1, LEASE_DURATION, at(104)).unwrap();
        }
        heartbeat(&mut table, 3, &[key(1), key(2), key(3)], at(104));
        heartbeat(&mut table, 4, &[key(1), key(2)], at(105));
        heartbeat(&mut table, 5, &[key(1), key(2), key(3), key(4)], at(106));
        let answer = LeaseExtended { sequence: 4, refused: vec![key(2).to_wire()], ..LeaseExtended::default() };
        assert_eq!(table.answered(&answer, at(107)), []);
        assert_eq!(table.answered(&LeaseExtended { rest_extended: true, ..answer }, at(107)), [(key(1), at(115))]);
        assert_eq!(table.lost().collect::<Vec<_>>(), [key(2)]);
    }

    #[test]
    fn attempts_are_packed_only_after_the_leader_has_allowed_it_on_this_stream() {
        let mut table = table();
        let mut sizes = Vec::new();
        for sequence in 3..=5 {
            let sent = heartbeat(&mut table, sequence, &[key(1)], at(104));
            sizes.push((sent.attempts.len(), sent.packed_attempts.len()));
            table.answered(&LeaseExtended { sequence, may_pack: true, ..LeaseExtended::default() }, at(104));
            if sequence == 4 {
                table.new_stream();
            }
        }
        assert_eq!(sizes, [(1, 0), (0, 28), (1, 0)]);
    }

    #[test]
    fn a_grant_renews_an_expired_lease_but_never_a_lost_one() {
        let mut table = table();
        for attempt in 1..=3 {
            table.admit(key(attempt), 1, LEASE_DURATION, at(104)).unwrap();
        }

        assert_eq!(table.extend(key(1), 2, at(113)), None, "the grant itself has expired");
        assert_eq!(table.extend(key(1), 2, at(111)), Some(at(113)));

        table.refuse(key(2));
        table.refuse_expired(at(111));
        assert_eq!([2, 3].map(|attempt| table.extend(key(attempt), 2, at(111))), [None; 2]);
        assert_eq!(table.lost().collect::<Vec<_>>(), [key(2), key(3)]);
    }

    #[test]
    fn too_late_and_unknown_heartbeats_are_not_admitted() {
        let mut table = table();
        assert_eq!(table.admit(key(1), 1, LEASE_DURATION, at(110)), Err(NotAdmitted::TooLate));
        assert_eq!(table.admit(key(1), 3, LEASE_DURATION, at(104)), Err(NotAdmitted::UnknownHeartbeat));
        assert_eq!(table.shortest(), None);
    }

    #[test]
    fn an_ended_attempt_is_not_killed_but_still_limits_the_heartbeat_interval() {
        let mut table = table();
        table.admit(key(1), 1, LEASE_DURATION, at(104)).unwrap();
        assert!(!table.mark_ended(key(1)));
        table.refuse(key(1));
        assert_eq!(table.lost().count(), 0);
        assert_eq!(table.shortest(), Some(LEASE_DURATION));
        table.forget(key(1));
        assert_eq!(table.shortest(), None);
    }

    #[test]
    fn send_times_are_bounded() {
        let mut table = LeaseTable::default();
        for sequence in 1..=70_000 {
            table.record_send_time(sequence, at(1));
        }
        assert_eq!(table.send_times.len(), MAX_SEND_TIMES);
        table.record_send_time(70_001, at(1_000));
        assert_eq!(table.send_times.len(), 1);
    }
}
