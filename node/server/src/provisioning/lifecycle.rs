//! The lifecycle of one provisioned worker: create it, monitor it, and remove it from its engine.
//!
//! The task reads the worker's phase from the state and performs the next step, so it can resume at any point. It
//! commits its observations of the engine as commands, and then reads the state again. If the provider cannot list its
//! workers, the task only creates the worker, and the leader decides when it is gone.

use std::{mem, time::Duration};

use hodei_common::retry::Backoff;
use hodei_providers::{
    CreateStep, Exit, Failure, FailureKind, ObservedWorker, Phase as EnginePhase, PolledWorker, Provider,
};
use hodei_raft::Topic;
use hodei_scheduler::pools;
use hodei_state::{
    State,
    command::Command,
    extensions::Extensions,
    ids::{Caller, WorkerId},
    outcome::Outcome,
    provider::{self, IMAGES_LEVEL, POOL_SHAPES_LEVEL, Phase, ProvisionedWorker, ResolvedImage},
    registry::WorkerState,
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout},
};

use super::{
    Provisioner, RETRY_DELAY,
    engines::EngineResult,
    notes::ProgressWriter,
    services::{self, Startup},
    uploads,
};

const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(5));
/// Spaces out a worker's progress messages, because each one costs a Raft log entry.
const MESSAGE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(120));
/// How often to read the console of a running machine that has not enrolled. The console explains a failed start, and
/// must be read beforehand, because a machine that fails may delete itself.
const CONSOLE_INTERVAL: Duration = Duration::from_secs(10);
const MAX_MESSAGE_CHARS: usize = 400;
const MAX_REMOVAL_BACKOFF: Duration = Duration::from_secs(5);
const MAX_CUSTOM_REMOVAL_BACKOFF: Duration = Duration::from_secs(60);
/// How long a custom provider may take to show a worker that it has created.
const APPEARANCE_TIMEOUT: Duration = Duration::from_secs(240);
/// How long to wait for an agent to exit if the provider's `stop` returns while the worker is still running.
const EXIT_TIMEOUT: Duration = Duration::from_secs(45);

/// Drives the worker through its phases until it is gone. Each iteration creates, polls or removes the worker. Then it
/// pauses, unless the phase has changed.
pub(super) async fn run(provisioner: Provisioner, id: WorkerId, engine: EngineResult) {
    let mut changes = provisioner.handle.subscribe(Topic::Worker(id));
    let lifecycle = Lifecycle { provisioner: &provisioner, engine: &engine, id, note: provisioner.notes.begin(id) };
    let is_custom = lifecycle.provider().is_ok_and(|provider| provider.kind() == "custom");

    let max_removal_delay = if is_custom { MAX_CUSTOM_REMOVAL_BACKOFF } else { MAX_REMOVAL_BACKOFF };
    let mut removal_backoff = Backoff::new(RETRY_DELAY, max_removal_delay);
    let mut poll_backoff = POLL_BACKOFF;
    let mut poll_state = None;
    let mut has_removal_failed = false;
    let mut has_awaited_uploads = false;

    loop {
        changes.borrow_and_update();
        let state = provisioner.handle.view().state;
        let Some(provisioned) =
            state.provisioned_worker(id).filter(|provisioned| provisioned.gone_at.is_none()).cloned()
        else {
            return;
        };

        // The phase `Created` has two meanings. If `create` has returned, the machine waits in the engine's queue and
        // only needs polling. Otherwise `create` was interrupted, and must run again.
        let has_create_returned = provisioned.engine_id.is_some() || poll_state.is_some();
        let is_queued = provisioned.phase == Phase::Created && has_create_returned;
        let pause = match &provisioned.phase {
            Phase::Ordered | Phase::Pulling | Phase::Created if !is_queued => {
                lifecycle.create(state, &provisioned, &mut changes).await;
                poll_state = Some(PollState::new(is_custom));
                Duration::ZERO
            }
            // This provider cannot be asked about its workers, so wait until the leader marks the worker as gone.
            _ if state.provider(&provisioned.provider).is_some_and(|provider| !provider.can_list()) => {
                drop(state);
                poll_backoff.next_delay()
            }
            Phase::Failed { .. } | Phase::Released => {
                drop(state);
                // Before the first try to remove the worker, let its agent finish uploading logs, and save the
                // output of its services.
                if !has_awaited_uploads && let Ok(provider) = lifecycle.provider() {
                    uploads::await_agent(&provisioner.handle, id, provider).await;
                    provisioner.save_service_output(id, provider).await;
                }
                has_awaited_uploads = true;
                lifecycle.remove(&provisioned, &mut has_removal_failed).await;
                removal_backoff.next_delay()
            }
            _ => {
                // A poll may be rate-limited, and must not keep an old state in memory while it waits.
                drop(state);
                let poll_state = poll_state.get_or_insert_with(|| PollState::new(is_custom));
                lifecycle.poll(&provisioned, poll_state, &mut changes).await;
                poll_backoff.next_delay()
            }
        };

        if lifecycle.is_in(&provisioned.phase) {
            let _ = timeout(pause, changes.changed()).await;
        }
    }
}

