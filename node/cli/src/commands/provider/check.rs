//! `provider check NAME`: creates one worker, runs a job on it, times each step, and removes it.
//!
//! The check creates a pool with at most one worker and submits a job to it. So it takes the same path as any job, and
//! no worker of an earlier check can take the job. The pool serves only jobs that name it, so no other job takes the
//! worker.

use std::time::Duration;

use hodei_api_types::{
    jobfile::Constraint,
    json::{CheckStep, ProviderCheck},
    reason::reason_text,
};
use hodei_common::hangup;
use hodei_proto::v1::{
    self, GetProviderHealthRequest, GetProviderHealthResponse, GetSchedulingDecisionRequest, JobSpec, JobState,
    ListPoolsRequest, QueueJobRequest, RegisterProviderRequest, RemovePoolRequest, SetPoolRequest, Shell,
    SubmitJobRequest, command,
};
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use crate::{
    Global,
    client::Client,
    commands::{
        job::{
            control::cancel::cancel,
            status::{ending::has_ended, explain::pending_reason_text, get::get},
            submission::submit::submit,
        },
        signals::Signals,
    },
    exit::{CommandResult, Failure, code},
    output::{self, Output},
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Added to the check's timeout to get the start deadline of its job. If the job expired during the check, its worker
/// would be removed, which the check could mistake for success.
const START_MARGIN: Duration = Duration::from_secs(10);
/// The image of the worker, unless the user names one.
const DEFAULT_IMAGE: &str = "busybox";
/// The size of the worker if a custom provider has no pool yet.
const SMALL_SIZE: v1::Capacity = v1::Capacity { slots: 1, cpu_millis: 1_000, memory_mb: 512, storage_mb: 0, gpu: 0 };

/// Test a provider: create a worker, run a job on it, time each step, and remove the worker.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node provider check docker --image debian:12")]
pub struct Args {
    /// The provider's name
    name: String,
    /// The worker's image, for container providers [default: busybox]
    #[arg(long)]
    image: Option<String>,
    /// Timeout of the check
    #[arg(long, value_name = "TIME", value_parser = hodei_common::duration::parse, default_value = "5m")]
    within: Duration,
}

impl Output for ProviderCheck {
    fn table(&self) -> String {
        let mut lines: Vec<String> =
            self.steps.iter().map(|step| format!("{:<9}{:>7} ms", step.step, step.after_ms)).collect();
        lines.push(match (&self.failure, &self.message) {
            (Some(failure), message) => format!("{failure}: {}", message.as_deref().unwrap_or_default()),
            (None, _) => format!("{} works", self.provider),
        });
        lines.join("\n")
    }

    fn json(&self) -> impl Serialize {
        self
    }

    fn quiet(&self) -> String {
        self.failure.clone().unwrap_or_else(|| "works".to_owned())
    }
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let provider = refresh_provider(&client, &self.name).await?;
        if let Some(error) = provider.trouble.clone() {
            let failure = Some(error.failure);
            let message = Some(error.message);
            output::print(global.output, &ProviderCheck { provider: self.name, steps: Vec::new(), failure, message })?;
            return Ok(code::FAILURE);
        }

        let needs_image = matches!(provider.kind.as_str(), "docker" | "kubernetes");
        let image = self.image.clone().or_else(|| needs_image.then(|| DEFAULT_IMAGE.to_owned())).unwrap_or_default();
        let pool = unique_pool_name(&self.name);
        let mut signals = Signals::listen()?;
        let hung_up =
            hangup::terminal_closed().map_err(|error| Failure::other(format!("cannot listen for signals: {error}")))?;
        set_pool(&client, &pool, &provider).await?;
        let job = submit_job(&client, &pool, image, self.within).await?;

        let outcome_unless_interrupted = tokio::select! {
            outcome = timeout(self.within, watch(&client, &self.name, &pool, &job)) => Some(outcome),
            _ = signals.next() => None,
            () = hung_up => None,
        };
        let Some(outcome) = outcome_unless_interrupted else {
            clean_up(&client, &pool, &job).await?;
            return Err(Failure::other("interrupted"));
        };

        let Ok(result) = outcome else {
            // Ask why the job is pending before the cleanup cancels it. The timeout matters more than a failed cleanup.
            let detail = pending_reason(&client, &job).await;
            let _ = clean_up(&client, &pool, &job).await;
            let within = output::duration_text(self.within);
            return Err(Failure::other(format!("{} created no worker within {within}{detail}", self.name)));
        };

        // Clean up in any case. If both the check and the cleanup have failed, report the check's error.
        let cleanup = clean_up(&client, &pool, &job).await;
        let check = result?;
        cleanup?;
        output::print(global.output, &check)?;
        Ok(if check.failure.is_some() { code::FAILURE } else { 0 })
    }
}

/// Generates a unique name for the check's pool.
fn unique_pool_name(provider: &str) -> String {
    let number = Uuid::new_v4().simple().to_string();
    format!("check-{}-{}", provider.chars().take(48).collect::<String>(), &number[..8])
}

/// Fetches the provider. If it is backing off after a failure, registers it again to force a new probe of its engine,
/// because the cause may have been fixed.
async fn refresh_provider(client: &Client, name: &str) -> Result<v1::Provider, Failure> {
    let provider = health(client, name).await?.provider.unwrap_or_default();
    if provider.trouble.is_none() {
        return Ok(provider);
    }

    let v1::Provider { name, kind, settings, node_id, .. } = provider;
    let registration = RegisterProviderRequest { name, kind, settings, node_id };
    client.write(&registration).await?;
    Ok(health(client, &registration.name).await?.provider.unwrap_or_default())
}

