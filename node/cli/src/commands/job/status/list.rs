//! `job list`.

use std::collections::BTreeSet;

use hodei_api_types::json;
use hodei_client::pki::user::UserIdentity;
use hodei_proto::v1::{Job, JobState, ListJobsRequest, ListJobsResponse};

use super::show::{is_skipped, job_table};
use crate::{
    Global,
    commands::{
        job::{past_time, submission::options::Pair},
        repeats::RepeatFlags,
        worker::read_workers,
    },
    exit::{CommandResult, Failure},
    identity::Target,
    output::{Format, LimitFlag, ListForms, ListPrinter},
    pages::Pages,
};

/// The highest limit that a node accepts. Nodes before 0.9.0 end the list at the limit, so it is not a page's size.
const MAX_JOBS: u32 = 1_000_000;

/// List jobs, newest first.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node job list --state running --label team=ci --limit 20\n  hodei-node job list --name 'resnet*' --since 7d"
)]
pub struct Args {
    /// Only jobs in this state; may be repeated
    #[arg(long, value_name = "S", value_delimiter = ',', value_parser = state_filter)]
    state: Vec<StateFilter>,
    /// Only jobs whose name matches this pattern, with *, ? and sets of characters in brackets
    #[arg(long, value_name = "GLOB", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// Only jobs submitted since then: a time ago such as 7d, or a date such as 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME", value_parser = past_time)]
    since: Option<i64>,
    /// Only jobs with this label; may be repeated
    #[arg(long, value_name = "K=V")]
    label: Vec<Pair>,
    /// Only jobs of this user: a name or an id
    #[arg(long, value_name = "USER", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    user: Option<String>,
    /// Only your own jobs
    #[arg(long, conflicts_with = "user")]
    mine: bool,
    /// Only jobs whose newest attempt is on this worker, and arrays with such a task: an id or a host's name
    #[arg(long, value_name = "WORKER", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    worker: Option<String>,
    /// Also show the host, the number of GPUs and, on a terminal, the time left
    #[arg(long)]
    wide: bool,
    #[command(flatten)]
    repeats: RepeatFlags,
    #[command(flatten)]
    limit: LimitFlag,
    /// Accept an answer that may be out of date; works even if most nodes are down
    #[arg(long)]
    stale: bool,
}

pub fn state(text: &str) -> Result<JobState, String> {
    match text.to_ascii_lowercase().as_str() {
        "pending" => Ok(JobState::Pending),
        "scheduled" => Ok(JobState::Scheduled),
        "running" => Ok(JobState::Running),
        "succeeded" => Ok(JobState::Succeeded),
        "failed" => Ok(JobState::Failed),
        "cancelled" => Ok(JobState::Cancelled),
        "timeout" => Ok(JobState::Timeout),
        _ => Err("expected pending, scheduled, running, succeeded, failed, cancelled or timeout".to_owned()),
    }
}

/// A value of `--state`. Nodes filter only by state, so the client picks out the held and skipped jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StateFilter {
    State(JobState),
    Held,
    Skipped,
}

impl StateFilter {
    /// The states in which a matching job can be.
    fn states(self) -> Vec<JobState> {
        match self {
            Self::State(state) => vec![state],
            Self::Held => vec![JobState::Pending],
            Self::Skipped => vec![JobState::Cancelled, JobState::Succeeded],
        }
    }

    fn matches(self, job: &Job) -> bool {
        match self {
            Self::State(state) => job.state() == state,
            Self::Held => job.hold.is_some(),
            Self::Skipped => is_skipped(job.reason.as_ref()),
        }
    }
}

fn state_filter(text: &str) -> Result<StateFilter, String> {
    match text.to_ascii_lowercase().as_str() {
        "held" => Ok(StateFilter::Held),
        "skipped" => Ok(StateFilter::Skipped),
        _ => state(text)
            .map(StateFilter::State)
            .map_err(|expected| expected.replace("cancelled", "cancelled, held, skipped")),
    }
}

impl Args {
    pub async fn run(mut self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let format = global.output;
        if self.mine {
            let user = UserIdentity::read(&Target::resolve(global)?.identity)?;
            self.user = Some(user.subject()?.caller.to_string());
        }

        let mut hosts = None;
        if self.wide && format == Format::Table {
            let (workers, _) = read_workers(&client, true, self.stale).await?;
            hosts = Some(workers.into_iter().map(|worker| (worker.id, worker.hostname)).collect());
        }
        let forms = ListForms {
            plural: "jobs",
            table: &|jobs| job_table(jobs, hosts.as_ref()),
            json: |job| json::value(json::Job::from(job)),
            id: |job| job.id.clone(),
        };
        let mut list = ListPrinter::new(format, self.limit, forms);

        let states: BTreeSet<i32> = self.state.iter().flat_map(|filter| filter.states()).map(i32::from).collect();
        let is_filtered_here = self.state.iter().any(|filter| !matches!(filter, StateFilter::State(_)));
        let request = ListJobsRequest {
            states: states.into_iter().collect(),
            labels: Pair::map(self.label),
            limit: if is_filtered_here { MAX_JOBS } else { list.cutoff.page_size(MAX_JOBS) },
            stale: self.stale,
            user: self.user.unwrap_or_default(),
            worker: self.worker.unwrap_or_default(),
            name_pattern: self.name.unwrap_or_default(),
            submitted_since_ms: self.since.unwrap_or_default(),
            summary: format == Format::Table,
            hide_repeats: self.repeats.should_hide(&client, format).await?,
            ..Default::default()
        };

        let mut pages = Pages::new(&client, request);
        let mut has_hidden_repeats = false;
        while list.wants_more()
            && let Some(mut page) = pages.next().await?
        {
            check_filters(&pages.request, &page)?;
            has_hidden_repeats |= page.has_hidden_repeats;
            page.jobs.retain(|job| !is_filtered_here || self.state.iter().any(|filter| filter.matches(job)));
            list.push(page.jobs)?;
        }

        list.finish()?;
        if has_hidden_repeats {
            self.repeats.note_hidden();
        }
        Ok(0)
    }
}

/// Fails if the node has ignored a filter of the request.
fn check_filters(request: &ListJobsRequest, page: &ListJobsResponse) -> Result<(), Failure> {
    let filters = [
        ("--user", !request.user.is_empty() && page.user_id.is_empty()),
        ("--worker", !request.worker.is_empty() && page.worker_id.is_empty()),
        ("--name", !request.name_pattern.is_empty() && !page.knows_search),
        ("--since", request.submitted_since_ms != 0 && !page.knows_search),
    ];
    let Some((flag, _)) = filters.into_iter().find(|(_, is_ignored)| *is_ignored) else { return Ok(()) };
    Err(Failure::other(format!("{flag}: the node runs a release without this filter; upgrade the cluster first")))
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1::Reason;

    use super::*;

    #[test]
    fn skipped_selects_a_part_of_cancelled() {
        let jobs = ["skipped", "cancelled"].map(|kind| Job {
            state: JobState::Cancelled.into(),
            reason: Some(Reason { kind: kind.to_owned(), ..Reason::default() }),
            ..Job::default()
        });
        let matches = |text: &str| jobs.each_ref().map(|job| state_filter(text).unwrap().matches(job));

        assert_eq!(matches("Skipped"), [true, false]);
        assert_eq!(matches("cancelled"), [true, true]);
        assert!(state_filter("done").unwrap_err().ends_with("cancelled, held, skipped or timeout"));
    }
}
