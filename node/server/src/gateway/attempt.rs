//! A gateway's view of one attempt: the agent's reports, the orders sent to it, this node's copy of the log, and the
//! commands that still have to be committed.
//!
//! This module only holds data and makes decisions; [`session`](super::session) carries them out.

use std::{sync::Arc, time::Duration};

use hodei_api_types::convert::to_proto;
use hodei_logs::file::LogFile;
use hodei_proto::v1;
use hodei_state::{
    State,
    ids::{AttemptRef, NodeId},
    job::LogEnd,
};
use tokio::time::Instant;
use tracing::Span;

use super::{
    reconcile::{CommittedState, ReportedPhase, SentOrders},
    session::{LinkedSecrets, WriteFailures},
};

/// Delays the command that records a log's location. If the result arrives meanwhile, one command records both.
pub const PLACE_DELAY: Duration = Duration::from_millis(20);
/// Delays the command that records a process's start. If the result arrives meanwhile, one command records both.
pub const START_DELAY: Duration = Duration::from_millis(20);
/// If storing a result's output files takes longer than this, the gateway first commits `ProcessEnded`, so that the
/// job does not time out meanwhile.
const PROCESS_ENDED_DELAY: Duration = Duration::from_secs(1);
/// Missing log entries are requested again if none has arrived for this long.
const RESEND_REQUEST_INTERVAL: Duration = Duration::from_secs(2);
/// The delay before a failed proposal is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A proposal that is repeated until it is known to be committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Proposal {
    /// Not needed yet.
    #[default]
    Idle,
    /// To be proposed from this time on.
    Due(Instant),
    Running,
    /// Committed, or no longer needed.
    Settled,
}

impl Proposal {
    /// Schedules the proposal for `at`, unless it is due earlier, running or settled.
    pub fn schedule(&mut self, at: Instant) {
        match self {
            Self::Idle => *self = Self::Due(at),
            Self::Due(due) => *due = at.min(*due),
            Self::Running | Self::Settled => {}
        }
    }

    /// Marks the proposal as running if it is due. Returns whether the caller should propose it now.
    pub fn begin(&mut self, now: Instant) -> bool {
        let is_due = matches!(self, Self::Due(due) if *due <= now);
        if is_due {
            *self = Self::Running;
        }
        is_due
    }

    /// Schedules a retry. The commands are idempotent, so this is safe even if the outcome is unknown.
    pub fn failed(&mut self, now: Instant) {
        *self = Self::Due(now + RETRY_DELAY);
    }

    fn due(self) -> Option<Instant> {
        match self {
            Self::Due(due) => Some(due),
            _ => None,
        }
    }
}

/// The fields of the last [`v1::Ack`] that was sent for an attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Acknowledged {
    pub received: u64,
    pub durable: u64,
    pub started: bool,
    pub ended: bool,
}

pub struct Attempt {
    pub id: AttemptRef,
    pub reported_phase: ReportedPhase,
    pub sent_orders: SentOrders,
    /// Commits that the process has started.
    pub started: Proposal,
    /// Commits that the agent has declined the attempt.
    pub declined: Proposal,
    pub decline_reason: String,
    /// The agent declined the attempt because its machine lacks something that the job needs.
    pub worker_unfit: bool,
    /// The agent declined the attempt because no capacity became free in time.
    pub no_capacity: bool,
    pub linked: LinkedSecrets,
    /// Commits that the process has ended, while the outputs are still being uploaded.
    pub process_ended: Proposal,
    /// Commits the result in `report`.
    pub result: Proposal,
    /// The result that the agent has reported. Boxed, because nearly all attempts of a large fleet have none.
    pub report: Option<Box<v1::JobResult>>,
    /// Commits that this node holds the log.
    pub place: Proposal,
    /// This node's copy of the log; `None` if there is none or it was not opened yet.
    pub file: Option<Arc<LogFile>>,
    /// Whether `file` could not be opened the last time.
    pub cannot_open: bool,
    pub write_failures: WriteFailures,
    /// The sequence number of the next log entry to append to `file`.
    pub next_sequence: u64,
    /// The highest sequence that the agent is known to have.
    pub agent_last_sequence: u64,
    /// When log entries were last received or requested.
    pub log_activity: Instant,
    pub acknowledged: Acknowledged,
    /// When to repeat the last order, if the agent does not answer.
    pub resend_at: Option<Instant>,
}

