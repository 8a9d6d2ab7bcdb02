//! What a gateway knows of one attempt: what the agent has said and was told, this node's copy of the log, and which
//! commands still have to be committed.
//!
//! Here are only data and decisions; [`session`](super::session) carries them out.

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
    session::{LinkedSecrets, UnkeptOutput},
};

/// How long the command that places a log waits. If a result comes meanwhile, its command places the log as well.
pub const PLACE_DELAY: Duration = Duration::from_millis(20);
/// How long the command with the start of a process waits. If the process ends meanwhile, the command with its result says
/// both.
pub const START_DELAY: Duration = Duration::from_millis(20);
/// How long the outputs in a result may take to be stored before the state learns that the job's timeout no longer counts.
const PROCESS_ENDED_DELAY: Duration = Duration::from_secs(1);
/// How long nothing may come of a log before its missing entries are asked for again.
const RESEND_REQUEST_INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait before a failed proposal is made again.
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
    /// Makes the proposal due at `at`, unless it is due earlier, under way or settled.
    pub fn want(&mut self, at: Instant) {
        match self {
            Self::Idle => *self = Self::Due(at),
            Self::Due(due) => *due = at.min(*due),
            Self::Running | Self::Settled => {}
        }
    }

    /// Returns whether to make the proposal now. If so, it counts as under way.
    pub fn begin(&mut self, now: Instant) -> bool {
        let begin = matches!(self, Self::Due(due) if *due <= now);
        if begin {
            *self = Self::Running;
        }
        begin
    }

    /// The proposal was not done, or its outcome is unknown. It is repeated in both cases, because these commands may
    /// be repeated.
    pub fn failed(&mut self, now: Instant) {
        *self = Self::Due(now + RETRY_DELAY);
    }

    /// From when on to make the proposal, if it is neither under way nor settled.
    fn due(self) -> Option<Instant> {
        match self {
            Self::Due(due) => Some(due),
            _ => None,
        }
    }
}

/// What the agent was last told about its log and its end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Acknowledged {
    /// See `Ack` on the wire.
    pub received: u64,
    /// See `Ack` on the wire.
    pub durable: u64,
    /// See `Ack` on the wire.
    pub started: bool,
    /// See `Ack` on the wire.
    pub ended: bool,
}

pub struct Attempt {
    /// Job, number and fence.
    pub id: AttemptRef,
    pub said: ReportedPhase,
    pub told: SentOrders,
    /// The proposal that commits its start.
    pub started: Proposal,
    /// The proposal that commits that the agent declined it.
    pub declined: Proposal,
    pub decline_reason: String,
    /// The agent declined it because its machine lacks something.
    pub lacks: bool,
    /// The agent gave it back because there was no room for it in time.
    pub no_room: bool,
    pub linked: LinkedSecrets,
    /// The proposal that commits that its process has ended, while its outputs are uploaded.
    pub process_ended: Proposal,
    /// The proposal that commits its result.
    pub result: Proposal,
    /// Boxed, because nearly all attempts of a large fleet have none.
    pub report: Option<Box<v1::JobResult>>,
    /// The proposal that commits that its log lies on this node.
    pub place: Proposal,
    /// This node's copy of its log; `None` if there is none or it was not opened yet.
    pub file: Option<Arc<LogFile>>,
    /// The last try to open the copy failed.
    pub cannot_open: bool,
    /// Since when nothing of the log could be kept.
    pub room: UnkeptOutput,
    /// The sequence of the next entry to hand to the file.
    pub next: u64,
    /// The highest sequence that the agent is known to have.
    pub known_last: u64,
    /// When entries last came, or were last asked for.
    pub log_activity: Instant,
    pub acknowledged: Acknowledged,
    /// When to repeat the last order, if the agent does not answer.
    pub quiet_until: Option<Instant>,
}

