//! Sends orders and acknowledgements to the agent.

use std::time::Duration;

use hodei_api_types::convert::{self, to_proto};
use hodei_logs::hub::OpenMode;
use hodei_proto::v1::{self, node_message::Kind};
use hodei_state::{
    EXCUSED_BY_HEALTH_CHECK, State,
    checkpoint::{CHANGES_LEVEL, PROBATION_LEVEL},
    files::{ATTEMPT_OUTPUTS_LEVEL, STORED_BUNDLE_LEVEL},
    ids::{AttemptRef, JobId},
    job::Reason,
    pipeline::JobOptions,
};
use tokio::time::{Instant, timeout, timeout_at};

use super::{
    CommittedState, ReportedPhase, Session, SessionEnd,
    additions::{add_resources, add_values, add_variables, owner},
    secrets::NotReady,
    timeouts::default_timeout_ms,
};
use crate::gateway::{
    attempt::{START_DELAY, span},
    reconcile::{Action, CANCEL_RESEND_INTERVAL, RUN_RESEND_INTERVAL, decide},
};

/// How long reading the body of a job's spec may take. A large body is stored as a file.
const EXECUTION_TIMEOUT: Duration = Duration::from_secs(2);

impl Session {
    /// Reconciles one attempt: sends the orders and acknowledgements that are due, and starts the due proposals.
    pub(super) async fn reconcile_attempt(
        &mut self,
        state: &State,
        id: AttemptRef,
        now: Instant,
    ) -> Result<(), SessionEnd> {
        self.check_current(state)?;
        self.touched.push(id);
        let Some(attempt) = self.attempts.get_mut(&id) else { return Ok(()) };

        let committed = CommittedState::of(state, self.on, id);
        attempt.sync_with_state(state, &committed, self.gateway.handle.node_id(), now);
        let action = decide(&committed, attempt.reported_phase, attempt.sent_orders, now);
        attempt.resend_at = match action {
            Action::Wait(until) => until,
            _ => None,
        };

        self.execute_action(state, id, action, now).await?;
        self.reconcile_timeout(state, id).await?;
        self.run_proposals(id, now);
        self.request_log_if_due(id, now).await?;
        self.acknowledge(id).await?;

        let is_owned = matches!(committed, CommittedState::Owned { .. });
        let can_forget = self.attempts.get(&id).is_some_and(|attempt| {
            attempt.is_finished() || (attempt.reported_phase == ReportedPhase::Nothing && !is_owned)
        });
        if can_forget {
            self.attempts.remove(&id);
        }
        Ok(())
    }

    /// Carries out the action that [`decide`] has chosen, and records which order was sent and when to repeat it.
    async fn execute_action(
        &mut self,
        state: &State,
        id: AttemptRef,
        action: Action,
        now: Instant,
    ) -> Result<(), SessionEnd> {
        let session = self.on.session;
        let wire = || Some(to_proto::attempt_ref(&id));
        let Some(attempt) = self.attempts.get_mut(&id) else { return Ok(()) };

        let kind = match action {
            Action::Wait(_) => return Ok(()),
            Action::Started => {
                attempt.started.schedule(now + START_DELAY);
                return Ok(());
            }
            Action::Run => {
                attempt.sent_orders.run = Some(now);
                attempt.resend_at = Some(now + RUN_RESEND_INTERVAL);
                self.send_withheld_gpus(state).await?;
                match self.run_job(state, id).await {
                    Some(order) => order,
                    None => return Ok(()),
                }
            }
            Action::Cancel { reason, grace_period_ms } => {
                attempt.sent_orders.cancel = Some(now);
                attempt.resend_at = Some(now + CANCEL_RESEND_INTERVAL);
                let session_id = session.to_string();
                Kind::Cancel(v1::CancelAttempt { attempt: wire(), session_id, reason, grace_period_ms })
            }
            Action::Release(reason) => {
                attempt.sent_orders.released = true;
                Kind::Release(v1::Release { attempt: wire(), reason: reason.into() })
            }
            Action::Forget(reason) => {
                attempt.reported_phase = ReportedPhase::Nothing;
                let last = attempt.agent_last_sequence;
                self.send(Kind::Release(v1::Release { attempt: wire(), reason: reason.into() })).await?;
                // Acknowledge everything, so that the agent discards the log.
                Kind::Ack(v1::Ack { attempt: wire(), received: last, durable: last, started: true, ended: true })
            }
        };
        self.send(kind).await
    }