impl Attempt {
    pub fn new(id: AttemptRef, now: Instant) -> Self {
        Self {
            id,
            reported_phase: ReportedPhase::Nothing,
            sent_orders: SentOrders::default(),
            started: Proposal::Idle,
            declined: Proposal::Idle,
            decline_reason: String::new(),
            worker_unfit: false,
            no_capacity: false,
            linked: LinkedSecrets::default(),
            process_ended: Proposal::Idle,
            result: Proposal::Idle,
            report: None,
            place: Proposal::Idle,
            file: None,
            cannot_open: false,
            write_failures: WriteFailures::default(),
            next_sequence: 1,
            agent_last_sequence: 0,
            log_activity: now,
            acknowledged: Acknowledged::default(),
            resend_at: None,
        }
    }

    /// Marks the proposals that the state already reflects as settled. Also drops the secret values that were read from
    /// external sources for this attempt, once the agent has received them.
    pub fn sync_with_state(&mut self, state: &State, committed: &CommittedState, me: NodeId, now: Instant) {
        if !matches!(committed, CommittedState::Owned { started: false, .. }) {
            self.started = Proposal::Settled;
        }
        if self.reported_phase != ReportedPhase::Nothing {
            self.linked = LinkedSecrets::default();
        }

        // The state must name this node as the log's last holder, the node that has the newest lines. An older record
        // of this node is not enough, because the agent may have been attached to another node in between.
        let placed = state.log_location(self.id.job, self.id.attempt).last == Some(me);
        if placed || *committed == CommittedState::Unknown {
            self.place = Proposal::Settled;
        } else if self.place == Proposal::Settled && self.agent_last_sequence > 0 {
            // A delayed command from a previous gateway has made that node the last holder. Propose the location again:
            // the attempt's end is not acknowledged until this node is the last holder.
            self.place.failed(now);
        }
    }

    /// Records the agent's result, and schedules its proposal for `at`.
    pub fn record_result(&mut self, report: v1::JobResult, at: Instant) {
        self.reported_phase = ReportedPhase::Ended;
        self.agent_last_sequence = self.agent_last_sequence.max(report.log.as_ref().map_or(0, |log| log.last_sequence));
        if report.bundle.is_some() && self.result != Proposal::Settled {
            self.process_ended.schedule(at + PROCESS_ENDED_DELAY);
        }

        self.report = Some(Box::new(report));
        // The result's command also records the start.
        if matches!(self.started, Proposal::Due(_)) {
            self.started = Proposal::Idle;
        }
        self.result.schedule(at);
    }

    /// Whether the result's command should also record this node as the log's holder.
    pub fn result_places_log(&self) -> bool {
        self.place != Proposal::Settled && self.agent_last_sequence > 0
    }

    /// The final totals of the log, as the agent reported them.
    pub fn log_end(&self) -> Option<LogEnd> {
        let report = self.report.as_ref()?;
        Some(hodei_api_types::convert::from_proto::log_end(report.log.as_ref()))
    }

    /// The acknowledgement to send now; `None` if it would equal the previous one.
    pub fn acknowledgement(&self) -> Option<v1::Ack> {
        let progress = self.file.as_ref().map_or_default(|file| file.progress());
        let received = progress.tally.last_sequence;
        let durable = progress.durable;

        // The agent deletes its copy of the log once the end is acknowledged. So a non-empty log must first be durable
        // here, have its location committed and, if required, be copied to a second node.
        let is_placed = self.place == Proposal::Settled;
        let is_log_safe = self.log_end().is_some_and(|end| {
            let last = end.last_sequence;
            let is_copied = progress.copied >= last || !progress.awaits_copy;
            last == 0
                || (durable >= last && is_placed && is_copied)
                || hodei_state::armed!("bug::end-acknowledged-without-log")
        });

        let current = Acknowledged {
            received,
            durable,
            started: self.started == Proposal::Settled,
            ended: self.result == Proposal::Settled && is_log_safe,
        };
        (current != self.acknowledged).then(|| v1::Ack {
            attempt: Some(to_proto::attempt_ref(&self.id)),
            received: current.received,
            durable: current.durable,
            started: current.started,
            ended: current.ended,
        })
    }

    /// Whether the attempt has ended, and its agent has log entries that are not durable on this node.
    pub fn has_undelivered_log(&self) -> bool {
        let durable = self.file.as_ref().map_or(0, |file| file.progress().durable);
        self.reported_phase == ReportedPhase::Ended && durable < self.agent_last_sequence
    }

    /// Records that `ack` was sent.
    pub fn acknowledge(&mut self, ack: &v1::Ack) {
        let v1::Ack { received, durable, started, ended, .. } = *ack;
        self.acknowledged = Acknowledged { received, durable, started, ended };
    }

