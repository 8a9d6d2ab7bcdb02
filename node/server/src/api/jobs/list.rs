//! `ListJobs`: newest first, in pages.

use std::collections::BTreeMap;

use hodei_api_types::convert::from_proto;
use hodei_proto::v1::{Job, ListJobsRequest, ListJobsResponse};
use hodei_raft::{Handle, View};
use hodei_state::{
    State,
    array::{TaskState, task_id},
    ids::{Millis, PipelineId, WorkerId},
    job::{Attempt, Job as Row, JobState},
};
use prost::Message as _;
use tokio::task::coop::consume_budget;
use tonic::Status;

use super::glob::Glob;
use crate::{
    api::{
        Call,
        request::{find, paging},
    },
    describe, error,
};

const DEFAULT_LIMIT: u32 = 100;
/// A limit above [`MAX_PAGE_JOBS`] is valid, because clients pass the number of jobs that they want from all pages.
const MAX_LIMIT: u32 = 1_000_000;
/// A page ends at this many jobs or at [`MAX_PAGE_BYTES`], whichever comes first.
const MAX_PAGE_JOBS: usize = 1_000;
const MAX_PAGE_BYTES: usize = 2 << 20;
/// Maximum number of jobs examined for one page, so that a very selective filter does not block the node.
const MAX_SCANNED_JOBS: usize = 100_000;

/// Filters in addition to those of [`ListJobsRequest`].
#[derive(Clone, Debug, Default)]
pub struct Filter {
    /// The exact name.
    pub name: Option<String>,
    /// A part of the name, in lower case. The case of the name is ignored.
    pub name_part: Option<String>,
    /// The worker of the newest attempt, or of the newest attempt of any task.
    pub worker: Option<WorkerId>,
    pub pipeline: Option<PipelineId>,
    /// Selects among pending jobs: only held ones (`true`), or only queued ones (`false`). Other states are unaffected.
    pub held: Option<bool>,
    /// Submitted at this time or later.
    pub since: Option<Millis>,
    /// Submitted before this time.
    pub until: Option<Millis>,
}

/// A validated request.
pub struct Query {
    /// Whether this node may answer from its own state, which may be behind.
    pub stale: bool,
    pub wants_summaries: bool,
    states: Vec<JobState>,
    labels: BTreeMap<String, String>,
    /// A user selector, or empty for all users.
    user: String,
    /// A worker selector, or empty. It replaces [`Filter::worker`].
    worker: String,
    is_brief: bool,
    hides_repeats: bool,
    ended_since: Millis,
    submitted_since: Millis,
    name_pattern: Option<Glob>,
    page_size: usize,
    before: Option<(u64, u32)>,
    filter: Filter,
}

impl Query {
    /// Checks a request.
    pub fn parse(request: ListJobsRequest) -> Result<Self, Status> {
        if request.limit > MAX_LIMIT {
            return Err(error::invalid("limit", "at most 1,000,000"));
        }
        let limit = if request.limit == 0 { DEFAULT_LIMIT } else { request.limit };
        let before = paging::parse_log_position(&request.page_token)?;
        let name_pattern = (!request.name_pattern.is_empty()).then(|| Glob::parse(&request.name_pattern));
        let name_pattern = name_pattern.transpose().map_err(|expected| error::invalid("name_pattern", expected))?;

        Ok(Self {
            stale: request.stale,
            wants_summaries: request.summary,
            states: from_proto::states(&request.states)?,
            labels: request.labels,
            user: request.user,
            worker: request.worker,
            is_brief: request.brief,
            hides_repeats: request.hide_repeats,
            ended_since: Millis(u64::try_from(request.ended_since_ms).unwrap_or(0)),
            submitted_since: Millis(u64::try_from(request.submitted_since_ms).unwrap_or(0)),
            name_pattern,
            page_size: MAX_PAGE_JOBS.min(limit as usize),
            before,
            filter: Filter::default(),
        })
    }

    #[must_use]
    pub fn with_filter(self, filter: Filter) -> Self {
        // A caller who names a pipeline wants its jobs, even if it is a repeat.
        let hides_repeats = self.hides_repeats && filter.pipeline.is_none();
        Self { hides_repeats, filter, ..self }
    }

    /// The jobs to examine, newest first, from the narrowest index that covers the query.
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
        let Filter { held, since, until, .. } = &self.filter;
        // A held array is displayed as running once a task has started.
        let is_wanted_as_held = *held == Some(true) && state.hold(job).is_some();
        let by_state = self.states.is_empty() || is_wanted_as_held || self.states.contains(&state.display_state(job));
        let has_labels = || {
            state
                .spec(job.id)
                .is_some_and(|spec| self.labels.iter().all(|(key, value)| spec.labels.get(key) == Some(value)))
        };

