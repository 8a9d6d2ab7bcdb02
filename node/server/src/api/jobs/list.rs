//! `ListJobs`: newest first, in pages.

use std::collections::BTreeMap;

use hodei_api_types::convert::from_proto;
use hodei_proto::v1::{Job, ListJobsRequest, ListJobsResponse};
use hodei_raft::{Handle, View};
use hodei_state::{
    State,
    ids::{Millis, PipelineId, WorkerId},
    job::{Attempt, Job as Row, JobState},
};
use prost::Message as _;
use tokio::task::coop::consume_budget;
use tonic::Status;

use crate::{
    api::{Call, find},
    describe, error,
};

const DEFAULT_LIMIT: u32 = 100;
const MAX_LIMIT: u32 = 1_000_000;
/// The most jobs and bytes in one answer. The client then asks for the next page.
const PAGE_JOBS: usize = 1_000;
const PAGE_BYTES: usize = 2 << 20;
/// The most jobs that are examined for one page, so that a filter that selects few jobs does not block the node.
const PAGE_LOOKS: usize = 100_000;

/// Which jobs to list, beside the filters of [`ListJobsRequest`].
#[derive(Clone, Debug, Default)]
pub struct Filter {
    /// The exact name.
    pub name: Option<String>,
    /// The worker of the newest attempt, or of a running task.
    pub worker: Option<WorkerId>,
    pub pipeline: Option<PipelineId>,
    /// Of the pending jobs only the held ones, or only the others.
    pub held: Option<bool>,
    /// Submitted at this time or later.
    pub since: Option<Millis>,
    /// Submitted before this time.
    pub until: Option<Millis>,
    /// The most jobs to examine, if not [`PAGE_LOOKS`].
    pub looks: Option<usize>,
    /// The most jobs on a page. Then the answer says where the next page begins, however many jobs the request wants.
    pub page: usize,
}

/// A request after the checks.
pub struct Query {
    /// Whether this node may answer from its own state, which may be behind.
    pub stale: bool,
    pub wants_summaries: bool,
    states: Vec<JobState>,
    labels: BTreeMap<String, String>,
    /// As the request names the user; empty: all users.
    user: String,
    is_brief: bool,
    ended_since: Millis,
    limit: usize,
    before: Option<(u64, u32)>,
    filter: Filter,
}

impl Query {
    /// Checks a request.
    ///
    /// # Errors
    /// The first field that is wrong.
    pub fn parse(request: ListJobsRequest) -> Result<Self, Status> {
        if request.limit > MAX_LIMIT {
            return Err(error::invalid("limit", "at most 1,000,000"));
        }
        let limit = if request.limit == 0 { DEFAULT_LIMIT } else { request.limit };
        let before = match request.page_token.as_str() {
            "" => None,
            token => Some(
                parse_token(token).ok_or_else(|| error::invalid("page_token", "a token from a previous response"))?,
            ),
        };
        Ok(Self {
            stale: request.stale,
            wants_summaries: request.summary,
            states: from_proto::states(&request.states)?,
            labels: request.labels,
            user: request.user,
            is_brief: request.brief,
            ended_since: Millis(u64::try_from(request.ended_since_ms).unwrap_or(0)),
            limit: limit as usize,
            before,
            filter: Filter { page: PAGE_JOBS, ..Filter::default() },
        })
    }

    /// The same for pages of a fixed size, with further filters.
    #[must_use]
    pub fn paged(self, filter: Filter) -> Self {
        Self { limit: usize::MAX, filter, ..self }
    }