impl Attempt {
    #[must_use]
    pub fn new(id: AttemptRef, now: Instant) -> Self {
        Self {
            id,
            said: ReportedPhase::Nothing,
            told: SentOrders::default(),
            started: Proposal::Idle,
            declined: Proposal::Idle,
            decline_reason: String::new(),
            lacks: false,
            no_room: false,
            linked: LinkedSecrets::default(),
            process_ended: Proposal::Idle,
            result: Proposal::Idle,
            report: None,
            place: Proposal::Idle,
            file: None,
            cannot_open: false,
            room: UnkeptOutput::default(),
            next: 1,
            known_last: 0,
            log_activity: now,
            acknowledged: Acknowledged::default(),
            quiet_until: None,
        }
    }

    /// Updates the proposals from the state: what is committed already need not be proposed any more. Drops the values
    /// of linked secrets once the agent has them.
    pub fn learn(&mut self, state: &State, truth: &CommittedState, me: NodeId, now: Instant) {
        if !matches!(truth, CommittedState::Owned { started: false, .. }) {
            self.started = Proposal::Settled;
        }
        if self.said != ReportedPhase::Nothing {
            self.linked = LinkedSecrets::default();
        }
        // If the agent has come back to an earlier holder, that node is the last holder again.
        let placed = state.log_location(self.id.job, self.id.attempt).last == Some(me);
        if placed || *truth == CommittedState::Unknown {
            self.place = Proposal::Settled;
        } else if self.place == Proposal::Settled && self.known_last > 0 {
            // A late command of an earlier gateway has made that node the last holder. The end is not acknowledged
            // before this node is the last holder again.
            self.place.failed(now);
        }
    }

    /// The agent reported the end. The result is proposed at `at`.
    pub fn reported(&mut self, report: v1::JobResult, at: Instant) {
        self.said = ReportedPhase::Ended;
        self.known_last = self.known_last.max(report.log.as_ref().map_or(0, |log| log.last_sequence));
        if report.bundle.is_some() && self.result != Proposal::Settled {
            self.process_ended.want(at + PROCESS_ENDED_DELAY);
        }
        self.report = Some(Box::new(report));
        if matches!(self.started, Proposal::Due(_)) {
            self.started = Proposal::Idle;
        }
        self.result.want(at);
    }

    /// Whether the command with the result should place the log as well: on this node, because the agent delivers it
    /// here.
    #[must_use]
    pub fn result_places_log(&self) -> bool {
        self.place != Proposal::Settled && self.known_last > 0
    }

    /// The final figures of the log, as the agent reported them.
    #[must_use]
    pub fn figures(&self) -> Option<LogEnd> {
        let report = self.report.as_ref()?;
        Some(hodei_api_types::convert::from_proto::log_end(report.log.as_ref()))
    }

    /// The acknowledgement to send now; `None` if it would say nothing new.
    #[must_use]
    pub fn acknowledgement(&self) -> Option<v1::Ack> {
        let progress = self.file.as_ref().map(|file| file.progress()).unwrap_or_default();
        let received = progress.tally.last_sequence;
        let durable = progress.durable;
        let last = self.figures().map(|figures| figures.last_sequence);
        let placed = self.place == Proposal::Settled;
        let copied = |last| progress.copied >= last || !progress.awaits_copy;
        let safe = |last: u64| {
            last == 0
                || (durable >= last && placed && copied(last))
                || hodei_state::armed!("bug::end-acknowledged-without-log")
        };
        let whole = last.is_some_and(safe);
        let now = Acknowledged {
            received,
            durable,
            started: self.started == Proposal::Settled,
            ended: self.result == Proposal::Settled && whole,
        };
        (now != self.acknowledged).then(|| v1::Ack {
            attempt: Some(to_proto::attempt_ref(&self.id)),
            received: now.received,
            durable: now.durable,
            started: now.started,
            ended: now.ended,
        })
    }

    /// Whether the attempt has ended, and its agent has entries that are not durable here.
    #[must_use]
    pub fn has_undelivered_log(&self) -> bool {
        let durable = self.file.as_ref().map_or(0, |file| file.progress().durable);
        self.said == ReportedPhase::Ended && durable < self.known_last
    }

