//! `job get`.

use std::{sync::Once, time::Duration};

use futures::TryStreamExt as _;
use hodei_proto::v1::{GetJobRequest, Job};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::{dependencies, ending::has_ended, history, show::JobDetails};
use crate::{
    Global,
    client::Client,
    commands::{
        job::{
            output::service,
            selection::{Jobs, concurrently},
            selector,
        },
        progress,
    },
    exit::{CommandResult, Failure, code},
    output::{self, Format, Output},
};

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Show the details of jobs.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node job get last --output json",
    after_long_help = "Example:\n  hodei-node job get last --output json\n\nEach of `attempts` has, in JSON: number, worker_id, session_id, fence, assigned_at, started_at, finished_at;\n`reason` {kind, …}; `ended_by` (result, declined, expiry, dead); `next` {kind, budget, not_before}, where kind is\nend, retry, put_back, spent or max_attempts; `taken_back` (drained, preempted, lacking) and `preempted_for`;\n`usage` {cpu_ms, peak_memory_mb}; and `choice`, why this worker was chosen."
)]
pub struct Args {
    #[command(flatten)]
    jobs: Jobs,
    /// Accept an answer that may be out of date; works even if most nodes are down
    #[arg(long)]
    stale: bool,
}

struct JobReport {
    job: JobDetails,
    /// The names of the unfinished dependencies, which only a terminal shows.
    dependencies: Option<String>,
    /// The usage of the newest attempt over time, which only a terminal shows.
    history: Option<String>,
}

impl Output for JobReport {
    fn table(&self) -> String {
        let table = self.job.table_with(self.dependencies.as_deref());
        match &self.history {
            Some(history) => format!("{table}\n\n{history}"),
            None => table,
        }
    }

    fn json(&self) -> impl Serialize {
        self.job.json()
    }

    fn quiet(&self) -> String {
        self.job.quiet()
    }
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = &global.client()?;
        let jobs = self.jobs.into_selection(client).await?;

        let summary = global.output == Format::Table;
        let details = |job: String| async move {
            let message =
                GetJobRequest { job: selector(&job), stale: self.stale, summary, live: summary, brief: false };
            let job = read(client, &message).await?;

            if summary && !self.stale {
                service::note_exits(client, &job).await;
            }

            let is_for_people = summary && output::is_terminal();
            let dependencies =
                if is_for_people { dependencies::unfinished_text(client, &job, self.stale).await } else { None };
            let history = if is_for_people && !self.stale { history::lines(client, &job).await } else { None };
            Ok::<_, Failure>(JobReport { job: JobDetails(job), dependencies, history })
        };
        jobs.run_each(global.output, details).await
    }
}

/// Fetches the job that `text` names.
pub async fn get(client: &Client, text: &str, stale: bool) -> Result<Job, Failure> {
    read(client, &GetJobRequest { job: selector(text), stale, ..Default::default() }).await
}

/// Fetches the jobs that `texts` name, in their order.
pub async fn get_all(client: &Client, texts: impl IntoIterator<Item: AsRef<str>>) -> Result<Vec<Job>, Failure> {
    concurrently(texts.into_iter().map(async |text| get(client, text.as_ref(), false).await)).try_collect().await
}

async fn read(client: &Client, message: &GetJobRequest) -> Result<Job, Failure> {
    let answer = client.read(message).await?;
    answer.job.ok_or_else(|| Failure::other("invalid response from the node"))
}

/// Whether this is an array task for which no job has been created yet. Its id is then `ARRAY[NUMBER]`.
pub fn is_unstarted_task(job: &Job) -> bool {
    job.id.ends_with(']')
}

/// Like [`get`], but retries through an outage, and waits until an array task has a job of its own. For commands
/// that wait for the job anyway.
pub async fn get_with_retries(client: &Client, text: &str) -> Result<Job, Failure> {
    static OUTAGE_NOTE: Once = Once::new();
    let mut text = text.to_owned();
    let started = Instant::now();

    loop {
        match get(client, &text, false).await {
            Ok(task) if is_unstarted_task(&task) && !has_ended(&task) => {
                text = task.id;
                progress::poll_delay(started).await;
            }
            Err(failure) if failure.exit == code::UNREACHABLE => {
                OUTAGE_NOTE.call_once(|| output::note(format_args!("hodei: {failure}; trying again")));
                sleep(RETRY_DELAY).await;
            }
            answer => return answer,
        }
    }
}