    /// Builds the order to run an attempt, or an order to cancel it if a secret's source is unavailable. Returns `None`
    /// if the job's data or secrets cannot be read yet. The attempt's resend timer then triggers another try.
    async fn run_job(&mut self, state: &State, id: AttemptRef) -> Option<Kind> {
        let spec = state.spec(id.job)?;
        let attempt = state.attempt(id.job, id.attempt)?;
        let wire = Some(to_proto::attempt_ref(&id));
        let session_id = self.on.session.to_string();

        let secrets = match self.secrets(state, id, &spec) {
            Ok(secrets) => secrets,
            Err(NotReady::Reading) => return None,
            Err(NotReady::Unavailable(reason)) => {
                return Some(Kind::Cancel(v1::CancelAttempt {
                    attempt: wire,
                    session_id,
                    reason,
                    grace_period_ms: spec.grace_period_ms,
                }));
            }
        };

        let execution = match timeout(EXECUTION_TIMEOUT, self.gateway.handle.execution(&spec)).await {
            Ok(Ok(execution)) => execution,
            Ok(Err(error)) => {
                tracing::error!(parent: &span(id), %error, "cannot read the payload of a job");
                return None;
            }
            Err(_) => return None,
        };

        let mut wire_spec = to_proto::spec(&spec, Some(&execution));
        // Fill in the values from upstream jobs first. The variables that are added below include an array task's
        // entry, which must stay as it is even if it looks like a reference to such a value.
        let values_result = add_values(state, id.job, &mut wire_spec);
        let inputs_result = state.check_inputs(id.job).map_err(|error| error.to_string());
        // Why the job cannot start, or empty. The order is sent in either case, and passes the reason to the agent.
        let cannot_start = match (values_result, inputs_result) {
            (Err(reason), _) | (_, Err(reason)) => reason,
            _ => secrets.cannot_start,
        };

        if let Err(error) = add_variables(&self.gateway.handle, state, id.job, &mut wire_spec).await {
            tracing::error!(parent: &span(id), %error, "cannot read the entry of a task");
            return None;
        }
        let footprint = state.footprint_on(id.job, &spec, attempt.worker);
        add_resources(footprint, state.worker(attempt.worker)?.capacity, &mut wire_spec);
        add_options(state, id.job, &mut wire_spec);
        wire_spec.timeout_ms = spec.timeout_ms.or_else(|| default_timeout_ms(state, attempt)).unwrap_or(0);

        let needed_files = if cannot_start.is_empty() { wire_spec.files.as_ref() } else { None };
        let bundles = self.small_inputs(state, needed_files).await;
        let default_memory_limit = state.memory_limit_mb(id.job).filter(|_| spec.resources.memory_mb == 0);
        hodei_state::failpoint!("gateway::before-run");
        Some(Kind::RunJob(v1::RunJob {
            attempt: wire,
            session_id,
            spec: Some(wire_spec),
            heartbeat: attempt.heartbeat,
            lost_after_ms: spec.lost_after_ms,
            secrets: secrets.values,
            missing_secret: secrets.missing,
            cannot_start,
            owner: owner(state, id.job, attempt.worker),
            bundles,
            resume_from: convert::checkpoints::to_wire(state, &state.checkpoints_before(id)),
            was_excused: id.attempt > 1 && was_excused(state, id.job),
            is_fallback: state.has_fallen_back(id.job),
            keeps_unconfirmed: state.feature_level() >= PROBATION_LEVEL,
            saves_changes: state.feature_level() >= CHANGES_LEVEL,
            gpu_group: state.gpu_group(id.job).unwrap_or_default(),
            keeps_all_outputs: state.feature_level() >= ATTEMPT_OUTPUTS_LEVEL,
            takes_small_outputs: state.feature_level() >= STORED_BUNDLE_LEVEL,
            memory_limit_mb: default_memory_limit.unwrap_or_default(),
        }))
    }

