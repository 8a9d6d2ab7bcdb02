//! `worker drain`.

use std::time::Duration;

use hodei_api_types::jobfile::Instant as Timestamp;
use hodei_proto::v1::{
    AttemptRef, DrainGpus, DrainWorker, GetAvailableWorkersRequest, Worker, update_worker_status_request::Wish,
};
use hodei_state::{
    gpus::GPUS_LEVEL,
    maintenance::{MAINTENANCE_LEVEL, REPAIR_LEVEL},
};
use tokio::time::Instant;
use uuid::Uuid;

use super::{gpus, selection::Selection};
use crate::{
    Global,
    client::Client,
    commands::{feature_level, job::submission::options::time_or_delay, progress},
    duration,
    exit::{CommandResult, Failure, code},
    output,
};

/// How long to wait for a worker to deliver its jobs' remaining output, once the drain's deadline has passed or the
/// worker has disconnected.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of jobs listed in a progress message.
const MAX_NAMED_JOBS: usize = 5;

/// Stop assigning jobs to workers, and wait until they are idle. They stay drained across restarts until `worker undrain`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Ctrl-C stops waiting; the drain continues.\n\nExample:\n  hodei-node worker drain build-7 --deadline 10m\n  \
    hodei-node worker drain gpu7 gpu8 --at 2027-02-01T08:00:00+01:00 --reason 'new driver'\n  \
    hodei-node worker drain --label rack=3 --at 1d\n  \
    hodei-node worker drain gpu7 --gpu 2 --reason 'ECC errors'"
)]
pub struct Args {
    #[command(flatten)]
    selection: Selection,
    /// Drain only this GPU, and do not wait: its index, its PCI address or the beginning of its UUID. Its job finishes;
    /// may be repeated
    #[arg(long, value_name = "GPU", value_delimiter = ',', value_parser = gpus::parse_name)]
    #[arg(conflicts_with_all = ["at", "keep_plan", "no_plan", "deadline", "requeue"])]
    gpu: Vec<String>,
    /// Plan a drain with --requeue for this time, or after this delay, and do not wait. Until then, only jobs whose
    /// timeout ends in time, or that have none, start there
    #[arg(long, value_name = "TIME", value_parser = time_or_delay, conflicts_with_all = ["let_finish", "deadline"])]
    at: Option<Timestamp>,
    /// Keep a planned drain, also on nodes before 0.9.0
    #[arg(long, conflicts_with = "at", hide = true)]
    keep_plan: bool,
    /// Replace a planned drain. By default it stays, and the next `worker undrain` ends only this drain
    #[arg(long, conflicts_with_all = ["at", "keep_plan"])]
    no_plan: bool,
    /// Why the workers or GPUs are drained; `worker get` shows it
    #[arg(long, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    reason: Option<String>,
    /// Stop and requeue jobs that are still running after this time
    #[arg(long, value_name = "TIME", value_parser = duration)]
    deadline: Option<Duration>,
    /// Stop and requeue running jobs now; this does not count as a retry
    #[arg(long, conflicts_with_all = ["let_finish", "deadline"])]
    requeue: bool,
    /// Let running jobs finish, even if an earlier drain has set a deadline
    #[arg(long)]
    let_finish: bool,
    /// Do not wait
    #[arg(long)]
    detach: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        if let Some((level, flag)) = self.newest_flag() {
            feature_level::require(&client, level, flag).await?;
        }

        let mut workers = self.selection.update(&client, &self.wish()).await?;

