//! Watches the services of a starting worker, and saves their last output before the worker is deleted.

use std::time::Duration;

use futures::future::try_join_all;
use hodei_common::service::{NOTE_PREFIX, exit_prefix, waiting_message};
use hodei_providers::{Exit, Failure, FailureKind, ObservedService, Provider};
use hodei_state::{
    State,
    command::{Command, SaveServiceOutput},
    extensions::Extensions,
    ids::{JobId, WorkerId},
    outcome::Outcome,
    service::Service,
};
use tokio::time::timeout;

use super::{Provisioner, service_mask::ServiceMask};

/// How much output is kept of all services of a worker. It must fit into a small bundle.
const MAX_OUTPUT_BYTES: usize = 60 << 10;
const MAX_OUTPUT_LINES: u32 = 2_000;
/// How much of a service's output a failure or a status message quotes. The state truncates messages at 512 bytes.
const MAX_FAILURE_QUOTE_BYTES: usize = 440;
const MAX_STATUS_QUOTE_BYTES: usize = 280;
const MAX_QUOTED_LINES: u32 = 20;
/// How long saving may delay the deletion of a worker.
const SAVE_TIMEOUT: Duration = Duration::from_secs(20);
/// How many classes of the queue are searched for the jobs that wait for a failed worker.
const MAX_CLASSES: usize = 1_000;

/// The state of the services of a worker that has not enrolled.
pub(super) enum Startup {
    Exited(Failure),
    /// Holds a status message with the service that the agent waits for, and with that service's last output.
    Waiting(String),
    /// The engine or the agent does not tell yet.
    Unknown,
}

/// Asks the engine about the services of a starting worker. `engine_id` is the worker's.
pub(super) async fn check_startup(
    provider: &dyn Provider,
    worker: WorkerId,
    engine_id: &str,
    services: &[Service],
) -> Result<Startup, Failure> {
    let observed = observe_all(provider, worker, services, MAX_QUOTED_LINES).await?;
    for (service, ObservedService { exit, lines }) in &observed {
        if let Some(exit) = exit {
            let message = with_quote(exit_message(&service.name, *exit), lines, MAX_FAILURE_QUOTE_BYTES);
            return Ok(Startup::Exited(Failure::new(FailureKind::ServiceFailed, message)));
        }
    }

    let agent_line = provider.tail(engine_id, 1).await?.pop().unwrap_or_default();
    for (service, ObservedService { lines, .. }) in &observed {
        let message = waiting_message(&service.name, service.port);
        if agent_line.ends_with(&message) {
            return Ok(Startup::Waiting(with_quote(message, lines, MAX_STATUS_QUOTE_BYTES)));
        }
    }
    Ok(Startup::Unknown)
}

/// The last output of one of a worker's services, as users read it. `None` if the engine does not have the service.
pub(super) async fn read_output(
    provider: &dyn Provider,
    worker: &str,
    service: &str,
    mask: &ServiceMask,
) -> Result<Option<String>, Failure> {
    let observed = provider.service(worker, service, MAX_OUTPUT_LINES).await?;
    Ok(observed.map(|observed| output_text(service, &observed, mask, MAX_OUTPUT_BYTES)))
}

impl Provisioner {
    /// Stores the last output of a worker's services with the jobs that it concerns. A failure is only logged, because
    /// it must not keep the worker from being deleted.
    pub(super) async fn save_service_output(&self, worker: WorkerId, provider: &dyn Provider) {
        let (services, jobs) =
            self.handle.inspect(|state| (state.worker_services(worker).to_vec(), concerned_jobs(state, worker)));
        if jobs.is_empty() {
            return;
        }

        let saved = timeout(SAVE_TIMEOUT, self.try_save(worker, provider, &services, jobs)).await;
        if let Err(error) = saved.unwrap_or_else(|_| Err("timed out".to_owned())) {
            tracing::warn!(%worker, error, "cannot save the output of a worker's services");
        }
    }

    async fn try_save(
        &self,
        worker: WorkerId,
        provider: &dyn Provider,
        services: &[Service],
        jobs: Vec<JobId>,
    ) -> Result<(), String> {
        let observed = observe_all(provider, worker, services, MAX_OUTPUT_LINES).await;
        let observed = observed.map_err(|failure| failure.to_string())?;
        // If a service is missing, an interrupted deletion may have removed it after a complete save.
        let is_saved = self.handle.inspect(|state| is_saved(state, worker));
        if observed.is_empty() || (is_saved && observed.len() < services.len()) {
            return Ok(());
        }

        let state = self.handle.view().state;
        let mask = ServiceMask::of(&state, worker, &self.key_ring, &self.sources).await;
        drop(state);

        let max_bytes = MAX_OUTPUT_BYTES / observed.len();
        let as_file = |(service, observed): &(&Service, ObservedService)| {
            (service.name.clone(), output_text(&service.name, observed, &mask, max_bytes).into_bytes())
        };
        let stored = self.bundles.store_contents(observed.iter().map(as_file).collect()).await;
        let bundle = stored.map_err(|status| status.message().to_owned())?;

        hodei_state::failpoint!("provision::before-service-save");
        let save = SaveServiceOutput { worker, jobs, bundle, extensions: Extensions::default() };
        match self.commit(Command::SaveServiceOutput(Box::new(save))).await {
            Outcome::Refused(refusal) => Err(refusal.to_string()),
            _ => Ok(()),
        }
    }
}