    /// Forwards the leader's start checks, which ask whether the worker could start these jobs.
    pub(super) async fn check_starts(&mut self, orders: Vec<v1::CheckOrder>) -> Result<(), SessionEnd> {
        let state = self.gateway.handle.view().state;
        let deadline = Instant::now() + EXECUTION_TIMEOUT;
        for v1::CheckOrder { job_id, key, round, .. } in orders {
            let Some((id, spec)) = job_id.parse().ok().and_then(|id| Some((id, state.spec(id)?))) else { continue };
            let Ok(Ok(execution)) = timeout_at(deadline, self.gateway.handle.execution(&spec)).await else { continue };

            let mut spec = v1::JobSpec { secrets: Vec::new(), ..to_proto::spec(&spec, Some(&execution)) };
            if add_values(&state, id, &mut spec).is_ok() {
                let job = Some(v1::RunJob {
                    spec: Some(spec),
                    owner: owner(&state, id, self.on.worker),
                    ..v1::RunJob::default()
                });
                self.send(Kind::CheckStart(v1::CheckStart { key, round, job })).await?;
            }
        }
        Ok(())
    }

    /// Asks the agent again for entries that are known to be missing.
    async fn request_log_if_due(&mut self, id: AttemptRef, now: Instant) -> Result<(), SessionEnd> {
        if self.attempts.get(&id).is_none_or(|attempt| attempt.resend_from(now).is_none()) {
            return Ok(());
        }

        let Some(mut attempt) = self.attempts.remove(&id) else { return Ok(()) };
        self.reopen_log(&mut attempt, OpenMode::Existing, now).await?;
        self.request_entries(&mut attempt, now).await?;
        self.attempts.insert(id, attempt);
        Ok(())
    }

    pub(super) async fn acknowledge_all(&mut self) -> Result<(), SessionEnd> {
        let ids: Vec<_> =
            self.attempts.values().filter(|attempt| attempt.file.is_some()).map(|attempt| attempt.id).collect();
        for id in ids {
            // Recompute the timer: if the file has failed, its entries must be requested again.
            self.touched.push(id);
            self.acknowledge(id).await?;
            if self.attempts.get(&id).is_some_and(|attempt| attempt.is_finished()) {
                self.attempts.remove(&id);
            }
        }
        Ok(())
    }

    async fn acknowledge(&mut self, id: AttemptRef) -> Result<(), SessionEnd> {
        let Some(attempt) = self.attempts.get_mut(&id) else { return Ok(()) };
        let Some(ack) = attempt.acknowledgement() else { return Ok(()) };
        attempt.acknowledge(&ack);

        hodei_state::failpoint!("gateway::before-acknowledge");
        self.send(Kind::Ack(ack)).await
    }
}

/// Whether a failed health check has excused an attempt of this job or, in a gang, of any member.
fn was_excused(state: &State, job: JobId) -> bool {
    let is_excuse = |reason: &Reason| match reason {
        Reason::WorkerLost { message } => message.starts_with(EXCUSED_BY_HEALTH_CHECK),
        _ => false,
    };
    let has_excuse =
        |job: JobId| state.attempts(job).flat_map(|attempt| &attempt.end).any(|end| is_excuse(&end.reason));

    match state.gang_of(job) {
        Some(gang) => state.gang_members(gang).any(|member| has_excuse(member.id)),
        None => has_excuse(job),
    }
}

/// Adds the options and files that the state stores apart from a job's spec.
fn add_options(state: &State, job: JobId, spec: &mut v1::JobSpec) {
    let interactive = state.interactive(job);
    spec.attended = interactive.as_ref().map(convert::interactive::to_wire);
    spec.warm = state.warm_key(job).unwrap_or_default();
    spec.setup_timeout_ms = state.job_options(job).and_then(JobOptions::setup_timeout).unwrap_or_default();
    spec.files = convert::files::of_job(state, job);

    if let Some(fraction) = state.gpu_fraction(job) {
        spec.resources.get_or_insert_default().gpu_hundredths = fraction.hundredths();
        spec.env.insert("HODEI_GPU_FRACTION".to_owned(), fraction.to_string());
    }
}