        if !self.detach && self.at.is_none() && self.gpu.is_empty() {
            let started = Instant::now();
            for worker in &mut workers {
                *worker = wait(&client, &worker.id, started, self.deadline).await?;
            }
        }
        self.selection.print(global.output, workers)
    }

    /// The given flag that needs the highest feature level, and that level.
    fn newest_flag(&self) -> Option<(u32, &'static str)> {
        let flags = [
            (!self.gpu.is_empty(), GPUS_LEVEL, "--gpu"),
            (self.keep_plan, REPAIR_LEVEL, "--keep-plan"),
            (self.at.is_some(), MAINTENANCE_LEVEL, "--at"),
            (self.reason.is_some(), MAINTENANCE_LEVEL, "--reason"),
        ];
        flags.into_iter().find_map(|(is_given, level, flag)| is_given.then_some((level, flag)))
    }

    fn wish(&self) -> Wish {
        let reason = self.reason.clone().unwrap_or_default();
        if !self.gpu.is_empty() {
            return Wish::DrainGpus(DrainGpus { gpus: self.gpu.clone(), reason });
        }

        Wish::Drain(DrainWorker {
            request_id: Uuid::now_v7().to_string(),
            deadline_ms: self.deadline.map_or(0, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1)),
            requeue: self.requeue,
            at_ms: self.at.map(|at| at.0),
            reason,
            keep_plan: self.keep_plan,
            no_plan: self.no_plan,
            let_finish: self.let_finish,
        })
    }
}

/// Waits until the worker has no jobs and has delivered their output. Prints progress, and retries during an outage.
async fn wait(client: &Client, id: &str, started: Instant, deadline: Option<Duration>) -> Result<Worker, Failure> {
    let mut overdue_since: Option<Instant> = None;
    let mut last_status = String::new();

    loop {
        let status = match poll(client, id).await {
            Ok((worker, logs)) if worker.running == 0 && logs.is_empty() => return Ok(worker),
            Ok((worker, _)) if worker.drain.is_none() && worker.removed_at_ms == 0 => {
                return Err(Failure::other(format!("worker {} was undrained", output::label(&worker.hostname, id))));
            }
            Ok((worker, _)) if worker.running > 0 => waiting_for(&worker),
            Ok((worker, logs)) => {
                // All jobs have ended, but some of their output is still only on the worker.
                let is_overdue = worker.gateway.is_none() || deadline.is_some_and(|time| started.elapsed() > time);
                if !is_overdue {
                    overdue_since = None;
                } else if overdue_since.is_none() {
                    overdue_since = Some(Instant::now());
                }

                let undelivered = describe_undelivered(&worker, &logs);
                if overdue_since.is_some_and(|since| since.elapsed() > DELIVERY_TIMEOUT) {
                    return Err(Failure::other(format!("timed out waiting for {undelivered}")));
                }
                format!("waiting for {undelivered}")
            }
            Err(failure) if failure.exit == code::UNREACHABLE => format!("{failure}; trying again"),
            Err(failure) => return Err(failure),
        };

        if status != last_status {
            output::note(format_args!("hodei: {status}"));
            last_status = status;
        }
        progress::poll_delay(started).await;
    }
}

/// Fetches the worker, and its finished attempts whose output it has not delivered yet.
async fn poll(client: &Client, id: &str) -> Result<(Worker, Vec<AttemptRef>), Failure> {
    let mut answer = client.read(&GetAvailableWorkersRequest { worker: id.to_owned(), ..Default::default() }).await?;
    let worker = answer.workers.pop().ok_or_else(|| Failure::other("invalid response from the node"))?;
    Ok((worker, answer.undelivered_logs))
}

fn describe_undelivered(worker: &Worker, logs: &[AttemptRef]) -> String {
    let mut jobs: Vec<_> = logs.iter().take(MAX_NAMED_JOBS).map(|log| output::short(&log.job_id)).collect();
    if logs.len() > MAX_NAMED_JOBS {
        jobs.push("…".to_owned());
    }

    let hint =
        if worker.gateway.is_some() { "`job get` says if it is held back" } else { "its agent is not connected" };
    format!("output that only the worker has: {} ({hint})", jobs.join(", "))
}

fn waiting_for(worker: &Worker) -> String {
    let name = |attempt: &hodei_proto::v1::WorkerAttempt| {
        let id = attempt.attempt.clone().unwrap_or_default().job_id;
        let id = output::short(&id);
        if attempt.name.is_empty() { id } else { format!("{id} ({})", attempt.name) }
    };
    let mut names: Vec<String> = worker.attempts.iter().take(MAX_NAMED_JOBS).map(name).collect();
    if worker.attempts.len() > MAX_NAMED_JOBS {
        names.push("…".to_owned());
    }

    let jobs = if worker.running == 1 { "job" } else { "jobs" };
    format!("waiting for {} {jobs}: {}", worker.running, names.join(", "))
}