    /// The sequence from which to request the log again, if entries are missing and none has arrived for a while.
    pub fn resend_from(&self, now: Instant) -> Option<u64> {
        let due = self.resend_request_at().is_some_and(|at| at <= now);
        due.then_some(self.next_sequence)
    }

    /// When to request missing log entries again; `None` if no entry is known to be missing.
    fn resend_request_at(&self) -> Option<Instant> {
        // If writing the file has failed, `next_sequence` may be past entries that never became durable. No further
        // entry may arrive to reveal that loss, so check the file too.
        let lost = |file: &Arc<LogFile>| file.progress().failed && file.progress().durable < self.agent_last_sequence;
        let has_missing_entries =
            self.next_sequence <= self.agent_last_sequence || self.file.as_ref().is_some_and(lost);
        has_missing_entries.then(|| self.log_activity + RESEND_REQUEST_INTERVAL)
    }

    /// The earliest of this attempt's timers.
    pub fn due(&self) -> Option<Instant> {
        let proposals = [self.started, self.declined, self.process_ended, self.result, self.place];
        proposals.into_iter().filter_map(Proposal::due).chain(self.resend_request_at()).chain(self.resend_at).min()
    }

    /// Whether the session can forget this attempt.
    pub fn is_finished(&self) -> bool {
        self.acknowledged.ended || (self.declined == Proposal::Settled && self.reported_phase == ReportedPhase::Nothing)
    }
}

/// Creates the tracing span of an attempt. The span is not stored, but created for each tracing event, so that an
/// attempt without such events costs nothing.
pub fn span(id: AttemptRef) -> Span {
    tracing::error_span!("attempt", job = %id.job, attempt = id.attempt)
}

#[cfg(test)]
mod tests {
    use hodei_state::{
        command::{Command, LogPartLocation},
        ids::Caller,
    };

    use super::*;
    use hodei_test_support::fixture::Replica;

    fn report(last_sequence: u64) -> v1::JobResult {
        let log = v1::LogEnd { last_sequence, lines: last_sequence, ..Default::default() };
        v1::JobResult { log: Some(log), ..v1::JobResult::default() }
    }

    #[test]
    fn the_end_is_acknowledged_when_result_place_and_log_are_safe() {
        let now = Instant::now();
        let mut attempt = Attempt::new(AttemptRef::default(), now);
        attempt.record_result(report(3), now);
        assert!(attempt.result_places_log() && attempt.acknowledgement().is_none());
        attempt.result = Proposal::Settled;
        assert!(attempt.acknowledgement().is_none(), "the log is not here");
        assert_eq!(attempt.resend_from(now + RESEND_REQUEST_INTERVAL), Some(1));

        let mut silent = Attempt::new(AttemptRef::default(), now);
        silent.record_result(report(0), now);
        assert!(!silent.result_places_log());
        silent.result = Proposal::Settled;
        let ack = silent.acknowledgement().unwrap();
        assert!(ack.ended);
        silent.acknowledge(&ack);
        assert!(silent.acknowledgement().is_none() && silent.is_finished());
    }

    #[test]
    fn the_end_is_not_acknowledged_while_another_node_is_the_last_holder() {
        let replica = Replica::new();
        let now = Instant::now();
        let committed = CommittedState::Freed;
        let id = replica.assigned();
        let place = |holder| {
            let part = LogPartLocation { holder, first_sequence: 1 };
            replica.done(Caller::Node(holder), Command::PlaceLog { attempt: id, part });
        };
        let mut attempt = Attempt::new(id, now);
        attempt.record_result(report(3), now);
        place(1);
        attempt.sync_with_state(&replica.state(), &committed, 1, now);
        assert_eq!(attempt.place, Proposal::Settled);
        // Node 2 had the worker's stream in between, and its word comes while the worker has none.
        replica.detach(1);
        place(2);
        attempt.sync_with_state(&replica.state(), &committed, 1, now);
        assert!(attempt.place.begin(now + RETRY_DELAY));
        attempt.place = Proposal::Settled;
        replica.attach(2, 1);
        place(1);
        attempt.sync_with_state(&replica.state(), &committed, 1, now);
        assert_eq!(attempt.place, Proposal::Settled);
    }

    #[test]
    fn a_proposal_is_run_once_and_again_after_a_failure() {
        let now = Instant::now();
        let mut proposal = Proposal::default();
        assert!(!proposal.begin(now));
        proposal.schedule(now);
        assert!(proposal.begin(now) && !proposal.begin(now));
        proposal.schedule(now);
        assert_eq!(proposal, Proposal::Running);
        proposal.failed(now);
        assert!(!proposal.begin(now) && proposal.begin(now + RETRY_DELAY));
    }
}
