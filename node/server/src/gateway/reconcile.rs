//! Pure functions that choose the next action for an attempt from its committed state and the agent's reports.

use std::time::Duration;

use hodei_proto::requeue;
use hodei_state::{
    State,
    ids::AttemptRef,
    job::{EndedBy, Eviction},
    registry::SessionRef,
};
use tokio::time::Instant;

/// An order to run an attempt is repeated after this time if the agent does not answer.
pub const RUN_RESEND_INTERVAL: Duration = Duration::from_secs(1);
/// An order to cancel is repeated after this time, in case the order was lost. The interval is longer than
/// [`RUN_RESEND_INTERVAL`], because a cancelled job has a grace period in which to exit.
pub const CANCEL_RESEND_INTERVAL: Duration = Duration::from_secs(5);

/// An attempt's status in the replicated state, from the viewpoint of one session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommittedState {
    /// The attempt is live and belongs to this session.
    Owned {
        /// Its start is committed.
        started: bool,
        /// The reason and the grace period in milliseconds, if the job was cancelled or the attempt evicted.
        cancel: Option<(String, u64)>,
        /// The attempt was assigned before the cluster was recovered from a loss of quorum or restored from a backup.
        /// The attempt may already have ended, with a result that only the lost nodes had stored.
        recovered: bool,
    },
    /// The attempt ended with a result.
    Reported,
    /// The attempt was lost or declined, and has no result.
    Freed,
    /// The attempt is live and belongs to another session.
    Foreign,
    /// There is no such attempt, or its job was removed.
    Unknown,
}

impl CommittedState {
    /// Looks up the attempt `id` for the session `on`.
    pub fn of(state: &State, on: SessionRef, id: AttemptRef) -> Self {
        let attempt = state.attempt(id.job, id.attempt).filter(|attempt| attempt.id == id);
        let Some(attempt) = attempt else { return Self::Unknown };

        match &attempt.end {
            Some(end) if end.by == EndedBy::Result => Self::Reported,
            Some(_) => Self::Freed,
            None if (attempt.worker, attempt.session) != (on.worker, on.session) => Self::Foreign,
            None => {
                let cancellation = state.job(id.job).and_then(|job| job.cancel.as_ref());
                let cancel_reason = cancellation.map(|cancel| cancel.reason.clone());

                // Ignore an eviction if the process has ended, so that the attempt can finish uploading its outputs.
                let eviction = attempt.eviction.filter(|_| !state.has_process_ended(id.job, id.attempt));
                let eviction_reason = eviction.map(|eviction| match eviction {
                    Eviction::Drained => requeue::DRAINED.to_owned(),
                    Eviction::WorkerShortage => requeue::WORKER_UNUSABLE.to_owned(),
                    Eviction::NoCapacity => requeue::NO_CAPACITY.to_owned(),
                    Eviction::RoundEnded => hodei_proto::ROUND_ENDED.to_owned(),
                    Eviction::Preempted { for_job } => format!("{}{for_job}", requeue::PREEMPTED),
                });

                let grace_period_ms = || state.spec(id.job).map_or(0, |spec| spec.grace_period_ms);
                let cancel = cancel_reason.or(eviction_reason).map(|reason| (reason, grace_period_ms()));
                let recovered = state.is_from_before_recovery(attempt);
                Self::Owned { started: attempt.started_at.is_some(), cancel, recovered }
            }
        }
    }
}

/// The phase of an attempt according to the agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReportedPhase {
    /// The agent is not known to have the attempt.
    #[default]
    Nothing,
    /// The agent has written to its disk that it will start the attempt.
    Starting,
    /// The process runs.
    Running,
    /// The result is on the agent's disk.
    Ended,
}

