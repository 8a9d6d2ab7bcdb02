//! Workers provisioned by an executable that the machine's administrator has installed.
//!
//! The executable gets a verb as its argument and a JSON object on stdin, and responds with JSON on stdout (`message`).
//! `call` runs it, `calls` limits the call rate, and `bootstrap` writes the script that starts a machine's agent.
//! `docs/workers/custom-providers.md` has the contract, and `deploy/providers` has examples.
//!
//! Users choose the executable's name but not its directory, so that the right to add a provider is not the right to
//! run arbitrary programs.

mod bootstrap;
mod call;
mod calls;
mod kind;
mod message;

use std::{
    net::IpAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{FutureExt as _, future::BoxFuture};
use hodei_common::retry::Backoff;
use serde::de::DeserializeOwned;

pub(crate) use self::bootstrap::quote;
use self::message::{ListEntry, Request, State, Subject, Verb};
pub use self::{
    bootstrap::{Bootstrap, preamble},
    calls::Calls,
    kind::{DIRECTORY, KIND},
};
use crate::{
    Capabilities, CreateStep, Description, Failure, FailureKind, Health, ObservedWorker, OnCreateStep, Owner, Phase,
    PolledWorker, Provider, ProviderFuture, Secret, WorkerEntry, WorkerHealth, WorkerLifecycle, WorkerLogs,
    WorkerNetwork, WorkerProviderIdentity, WorkerSpec, factory::refused, worker_name,
};

/// The longest id that an executable may give a worker.
const MAX_ID_BYTES: usize = 256;
const THROTTLING_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// How long a throttled `create` is retried. Then it fails, and other providers are tried.
const THROTTLING_TIMEOUT: Duration = Duration::from_secs(300);

/// An executable as a provider.
#[derive(Clone, Debug)]
pub struct Custom {
    pub owner: Owner,
    pub command: PathBuf,
    /// An opaque string that is passed to the executable in each call.
    pub config: String,
    /// A secret that is passed to the executable in each call.
    pub secret: Option<Secret>,
    /// An extra address at which workers reach the node that provisions them.
    pub address: Option<IpAddr>,
    pub calls: Arc<Calls>,
}

impl Custom {
    fn request<'a>(&'a self, subject: Subject<'a>) -> Request<'a> {
        Request {
            cluster: &self.owner.cluster,
            provider: &self.owner.provider,
            config: &self.config,
            secret: self.secret.as_ref().map(Secret::reveal),
            subject,
        }
    }

    async fn run(&self, verb: Verb, subject: Subject<'_>) -> Result<(), Failure> {
        let _permit = self.calls.acquire_call().await;
        call::run(&self.command, verb, &self.request(subject)).await.map(drop)
    }

    /// Calls the executable and parses its response.
    async fn query<T: DeserializeOwned>(&self, verb: Verb, subject: Subject<'_>) -> Result<T, Failure> {
        let request = self.request(subject);
        let _permit = self.calls.acquire_call().await;
        let output = call::run(&self.command, verb, &request).await?;

        if output.trim_ascii().is_empty() {
            return Err(self.protocol_error(verb, "no response on stdout"));
        }
        request.parse_response(&output).map_err(|message| self.protocol_error(verb, &message))
    }

    fn protocol_error(&self, verb: Verb, message: &str) -> Failure {
        refused(format!("{} {verb}: {message}", call::name(&self.command)))
    }

    /// Masks secrets in a message, which is stored in the replicated state and shown to users.
    fn mask(&self, message: &str) -> String {
        self.request(Subject::All {}).without_secrets(message.as_bytes())
    }

    fn observe(&self, verb: Verb, worker: &str, state: State) -> Result<PolledWorker, Failure> {
        if !(1..=MAX_ID_BYTES).contains(&state.id.len()) {
            return Err(self.protocol_error(verb, &format!("the worker's id must have 1 to {MAX_ID_BYTES} bytes")));
        }

        let mut polled = state.polled(worker);
        polled.observed.message = self.mask(&polled.observed.message);
        polled.last_line = polled.last_line.map(|line| self.mask(&line));
        Ok(polled)
    }

    async fn create_worker(&self, spec: &WorkerSpec, steps: OnCreateStep<'_>) -> Result<ObservedWorker, Failure> {
        let state = self.create_with_retries(spec, steps).await.map_err(|failure| with_agent_hint(failure, spec))?;

        // Without `list`, the node cannot observe the worker's exit, so the executable must state a maximum lifetime.
        if !self.can_list().await {
            let seconds = state.report.ends_in.as_ref().and_then(serde_json::Value::as_u64);
            let missing = || {
                self.protocol_error(Verb::Create, "ends_in: expected whole seconds, because the provider cannot list")
            };
            steps(CreateStep::EndsIn(Duration::from_secs(seconds.ok_or_else(missing)?)));
        }

        let observed = self.observe(Verb::Create, &spec.worker, state)?.observed;
        self.calls.record_created(&observed.id);
        if observed.phase != Phase::Created {
            steps(CreateStep::Created);
            steps(CreateStep::Started);
        }
        Ok(observed)
    }

    /// Calls `create`, and retries while it is throttled.
    async fn create_with_retries(&self, spec: &WorkerSpec, steps: OnCreateStep<'_>) -> Result<State, Failure> {
        let deadline = tokio::time::Instant::now() + THROTTLING_TIMEOUT;
        let mut backoff = THROTTLING_BACKOFF;
        let _permit = self.calls.acquire_create().await;

        loop {
            match self.query(Verb::Create, Subject::from_spec(spec)).await {
                Err(failure) if failure.kind == FailureKind::Throttled && tokio::time::Instant::now() < deadline => {
                    steps(CreateStep::Waiting(failure.to_string()));
                    tokio::time::sleep(backoff.next_delay()).await;
                }
                result => return result,
            }
        }
    }

    async fn can_list(&self) -> bool {
        self.description().await.unwrap_or_default().list
    }

    async fn fetch_state(&self, worker: &str) -> Result<Option<State>, Failure> {
        let state: Option<State> =
            self.query(Verb::Status, Subject::Worker { worker, name: worker_name(worker) }).await?;
        Ok(state.filter(|state| !self.calls.is_leftover(state)))
    }
}

/// Adds a hint to a failure if the node has no agent binary for the worker. A missing binary is not an error by itself,
/// because an executable may bring its own.
fn with_agent_hint(failure: Failure, spec: &WorkerSpec) -> Failure {
    if spec.machine.bootstrap.is_some() {
        return failure;
    }

    let architecture = &spec.machine.architecture;
    let path = spec.machine.agent.display();
    Failure::new(
        failure.kind,
        format!("{}; the node has no agent for {architecture}: install it as {path}", failure.message),
    )
}

impl WorkerProviderIdentity for Custom {
    fn kind(&self) -> &'static str {
        KIND.name
    }

    fn name(&self) -> &str {
        &self.owner.provider
    }

    fn capabilities(&self) -> ProviderFuture<'_, Capabilities> {
        async { Ok(Capabilities::default()) }.boxed()
    }

    fn describe(&self) -> BoxFuture<'_, Option<Description>> {
        self.description().boxed()
    }
}