/// The state that is kept between polls of a created worker.
struct PollState {
    /// After this time, a worker that the engine does not list counts as removed.
    missing_after: Instant,
    next_message_at: Instant,
    messages: Backoff,
    next_console_at: Instant,
    /// The last line that the worker has printed before it enrolled.
    last_line: Option<String>,
}

impl PollState {
    fn new(is_custom: bool) -> Self {
        let now = Instant::now();
        let missing_after = if is_custom { now + APPEARANCE_TIMEOUT } else { now };
        Self {
            missing_after,
            next_message_at: now,
            messages: MESSAGE_BACKOFF,
            next_console_at: now + CONSOLE_INTERVAL,
            last_line: None,
        }
    }

    /// Polls the engine. Until the worker has enrolled, also reads its console periodically.
    async fn poll(
        &mut self,
        provider: &dyn Provider,
        provisioned: &ProvisionedWorker,
    ) -> Result<Option<PolledWorker>, Failure> {
        let worker = provisioned.id.to_string();
        let Some(mut polled) = provider.poll(&worker).await? else { return Ok(None) };
        if !provisioned.is_starting() {
            return Ok(Some(polled));
        }

        let is_due = provisioned.phase == Phase::Started && Instant::now() >= self.next_console_at;
        if is_due
            && polled.observed.phase == EnginePhase::Running
            && let Ok(Some(with_console)) = provider.poll_console(&worker).await
        {
            self.next_console_at = Instant::now() + CONSOLE_INTERVAL;
            polled = with_console;
        }

        // Append the newest console line to the engine's message, to show how far the start has come.
        self.last_line = polled.last_line.take().or(self.last_line.take());
        polled.observed.message = self.with_last_line(&polled.observed.message);
        Ok(Some(polled))
    }

    fn with_last_line(&self, message: &str) -> String {
        match self.last_line.as_deref().filter(|line| !message.contains(line)) {
            Some(line) if message.is_empty() => line.to_owned(),
            Some(line) => format!("{message}: {line}"),
            None => message.to_owned(),
        }
    }
}

struct Lifecycle<'a> {
    provisioner: &'a Provisioner,
    engine: &'a EngineResult,
    id: WorkerId,
    note: ProgressWriter<'a>,
}

