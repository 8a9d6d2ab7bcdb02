//! The attempts of one simulated worker, their leases, and what its node still has to be told. Nothing here waits.
//!
//! An attempt starts as soon as it is assigned. Without a [`Launcher`], its process is only a time at which it ends. With one, the
//! worker takes no attempts ahead.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use hodei_agent::{
    attempts::{capacity::MAX_WAITING, lease::LeaseTable, roster::change_delay},
    host::clock::{BootTime, wall_ms},
    session::outbound::heartbeat_interval,
    store::key::AttemptKey,
};
use hodei_proto::v1::{
    Ack, AttemptRef, AttemptStatus, JobDeclined, JobResult, JobSpec, JobStarted, LogEnd, Reason, RunJob, SetTimeout,
    WorkerHeartbeat, WorkerStats, attempt_status::Phase, command, node_message, worker_message::Kind,
};

use crate::{
    process::{Child, Launcher},
    tally::{SharedTally, Tally},
};

pub struct Attempts {
    session_id: String,
    tally: SharedTally,
    leases: LeaseTable,
    held: BTreeMap<AttemptKey, Attempt>,
    /// When the running attempts end, the earliest first.
    ends: BTreeSet<(BootTime, AttemptKey)>,
    pub launcher: Option<Launcher>,
    children: BTreeMap<AttemptKey, Child>,
    unsent: VecDeque<Kind>,
    sequence: u64,
    heartbeat_at: BootTime,
    /// When the leader last answered.
    answered_at: BootTime,
}

struct Attempt {
    started_at: BootTime,
    /// Whether `ends_at` is a timeout.
    times_out: bool,
    ends_at: BootTime,
    outcome: Option<Outcome>,
}

#[derive(Clone, Copy)]
enum Outcome {
    Succeeded,
    TimedOut,
    Cancelled,
    /// The cluster has released the attempt, or refused to extend its lease.
    Refused,
    Expired,
}

impl Attempts {
    pub fn new(session_id: String, tally: SharedTally) -> Self {
        Self {
            session_id,
            tally,
            leases: LeaseTable::default(),
            held: BTreeMap::new(),
            ends: BTreeSet::new(),
            launcher: None,
            children: BTreeMap::new(),
            unsent: VecDeque::new(),
            sequence: 0,
            heartbeat_at: BootTime::now(),
            answered_at: BootTime::now(),
        }
    }

    /// A new stream opens: the start or the result of each attempt is sent again. Returns the status of each attempt.
    pub fn attach(&mut self, now: BootTime) -> Vec<AttemptStatus> {
        self.leases.new_stream();
        self.expire(now);
        (self.heartbeat_at, self.answered_at) = (now, now);
        self.unsent = self.held.keys().map(|key| self.report(*key)).collect();
        // The gateway asks for the lines that it lacks.
        self.children.values_mut().for_each(|child| child.send_from(child.last_sequence() + 1));
        let status = |(key, attempt): (&AttemptKey, &Attempt)| {
            let phase = if attempt.outcome.is_some() { Phase::Ended } else { Phase::Running };
            let last_sequence = self.children.get(key).map_or(0, Child::last_sequence);
            AttemptStatus { attempt: Some(key.to_wire()), phase: phase.into(), last_sequence }
        };
        self.held.iter().map(status).collect()
    }

    pub fn shortest_lease(&self) -> Option<Duration> {
        self.leases.shortest()
    }

    /// For how long the leader has not answered.
    pub fn silence(&self, now: BootTime) -> Duration {
        now.duration_since(self.answered_at)
    }

    /// When [`Attempts::next`] has a message at the latest.
    pub fn due(&self, now: BootTime) -> BootTime {
        let next_end = self.ends.first().map_or(BootTime::MAX, |(at, _)| *at);
        let has_news = !self.unsent.is_empty() || self.children.values().any(Child::has_news);
        if has_news { now } else { self.heartbeat_at.min(next_end) }
    }

    /// The next message for the node. Heartbeats come first.
    pub fn next(&mut self, now: BootTime) -> Option<Kind> {
        while let Some(&(at, key)) = self.ends.first()
            && at <= now
        {
            let outcome = if self.held[&key].times_out { Outcome::TimedOut } else { Outcome::Succeeded };
            self.end(key, outcome, now);
        }
        self.reap(now);
        if self.heartbeat_at <= now {
            return Some(Kind::Heartbeat(self.heartbeat(now)));
        }
        let lines = || self.children.iter_mut().find_map(|(key, child)| child.next_batch(*key)).map(Kind::LogBatch);
        self.unsent.pop_front().or_else(lines)
    }