    /// The jobs to examine, newest first, from the smallest index that has all selected ones.
    fn candidates<'a>(&self, state: &'a State) -> Box<dyn Iterator<Item = &'a Row> + Send + 'a> {
        let is_placed = |wanted: &JobState| matches!(wanted, JobState::Scheduled | JobState::Running);
        let only_placed = !self.states.is_empty() && self.states.iter().all(is_placed);
        match (self.filter.pipeline, self.filter.worker.filter(|_| only_placed)) {
            (Some(pipeline), _) => Box::new(state.pipeline_jobs(pipeline, self.before)),
            (None, Some(worker)) => Box::new(state.jobs_placed_on(worker, self.before)),
            (None, None) => Box::new(state.jobs_newest_first(self.before)),
        }
    }

    fn selects(&self, state: &State, job: &Row) -> bool {
        let Filter { name, worker, held, since, until, .. } = &self.filter;
        let by_state = self.states.is_empty() || self.states.contains(&state.shown_state(job));
        by_state
            && job.finished_at.is_none_or(|end| end >= self.ended_since)
            && since.is_none_or(|since| job.submitted_at >= since)
            && until.is_none_or(|until| job.submitted_at < until)
            && held.is_none_or(|held| job.state != JobState::Pending || state.hold(job).is_some() == held)
            && worker.is_none_or(|worker| is_on(state, job, worker))
            && (name.is_none() || state.spec(job.id).is_some_and(|spec| spec.name == *name))
            && (self.labels.is_empty()
                || state
                    .spec(job.id)
                    .is_some_and(|spec| self.labels.iter().all(|(key, value)| spec.labels.get(key) == Some(value))))
    }
}

fn is_on(state: &State, job: &Row, worker: WorkerId) -> bool {
    if state.array(job.id).is_none() {
        return state.attempt(job.id, job.attempt).is_some_and(|attempt| attempt.worker == worker);
    }
    let is_task = |attempt: &Attempt| state.task(attempt.id.job).is_some_and(|(array, _)| array == job.id);
    !job.state.is_terminal() && state.live_attempts(worker).any(is_task)
}

/// One page.
///
/// # Errors
/// The request names no user that exists.
pub async fn page(handle: &Handle, call: Call, view: View, query: Query) -> Result<ListJobsResponse, Status> {
    let View { state, position } = view;
    let user = (!query.user.is_empty()).then(|| find::user(&state, &query.user, "user")).transpose()?;
    let mut rows = Vec::new();
    let mut last_looked_at = None;
    let mut more = false;
    for (looks, job) in query.candidates(&state).enumerate() {
        consume_budget().await;
        if rows.len() == query.limit.min(query.filter.page) || looks == query.filter.looks.unwrap_or(PAGE_LOOKS) {
            more = rows.len() < query.limit;
            break;
        }
        // A match would tell the labels of a private job.
        let may_match = query.labels.is_empty() || state.may_read_job(call.viewer(), job.id);
        if (user.is_none() || job.owner.user() == user) && may_match && query.selects(&state, job) {
            rows.push(job.id);
        }
        last_looked_at = Some((job.submitted_index, job.submitted_offset));
    }
    let mut jobs: Vec<Job> = Vec::with_capacity(rows.len());
    let mut bytes = 0;
    for id in rows {
        consume_budget().await;
        let job = if query.is_brief {
            describe::brief_job(&state, id)
        } else {
            describe::job(handle, &state, id, call.env_reader()).await
        };
        let Some(job) = call.filter(&state, job) else { continue };
        bytes += job.encoded_len();
        if bytes > PAGE_BYTES && !jobs.is_empty() {
            more = true;
            last_looked_at = jobs.last().and_then(|last| {
                let row = state.job(last.id.parse().ok()?)?;
                Some((row.submitted_index, row.submitted_offset))
            });
            break;
        }
        jobs.push(job);
    }
    let next_page_token = match last_looked_at {
        Some((index, offset)) if more => format!("{index}.{offset}"),
        _ => String::new(),
    };
    let user_id = user.map(|user| user.to_string()).unwrap_or_default();
    Ok(ListJobsResponse { jobs, position: Some(describe::position(position)), next_page_token, user_id })
}

fn parse_token(token: &str) -> Option<(u64, u32)> {
    let (index, offset) = token.split_once('.')?;
    Some((index.parse().ok()?, offset.parse().ok()?))
}