impl Lifecycle<'_> {
    fn provider(&self) -> Result<&dyn Provider, Failure> {
        self.engine.as_deref().map_err(Clone::clone)
    }

    fn is_in(&self, phase: &Phase) -> bool {
        self.provisioner
            .handle
            .view()
            .state
            .provisioned_worker(self.id)
            .is_some_and(|provisioned| provisioned.phase == *phase)
    }

    fn has_stored_messages(&self) -> bool {
        self.provisioner.handle.view().state.feature_level() >= POOL_SHAPES_LEVEL
    }

    /// Creates the worker on its engine, and commits each step and the result. Stops early if the cluster releases the
    /// worker meanwhile.
    async fn create(&self, state: State, provisioned: &ProvisionedWorker, changes: &mut watch::Receiver<u64>) {
        let (steps, mut step_receiver) = mpsc::unbounded_channel();
        let creating = async {
            let provider = self.provider()?;
            let mut spec = self.provisioner.worker_spec(&state, provisioned, provider).await?;
            // Creation may be rate-limited, and must not keep an old state in memory while it waits.
            drop(state);
            self.provisioner.describe(&provisioned.provider, provider).await?;
            spec.gpu_indexes = self.provisioner.claim_gpus(self.id, spec.size.gpus, provider).await?;

            hodei_state::failpoint!("provision::before-create");
            let on_step = move |step| {
                if matches!(step, CreateStep::Created) {
                    hodei_state::failpoint!("provision::between-create-and-start");
                }
                // Fails only if the receiver was dropped.
                let _ = steps.send(step);
            };
            provider.create(&spec, &on_step).await
        };

        let reporting = async {
            while let Some(step) = step_receiver.recv().await {
                self.report_step(step).await;
            }
        };

        let released = async {
            while changes.changed().await.is_ok() {
                let state = self.provisioner.handle.view().state;
                if state.provisioned_worker(self.id).is_none_or(ProvisionedWorker::is_retired) {
                    return;
                }
            }
        };

        let result = tokio::select! {
            (result, ()) = async { tokio::join!(creating, reporting) } => result,
            () = released => return,
        };

        match result {
            Ok(observed) => {
                hodei_state::failpoint!("provision::before-report");
                let phase = if observed.phase == EnginePhase::Created { Phase::Created } else { Phase::Started };
                self.report(phase, Some(observed.id), Some(&observed.message)).await;
                self.clear_provider_failure(provisioned).await;
            }
            Err(failure) => self.handle_failure(provisioned, failure).await,
        }
    }

    /// Reports the progress of [`hodei_providers::WorkerLifecycle::create`].
    async fn report_step(&self, step: CreateStep) {
        match step {
            CreateStep::Pulling => self.report(Phase::Pulling, None, None).await,
            CreateStep::Image { digest, pull_error } => self.report_image(&ResolvedImage { digest, pull_error }).await,
            // The report of the image includes this phase.
            CreateStep::Created if self.is_in(&Phase::Created) => {}
            CreateStep::Created => self.report(Phase::Created, None, None).await,
            // Reported once `create` has returned the engine's id for the worker.
            CreateStep::Started => {}
            CreateStep::Waiting(message) if self.has_stored_messages() => {
                self.report(Phase::Ordered, None, Some(&message)).await;
            }
            CreateStep::Waiting(message) => self.note.write(one_line(&message)),
            CreateStep::EndsIn(time) => {
                let extensions = Extensions::default()
                    .with(ProvisionedWorker::ENDS_IN, &time.as_millis().try_into().unwrap_or(u64::MAX));
                let phase = Phase::Created;
                self.provisioner
                    .commit(Command::WorkerProgress { worker: self.id, phase, engine_id: None, extensions })
                    .await;
            }
        }
    }

    async fn report_image(&self, image: &ResolvedImage) {
        if self.provisioner.handle.inspect(State::feature_level) < IMAGES_LEVEL {
            return;
        }

        let extensions = Extensions::default().with(ProvisionedWorker::RESOLVED_IMAGE, image);
        let command = Command::WorkerProgress { worker: self.id, phase: Phase::Created, engine_id: None, extensions };
        self.provisioner.commit(command).await;
    }

    /// Asks the engine about the worker and reports what has changed, unless the worker's phase changes meanwhile.
    async fn poll(&self, provisioned: &ProvisionedWorker, watch: &mut PollState, changes: &mut watch::Receiver<u64>) {
        let Ok(provider) = self.provider() else { return };
        let phase_changed = async { while changes.changed().await.is_ok() && self.is_in(&provisioned.phase) {} };
        let polled = tokio::select! {
            biased;
            () = phase_changed => return,
            polled = watch.poll(provider, provisioned) => polled,
        };

        let PolledWorker { mut observed, cause, is_lost, .. } = match polled {
            Ok(Some(polled)) => polled,
            Ok(None) if Instant::now() >= watch.missing_after => return self.handle_vanished(provisioned, watch).await,
            Ok(None) => return,
            Err(failure) => return self.report_waiting(provisioned, watch, &failure.message).await,
        };

        // The engine has shown the worker, so from now on its absence means that it was removed.
        watch.missing_after = Instant::now();
        match self.check_services(provider, provisioned, &observed).await {
            Startup::Exited(failure) => return self.handle_exited_service(provider, failure).await,
            Startup::Waiting(message) => observed.message = message,
            Startup::Unknown => {}
        }

        match observed.phase {
            EnginePhase::Running if is_lost => self.handle_lost(provisioned, &observed.message).await,
            EnginePhase::Running if provisioned.phase == Phase::Created => {
                self.report(Phase::Started, None, Some(&observed.message)).await;
            }
            EnginePhase::Created | EnginePhase::Running => {
                self.report_waiting(provisioned, watch, &observed.message).await;
            }
            EnginePhase::Exited(exit) => {
                let message =
                    observed.failure().map_or_else(|| "its agent has ended".to_owned(), |failure| failure.message);
                if provisioned.phase != Phase::Enrolled {
                    return self.handle_failure(provisioned, Failure::new(cause, message)).await;
                }
                tracing::info!(worker = %self.id, code = exit.code, "a worker has exited");
                let is_reclaimed = exit.code == Exit::RECLAIMED && !exit.out_of_memory;
                self.exited(message, is_reclaimed).await;
            }
        }
    }

    async fn check_services(
        &self,
        provider: &dyn Provider,
        provisioned: &ProvisionedWorker,
        observed: &ObservedWorker,
    ) -> Startup {
        let services = self.provisioner.handle.inspect(|state| state.worker_services(self.id).to_vec());
        if services.is_empty() || !provisioned.is_starting() {
            return Startup::Unknown;
        }

        let startup = services::check_startup(provider, self.id, &observed.id, &services).await;
        startup.unwrap_or_else(|failure| Startup::Waiting(format!("cannot ask for its services: {failure}")))
    }

    /// Fails a worker whose service has exited, unless the worker has enrolled meanwhile. Saves the output first, so
    /// that a job has it by the time that it fails.
    async fn handle_exited_service(&self, provider: &dyn Provider, failure: Failure) {
        self.provisioner.save_service_output(self.id, provider).await;

        let current = self.provisioner.handle.inspect(|state| state.provisioned_worker(self.id).cloned());
        if let Some(provisioned) = current.filter(ProvisionedWorker::is_starting) {
            self.handle_failure(&provisioned, failure).await;
        }
    }

    async fn exited(&self, message: String, is_reclaimed: bool) {
        let decide =
            |state: &State| Some(pools::exited(state, state.provisioned_worker(self.id)?, message, is_reclaimed));
        let command = decide(&self.provisioner.handle.view().state);
        if let Some(command) = command {
            self.provisioner.commit(command).await;
        }
    }

    /// Records a starting worker's progress message, and commits it if it has changed. The commits become less and less
    /// frequent, because a message that contains a time changes with every poll.
    async fn report_waiting(&self, provisioned: &ProvisionedWorker, watch: &mut PollState, message: &str) {
        self.note.write(one_line(message));
        let has_changed = provisioned.is_starting() && provisioned.message().unwrap_or_default() != one_line(message);
        if has_changed && self.has_stored_messages() && Instant::now() >= watch.next_message_at {
            watch.next_message_at = Instant::now() + watch.messages.next_delay();
            self.report(provisioned.phase.clone(), None, Some(message)).await;
        }
    }

    /// Handles a worker that was removed from its engine externally. Its attempts count as ended only if its agent has
    /// announced its shutdown.
    async fn handle_vanished(&self, provisioned: &ProvisionedWorker, watch: &PollState) {
        if provisioned.is_starting() && watch.last_line.is_some() {
            return self.handle_lost(provisioned, &watch.with_last_line("it was deleted before it enrolled")).await;
        }

        let has_ended = has_shut_down(&self.provisioner.handle.view().state, self.id);
        if !has_ended {
            return self.handle_lost(provisioned, "somebody has removed it from its engine").await;
        }

        tracing::info!(worker = %self.id, "a worker was stopped and removed from its engine externally");
        self.exited("its worker was removed".to_owned(), false).await;
    }

    /// Handles a worker that its engine has lost track of. Its processes may still be running, so its attempts end only
    /// when their leases expire. An idle worker is given up at once, so that waiting jobs get a replacement.
    async fn handle_lost(&self, provisioned: &ProvisionedWorker, reason: &str) {
        let is_idle = self.provisioner.handle.view().state.live_attempts(self.id).next().is_none();
        if provisioned.phase != Phase::Enrolled {
            let phase = Phase::Failed { failure: provider::Failure::StartTimeout, message: one_line(reason) };
            self.report(phase, None, None).await;
        } else if is_idle {
            tracing::info!(worker = %self.id, why = reason, "an engine has lost a worker");
            self.provisioner
                .commit(Command::ReleaseWorker { worker: self.id, extensions: Extensions::default() })
                .await;
        }
    }

    /// Stops and destroys the worker, and commits that it is gone. Repeated failures become the provider's error.
    async fn remove(&self, provisioned: &ProvisionedWorker, has_failed: &mut bool) {
        if let Err(failure) = self.stop_and_destroy(provisioned, *has_failed).await {
            tracing::warn!(worker = %self.id, %failure, "cannot remove a worker yet");
            // Report only a repeated failure, because a single one may be a race with the engine.
            if failure.kind != FailureKind::Throttled && mem::replace(has_failed, true) {
                self.provisioner.report_failure(provisioned, &failure).await;
            }
            return;
        }

        if mem::take(has_failed) {
            self.clear_provider_failure(provisioned).await;
        }
        let command = Command::WorkerGone { worker: self.id, extensions: Extensions::default() };
        if let Outcome::Refused(refusal) = self.provisioner.commit(command).await {
            tracing::debug!(worker = %self.id, %refusal, "a worker is not gone yet");
        }
    }

    /// Stops the worker gracefully if possible, and deletes it from its engine. Succeeds if it is already gone.
    /// `is_retry` says that an earlier call has failed.
    async fn stop_and_destroy(&self, provisioned: &ProvisionedWorker, is_retry: bool) -> Result<(), Failure> {
        let provider = self.provider()?;
        let worker = self.id.to_string();
        let mut observed = match (provider.status(&worker).await, &provisioned.engine_id) {
            (Ok(Some(observed)), _) => observed,
            (Ok(None), _) => return Ok(()),
            // A cloud that cannot list machines, for example while a zone is down, may still delete by id.
            (Err(_), Some(id)) if is_retry && provider.kind() == "custom" => return provider.destroy(id).await,
            (Err(failure), _) => return Err(failure),
        };

        hodei_state::failpoint!("provision::before-stop");
        // Stop gracefully only if the agent has connected. Before that it has no jobs, and may ignore the request.
        if observed.phase == EnginePhase::Running && self.provisioner.handle.view().state.worker(self.id).is_some() {
            let stopped = provider.stop(&observed.id).await;
            if let Err(failure) = &stopped {
                tracing::warn!(worker = %self.id, %failure, "cannot stop a worker; destroying it");
            }
            let refreshed = provider.status(&worker).await?;
            if let Some(refreshed) = refreshed {
                observed = refreshed;
                // `stop` may return before the agent has exited.
                if stopped.is_ok() && observed.phase == EnginePhase::Running {
                    observed = self.await_exit(provider).await.unwrap_or(observed);
                }
            }
        }

        // A user has removed the worker while it ran jobs. Reporting the exit ends their attempts.
        if matches!(observed.phase, EnginePhase::Exited(_))
            && self.provisioner.handle.view().state.live_attempts(self.id).next().is_some()
        {
            self.exited("its worker was removed".to_owned(), false).await;
        }

        hodei_state::failpoint!("provision::before-destroy");
        provider.destroy(&observed.id).await?;
        hodei_state::failpoint!("provision::after-destroy");
        Ok(())
    }

    /// Waits until the agent has closed its session or the engine reports the worker's end, for at most
    /// [`EXIT_TIMEOUT`]. Returns the engine's report if that has ended the wait, and otherwise `None`.
    async fn await_exit(&self, provider: &dyn Provider) -> Option<ObservedWorker> {
        let worker = self.id.to_string();
        let mut changes = self.provisioner.handle.subscribe(Topic::Worker(self.id));

        // Exclude a removed worker: the removal marks it as terminated, although its agent may still run.
        let has_closed = |state: &State| {
            state
                .worker(self.id)
                .is_some_and(|worker| worker.state == WorkerState::Terminated && worker.removed_at.is_none())
        };
        let session_closed = async {
            while !self.provisioner.handle.inspect(has_closed) {
                if changes.changed().await.is_err() {
                    break;
                }
            }
        };

        let ended_on_engine = async {
            loop {
                match provider.poll(&worker).await {
                    Ok(Some(PolledWorker { observed, is_lost, .. }))
                        if is_lost || observed.phase != EnginePhase::Running =>
                    {
                        return Some(observed);
                    }
                    Ok(None) => return None,
                    Ok(Some(_)) | Err(_) => sleep(RETRY_DELAY).await,
                }
            }
        };

        tokio::select! {
            biased;
            () = session_closed => None,
            observed = timeout(EXIT_TIMEOUT, ended_on_engine) => observed.ok().flatten(),
        }
    }

    /// Commits a phase. If the worker has already reached it, only `message` is updated.
    async fn report(&self, phase: Phase, engine_id: Option<String>, message: Option<&str>) {
        self.note.write(message.map_or_default(one_line));
        let message = message.filter(|_| self.has_stored_messages());
        let extensions = message.map_or_else(Extensions::default, |message| {
            Extensions::default().with(ProvisionedWorker::MESSAGE, &one_line(message))
        });
        self.provisioner.commit(Command::WorkerProgress { worker: self.id, phase, engine_id, extensions }).await;
    }

    fn has_provider_error(&self, provisioned: &ProvisionedWorker) -> bool {
        self.provisioner
            .handle
            .view()
            .state
            .provider(&provisioned.provider)
            .is_some_and(|provider| provider.error.is_some())
    }

    async fn clear_provider_failure(&self, provisioned: &ProvisionedWorker) {
        if self.has_provider_error(provisioned) {
            self.provisioner.report_health(&provisioned.provider, None).await;
        }
    }

    async fn handle_failure(&self, provisioned: &ProvisionedWorker, failure: Failure) {
        tracing::warn!(worker = %self.id, provider = provisioned.provider, %failure, "cannot create a worker");
        let kind = kind(failure.kind);
        let is_provider_fault = !kind.is_image_related() && !kind.is_size_related() && !kind.is_transient();
        if is_provider_fault {
            self.provisioner.report_failure(provisioned, &failure).await;
        }
        self.report(Phase::Failed { failure: kind, message: failure.message }, None, None).await;
    }
}