impl WorkerLifecycle for Custom {
    fn create<'a>(&'a self, spec: &'a WorkerSpec, steps: OnCreateStep<'a>) -> ProviderFuture<'a, ObservedWorker> {
        self.create_worker(spec, steps).boxed()
    }

    fn status<'a>(&'a self, worker: &'a str) -> ProviderFuture<'a, Option<ObservedWorker>> {
        async move {
            let Some(state) = self.fetch_state(worker).await? else { return Ok(None) };
            Ok(Some(self.observe(Verb::Status, worker, state)?.observed))
        }
        .boxed()
    }

    fn poll<'a>(&'a self, worker: &'a str) -> ProviderFuture<'a, Option<PolledWorker>> {
        async move {
            let state = self.poll_state(worker).await?;
            state.map(|state| self.observe(Verb::Status, worker, state)).transpose()
        }
        .boxed()
    }

    fn poll_console<'a>(&'a self, worker: &'a str) -> ProviderFuture<'a, Option<PolledWorker>> {
        async move {
            let state = self.fetch_state_unless_busy(worker).await?;
            state.map(|state| self.observe(Verb::Status, worker, state)).transpose()
        }
        .boxed()
    }

    fn stop<'a>(&'a self, id: &'a str) -> ProviderFuture<'a, ()> {
        async move { self.run(Verb::Stop, Subject::EngineId { id }).await }.boxed()
    }

    fn destroy<'a>(&'a self, id: &'a str) -> ProviderFuture<'a, ()> {
        async move {
            self.run(Verb::Destroy, Subject::EngineId { id }).await?;
            self.calls.record_destroyed(id);
            Ok(())
        }
        .boxed()
    }

    fn list(&self) -> ProviderFuture<'_, Vec<WorkerEntry>> {
        let entry = |ListEntry { id, worker, .. }| WorkerEntry { id, worker };
        async move { Ok(self.list_workers().await?.into_iter().map(entry).collect()) }.boxed()
    }
}

impl WorkerHealth for Custom {
    fn check(&self) -> ProviderFuture<'_, Health> {
        async {
            let started_at = Instant::now();
            if self.can_list().await {
                self.list_workers().await?;
            }
            Ok(Health { version: call::name(&self.command), latency: started_at.elapsed() })
        }
        .boxed()
    }
}

impl WorkerLogs for Custom {
    fn tail<'a>(&'a self, id: &'a str, lines: u32) -> ProviderFuture<'a, Vec<String>> {
        async move {
            let Some(listed) = self.list_workers().await?.into_iter().find(|listed| listed.id == id) else {
                return Ok(Vec::new());
            };
            let mut output = self.fetch_state(&listed.worker).await?.map_or_default(|state| state.report.output);
            output.drain(..output.len().saturating_sub(lines as usize));
            Ok(output.iter().map(|line| self.mask(line)).collect())
        }
        .boxed()
    }
}

impl WorkerNetwork for Custom {
    fn machine_address(&self) -> ProviderFuture<'_, Option<IpAddr>> {
        async { Ok(self.address) }.boxed()
    }
}

impl Provider for Custom {}