        by_state
            && job.finished_at.is_none_or(|end| end >= self.ended_since)
            && since.is_none_or(|since| job.submitted_at >= since)
            && until.is_none_or(|until| job.submitted_at < until)
            && held.is_none_or(|held| job.state != JobState::Pending || state.hold(job).is_some() == held)
            && self.selects_name(state, job)
            && (self.labels.is_empty() || has_labels())
    }

    fn selects_name(&self, state: &State, job: &Row) -> bool {
        let Filter { name: exact, name_part, .. } = &self.filter;
        if exact.is_none() && name_part.is_none() && self.name_pattern.is_none() {
            return true;
        }

        let Some(name) = state.spec(job.id).and_then(|spec| spec.name) else { return false };
        exact.as_ref().is_none_or(|exact| *exact == name)
            && name_part.as_ref().is_none_or(|part| name.to_lowercase().contains(part))
            && self.name_pattern.as_ref().is_none_or(|pattern| pattern.matches(&name))
    }
}

/// Whether the job's newest attempt is on the worker, or that of one of its tasks. Each examined task adds to `scanned`.
async fn is_on_worker(state: &State, job: &Row, worker: WorkerId, scanned: &mut usize) -> bool {
    let has_run_there = |job: &Row| state.attempt(job.id, job.attempt).is_some_and(|attempt| attempt.worker == worker);
    let Some(array) = state.array(job.id) else { return has_run_there(job) };

    let is_task = |attempt: &Attempt| state.task(attempt.id.job).is_some_and(|(array, _)| array == job.id);
    if state.live_attempts(worker).any(is_task) {
        return true;
    }

    for position in 0..array.tasks.all {
        consume_budget().await;
        *scanned += 1;
        let number = array.number(position).filter(|_| state.task_state(job.id, position) != TaskState::Unstarted);
        if number.and_then(|number| state.job(task_id(job.id, number))).is_some_and(has_run_there) {
            return true;
        }
    }
    false
}

/// Returns one page of jobs.
///
/// # Errors
/// The request's user or worker does not exist.
pub async fn page(handle: &Handle, call: Call, view: View, mut query: Query) -> Result<ListJobsResponse, Status> {
    let View { state, position } = view;
    let user = (!query.user.is_empty()).then(|| find::user(&state, &query.user, "user")).transpose()?;
    if !query.worker.is_empty() {
        query.filter.worker = Some(find::worker(&state, &query.worker)?.id);
    }

    // Select jobs until the page is full or the scan limit is reached.
    let mut rows = Vec::new();
    let mut last_scanned = None;
    let mut has_more = false;
    let mut has_hidden_repeats = false;
    let mut scanned = 0;
    for job in query.candidates(&state) {
        consume_budget().await;
        if job.submitted_at < query.submitted_since {
            // All further candidates are older.
            break;
        }

        if rows.len() == query.page_size || scanned >= MAX_SCANNED_JOBS {
            has_more = true;
            break;
        }

        // A private job never matches a label filter, because a match would reveal its labels.
        let may_match = query.labels.is_empty() || state.may_read_job(call.viewer(), job.id);
        let matches_user = user.is_none() || job.owner.user() == user;
        let mut is_selected = matches_user && may_match && query.selects(&state, job);
        if is_selected && let Some(worker) = query.filter.worker {
            is_selected = is_on_worker(&state, job, worker, &mut scanned).await;
        }
        if is_selected {
            if query.hides_repeats && state.is_repeat_job(job.id) {
                has_hidden_repeats = true;
            } else {
                rows.push(job.id);
            }
        }
        scanned += 1;
        last_scanned = Some((job.submitted_index, job.submitted_offset));
    }

    // Describe the jobs. If they exceed the byte limit, the page ends after the last one that fits.
    let mut jobs: Vec<Job> = Vec::with_capacity(rows.len());
    let mut bytes = 0;
    for id in rows {
        consume_budget().await;
        let job = if query.is_brief {
            describe::brief_job(&state, id)
        } else {
            describe::job(handle, &state, id, call.env_reader()).await
        };
        let Some(job) = call.redact(&state, job) else { continue };
        bytes += job.encoded_len();
        if bytes > MAX_PAGE_BYTES && !jobs.is_empty() {
            has_more = true;
            last_scanned = jobs.last().and_then(|last| {
                let row = state.job(last.id.parse().ok()?)?;
                Some((row.submitted_index, row.submitted_offset))
            });
            break;
        }
        jobs.push(job);
    }

    let next_page_token = match last_scanned {
        Some((index, offset)) if has_more => format!("{index}.{offset}"),
        _ => String::new(),
    };
    let user_id = user.map_or_default(|user| user.to_string());
    Ok(ListJobsResponse {
        jobs,
        position: Some(describe::position(position)),
        next_page_token,
        user_id,
        worker_id: query.filter.worker.map_or_default(|worker| worker.to_string()),
        knows_search: true,
        has_hidden_repeats,
    })
}