/// The orders that were sent for an attempt on this stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SentOrders {
    /// When the order to run was last sent.
    pub run: Option<Instant>,
    /// When the order to cancel was last sent.
    pub cancel: Option<Instant>,
    /// The timeout that was last sent after an update of the job. 0 means no timeout.
    pub timeout_ms: Option<u64>,
    /// Whether the agent was told that the attempt no longer belongs to its session.
    pub released: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Wait until this time or, if `None`, until something changes.
    Wait(Option<Instant>),
    Run,
    Cancel {
        reason: String,
        /// Milliseconds between SIGTERM and SIGKILL.
        grace_period_ms: u64,
    },
    /// Commit the start that the agent has reported.
    Started,
    /// Tell the agent that the attempt no longer belongs to its session.
    Release(&'static str),
    /// Tell the agent to forget the attempt, because nobody will ever ask for its log.
    Forget(&'static str),
}

/// Chooses the action that brings the agent in line with an attempt's committed state. `sent_orders` keeps an order
/// from being repeated before its resend interval has passed.
pub fn decide(
    committed: &CommittedState,
    reported_phase: ReportedPhase,
    sent_orders: SentOrders,
    now: Instant,
) -> Action {
    let is_due = |last: Option<Instant>, interval: Duration| last.is_none_or(|last| now >= last + interval);
    match (committed, reported_phase) {
        // An ended attempt needs no order. Neither does an attempt that was assigned before a recovery, and that the
        // agent does not have: it may already have run, so it must not be sent again. Its lease will expire, and the
        // job is then retried if it has retries left.
        (CommittedState::Owned { .. } | CommittedState::Reported, ReportedPhase::Ended)
        | (CommittedState::Owned { recovered: true, .. }, ReportedPhase::Nothing) => Action::Wait(None),

        // Cancelling takes precedence over running. An agent that does not have the attempt answers by declining it.
        (CommittedState::Owned { cancel: Some((reason, grace_period_ms)), .. }, _) => {
            if is_due(sent_orders.cancel, CANCEL_RESEND_INTERVAL) {
                Action::Cancel { reason: reason.clone(), grace_period_ms: *grace_period_ms }
            } else {
                Action::Wait(sent_orders.cancel.map(|at| at + CANCEL_RESEND_INTERVAL))
            }
        }

        (CommittedState::Owned { started: false, .. }, ReportedPhase::Running) => Action::Started,
        // Sending the order is safe even if the agent once ran the attempt and no longer lists it: the agent never
        // starts an attempt twice, and answers with the attempt's status.
        (CommittedState::Owned { .. }, ReportedPhase::Nothing | ReportedPhase::Starting) => {
            if is_due(sent_orders.run, RUN_RESEND_INTERVAL) {
                Action::Run
            } else {
                Action::Wait(sent_orders.run.map(|at| at + RUN_RESEND_INTERVAL))
            }
        }
        (CommittedState::Owned { .. }, ReportedPhase::Running) | (_, ReportedPhase::Nothing) => Action::Wait(None),

        // The agent has an attempt that its session does not own.
        (CommittedState::Unknown, _) => Action::Forget("the cluster does not know it"),
        (CommittedState::Reported | CommittedState::Freed | CommittedState::Foreign, _) if sent_orders.released => {
            Action::Wait(None)
        }
        (CommittedState::Reported, _) => Action::Release("its result is known"),
        (CommittedState::Freed, _) => Action::Release("it was given up"),
        (CommittedState::Foreign, _) => Action::Release("another session owns it"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owned(started: bool) -> CommittedState {
        CommittedState::Owned { started, cancel: None, recovered: false }
    }

    fn cancelled() -> CommittedState {
        CommittedState::Owned { started: false, cancel: Some(("enough".into(), 10)), recovered: false }
    }

    #[test]
    fn every_pair_has_its_action() {
        let now = Instant::now();
        let later = now + Duration::from_millis(1);
        let run = SentOrders { run: Some(now), ..SentOrders::default() };
        let cancel = SentOrders { cancel: Some(now), ..SentOrders::default() };
        let released = SentOrders { released: true, ..SentOrders::default() };
        let none = SentOrders::default();
        let recovered = |cancel| CommittedState::Owned { started: true, cancel, recovered: true };
        let to_cancel = Action::Cancel { reason: "enough".into(), grace_period_ms: 10 };
        let cases = [
            (owned(false), ReportedPhase::Nothing, none, Action::Run),
            (owned(false), ReportedPhase::Nothing, run, Action::Wait(Some(now + RUN_RESEND_INTERVAL))),
            (owned(false), ReportedPhase::Starting, none, Action::Run),
            (owned(false), ReportedPhase::Running, run, Action::Started),
            (owned(true), ReportedPhase::Running, run, Action::Wait(None)),
            (owned(true), ReportedPhase::Nothing, none, Action::Run),
            (owned(false), ReportedPhase::Ended, none, Action::Wait(None)),
            (cancelled(), ReportedPhase::Nothing, none, to_cancel.clone()),
            (cancelled(), ReportedPhase::Running, none, to_cancel.clone()),
            (cancelled(), ReportedPhase::Running, cancel, Action::Wait(Some(now + CANCEL_RESEND_INTERVAL))),
            (cancelled(), ReportedPhase::Ended, none, Action::Wait(None)),
            (recovered(None), ReportedPhase::Nothing, none, Action::Wait(None)),
            (recovered(Some(("enough".into(), 10))), ReportedPhase::Nothing, none, Action::Wait(None)),
            (recovered(Some(("enough".into(), 10))), ReportedPhase::Running, none, to_cancel),
            (CommittedState::Reported, ReportedPhase::Ended, none, Action::Wait(None)),
            (CommittedState::Reported, ReportedPhase::Nothing, none, Action::Wait(None)),
            (CommittedState::Reported, ReportedPhase::Running, none, Action::Release("its result is known")),
            (CommittedState::Freed, ReportedPhase::Running, none, Action::Release("it was given up")),
            (CommittedState::Freed, ReportedPhase::Ended, none, Action::Release("it was given up")),
            (CommittedState::Freed, ReportedPhase::Running, released, Action::Wait(None)),
            (CommittedState::Foreign, ReportedPhase::Starting, none, Action::Release("another session owns it")),
            (CommittedState::Foreign, ReportedPhase::Nothing, none, Action::Wait(None)),
            (CommittedState::Unknown, ReportedPhase::Ended, none, Action::Forget("the cluster does not know it")),
            (CommittedState::Unknown, ReportedPhase::Nothing, none, Action::Wait(None)),
        ];
        for (committed, reported_phase, sent_orders, expected) in cases {
            assert_eq!(
                decide(&committed, reported_phase, sent_orders, later),
                expected,
                "{committed:?} {reported_phase:?} {sent_orders:?}"
            );
        }
    }

    #[test]
    fn orders_are_repeated_until_they_are_answered() {
        let now = Instant::now();
        let sent_orders = SentOrders { run: Some(now), ..SentOrders::default() };
        assert_eq!(decide(&owned(false), ReportedPhase::Nothing, sent_orders, now + RUN_RESEND_INTERVAL), Action::Run);
        let sent_orders = SentOrders { cancel: Some(now), ..SentOrders::default() };
        assert!(matches!(
            decide(&cancelled(), ReportedPhase::Running, sent_orders, now + CANCEL_RESEND_INTERVAL),
            Action::Cancel { .. }
        ));
    }

    #[test]
    fn the_state_is_read_as_it_concerns_the_session() {
        use hodei_state::{
            command::Command,
            ids::{Caller, SessionId},
            job::LogEnd,
        };
        use hodei_test_support::fixture::{ADMIN, JOB, ON, Replica};

        let replica = Replica::new();
        let id = replica.assigned();
        let committed = |on| CommittedState::of(&replica.state(), on, id);
        assert_eq!(committed(ON), owned(false));
        assert_eq!(committed(SessionRef { session: SessionId(1), ..ON }), CommittedState::Foreign);
        let stale = AttemptRef { fence: id.fence + 1, ..id };
        assert_eq!(CommittedState::of(&replica.state(), ON, stale), CommittedState::Unknown);
        replica.done(Caller::Node(1), Command::Recover { survivor: 1 });
        assert_eq!(committed(ON), CommittedState::Owned { started: false, cancel: None, recovered: true });
        replica.done(Caller::Admin(ADMIN), Command::CancelJob { job: JOB, reason: "enough".into() });
        assert!(matches!(committed(ON), CommittedState::Owned { started: false, cancel: Some(_), recovered: true }));
        replica.result(id, LogEnd::default());
        assert_eq!(committed(ON), CommittedState::Reported);
    }
}
