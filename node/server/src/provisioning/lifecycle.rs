//! The lifecycle of one provisioned worker: create it, monitor it, and remove it from its engine.
//!
//! The task reads how far the state says the worker has come and does the next thing, so it can begin anywhere. What it sees
//! on the engine it reports as a command, and then reads the state again.

use std::time::Duration;

use hodei_common::{role::Role, token::Token};
use hodei_providers::{
    Credential, Failure, FailureKind, Phase as Seen, Provider, PullPolicy, Secret, Step, WorkerSpec,
};
use hodei_raft::Topic;
use hodei_state::{
    State,
    command::Command,
    ids::{Caller, WorkerId},
    more::More,
    outcome::Outcome,
    pools,
    provider::{self, MadeWorker, Phase, Pool, Pull},
};
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};

use super::{
    Provisioner, RETRY_DELAY, addresses,
    engines::{self, EngineResult},
    size,
};
use crate::secret_sources::SourceError;

const STARTING_POLL_INTERVAL: Duration = Duration::from_millis(500);
const ENROLLED_POLL_INTERVAL: Duration = Duration::from_secs(5);
const MAX_REMOVAL_BACKOFF: Duration = Duration::from_secs(5);

/// Does what the state wants of the worker, until it is gone.
pub(super) async fn run(acting: Provisioner, id: WorkerId, engine: EngineResult) {
    let mut changes = acting.handle.subscribe(Topic::Worker(id));
    let (mut until_removal, mut seen) = (RETRY_DELAY, false);
    loop {
        changes.borrow_and_update();
        let state = acting.handle.view().state;
        let Some(made) = state.made_worker(id).filter(|made| made.gone_at.is_none()) else { return };
        let life = Lifecycle { acting: &acting, engine: &engine, id };
        let pause = match &made.phase {
            Phase::Wanted | Phase::Pulling | Phase::Created => {
                life.make(&state, made, &mut changes).await;
                Duration::ZERO
            }
            Phase::Started => {
                life.poll(false, &mut seen).await;
                STARTING_POLL_INTERVAL
            }
            Phase::Enrolled => {
                life.poll(true, &mut seen).await;
                ENROLLED_POLL_INTERVAL
            }
            Phase::Failed { .. } | Phase::Released => {
                life.remove().await;
                let pause = until_removal;
                until_removal = (pause * 2).min(MAX_REMOVAL_BACKOFF);
                pause
            }
        };
        let _ = timeout(pause, changes.changed()).await;
    }
}

struct Lifecycle<'a> {
    acting: &'a Provisioner,
    engine: &'a EngineResult,
    id: WorkerId,
}