    /// Notes the processes that have ended.
    fn reap(&mut self, now: BootTime) {
        let exited: Vec<_> = self.children.iter().filter(|(_, child)| child.take_exit()).map(|(key, _)| *key).collect();
        for key in exited {
            if self.held[&key].outcome.is_some() {
                self.unsent.push_back(self.report(key));
            } else {
                self.end(key, Outcome::Succeeded, now);
            }
        }
    }

    pub fn obey(&mut self, order: node_message::Kind, now: BootTime) {
        use node_message::Kind::{Ack, Cancel, KeepAlive, LeaseExtended, LogWanted, Release, RunJob, UploadOutputs};
        self.reap(now);
        match order {
            RunJob(run) => self.start(run, now),
            node_message::Kind::SetTimeout(order) => self.shorten(&order),
            Ack(ack) => self.acknowledged(&ack, now),
            KeepAlive(_) => self.heartbeat_at = now,
            LeaseExtended(answer) => {
                self.answered_at = now;
                for (key, deadline) in self.leases.answered(&answer, now) {
                    self.children.get(&key).inspect(|child| child.extend(deadline));
                }
                self.end_without_lease(Outcome::Refused, now);
            }
            Cancel(cancel) => match AttemptKey::from_wire(cancel.attempt.as_ref()) {
                Some(key) if self.held.contains_key(&key) => self.end(key, Outcome::Cancelled, now),
                Some(key) => self.decline(key, "cancelled before it started".to_owned()),
                None => {}
            },
            Release(release) => {
                if let Some(key) = AttemptKey::from_wire(release.attempt.as_ref()) {
                    self.leases.refuse(key);
                    self.end_without_lease(Outcome::Refused, now);
                    // The last lines of a process are still wanted.
                    if !self.children.contains_key(&key) {
                        self.forget(key, now);
                    }
                }
            }
            LogWanted(wanted) => {
                if let Some(child) = self.child(wanted.attempt.as_ref()) {
                    child.send_from(wanted.from_sequence);
                }
            }
            UploadOutputs(upload) => {
                if let Some(child) = self.child(upload.attempt.as_ref()) {
                    child.ask_for_upload();
                }
            }
            _ => {}
        }
    }

    /// Ends an attempt at its new timeout, if it would run longer. The timeouts of specs are not modelled.
    fn shorten(&mut self, order: &SetTimeout) {
        let Some(key) = AttemptKey::from_wire(order.attempt.as_ref()) else { return };
        let Some(attempt) = self.held.get_mut(&key).filter(|attempt| attempt.outcome.is_none()) else { return };

        let times_out_at = attempt.started_at.plus(Duration::from_millis(order.timeout_ms));
        if order.timeout_ms > 0 && times_out_at < attempt.ends_at {
            self.ends.remove(&(attempt.ends_at, key));
            self.ends.insert((times_out_at, key));
            attempt.ends_at = times_out_at;
            attempt.times_out = true;
        }
    }

    fn child(&mut self, attempt: Option<&AttemptRef>) -> Option<&mut Child> {
        self.children.get_mut(&AttemptKey::from_wire(attempt)?)
    }

    fn start(&mut self, run: RunJob, now: BootTime) {
        let Some(key) = AttemptKey::from_wire(run.attempt.as_ref()).filter(|_| run.session_id == self.session_id)
        else {
            return;
        };
        if self.held.contains_key(&key) {
            return self.unsent.push_back(self.report(key));
        }
        let lost_after = Duration::from_millis(run.lost_after_ms);
        let deadline = match self.leases.admit(key, run.heartbeat, lost_after, now) {
            Ok(deadline) => deadline,
            Err(why) => return self.decline(key, why.to_string()),
        };
        let ends_at = match &self.launcher {
            Some(launcher) => {
                self.children.insert(key, launcher.launch(run, deadline));
                BootTime::MAX
            }
            None => now.plus(run.spec.as_ref().and_then(sleep_duration).unwrap_or_default()),
        };
        self.held.insert(key, Attempt { started_at: now, times_out: false, ends_at, outcome: None });
        self.unsent.push_back(self.report(key));
        self.ends.insert((ends_at, key));
        self.answered_at = now;
        self.heartbeat_at = self.heartbeat_at.min(now.plus(heartbeat_interval(Some(lost_after))));
        self.changed(now);
        let mut tally = self.tally.borrow_mut();
        tally.started += 1;
        tally.running += 1;
        tally.extended_at.get_or_insert(BootTime(deadline.0.saturating_sub(lost_after)));
    }

    fn decline(&mut self, key: AttemptKey, reason: String) {
        self.tally.borrow_mut().declined += 1;
        let declined = JobDeclined { attempt: Some(key.to_wire()), reason, ..JobDeclined::default() };
        self.unsent.push_back(Kind::JobDeclined(declined));
    }

