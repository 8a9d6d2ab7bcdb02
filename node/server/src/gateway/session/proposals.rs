//! Commands that the gateway proposes on behalf of the agent.

use futures::FutureExt as _;
use hodei_api_types::convert::{files, from_proto};
use hodei_proto::v1;
use hodei_state::{
    State,
    agent::STOPPED_LEVEL,
    command::{Command, Envelope, JobFinished, PlacePart},
    ids::{AttemptRef, Caller},
    job::{AttemptUsage, Reason, TakenBack},
    more::More,
    outcome::Outcome,
    registry::SessionRef,
};
use tokio::time::Instant;
use tonic::Status;

use super::{PROPOSE_TIMEOUT, Session, SessionEnd, small_bundles::Storing};
use crate::gateway::attempt::{Proposal, span};

/// The feature level from which on the state keeps what jobs write for later jobs.
const VALUES_LEVEL: u32 = 3;
/// The feature level from which on the state keeps what attempts used.
const USAGE_LEVEL: u32 = 4;
/// The feature level from which on a job goes elsewhere if its worker is unfit for it, and runs again if a warm process was.
const UNFIT_LEVEL: u32 = 5;
/// The cause of `worker_lost` with which an agent reports an attempt that was stopped with the agent or its machine.
const STOPPED: &str = "stopped";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProposalKind {
    Started,
    Declined,
    ProcessEnded,
    /// `places`: the command also says where the log lies.
    Result {
        places: bool,
    },
    Place,
}

/// The end of a proposal.
pub(super) struct ProposalOutcome {
    id: AttemptRef,
    what: ProposalKind,
    /// `None`: the command was not done, or its outcome is unknown.
    outcome: Option<Outcome>,
    /// Why the outputs in a result were not stored, so that it was not proposed.
    unstored: Option<Status>,
}

impl Session {
    /// Makes the proposals that are due for an attempt.
    pub(super) fn run_proposals(&mut self, id: AttemptRef, now: Instant) {
        let holder = self.gateway.handle.node_id();
        let here = PlacePart { holder, first_sequence: 1 };
        let by = self.on;
        let mut begun = Vec::new();
        let mut outputs = None;
        let Some(attempt) = self.attempts.get_mut(&id) else { return };
        if attempt.started.begin(now) {
            begun.push((ProposalKind::Started, Command::JobStarted { attempt: id, by, part: None }));
        }
        if attempt.declined.begin(now) {
            let free_of_charge = match (attempt.linked.source_error(), attempt.no_room, attempt.lacks) {
                (Some(error), ..) => Some(Command::JobGivenBack {
                    attempt: id,
                    by,
                    more: More::default().with(Command::SOURCE_ERROR, error),
                }),
                (_, true, _) => Some(Command::JobGivenBack { attempt: id, by, more: More::default() }),
                (.., true) => Some(Command::JobTurnedAway { attempt: id, by, more: More::default() }),
                _ => None,
            };
            let level = self.gateway.handle.inspect(State::feature_level);
            let command = free_of_charge.filter(|command| level >= command.feature_level());
            let declined = || Command::JobDeclined { attempt: id, by, reason: attempt.decline_reason.clone() };
            let command = command.unwrap_or_else(declined);
            begun.push((ProposalKind::Declined, command));
        }
        if attempt.process_ended.begin(now) {
            begun.push((ProposalKind::ProcessEnded, Command::ProcessEnded { attempt: id, by, more: More::default() }));
        }
        if attempt.result.begin(now) {
            let places = attempt.result_places_log() && attempt.place != Proposal::Running;
            match attempt.report.clone() {
                Some(mut report) => {
                    outputs = report.bundle.take();
                    if places {
                        attempt.place = Proposal::Running;
                    }
                    let level = self.gateway.handle.inspect(State::feature_level);
                    begun.push((
                        ProposalKind::Result { places },
                        result(*report, id, by, places.then_some(here), level),
                    ));
                }
                None => attempt.result = Proposal::Settled,
            }
        }
        if attempt.place.begin(now) {
            begun.push((ProposalKind::Place, Command::PlaceLog { attempt: id, part: here }));
        }
        for (what, command) in begun {
            let outputs = outputs.take_if(|_| matches!(what, ProposalKind::Result { .. }));
            self.propose(id, what, command, outputs.and_then(|outputs| self.store_outputs(id, *outputs)));
        }
    }