async fn pending_reason(client: &Client, job: &str) -> String {
    let request = GetSchedulingDecisionRequest { job: Some(v1::JobSelector { text: job.to_owned() }), spec: None };
    client.read(&request).await.map_or_default(|answer| format!(": {}", pending_reason_text(&answer)))
}

/// Submits the check's job and returns its id. The job has a start deadline, so that it stops requesting a worker if
/// this command is killed.
async fn submit_job(client: &Client, pool: &str, image: String, within: Duration) -> Result<String, Failure> {
    let plain = noop_job(pool, image);
    let mut limited = plain.clone();
    limited.spec.get_or_insert_default().start_within_ms =
        within.saturating_add(START_MARGIN).as_millis().try_into().ok();
    let send = |job| submit(client, SubmitJobRequest { job: Some(job), ..Default::default() });
    match send(limited).await {
        Ok(job) => Ok(job.id),
        // A cluster whose upgrade is not finalized rejects the deadline.
        Err(_) => Ok(send(plain).await?.id),
    }
}

/// A job that does nothing, on a worker of this pool.
fn noop_job(pool: &str, image: String) -> QueueJobRequest {
    let spec = JobSpec {
        name: pool.to_owned(),
        command: Some(v1::Command { kind: Some(command::Kind::Shell(Shell { cmd: "true".into(), args: Vec::new() })) }),
        constraints: vec![Constraint::pool(pool.to_owned()).into_proto()],
        image,
        ..JobSpec::default()
    };
    QueueJobRequest { id: Uuid::now_v7().to_string(), spec: Some(spec), idempotency_key: String::new() }
}

/// Records when the worker reaches each phase, until the worker is gone or a failure occurs.
async fn watch(client: &Client, provider: &str, pool: &str, job_id: &str) -> Result<ProviderCheck, Failure> {
    let started = Instant::now();
    let mut check = ProviderCheck { provider: provider.to_owned(), steps: Vec::new(), failure: None, message: None };
    loop {
        let health = health(client, provider).await?;
        let error = health.provider.and_then(|provider| provider.trouble);
        let worker = health.workers.into_iter().find(|worker| worker.pool == pool);

        if let Some(worker) = &worker {
            if check.steps.last().is_none_or(|last| last.step != worker.phase) {
                let after_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
                check.steps.push(CheckStep { step: worker.phase.clone(), after_ms });
            }
            if !worker.failure.is_empty() {
                check.failure = Some(worker.failure.clone());
                check.message = Some(worker.message.clone());
                return Ok(check);
            }
        } else if let Some(error) = error {
            // No worker will come, because the provider is backing off after a failure.
            check.failure = Some(error.failure);
            check.message = Some(error.message);
            return Ok(check);
        }

        // Fetch the job only after the worker. In this order, if the worker is gone, the job already has its result.
        let job = get(client, job_id, false).await?;
        let is_gone = worker.is_some_and(|worker| worker.phase == "gone");
        if job.state() != JobState::Succeeded && (is_gone || has_ended(&job)) {
            check.failure = Some("job_failed".to_owned());
            check.message = Some(failure_message(&job));
            return Ok(check);
        }
        if is_gone {
            return Ok(check);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn failure_message(job: &v1::Job) -> String {
    let of_attempt = || job.attempts.iter().rev().find_map(|attempt| attempt.reason.as_ref());
    let reason = job.reason.as_ref().or_else(of_attempt);
    let detail = reason.map_or_else(|| "the worker has ended without running it".to_owned(), reason_text);
    format!("job {}: {detail}", job.id)
}

pub async fn health(client: &Client, provider: &str) -> Result<GetProviderHealthResponse, Failure> {
    client.read(&GetProviderHealthRequest { name: provider.to_owned(), with_capabilities: false }).await
}

/// Creates the check's pool. A custom provider may not offer the default worker size, so the pool copies the size of
/// the provider's smallest pool, or uses [`SMALL_SIZE`].
async fn set_pool(client: &Client, pool: &str, provider: &v1::Provider) -> Result<(), Failure> {
    let is_custom = provider.kind == "custom";
    let pools = if is_custom { client.read(&ListPoolsRequest {}).await?.pools } else { Vec::new() };
    let provider_pools = pools.into_iter().filter(|pool| pool.providers.contains(&provider.name));
    let v1::Pool { size, architecture, .. } =
        provider_pools.min_by_key(|pool| pool.size.map(|size| size.memory_mb)).unwrap_or_default();
    let size = size.map(|size| v1::Capacity { slots: 1, gpu: 0, ..size }).or(is_custom.then_some(SMALL_SIZE));

    let name = pool.to_owned();
    let providers = vec![provider.name.clone()];
    let pool = v1::Pool { name, providers, size, architecture, max: 1, ..v1::Pool::default() };
    let on_request = v1::Pool { on_request: true, ..pool.clone() };
    if client.write(&SetPoolRequest { pool: Some(on_request) }).await.is_ok() {
        return Ok(());
    }
    // A cluster whose upgrade is not finalized rejects `on_request`.
    client.write(&SetPoolRequest { pool: Some(pool) }).await.map(drop)
}

/// Cancels the check's job and removes its pool.
async fn clean_up(client: &Client, pool: &str, job: &str) -> Result<(), Failure> {
    // The cancellation fails if the job has already ended.
    let _ = cancel(client, job, "the check is over").await;
    client.write(&RemovePoolRequest { name: pool.to_owned() }).await.map(drop)
}
