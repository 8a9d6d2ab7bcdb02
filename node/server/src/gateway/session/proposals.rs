//! Commands that the gateway proposes on behalf of the agent.

use futures::FutureExt as _;
use hodei_api_types::convert::{files, from_proto};
use hodei_proto::v1;
use hodei_state::{
    State,
    agent::STOP_EVICTS_LEVEL,
    command::{Command, Envelope, JobFinished, LogPartLocation},
    extensions::Extensions,
    ids::{AttemptRef, Caller},
    job::{AttemptUsage, Eviction, Reason},
    outcome::Outcome,
    registry::SessionRef,
};
use tokio::time::Instant;
use tonic::Status;

use super::{PROPOSE_TIMEOUT, Session, SessionEnd, small_bundles::StoreOutputs};
use crate::gateway::attempt::{Attempt, Proposal, span};

/// The first feature level that stores the values that jobs write for their dependents.
const VALUES_LEVEL: u32 = 3;
/// The first feature level that stores the resource usage of attempts.
const USAGE_LEVEL: u32 = 4;
/// The first feature level that retries a job whose failure the agent attributes to its machine or to a reused process.
const UNFIT_LEVEL: u32 = 5;
/// The `worker_lost` cause for an attempt that ended because its agent or machine was stopped.
const STOPPED: &str = "stopped";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProposalKind {
    /// With `places_log`, the command also records this node as the log's holder.
    Started {
        places_log: bool,
    },
    Declined,
    ProcessEnded,
    Result {
        places_log: bool,
    },
    Place,
}

pub(super) struct ProposalOutcome {
    id: AttemptRef,
    kind: ProposalKind,
    /// `None` if the command was not committed, or its outcome is unknown.
    outcome: Option<Outcome>,
    /// Set if the result's outputs could not be stored. The result was not proposed then.
    store_error: Option<Status>,
}

impl Session {
    /// Starts the proposals that are due for an attempt.
    pub(super) fn run_proposals(&mut self, id: AttemptRef, now: Instant) {
        let holder = self.gateway.handle.node_id();
        let log_location = LogPartLocation { holder, first_sequence: 1 };
        let by = self.on;
        let mut commands = Vec::new();
        let mut outputs = None;
        let Some(attempt) = self.attempts.get_mut(&id) else { return };

        if attempt.started.begin(now) {
            let places_log = matches!(attempt.place, Proposal::Due(_));
            if places_log {
                attempt.place = Proposal::Running;
            }
            let part = places_log.then_some(log_location);
            commands.push((ProposalKind::Started { places_log }, Command::JobStarted { attempt: id, by, part }));
        }
        if attempt.declined.begin(now) {
            let level = self.gateway.handle.inspect(State::feature_level);
            commands.push((ProposalKind::Declined, decline_command(attempt, by, level)));
        }
        if attempt.process_ended.begin(now) {
            commands.push((
                ProposalKind::ProcessEnded,
                Command::ProcessEnded { attempt: id, by, extensions: Extensions::default() },
            ));
        }

        if attempt.result.begin(now) {
            // The result's command also records the log's location, unless a command for that is in flight.
            let places_log = attempt.result_places_log() && attempt.place != Proposal::Running;
            match attempt.report.clone() {
                Some(mut report) => {
                    outputs = report.bundle.take();
                    if places_log {
                        attempt.place = Proposal::Running;
                    }
                    let level = self.gateway.handle.inspect(State::feature_level);
                    let command = result_command(*report, id, by, places_log.then_some(log_location), level);
                    commands.push((ProposalKind::Result { places_log }, command));
                }
                None => attempt.result = Proposal::Settled,
            }
        }
        if attempt.place.begin(now) {
            commands.push((ProposalKind::Place, Command::PlaceLog { attempt: id, part: log_location }));
        }

        // Output files that arrived with the result are stored before the result is proposed.
        for (kind, command) in commands {
            let is_result = matches!(kind, ProposalKind::Result { .. });
            let storing =
                if is_result { outputs.take().and_then(|bundle| self.store_outputs(id, *bundle)) } else { None };
            self.propose(id, kind, command, storing);
        }
    }

    /// Starts proposing `command`, after `storing` has stored the output files, if any. Does not wait: the session's
    /// loop passes the outcome to [`Self::handle_proposal_outcome`].
    fn propose(&mut self, id: AttemptRef, kind: ProposalKind, mut command: Command, storing: Option<StoreOutputs>) {
        let handle = self.gateway.handle.clone();
        let caller = if kind == ProposalKind::Place { Caller::Node(handle.node_id()) } else { self.on.worker.into() };

        let proposal = async move {
            if let Some(storing) = storing {
                match storing.await {
                    Ok(stored) => command = command.with_bundle(&stored),
                    Err(error) => return ProposalOutcome { id, kind, outcome: None, store_error: Some(error) },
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
                    tracing::debug!(parent: &span(id), what = ?kind, %error, "a report is not committed yet");
                    None
                }
            };
            ProposalOutcome { id, kind, outcome, store_error: None }
        };
        self.proposals.push(proposal.boxed());
    }

