//! Reads from the cluster the jobs that a filter may select.
//!
//! Requests set `brief` to get smaller answers, unless the command prints data from a job's environment. Older nodes
//! ignore `brief` and some filters, so each command filters the rows again.

use std::collections::{BTreeSet, HashMap, HashSet};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use hodei_api_types::error::code::{AMBIGUOUS, UNKNOWN_JOB, UNKNOWN_WORKER};
use hodei_proto::v1::{
    GetAvailableWorkersRequest, GetJobRequest, Job, JobSelector, JobState, ListJobsRequest, ListTasksRequest,
    ListTeamsRequest, Task, Worker,
};
use hodei_slurm::{
    filter::Filter,
    numbers::{NUMBERS, of_job},
    row::Row,
};

use super::{
    rows::{Translator, is_gang, limit_seconds, task_numbers},
    self_cancelled,
};
use crate::{
    Global,
    client::Client,
    commands::worker::read_workers,
    exit::{Failure, code},
    output,
    pages::Pages,
};

pub const CONCURRENT_REQUESTS: usize = 32;
/// Up to this many jobs or workers are read one by one. Above that, all are listed.
const MAX_LOOKUPS: usize = 128;
const MAX_JOBS: u32 = 1_000_000;
const TASK_PAGE_SIZE: u32 = 1_000;
const LIVE_STATES: [JobState; 3] = [JobState::Pending, JobState::Scheduled, JobState::Running];

/// Which jobs a command needs, and in how much detail.
#[derive(Clone, Copy)]
pub struct Scope<'a> {
    pub filter: &'a Filter,
    /// Include jobs that have ended since this time, in Unix seconds. With `None`, no ended jobs are needed.
    pub ended_since: Option<i64>,
    pub has_details: bool,
    /// Read the time limit of each live task, which takes a request per task.
    pub has_task_limits: bool,
}

/// A job or a whole array.
pub struct Entry {
    /// Hodei's id.
    pub id: String,
    pub number: u64,
    pub rows: Vec<Row>,
}

/// Like [`read`], but returns only the rows.
pub async fn rows(global: &Global, scope: Scope<'_>) -> Result<Vec<Row>, Failure> {
    Ok(read(global, scope).await?.into_iter().flat_map(|entry| entry.rows).collect())
}

/// Reads and translates the jobs of a scope, in the order of their submission.
pub async fn read(global: &Global, scope: Scope<'_>) -> Result<Vec<Entry>, Failure> {
    let client = &global.client()?;
    let caller = global.caller_id()?;
    let numbers: BTreeSet<_> = scope.filter.jobs.iter().map(|job| job.number).collect();
    let jobs = if numbers.is_empty() {
        list(client, scope, |_| true).await?
    } else {
        find_by_numbers(client, scope, numbers).await?
    };

    let needs_name = !scope.filter.users.is_empty() && !jobs.is_empty();
    let name = if needs_name { caller_name(client, &caller, &jobs).await? } else { String::new() };
    let mut translator = Translator::new(caller, name);
    let mut jobs: Vec<_> = jobs.into_iter().map(|job| (translator.common(&job), job)).collect();
    // Drop the jobs that the filter rejects. Jobs named by id must stay, or they would be reported as invalid.
    if scope.filter.jobs.is_empty() {
        jobs.retain(|(common, _)| scope.filter.matches_job(common));
    }

    // The rows also need the tasks of arrays and gangs, and the host names of all workers involved.
    let requests = stream::iter(&jobs).map(|(_, job)| tasks(client, job, scope));
    let tasks: Vec<Vec<Task>> = requests.buffered(CONCURRENT_REQUESTS).try_collect().await?;
    let job_workers = jobs.iter().map(|(_, job)| job.worker_id.as_str());
    let ids = job_workers.chain(tasks.iter().flatten().map(|task| task.worker_id.as_str()));
    translator.workers = workers(client, ids.filter(|id| !id.is_empty()).collect()).await?;
    translator.self_cancelled =
        self_cancelled::read(client, jobs.iter().map(|(_, job)| job), tasks.iter().flatten()).await?;
    if scope.has_task_limits {
        translator.task_limits = task_limits(client, &tasks).await?;
    }

    let mut entries = Vec::with_capacity(jobs.len());
    for ((common, job), job_tasks) in jobs.into_iter().zip(tasks) {
        let number = common.number;
        let rows = translator.rows(common, &job, &job_tasks);
        entries.push(Entry { id: job.id, number, rows });
    }
    Ok(entries)
}