/// Sanitizes and truncates an engine's message for display.
fn one_line(message: &str) -> String {
    Failure::new(FailureKind::Refused, message).message.chars().take(MAX_MESSAGE_CHARS).collect()
}

/// Whether a worker's agent has drained itself for a shutdown and then disconnected.
fn has_shut_down(state: &State, worker: WorkerId) -> bool {
    let worker = state.worker(worker).filter(|worker| worker.gateway.is_none());
    worker.is_some_and(|worker| worker.drain.is_some_and(|drain| drain.by == Caller::Agent(worker.id)))
}

/// Converts a provider's failure kind to the core's type.
pub(super) fn kind(kind: FailureKind) -> provider::Failure {
    use provider::Failure as F;
    match kind {
        FailureKind::ImageMissing => F::ImageMissing,
        FailureKind::ImageDenied => F::ImageDenied,
        FailureKind::WrongArchitecture => F::WrongArchitecture,
        FailureKind::AgentFailed => F::AgentFailed,
        FailureKind::Unreachable => F::Unreachable,
        FailureKind::NotAllowed => F::NotAllowed,
        FailureKind::Quota => F::Quota,
        FailureKind::DiskFull => F::DiskFull,
        FailureKind::NoGpu => F::NoGpu,
        FailureKind::Unschedulable => F::Unschedulable,
        FailureKind::StartTimeout | FailureKind::Throttled => F::StartTimeout,
        FailureKind::Refused => F::Refused,
        FailureKind::ServiceFailed => F::ServiceFailed,
    }
}

#[cfg(test)]
mod tests {
    use hodei_state::command::DrainWorker;

    use super::*;
    use hodei_test_support::fixture::{ADMIN, ON, Replica, WORKER};

    #[test]
    fn only_an_agent_that_was_told_to_end_has_said_goodbye() {
        let drain = |session| {
            let drain = DrainWorker { worker: WORKER, nonce: 1, deadline_ms: None, requeue: false, session };
            Command::DrainWorker(drain)
        };
        let replica = Replica::new();
        replica.done(Caller::Agent(WORKER), drain(Some(ON.session)));
        assert!(!has_shut_down(&replica.state(), WORKER), "it is still there");
        replica.detach(1);
        assert!(has_shut_down(&replica.state(), WORKER));

        // Its machine may be cut off, and its jobs go on.
        let replica = Replica::new();
        replica.detach(1);
        assert!(!has_shut_down(&replica.state(), WORKER));
        replica.done(Caller::Admin(ADMIN), drain(None));
        assert!(!has_shut_down(&replica.state(), WORKER), "somebody else wants it to be drained");
    }
}