/// Those of a worker's services that the engine has.
async fn observe_all<'a>(
    provider: &dyn Provider,
    worker: WorkerId,
    services: &'a [Service],
    lines: u32,
) -> Result<Vec<(&'a Service, ObservedService)>, Failure> {
    let worker = worker.to_string();
    let observed = try_join_all(services.iter().map(|service| provider.service(&worker, &service.name, lines))).await?;
    Ok(services.iter().zip(observed).filter_map(|(service, observed)| Some((service, observed?))).collect())
}

/// The job that has run beside a worker's services or, if there is none, the first jobs that wait for such a worker.
fn concerned_jobs(state: &State, worker: WorkerId) -> Vec<JobId> {
    if let Some(job) = state.served_job(worker) {
        return vec![job];
    }
    let Some(containers) = state.provisioned_worker(worker).map(|provisioned| state.containers(provisioned)) else {
        return Vec::new();
    };
    if containers.services.is_empty() {
        return Vec::new();
    }

    let queue = &state.indexes().queue;
    let job_at = |position| state.queued_job(position).map(|job| job.id);
    let has_containers =
        |job: JobId| state.spec(job).is_some_and(|spec| state.job_containers(job, &spec) == containers);
    let classes = queue.heads().take(MAX_CLASSES).filter(|(head, _)| job_at(*head).is_some_and(has_containers));
    classes.flat_map(|(_, class)| queue.of_class(class)).filter_map(job_at).take(SaveServiceOutput::MAX_JOBS).collect()
}

/// Whether the attempt that has run on a worker has the output of its services.
fn is_saved(state: &State, worker: WorkerId) -> bool {
    let mut attempts = state.served_job(worker).into_iter().flat_map(|job| state.attempts(job));
    attempts
        .any(|attempt| attempt.worker == worker && state.service_output(attempt.id.job, attempt.id.attempt).is_some())
}

fn exit_message(service: &str, exit: Exit) -> String {
    let memory = if exit.out_of_memory { ", out of memory" } else { "" };
    format!("{} with code {}{memory}", exit_prefix(service), exit.code)
}

/// Appends the end of a service's output to a message, on one line.
fn with_quote(message: String, lines: &[String], max_bytes: usize) -> String {
    let output = lines.iter().flat_map(|line| line.split_whitespace()).collect::<Vec<_>>().join(" ");
    match last_bytes(&output, max_bytes) {
        "" => message,
        quote if quote.len() == output.len() => format!("{message}: {quote}"),
        quote => format!("{message}: … {}", quote.split_once(' ').map_or(quote, |(_, whole_words)| whole_words)),
    }
}

/// The last lines of a service that fit into `max_bytes`, with notes on missing lines and on the service's exit.
fn output_text(service: &str, observed: &ObservedService, mask: &ServiceMask, max_bytes: usize) -> String {
    // Mask first: a secret that is cut in two would not be found.
    let output = mask.apply(observed.lines.iter().flat_map(|line| [line, "\n"]).collect());
    let mut kept = last_bytes(&output, max_bytes);

    let mut text = String::new();
    if kept.len() < output.len() || observed.lines.len() >= MAX_OUTPUT_LINES as usize {
        text.extend([NOTE_PREFIX, "earlier output is not kept\n"]);
        kept = kept.split_once('\n').map(|(_, rest)| rest).filter(|rest| !rest.is_empty()).unwrap_or(kept);
    }
    text.push_str(kept);
    if let Some(exit) = observed.exit {
        text.extend([NOTE_PREFIX, &exit_message(service, exit), "\n"]);
    }
    text
}

fn last_bytes(text: &str, max: usize) -> &str {
    &text[text.ceil_char_boundary(text.len().saturating_sub(max))..]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &str) -> Vec<String> {
        text.lines().map(str::to_owned).collect()
    }

    #[test]
    fn a_message_quotes_the_end_of_the_output_in_whole_words() {
        let quoted = |output, max_bytes| with_quote("failed".to_owned(), &lines(output), max_bytes);

        assert_eq!(quoted("", 20), "failed");
        assert_eq!(quoted("error:\n  no password", 20), "failed: error: no password");
        assert_eq!(quoted("démarrage échoué\nno password", 15), "failed: … no password");
    }

    #[test]
    fn saved_output_says_what_is_missing_and_how_the_service_ended() {
        let running = ObservedService { exit: None, lines: lines("one\ntwo\nthree") };
        let no_secrets = ServiceMask::of_values(&[]);
        assert_eq!(output_text("db", &running, &no_secrets, 100), "one\ntwo\nthree\n");

        let killed = ObservedService { exit: Some(Exit { code: 137, out_of_memory: true }), ..running };
        assert_eq!(
            output_text("db", &killed, &no_secrets, 8),
            "[hodei] earlier output is not kept\nthree\n[hodei] the service db exited with code 137, out of memory\n"
        );
    }

    #[test]
    fn a_secret_is_masked_before_the_output_is_cut() {
        let observed = ObservedService { exit: None, lines: lines("GET /s3cr3t-valüe") };
        let mask = ServiceMask::of_values(&["s3cr3t-valüe".into()]);

        assert_eq!(output_text("web", &observed, &mask, 100), "GET /*************\n");
        assert_eq!(output_text("web", &observed, &mask, 8), "[hodei] earlier output is not kept\n*******\n");
    }

    #[test]
    fn output_that_cannot_be_masked_is_withheld() {
        let observed = ObservedService { exit: Some(Exit { code: 1, out_of_memory: false }), lines: lines("s3cr3t") };
        let unknown = ServiceMask::Unknown("the secret db: sealed".to_owned());

        assert_eq!(
            output_text("web", &observed, &unknown, 200),
            "[hodei] the output is withheld, because it cannot be masked: the secret db: sealed\n\
             [hodei] the service web exited with code 1\n"
        );
    }
}