/// The name of the caller's identity, which is not in its certificate. Empty if it is not known.
async fn caller_name(client: &Client, caller: &str, jobs: &[Job]) -> Result<String, Failure> {
    if let Some(owner) = jobs.iter().filter_map(|job| job.submitted_by.as_ref()).find(|owner| owner.id == caller) {
        return Ok(owner.name.clone());
    }
    match client.read(&ListTeamsRequest {}).await {
        Ok(answer) => Ok(answer.caller_name),
        Err(failure) if failure.exit == code::UNREACHABLE => Err(failure),
        // Releases before 0.5.0 have no teams.
        Err(_) => Ok(String::new()),
    }
}

/// Lists jobs page by page, newest first, until `should_continue` returns false for a page. Returns them oldest first.
async fn list(
    client: &Client,
    scope: Scope<'_>,
    mut should_continue: impl FnMut(&[Job]) -> bool,
) -> Result<Vec<Job>, Failure> {
    let request = ListJobsRequest {
        states: states(scope),
        limit: MAX_JOBS,
        brief: !scope.has_details,
        ended_since_ms: scope.ended_since.unwrap_or(0).saturating_mul(1_000),
        hide_repeats: output::is_terminal() && is_for_all_users(scope.filter),
        ..ListJobsRequest::default()
    };

    let mut pages = Pages::new(client, request);
    let mut jobs = Vec::new();
    let mut has_hidden_repeats = false;
    while let Some(page) = pages.next().await? {
        let is_enough = !should_continue(&page.jobs);
        jobs.extend(page.jobs);
        has_hidden_repeats |= page.has_hidden_repeats;
        if is_enough {
            break;
        }
    }

    if has_hidden_repeats {
        output::note_hidden_repeats("sacct -u USER");
    }
    jobs.reverse();
    Ok(jobs)
}

/// Whether the filter names neither users nor jobs.
fn is_for_all_users(filter: &Filter) -> bool {
    !filter.only_mine && filter.users.is_empty() && filter.jobs.is_empty()
}

fn states(scope: Scope<'_>) -> Vec<i32> {
    if scope.ended_since.is_none() { LIVE_STATES.map(i32::from).to_vec() } else { Vec::new() }
}

/// A job's Slurm number, if its id ends in that number. `None` for tasks, and for jobs whose number is only computed.
fn own_number(job: &Job) -> Option<u64> {
    let number = of_job(&job.id);
    (job.task.is_none() && job.id.ends_with(&number.to_string())).then_some(number.into())
}

/// Finds the jobs with these numbers, oldest first. Usually a number is the end of a job's id, and can be looked up.
/// The number of an array task, or one derived from an id, is found only by listing jobs.
async fn find_by_numbers(client: &Client, scope: Scope<'_>, mut numbers: BTreeSet<u64>) -> Result<Vec<Job>, Failure> {
    numbers.retain(|number| *number >= NUMBERS.start.into());

    let mut jobs = Vec::new();
    if numbers.len() <= MAX_LOOKUPS {
        let requests = stream::iter(&numbers).map(|number| look_up(client, *number, scope));
        let found: Vec<_> = requests.buffered(CONCURRENT_REQUESTS).try_collect().await?;
        jobs.extend(found.into_iter().flatten());
        for number in jobs.iter().filter_map(own_number) {
            numbers.remove(&number);
        }
    }

    if !numbers.is_empty() {
        let known: HashSet<_> = jobs.iter().map(|job| job.id.clone()).collect();
        let listed = search_by_numbers(client, scope, &numbers).await?;
        jobs.extend(listed.into_iter().filter(|job| !known.contains(&job.id)));
    }

    jobs.sort_by_key(|job| job.submitted_at_ms);
    Ok(jobs)
}