    fn propose(&mut self, id: AttemptRef, what: ProposalKind, mut command: Command, storing: Option<Storing>) {
        let handle = self.gateway.handle.clone();
        let caller = if what == ProposalKind::Place { Caller::Node(handle.node_id()) } else { self.on.worker.into() };
        let proposal = async move {
            if let Some(storing) = storing {
                match storing.await {
                    Ok(stored) => command = command.with_bundle(&stored),
                    Err(why) => return ProposalOutcome { id, what, outcome: None, unstored: Some(why) },
                }
            }
            let deadline = handle.deadline(PROPOSE_TIMEOUT);
            hodei_state::failpoint!("report::before-commit");
            let reply = handle.propose(Envelope { caller, command }, deadline).await;
            let outcome = match reply {
                Ok(reply) => {
                    // The next step is decided on this node's state, so that state must include the command.
                    handle.wait_applied(reply.position.index, deadline).await.ok().map(|()| reply.outcome)
                }
                Err(error) => {
                    tracing::debug!(parent: &span(id), ?what, %error, "a report is not committed yet");
                    None
                }
            };
            ProposalOutcome { id, what, outcome, unstored: None }
        };
        self.proposals.push(proposal.boxed());
    }

    /// Notes how a proposal ended. A refused proposal is settled too, and is not repeated.
    pub(super) async fn finished(
        &mut self,
        ProposalOutcome { id, what, outcome, unstored }: ProposalOutcome,
    ) -> Result<(), SessionEnd> {
        hodei_state::failpoint!("report::after-commit");
        let now = Instant::now();
        let Some(attempt) = self.attempts.get_mut(&id) else { return Ok(()) };
        if let Some(Outcome::Refused(refusal)) = &outcome {
            tracing::info!(parent: &span(id), ?what, %refusal, "a report was refused");
        }
        let settle = |proposal: &mut Proposal| match outcome {
            Some(_) => *proposal = Proposal::Settled,
            None => proposal.failed(now),
        };
        match what {
            ProposalKind::Started => settle(&mut attempt.started),
            ProposalKind::Declined => settle(&mut attempt.declined),
            ProposalKind::ProcessEnded => settle(&mut attempt.process_ended),
            ProposalKind::Place => settle(&mut attempt.place),
            ProposalKind::Result { places } => {
                settle(&mut attempt.result);
                if outcome.is_some() {
                    attempt.process_ended = Proposal::Settled;
                }
                let refused = matches!(outcome, None | Some(Outcome::Refused(_)));
                match (places, refused) {
                    (true, true) => attempt.place.failed(now),
                    (true, false) => attempt.place = Proposal::Settled,
                    (false, _) => {}
                }
            }
        }
        if let Some(why) = unstored {
            self.ask_for_upload(id, &why).await?;
        }
        let state = self.gateway.handle.view().state;
        self.pump(&state, id, now).await
    }
}

/// The command for the agent's report, in a cluster of this feature level. If the core does not understand the report, for
/// example because the agent is newer than this node, the attempt counts as lost. Otherwise its job would run for ever.
fn result(report: v1::JobResult, attempt: AttemptRef, by: SessionRef, part: Option<PlacePart>, level: u32) -> Command {
    let v1::JobResult { attempt: _, bundle: _, reason, log, values, usage, outputs, unfit, retry_cold, ran_ms } =
        report;
    let log = from_proto::log_end(log.as_ref());
    let reason = match reason.unwrap_or_default() {
        v1::Reason { cause, exit_code, signal, .. } if cause == STOPPED && level >= STOPPED_LEVEL => {
            Ok(Reason::TakenBack { why: TakenBack::Drained, exit_code, signal })
        }
        reason => from_proto::reason(reason, by.worker.into()),
    };
    let understood = reason.and_then(|reason| {
        Ok((reason.at_level(level), (!outputs.is_empty()).then(|| files::digest(&outputs, "outputs")).transpose()?))
    });
    let (reason, outputs) = understood.unwrap_or_else(|bad| {
        (Reason::WorkerLost { message: format!("the agent's report is not understood: {bad}") }, None)
    });
    let mut more = More::default();
    if let Some(v1::AttemptUsage { cpu_ms, peak_memory_kib }) = usage.filter(|_| level >= USAGE_LEVEL) {
        more = more.with(JobFinished::USAGE, &AttemptUsage { cpu_ms, peak_memory_kib, more: More::default() });
    }
    if let Some(ms) = ran_ms.filter(|_| level >= hodei_state::usage::USAGE_LEVEL) {
        more = more.with(JobFinished::RAN_MS, &ms);
    }
    if let Some(digest) = outputs {
        more = more.with(JobFinished::OUTPUTS, &digest);
    }
    if unfit && level >= UNFIT_LEVEL {
        more = more.with(JobFinished::UNFIT, &());
    }
    if retry_cold && level >= UNFIT_LEVEL {
        more = more.with(JobFinished::RETRY_COLD, &());
    }
    if (values.is_empty() && more == More::default()) || level < VALUES_LEVEL {
        return Command::JobResult { attempt, by, reason, log, part };
    }
    Command::JobFinished(Box::new(JobFinished { attempt, by, reason, log, part, values, more }))
}