impl Lifecycle<'_> {
    fn provider(&self) -> Result<&dyn Provider, Failure> {
        self.engine.as_deref().map_err(Clone::clone)
    }

    /// Makes the worker, unless it is released meanwhile.
    async fn make(&self, state: &State, made: &MadeWorker, changes: &mut watch::Receiver<u64>) {
        let (steps, mut said) = mpsc::unbounded_channel();
        let note = self.acting.notes.begin(self.id);
        let making = async {
            let provider = self.provider()?;
            let spec = self.spec(state, made).await?;
            hodei_state::failpoint!("provision::before-create");
            let say = move |step| {
                if matches!(step, Step::Created) {
                    hodei_state::failpoint!("provision::between-create-and-start");
                }
                // Fails only if nobody listens any more.
                let _ = steps.send(step);
            };
            provider.create(&spec, &say).await
        };
        let told = async {
            while let Some(step) = said.recv().await {
                let phase = match step {
                    Step::Pulling => Phase::Pulling,
                    Step::Created => Phase::Created,
                    // The engine's own id is reported with this step, below.
                    Step::Started => continue,
                    Step::Waits(words) => {
                        note.write(words);
                        continue;
                    }
                };
                self.report(phase, None).await;
            }
        };
        let released = async {
            while changes.changed().await.is_ok() {
                let state = self.acting.handle.view().state;
                if state.made_worker(self.id).is_none_or(MadeWorker::is_over) {
                    return;
                }
            }
        };
        let result = tokio::select! {
            (result, ()) = async { tokio::join!(making, told) } => result,
            () = released => return,
        };
        match result {
            Ok(observed) => {
                hodei_state::failpoint!("provision::before-report");
                self.report(Phase::Started, Some(observed.id.clone())).await;
                self.clear_provider_failure(state, made).await;
            }
            Err(failure) => self.failed(made, failure).await,
        }
    }

    async fn spec(&self, state: &State, made: &MadeWorker) -> Result<WorkerSpec, Failure> {
        let refused = |words: String| Failure::new(FailureKind::Refused, words);
        let pool = state.pool(&made.pool).ok_or_else(|| refused(format!("the pool {} was removed", made.pool)))?;
        let provider = state.provider(&made.provider).ok_or_else(|| refused("the provider was removed".to_owned()))?;
        let image = made.image.clone().or_else(|| pool.image.clone()).filter(|_| provider.has_images());
        if image.is_none() && provider.needs_image() {
            return Err(refused(format!("the pool {} has no image of its own", pool.name)));
        }
        let image = image.unwrap_or_default();
        let credential = self.credential(state, &image).await?;
        let engine = self.provider()?;
        let asked = pools::asked(state, made);
        let size = size::size(&made.size, &pool.size, &engine.capabilities().await?)?;
        let addresses = addresses::for_workers(state, &self.acting.listeners, engine).await?;
        let secret = self.acting.key_ring.worker_secret(state, self.id);
        let secret = secret.ok_or_else(|| refused("the token of the worker has expired".to_owned()))?;
        let token = Token::new(Role::Agent, self.acting.authorities.current().hash(), secret).reveal();
        let mut labels = pool.labels.clone();
        labels.insert(Pool::LABEL.to_owned(), pool.name.clone());
        Ok(WorkerSpec {
            worker: self.id.to_string(),
            image,
            pull: match pool.pull {
                Pull::Missing => PullPolicy::Missing,
                Pull::Always => PullPolicy::Always,
                Pull::Never => PullPolicy::Never,
            },
            credential,
            size,
            least: size::least(&size, &asked, &pool.size),
            may_wait: !pools::has_alternative(state, made),
            capacity: made.size.slots,
            labels,
            environment: [].into(),
            addresses,
            token: Secret::from(token),
        })
    }

    /// The user and password for the image's registry, if the cluster has a secret for its host.
    async fn credential(&self, state: &State, image: &str) -> Result<Option<Credential>, Failure> {
        let name = hodei_state::access::registry_secret(image);
        let Some(named) = state.secret_named(&name) else { return Ok(None) };
        let denied = |why| Failure::new(FailureKind::ImageDenied, why);
        let secret = match state.secret_link(named.id) {
            None => engines::secret(&self.acting.key_ring, state, &name).map_err(denied)?,
            Some(link) => {
                let end_by = tokio::time::Instant::now() + 2 * hodei_providers::secret_source::CALL_TIMEOUT;
                self.acting.sources.read(link, end_by).await.map_err(|error| match error {
                    SourceError::Refused(why) => denied(format!("the secret {name}: {why}")),
                    // The jobs of this image wait, and do not fail.
                    SourceError::Unavailable(why) => {
                        Failure::new(FailureKind::StartTimeout, format!("the secret {name}: {why}"))
                    }
                })?
            }
        };
        let parts = secret.reveal().trim_end().split_once(':');
        let (user, password) = parts.ok_or_else(|| denied(format!("the secret {name}: expected user:password")))?;
        Ok(Some(Credential { user: user.to_owned(), password: password.into() }))
    }

    /// Looks whether the agent still runs. `seen`: whether the engine has shown the worker before.
    async fn poll(&self, enrolled: bool, seen: &mut bool) {
        let Ok(provider) = self.provider() else { return };
        let Ok(observed) = provider.status(&self.id.to_string()).await else { return };
        // An executable may show a worker some time after it has made it.
        *seen |= observed.is_some() || provider.kind() != "custom";
        let Some(observed) = observed else {
            if *seen {
                self.vanished(enrolled).await;
            }
            return;
        };
        let Seen::Exited(exit) = observed.phase else { return };
        let words = observed.failure().map_or_else(|| "its agent has ended".to_owned(), |failure| failure.words);
        if enrolled {
            tracing::info!(worker = %self.id, code = exit.code, "a worker has exited");
            let command = Command::WorkerExited { worker: self.id, message: words, more: More::default() };
            self.acting.commit(command).await;
        } else {
            self.report(Phase::Failed { failure: provider::Failure::AgentFailed, message: words }, None).await;
        }
    }

    /// Somebody has removed the worker from its engine. This proves nothing about its processes, so only leases end its
    /// attempts, unless its agent has said that it was told to end. Without attempts, the jobs that wait for this worker need
    /// another one.
    async fn vanished(&self, enrolled: bool) {
        if !enrolled {
            let message = "somebody has removed it from its engine".to_owned();
            return self.report(Phase::Failed { failure: provider::Failure::StartTimeout, message }, None).await;
        }
        let state = self.acting.handle.view().state;
        if said_goodbye(&state, self.id) {
            tracing::info!(worker = %self.id, "a worker was stopped and removed from its engine externally");
            let message = "its worker was removed".to_owned();
            let command = Command::WorkerExited { worker: self.id, message, more: More::default() };
            self.acting.commit(command).await;
        } else if state.live_attempts(self.id).next().is_none() {
            tracing::info!(worker = %self.id, "a worker was removed from its engine externally");
            self.acting.commit(Command::ReleaseWorker { worker: self.id, more: More::default() }).await;
        }
    }

    /// Ends the worker's agent, removes what the engine has of the worker, and says so.
    async fn remove(&self) {
        if let Err(failure) = self.clear().await {
            tracing::warn!(worker = %self.id, %failure, "cannot remove a worker yet");
            return;
        }
        let command = Command::WorkerGone { worker: self.id, more: More::default() };
        if let Outcome::Refused(refusal) = self.acting.commit(command).await {
            tracing::debug!(worker = %self.id, %refusal, "a worker is not gone yet");
        }
    }

    async fn clear(&self) -> Result<(), Failure> {
        let provider = self.provider()?;
        let worker = self.id.to_string();
        let Some(mut observed) = provider.status(&worker).await? else { return Ok(()) };
        if observed.phase == Seen::Running {
            hodei_state::failpoint!("provision::before-stop");
            provider.stop(&observed.id).await?;
            observed = provider.status(&worker).await?.unwrap_or(observed);
        }
        // Somebody has removed the worker although it ran jobs.
        if matches!(observed.phase, Seen::Exited(_))
            && self.acting.handle.view().state.live_attempts(self.id).next().is_some()
        {
            let message = "its worker was removed".to_owned();
            let command = Command::WorkerExited { worker: self.id, message, more: More::default() };
            self.acting.commit(command).await;
        }
        hodei_state::failpoint!("provision::before-destroy");
        provider.destroy(&observed.id).await?;
        hodei_state::failpoint!("provision::after-destroy");
        Ok(())
    }

    async fn report(&self, phase: Phase, engine_id: Option<String>) {
        let command = Command::WorkerStep { worker: self.id, phase, engine_id, more: More::default() };
        self.acting.commit(command).await;
    }

    /// An engine that has made a worker has no trouble any more.
    async fn clear_provider_failure(&self, state: &State, made: &MadeWorker) {
        if state.provider(&made.provider).is_some_and(|provider| provider.trouble.is_some()) {
            let provider = made.provider.clone();
            self.acting.commit(Command::ProviderHealth { provider, failed: None, more: More::default() }).await;
        }
    }

    async fn failed(&self, made: &MadeWorker, failure: Failure) {
        tracing::warn!(worker = %self.id, provider = made.provider, %failure, "cannot create a worker");
        let kind = kind(failure.kind);
        if !kind.is_of_image() && !kind.is_of_size() && !kind.is_passing() {
            let (provider, failed) = (made.provider.clone(), Some((kind, failure.words.clone())));
            self.acting.commit(Command::ProviderHealth { provider, failed, more: More::default() }).await;
        }
        self.report(Phase::Failed { failure: kind, message: failure.words }, None).await;
    }
}