/// Searches the job list for these numbers. Stops early once each has matched the end of an id.
async fn search_by_numbers(client: &Client, scope: Scope<'_>, numbers: &BTreeSet<u64>) -> Result<Vec<Job>, Failure> {
    let mut unmatched = numbers.clone();
    let remove_matched = |page: &[Job]| {
        for number in page.iter().filter_map(own_number) {
            unmatched.remove(&number);
        }
        !unmatched.is_empty()
    };
    let mut jobs = list(client, scope, remove_matched).await?;

    // Keep a job if its id ends in a wanted number. A number that no id ends in may be a computed number. So also keep
    // a job if such a number lies in `first..=first + span`, the computed numbers of the job and its tasks.
    jobs.retain(|job| {
        let first = u64::from(of_job(&job.id));
        let span = task_numbers(job).map_or(0, |(first, last)| u64::from(last - first));
        own_number(job).is_some_and(|number| numbers.contains(&number))
            || unmatched.range(first..=first + span).next().is_some()
    });
    Ok(jobs)
}

async fn look_up(client: &Client, number: u64, scope: Scope<'_>) -> Result<Option<Job>, Failure> {
    let job = Some(JobSelector { text: number.to_string() });
    match client.read(&GetJobRequest { job, brief: !scope.has_details, ..Default::default() }).await {
        // The selector also matches a job that has the number as its name, which does not count.
        Ok(answer) => Ok(answer.job.filter(|job| own_number(job) == Some(number))),
        Err(failure) if [UNKNOWN_JOB, AMBIGUOUS].contains(&failure.code.as_str()) => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// The tasks of an array or the members of a gang.
async fn tasks(client: &Client, job: &Job, scope: Scope<'_>) -> Result<Vec<Task>, Failure> {
    if job.array.is_none() {
        return Ok(Vec::new());
    }

    // List the tasks of all states (an empty `states`) for a gang, and for an array whose spec is private. The Slurm
    // numbers of tasks are computed from the array's last task, and without the spec only the full list reveals it.
    let states = if is_gang(job) || job.redacted { Vec::new() } else { states(scope) };
    let array = Some(JobSelector { text: job.id.clone() });
    let request = ListTasksRequest { array, states, limit: TASK_PAGE_SIZE, page_token: String::new(), brief: true };

    match Pages::new(client, request).all().await {
        // The job was removed after it was listed.
        Err(failure) if failure.code == UNKNOWN_JOB => Ok(Vec::new()),
        tasks => tasks,
    }
}

/// Reads the time limits of the tasks that have started and not ended, by job id.
async fn task_limits(client: &Client, tasks: &[Vec<Task>]) -> Result<HashMap<String, u64>, Failure> {
    let live = tasks.iter().flatten().filter(|task| !task.job_id.is_empty() && LIVE_STATES.contains(&task.state()));
    let requests: Vec<_> = live.map(|task| task_limit(client, &task.job_id)).collect();
    let limits: Vec<_> = stream::iter(requests).buffer_unordered(CONCURRENT_REQUESTS).try_collect().await?;
    Ok(limits.into_iter().flatten().collect())
}

async fn task_limit(client: &Client, id: &str) -> Result<Option<(String, u64)>, Failure> {
    let job = Some(JobSelector { text: id.to_owned() });
    match client.read(&GetJobRequest { job, brief: true, ..Default::default() }).await {
        Ok(answer) => Ok(answer.job.map(|job| (id.to_owned(), limit_seconds(&job)))),
        Err(failure) if failure.code == UNKNOWN_JOB => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Reads the workers with these ids. Workers that the cluster has forgotten are missing from the result.
async fn workers(client: &Client, ids: HashSet<&str>) -> Result<HashMap<String, Worker>, Failure> {
    let read_one = |id: &str| {
        let request = GetAvailableWorkersRequest { worker: id.to_owned(), all: true, ..Default::default() };
        async move {
            match client.read(&request).await {
                Err(failure) if failure.code == UNKNOWN_WORKER => Ok(Vec::new()),
                answer => answer.map(|answer| answer.workers),
            }
        }
    };

    let workers = if ids.len() > MAX_LOOKUPS {
        read_workers(client, true, false).await?.0
    } else {
        stream::iter(ids).map(read_one).buffer_unordered(CONCURRENT_REQUESTS).try_concat().await?
    };
    Ok(workers.into_iter().map(|worker| (worker.id.clone(), worker)).collect())
}