    /// Records a proposal's outcome. A refused proposal counts as settled and is not retried.
    pub(super) async fn handle_proposal_outcome(
        &mut self,
        ProposalOutcome { id, kind, outcome, store_error }: ProposalOutcome,
    ) -> Result<(), SessionEnd> {
        hodei_state::failpoint!("report::after-commit");
        let now = Instant::now();
        let Some(attempt) = self.attempts.get_mut(&id) else { return Ok(()) };
        if let Some(Outcome::Refused(refusal)) = &outcome {
            tracing::info!(parent: &span(id), what = ?kind, %refusal, "a report was refused");
        }

        let settle = |proposal: &mut Proposal| match outcome {
            Some(_) => *proposal = Proposal::Settled,
            None => proposal.failed(now),
        };
        match kind {
            ProposalKind::Started { .. } => settle(&mut attempt.started),
            ProposalKind::Declined => settle(&mut attempt.declined),
            ProposalKind::ProcessEnded => settle(&mut attempt.process_ended),
            ProposalKind::Place => settle(&mut attempt.place),
            ProposalKind::Result { .. } => {
                settle(&mut attempt.result);
                if outcome.is_some() {
                    attempt.process_ended = Proposal::Settled;
                }
            }
        }
        if let ProposalKind::Started { places_log: true } | ProposalKind::Result { places_log: true } = kind {
            match outcome {
                None | Some(Outcome::Refused(_)) => attempt.place.failed(now),
                Some(_) => attempt.place = Proposal::Settled,
            }
        }

        if let Some(error) = store_error {
            self.ask_for_upload(id, &error).await?;
        }
        let state = self.gateway.handle.view().state;
        self.reconcile_attempt(&state, id, now).await
    }
}

/// The command for an attempt that the agent has declined. If the cause is an unavailable secret source, or a worker
/// that is full or unfit, the job is requeued without using up a retry, provided that the feature level allows that.
fn decline_command(attempt: &Attempt, by: SessionRef, level: u32) -> Command {
    let id = attempt.id;
    let free_retry = if let Some(error) = attempt.linked.source_error() {
        Some(Command::JobReturned {
            attempt: id,
            by,
            extensions: Extensions::default().with(Command::SOURCE_ERROR, error),
        })
    } else if attempt.no_capacity {
        Some(Command::JobReturned { attempt: id, by, extensions: Extensions::default() })
    } else if attempt.worker_unfit {
        Some(Command::JobRejected { attempt: id, by, extensions: Extensions::default() })
    } else {
        None
    };

    free_retry.filter(|command| level >= command.feature_level()).unwrap_or_else(|| Command::JobDeclined {
        attempt: id,
        by,
        reason: attempt.decline_reason.clone(),
    })
}

/// Converts the agent's result to a command, leaving out what the feature level `level` cannot store. `part` is set if
/// the command should also record the log's location.
fn result_command(
    report: v1::JobResult,
    attempt: AttemptRef,
    by: SessionRef,
    part: Option<LogPartLocation>,
    level: u32,
) -> Command {
    let v1::JobResult { attempt: _, bundle: _, reason, log, values, usage, outputs, unfit, retry_cold, ran_ms } =
        report;
    let log = from_proto::log_end(log.as_ref());

    let parsed_reason = match reason.unwrap_or_default() {
        v1::Reason { cause, exit_code, signal, .. } if cause == STOPPED && level >= STOP_EVICTS_LEVEL => {
            Ok(Reason::Evicted { eviction: Eviction::Drained, exit_code, signal })
        }
        reason => from_proto::reason(reason, by.worker.into()),
    };
    let parsed = parsed_reason.and_then(|reason| {
        let outputs = if outputs.is_empty() { None } else { Some(files::digest(&outputs, "outputs")?) };
        Ok((reason.at_level(level), outputs))
    });
    // A result that cannot be parsed, such as one from a newer agent, must still end the attempt.
    let (reason, outputs) = parsed.unwrap_or_else(|error| {
        (Reason::WorkerLost { message: format!("the agent's report is not understood: {error}") }, None)
    });

    let mut extensions = Extensions::default();
    if let Some(v1::AttemptUsage { cpu_ms, peak_memory_kib }) = usage.filter(|_| level >= USAGE_LEVEL) {
        extensions = extensions
            .with(JobFinished::USAGE, &AttemptUsage { cpu_ms, peak_memory_kib, extensions: Extensions::default() });
    }
    if let Some(ms) = ran_ms.filter(|_| level >= hodei_state::usage::USAGE_LEVEL) {
        extensions = extensions.with(JobFinished::RAN_MS, &ms);
    }
    if let Some(digest) = outputs {
        extensions = extensions.with(JobFinished::OUTPUTS, &digest);
    }
    if unfit && level >= UNFIT_LEVEL {
        extensions = extensions.with(JobFinished::UNFIT, &());
    }
    if retry_cold && level >= UNFIT_LEVEL {
        extensions = extensions.with(JobFinished::RETRY_COLD, &());
    }

    // Use the older, smaller `JobResult` if it can hold everything, or if the feature level lacks `JobFinished`.
    let fits_older_command = values.is_empty() && extensions == Extensions::default();
    if fits_older_command || level < VALUES_LEVEL {
        return Command::JobResult { attempt, by, reason, log, part };
    }
    Command::JobFinished(Box::new(JobFinished { attempt, by, reason, log, part, values, extensions }))
}