    /// The acknowledgement was sent.
    pub fn acknowledge(&mut self, ack: &v1::Ack) {
        let v1::Ack { received, durable, started, ended, .. } = *ack;
        self.acknowledged = Acknowledged { received, durable, started, ended };
    }

    /// The sequence from which to ask again: entries are known to be missing, and nothing has come for a while.
    #[must_use]
    pub fn wanted(&self, now: Instant) -> Option<u64> {
        let due = self.wanted_at().is_some_and(|at| at <= now);
        due.then_some(self.next)
    }

    fn wanted_at(&self) -> Option<Instant> {
        // Entries that were handed to a file before it failed are not in it, although `next` counts them. The agent may
        // have no further entry to send that would reveal this.
        let lost = |file: &Arc<LogFile>| file.progress().failed && file.progress().durable < self.known_last;
        let lacks = self.next <= self.known_last || self.file.as_ref().is_some_and(lost);
        lacks.then(|| self.log_activity + RESEND_REQUEST_INTERVAL)
    }

    /// When to act on this attempt next, if nothing happens before.
    #[must_use]
    pub fn due(&self) -> Option<Instant> {
        let proposals = [self.started, self.declined, self.process_ended, self.result, self.place];
        proposals.into_iter().filter_map(Proposal::due).chain(self.wanted_at()).chain(self.quiet_until).min()
    }

    /// Whether nothing more has to be done about it on this stream.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.acknowledged.ended || (self.declined == Proposal::Settled && self.said == ReportedPhase::Nothing)
    }
}

/// The span for log lines about an attempt. It is made for each line, so that attempts without any cost nothing.
pub fn span(id: AttemptRef) -> Span {
    tracing::error_span!("attempt", job = %id.job, attempt = id.attempt)
}

#[cfg(test)]
mod tests {
    use hodei_state::{
        command::{Command, PlacePart},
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
        attempt.reported(report(3), now);
        assert!(attempt.result_places_log() && attempt.acknowledgement().is_none());
        attempt.result = Proposal::Settled;
        assert!(attempt.acknowledgement().is_none(), "the log is not here");
        assert_eq!(attempt.wanted(now + RESEND_REQUEST_INTERVAL), Some(1));

        let mut silent = Attempt::new(AttemptRef::default(), now);
        silent.reported(report(0), now);
        assert!(!silent.result_places_log());
        silent.result = Proposal::Settled;
        let ack = silent.acknowledgement().unwrap();
        assert!(ack.ended);
        silent.acknowledge(&ack);
        assert!(silent.acknowledgement().is_none() && silent.is_over());
    }

    #[test]
    fn the_end_is_not_acknowledged_while_another_node_is_the_last_holder() {
        let replica = Replica::new();
        let now = Instant::now();
        let truth = CommittedState::Freed;
        let id = replica.assigned();
        let place = |holder| {
            let part = PlacePart { holder, first_sequence: 1 };
            replica.done(Caller::Node(holder), Command::PlaceLog { attempt: id, part });
        };
        let mut attempt = Attempt::new(id, now);
        attempt.reported(report(3), now);
        place(1);
        attempt.learn(&replica.state(), &truth, 1, now);
        assert_eq!(attempt.place, Proposal::Settled);
        // Node 2 had the worker's stream in between, and its word comes while the worker has none.
        replica.detach(1);
        place(2);
        attempt.learn(&replica.state(), &truth, 1, now);
        assert!(attempt.place.begin(now + RETRY_DELAY));
        attempt.place = Proposal::Settled;
        replica.attach(2, 1);
        place(1);
        attempt.learn(&replica.state(), &truth, 1, now);
        assert_eq!(attempt.place, Proposal::Settled);
    }

    #[test]
    fn a_proposal_is_run_once_and_again_after_a_failure() {
        let now = Instant::now();
        let mut proposal = Proposal::default();
        assert!(!proposal.begin(now));
        proposal.want(now);
        assert!(proposal.begin(now) && !proposal.begin(now));
        proposal.want(now);
        assert_eq!(proposal, Proposal::Running);
        proposal.failed(now);
        assert!(!proposal.begin(now) && proposal.begin(now + RETRY_DELAY));
    }
}