    fn acknowledged(&mut self, ack: &Ack, now: BootTime) {
        let Some(key) = AttemptKey::from_wire(ack.attempt.as_ref()) else { return };
        if ack.ended && self.held.get(&key).is_some_and(|attempt| attempt.outcome.is_some()) {
            self.forget(key, now);
        }
    }

    /// Does nothing unless the attempt runs.
    fn end(&mut self, key: AttemptKey, outcome: Outcome, now: BootTime) {
        let Some(attempt) = self.held.get_mut(&key).filter(|attempt| attempt.outcome.is_none()) else { return };
        attempt.outcome = Some(outcome);
        self.ends.remove(&(attempt.ends_at, key));
        self.unsent.push_back(self.report(key));
        if let Some(child) = self.children.get_mut(&key).filter(|_| !matches!(outcome, Outcome::Succeeded)) {
            child.kill();
        }
        self.leases.mark_ended(key);
        self.changed(now);
        let Tally { running, expired, stopped, .. } = &mut *self.tally.borrow_mut();
        *running -= 1;
        match outcome {
            Outcome::Succeeded => {}
            Outcome::TimedOut | Outcome::Cancelled | Outcome::Refused => *stopped += 1,
            Outcome::Expired => *expired += 1,
        }
    }

    /// Only the process of a [`Launcher`] can be frozen. Other attempts end with their leases.
    fn expire(&mut self, now: BootTime) {
        self.reap(now);
        if self.launcher.is_none() {
            self.leases.refuse_expired(now);
        }
        self.end_without_lease(Outcome::Expired, now);
    }

    fn end_without_lease(&mut self, outcome: Outcome, now: BootTime) {
        let over: Vec<_> = self.leases.lost().collect();
        over.into_iter().for_each(|key| self.end(key, outcome, now));
        let oldest = self.leases.next_deadline(now).zip(self.leases.shortest());
        self.tally.borrow_mut().extended_at =
            oldest.map(|(deadline, lost_after)| BootTime(deadline.0.saturating_sub(lost_after)));
    }

    fn forget(&mut self, key: AttemptKey, now: BootTime) {
        self.held.remove(&key);
        self.children.remove(&key);
        self.leases.forget(key);
        self.changed(now);
    }

    fn changed(&mut self, now: BootTime) {
        self.tally.borrow_mut().held = self.held.len();
        self.heartbeat_at = self.heartbeat_at.min(now.plus(change_delay(self.held.len())));
    }

    fn heartbeat(&mut self, now: BootTime) -> WorkerHeartbeat {
        self.expire(now);
        self.sequence += 1;
        self.heartbeat_at = now.plus(heartbeat_interval(self.leases.shortest()));
        let mut heartbeat = WorkerHeartbeat {
            session_id: self.session_id.clone(),
            sequence: self.sequence,
            stats: Some(WorkerStats { sampled_at_ms: wall_ms(), ..WorkerStats::default() }),
            waiting_room: u32::try_from(if self.launcher.is_some() { 0 } else { MAX_WAITING })
                .expect("a small constant"),
            ..WorkerHeartbeat::default()
        };
        let attempts: Vec<_> = self.held.keys().copied().collect();
        self.leases.fill_heartbeat(&mut heartbeat, &attempts, now);
        heartbeat
    }

    /// The start or the result of an attempt that is held.
    fn report(&self, key: AttemptKey) -> Kind {
        let attempt = Some(key.to_wire());
        let Some(outcome) = self.held[&key].outcome else {
            return Kind::JobStarted(JobStarted { attempt, pid: 1 });
        };
        let (kind, exit_code) = match outcome {
            Outcome::Succeeded => ("exited", Some(0)),
            Outcome::TimedOut => ("timeout", None),
            Outcome::Cancelled => ("cancelled", None),
            Outcome::Refused | Outcome::Expired => ("worker_lost", None),
        };
        let reason = Some(Reason { kind: kind.to_owned(), exit_code, ..Reason::default() });
        let mut result = JobResult { attempt, reason, log: Some(LogEnd::default()), ..JobResult::default() };
        self.children.get(&key).inspect(|child| child.complete(&mut result));
        Kind::JobResult(result)
    }
}

/// The argument of a job `sleep SECONDS`.
pub fn sleep_duration(spec: &JobSpec) -> Option<Duration> {
    let command::Kind::Shell(shell) = spec.command.as_ref()?.kind.as_ref()? else { return None };
    let seconds = shell.args.first().filter(|_| shell.cmd == "sleep")?;
    Duration::try_from_secs_f64(seconds.parse().ok()?).ok()
}