/// Whether a worker's agent has said that it was told to end, and is gone.
fn said_goodbye(state: &State, worker: WorkerId) -> bool {
    let worker = state.worker(worker).filter(|worker| worker.gateway.is_none());
    worker.is_some_and(|worker| worker.drain.is_some_and(|drain| drain.by == Caller::Agent(worker.id)))
}

/// A provider's failure in the core's terms.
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
        FailureKind::StartTimeout => F::StartTimeout,
        FailureKind::Refused => F::Refused,
    }
}

#[cfg(test)]
mod tests {
    use hodei_state::command::DrainWorker;

    use super::*;
    use crate::testing::{ADMIN, ON, Replica, WORKER};

    #[test]
    fn only_an_agent_that_was_told_to_end_has_said_goodbye() {
        let drain = |session| {
            let drain = DrainWorker { worker: WORKER, nonce: 1, deadline_ms: None, requeue: false, session };
            Command::DrainWorker(drain)
        };
        let replica = Replica::new();
        replica.done(Caller::Agent(WORKER), drain(Some(ON.session)));
        assert!(!said_goodbye(&replica.state(), WORKER), "it is still there");
        replica.detach(1);
        assert!(said_goodbye(&replica.state(), WORKER));

        // Its machine may be cut off, and its jobs go on.
        let replica = Replica::new();
        replica.detach(1);
        assert!(!said_goodbye(&replica.state(), WORKER));
        replica.done(Caller::Admin(ADMIN), drain(None));
        assert!(!said_goodbye(&replica.state(), WORKER), "somebody else wants it to be drained");
    }
}
