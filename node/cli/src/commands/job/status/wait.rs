//! `job wait`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{StreamExt as _, TryStreamExt as _};
use hodei_api_types::error;
use hodei_client::resuming::{ResumingStream, StreamItem};
use hodei_proto::v1::{Job, WatchJobsRequest};
use tokio::time::timeout;

use super::{
    ending::{TIMED_OUT, exit_code, has_ended},
    failed_tasks,
    get::get_with_retries,
    show::{JobList, private_text},
};
use crate::{
    Global,
    client::Client,
    commands::{
        job::{
            output::restarts::Restarts,
            selection::{Jobs, concurrently},
            selector,
            submission::array,
        },
        progress,
        transfer::{
            Owner,
            fetch::{Fetch, has_outputs},
        },
    },
    exit::{CommandResult, Failure, code},
    output,
};

const MIN_REQUEST_TIMEOUT: Duration = Duration::from_millis(200);
/// The maximum number of jobs in one watch request. Further jobs are watched afterwards.
pub const MAX_WATCHED_JOBS: usize = 1_000;

/// Wait until jobs have ended; exit with the first exit code that is not zero, in the order given.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "If --timeout passes first, nothing is printed and the exit code is 124.\nThe command keeps waiting while the cluster cannot be reached.\n\nExample:\n  hodei-node job wait nightly 3f2a91c4 --timeout 1h\n  hodei-node job wait sweep --fetch results"
)]
pub struct Args {
    #[command(flatten)]
    jobs: Jobs,
    /// Stop waiting after this time; the jobs keep running
    #[arg(long, value_name = "TIME", value_parser = crate::duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    fetch: Fetch,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let jobs = self.jobs.into_selection(&client).await?.texts();
        if self.fetch.directory().is_some() && jobs.len() != 1 {
            return Err(Failure::bad_input("--fetch: expected one job").with_field("--fetch"));
        }

        let ended = match self.timeout {
            None => wait(&client, &jobs, &self.fetch).await?,
            Some(limit) => wait_at_most(limit, global.client()?, &jobs, &self.fetch).await?,
        };

        let exit = ended.iter().map(exit_code).find(|exit| *exit != 0).unwrap_or(0);
        let first = Owner::Job(ended.first().map_or_default(|job| job.id.clone()));
        let ended = JobList(ended);
        output::print(global.output, &ended)?;

        let notes = concurrently(ended.0.iter().map(async |job| {
            let name = (ended.0.len() > 1).then(|| output::label(&job.name, &job.id));
            failed_tasks::notes(&client, job, name.as_deref()).await
        }));
        for note in notes.concat().await {
            output::note(note);
        }

        self.fetch.download_after_exit(&client, &first, exit, global.output).await
    }
}

async fn wait_at_most(
    limit: Duration,
    client: Client,
    selectors: &[String],
    fetch: &Fetch,
) -> Result<Vec<Job>, Failure> {
    // Requests must time out before the wait does, so that the message below can say why the cluster is silent.
    let client = client.with_max_timeout((limit / 2).max(MIN_REQUEST_TIMEOUT));

    timeout(limit, wait(&client, selectors, fetch)).await.unwrap_or_else(|_| {
        let known = format!("after {limit:?}, not all jobs are known to have ended");
        let message = match client.last_error() {
            Some(error) => format!("{known}, and the cluster does not answer: {error}"),
            None => format!("{known}; they keep running"),
        };
        Err(Failure::new(TIMED_OUT, "timeout", message))
    })
}

async fn wait(client: &Client, selectors: &[String], fetch: &Fetch) -> Result<Vec<Job>, Failure> {
    let jobs: Vec<_> = concurrently(selectors.iter().map(|text| get_with_retries(client, text))).try_collect().await?;

    if let Some(private) = jobs.iter().find_map(private_text).filter(|_| fetch.directory().is_some()) {
        return Err(Failure::new(
            code::NOT_ALLOWED,
            error::code::NOT_ALLOWED,
            format!("--fetch: the job's files are {private}"),
        ));
    }
    fetch.check(jobs.iter().flat_map(|job| &job.spec).any(has_outputs))?;

    let arrays: Vec<_> = jobs.iter().filter(|job| job.array.is_some()).map(|job| job.id.clone()).collect();
    let ended = tokio::select! {
        ended = wait_until_ended(client, jobs) => ended,
        never = progress::show(|| array::progress(client, &arrays)), if !arrays.is_empty() => match never {},
    };
    output::clear_status();
    ended
}

/// Waits until jobs have ended, through outages of the cluster. Returns the ended jobs in the same order.
pub async fn wait_until_ended(client: &Client, jobs: Vec<Job>) -> Result<Vec<Job>, Failure> {
    let ids: Vec<String> = jobs.iter().map(|job| job.id.clone()).collect();
    let mut restarts = Restarts::after(&jobs);
    let mut ended: BTreeMap<String, Job> = BTreeMap::new();
    ended.extend(jobs.into_iter().filter(has_ended).map(|job| (job.id.clone(), job)));

    let unfinished = ids.iter().filter(|id| !ended.contains_key(*id)).cloned().collect();
    watch(client, unfinished, |job| {
        for note in restarts.notes(&job) {
            output::note(format_args!("hodei: job {}: {note}", output::label(&job.name, &job.id)));
        }
        if has_ended(&job) {
            ended.insert(job.id.clone(), job);
        }
    })
    .await?;

    Ok(ids.iter().filter_map(|id| ended.get(id).cloned()).collect())
}

/// Passes each change of the jobs with these ids to `on_change`, until all have ended. Outlasts outages of the cluster.
pub async fn watch(
    client: &Client,
    mut unfinished: BTreeSet<String>,
    mut on_change: impl FnMut(Job),
) -> Result<(), Failure> {
    let outlasts_outages = true;
    let mut stream = ResumingStream::new(client, outlasts_outages, output::note_reconnect);

    // Each round watches a batch of unfinished jobs, until they have ended or the stream breaks.
    while !unfinished.is_empty() {
        let batch = unfinished.iter().take(MAX_WATCHED_JOBS);
        let request = WatchJobsRequest { jobs: batch.filter_map(|id| selector(id)).collect() };
        loop {
            match stream.next(|| request.clone()).await? {
                StreamItem::Message(answer) => {
                    let Some(job) = answer.job else { continue };
                    if has_ended(&job) {
                        unfinished.remove(&job.id);
                    }
                    on_change(job);
                }
                StreamItem::End => {
                    stream.mark_recovered();
                    break;
                }
                StreamItem::Broken(status) => {
                    let failure = Failure::from_status(&status);
                    let is_rejected_by_node = error::detail(&status).is_some() && failure.exit == code::FAILURE;
                    if is_rejected_by_node {
                        return Err(failure);
                    }
                    stream.resume(&failure.message).await;
                    break;
                }
            }
        }
    }
    Ok(())
}
