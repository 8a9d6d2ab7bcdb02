//! `LogStreamService`: streams the output of jobs, from the nodes or from the archive.

mod archived;

use std::{collections::HashSet, sync::Arc, time::Duration};

use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use hodei_api_types::log_entries::{self, GAP};
use hodei_common::{background::Background, blocking::Budget};
use hodei_logs::{
    filter::Filter,
    frame::LogKey,
    hub::Hub,
    merge::{self, NamedJob, Selection},
    output::Output,
    source::{self, Feed},
    subscribe, unreached,
};
use hodei_proto::v1::{
    GetLogsRequest, GetLogsResponse, LogEntry, LogEvent, MergeLogsRequest, MergedLog, SubscribeLogsRequest,
};
use hodei_raft::{Handle, View};
use hodei_state::{State, ids::JobId, job::Job, team::Viewer};
use tokio::time::{sleep, timeout_at};
use tonic::Status;

use crate::{
    api::{
        Call, ResponseStream,
        request::{
            find::{self, JobLocation},
            notes,
        },
    },
    archive::Archive,
    error,
    members::peers::warnings::Warnings,
};

const MAX_PAGE_ENTRIES: u32 = 1_000;
const MAX_MERGED_JOBS: usize = 10_000;
/// A page exceeds this size only if it has a single entry.
const MAX_PAGE_BYTES: usize = 1 << 20;
/// How long the node that stores a log may be unreachable before the client gets an error. It may just be reconnecting.
const HOLDER_GRACE_PERIOD: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub struct Logs {
    handle: Handle,
    hub: Hub,
    archive: Option<Archive>,
    warnings: Arc<Warnings>,
    background: Background,
}

impl Logs {
    /// `handle` reads the state, and `hub` has the logs. `background` owns the tasks that read the archive.
    pub fn new(
        handle: Handle,
        hub: Hub,
        archive: Option<Archive>,
        warnings: Arc<Warnings>,
        background: Background,
    ) -> Self {
        Self { handle, hub, archive, warnings, background }
    }

    /// Streams a job's output so far and, with `follow`, new output as it arrives.
    #[boxed]
    pub async fn subscribe_logs(
        &self,
        mut call: Call,
        request: SubscribeLogsRequest,
    ) -> Result<ResponseStream<LogEvent>, Status> {
        if request.follow {
            // A client that follows a log switches to another node after an error. So if this node has no quorum, fail
            // after the time that an election takes.
            call.deadline = call.deadline.min(self.handle.deadline(subscribe::NO_QUORUM_TIMEOUT));
        }
        self.events(call, &request, Filter::default()).await
    }

    async fn events(
        &self,
        call: Call,
        request: &SubscribeLogsRequest,
        filter: Filter,
    ) -> Result<ResponseStream<LogEvent>, Status> {
        let View { state, .. } = call.view(&self.handle, false).await?;
        let archived = match find::readable_job(&state, request.job.as_ref(), call, self.archive.as_ref()).await? {
            JobLocation::Archived(archived) => *archived,
            JobLocation::InState(job) => {
                check_attempt_exists(job, state.job(job).map_or(0, |job| job.attempt), request)?;
                self.note_held_back(&state, |held| held == job);
                match self.preferred(&state, job).await {
                    Some(archived) => archived,
                    None => return Ok(subscribe::serve(&self.hub, job, request, filter)),
                }
            }
        };

        check_attempt_exists(archived.id, archived.job.attempt, request)?;
        Ok(self.serve(archived.events(request, filter)))
    }

    /// Tells the caller about each requested job whose output waits on its worker, because the nodes lack disk space.
    fn note_held_back(&self, state: &State, is_requested: impl Fn(JobId) -> bool) {
        let concerns_reader =
            |job: &JobId| is_requested(*job) || state.task(*job).is_some_and(|(array, _)| is_requested(array));
        for job in self.warnings.held_logs().into_iter().filter(concerns_reader) {
            notes::add(&format!(
                "the output of job {job} is incomplete: the rest is held back on its worker until the nodes have disk space"
            ));
        }
    }

    /// Sends the output of several jobs. An array stands for its tasks.
    #[boxed]
    pub async fn merge_logs(&self, call: Call, request: MergeLogsRequest) -> Result<ResponseStream<MergedLog>, Status> {
        let MergeLogsRequest { jobs, follow, since_ms, label, pipeline, grep, stream, tail, attempt, without_job_ends } =
            request;
        let filter = Filter::new(&grep, stream).await?;
        if jobs.is_empty() && label.is_empty() && pipeline.is_empty() {
            return Err(error::invalid("jobs", "a job, a label or a pipeline"));
        }

        let View { state, .. } = call.view(&self.handle, false).await?;
        let selectors = jobs;
        let mut jobs = Vec::new();
        for selector in &selectors {
            jobs.push(match find::readable_job(&state, Some(selector), call, self.archive.as_ref()).await? {
                JobLocation::InState(job) => named_job(&state, job),
                JobLocation::Archived(found) => {
                    with_name(found.id, Some(found.job.name).filter(|name| !name.is_empty()))
                }
            });
        }

        if !pipeline.is_empty() {
            jobs.extend(readable_pipeline_jobs(&state, call, &pipeline)?);
        }

        // The first selection searches all jobs for the label. With `follow`, later ones search only new jobs.
        let mut future_jobs = None;
        if !label.is_empty() {
            let mut select = with_label(label, call.viewer());
            let state = state.clone();
            let search = Budget::Report.run(move || (select(&state), select));
            let (labelled, select) = search.await.map_err(error::unavailable)?;
            jobs.extend(labelled);
            future_jobs = follow.then_some(select);
        }

        // Selectors, pipeline and label may match the same job.
        let mut job_ids = HashSet::new();
        jobs.retain(|named_job| job_ids.insert(named_job.job));
        if jobs.len() > MAX_MERGED_JOBS {
            return Err(error::invalid("jobs", "at most 10,000 jobs"));
        }

        self.note_held_back(&state, |held| job_ids.contains(&held));
        let request = merge::Request { jobs, follow, future_jobs, since_ms, tail, attempt, filter, without_job_ends };
        Ok(self.merge(state, call.viewer(), request))
    }

    /// The output of one attempt so far.
    #[boxed]
    pub async fn read(&self, call: Call, request: SubscribeLogsRequest, filter: Filter) -> Result<Output, Status> {
        let request = SubscribeLogsRequest { follow: false, ..request };
        Ok(Output::of(self.events(call, &request, filter).await?, request.from_sequence))
    }

    /// Waits until none of an attempt's output can be read because the nodes that store it are unreachable, and returns
    /// that error. Callers race this against reading the log, which would keep waiting for those nodes.
    #[boxed]
    pub async fn wait_until_unreachable(&self, job: JobId, attempt: u32) -> Status {
        let state = self.handle.view().state;
        if state.job(job).is_none() || self.preferred(&state, job).await.is_some() {
            return std::future::pending().await;
        }
        drop(state);

        let source = source::of(&self.hub, LogKey { job, attempt });
        let mut feed = source.feed();
        let is_unreached = |feed: &Feed| {
            let state = self.hub.ledger().state();
            feed.asked_all && feed.file.is_none() && feed.missing.iter().any(|node| state.is_member(*node))
        };

        loop {
            if feed.wait_for(is_unreached).await.is_err() {
                return error::unavailable("the node is stopping");
            }
            sleep(HOLDER_GRACE_PERIOD).await;
            let feed = feed.borrow().clone();
            if is_unreached(&feed) {
                let nodes: Vec<String> = feed.missing.iter().map(ToString::to_string).collect();
                return unreached::status(attempt, &nodes);
            }
        }
    }

    /// Returns a page of an attempt's output.
    ///
    /// # Errors
    /// Bad input, no such job or attempt, no quorum, a log that cannot be read from `from_sequence` on.
    pub async fn get_logs(&self, call: Call, request: GetLogsRequest) -> Result<GetLogsResponse, Status> {
        let limit = match request.limit {
            0 => 100,
            limit @ 1..=MAX_PAGE_ENTRIES => limit as usize,
            _ => return Err(error::invalid("limit", "1 to 1,000")),
        };

        let GetLogsRequest { job, attempt, from_sequence, .. } = request;
        let request = SubscribeLogsRequest { job, attempt, from_sequence, ..Default::default() };
        let mut output = self.read(call, request, Filter::default()).await?;

        let mut page = GetLogsResponse::default();
        let mut bytes = 0;
        loop {
            let timed_out = || Err(error::unavailable("timed out reading the log"));
            let batch = match timeout_at(call.deadline, output.next()).await.unwrap_or_else(|_| timed_out()) {
                Ok(Some(batch)) => batch,
                Ok(None) => return Ok(page),
                Err(status) if page.entries.is_empty() => return Err(status),
                // Return the partial page. The next request reports the error.
                Err(_) => return Ok(GetLogsResponse { next_sequence: output.position(), ..page }),
            };

            for (at_ms, entry) in log_entries::entries_with_times(&batch) {
                bytes += entry.data.len();
                if page.entries.len() == limit || (bytes > MAX_PAGE_BYTES && !page.entries.is_empty()) {
                    page.next_sequence = entry.sequence;
                    return Ok(page);
                }

                let lost = entry.lost_lines();
                let data = if entry.kind == GAP { Bytes::new() } else { batch.data.slice_ref(entry.data) };
                page.entries.push(LogEntry { sequence: entry.sequence, at_ms, kind: entry.kind, data, lost });
            }
        }
    }
}

/// The jobs of a pipeline that the caller may read, oldest first. Returns at most one more than [`MAX_MERGED_JOBS`],
/// which is enough to detect that there are too many.
fn readable_pipeline_jobs(state: &State, call: Call, selector: &str) -> Result<Vec<NamedJob>, Status> {
    let pipeline = find::pipeline(state, selector, call.caller)?;
    call.check_read(state, "pipeline", pipeline.id, Some(pipeline.ownership()))?;

    let jobs = state.pipeline_jobs(pipeline.id, None).chain(state.jobs_before_retry(pipeline));
    let readable = jobs.map(|job| job.id).filter(|job| state.may_read_job(call.viewer(), *job));
    let newest: Vec<_> = readable.take(MAX_MERGED_JOBS + 1).collect();
    Ok(newest.into_iter().rev().map(|job| named_job(state, job)).collect())
}

/// Pairs a job with the name that prefixes its lines in a merged log.
fn named_job(state: &State, job: JobId) -> NamedJob {
    with_name(job, state.spec(job).and_then(|spec| spec.name))
}

fn with_name(job: JobId, name: Option<String>) -> NamedJob {
    NamedJob { job, name: name.unwrap_or_else(|| job.to_string()) }
}

/// Selects the readable jobs with a label, oldest first. Each call returns the jobs submitted since the previous call:
/// at most one more than [`MAX_MERGED_JOBS`], which is enough to detect that there are too many.
fn with_label(label: String, viewer: Viewer) -> Selection {
    let position = |job: &Job| (job.submitted_index, job.submitted_offset);
    let mut seen = None;
    Box::new(move |state| {
        let before = std::mem::replace(&mut seen, state.jobs_newest_first(None).next().map(position));
        let (name, value) = label.split_once('=').map_or((label.as_str(), None), |(name, value)| (name, Some(value)));
        let has_label = |job: &&Job| {
            let found = state.spec(job.id).and_then(|spec| spec.labels.get(name).cloned());
            found.is_some_and(|found| value.is_none_or(|value| value == found)) && state.may_read_job(viewer, job.id)
        };

        let new = state.jobs_newest_first(None).take_while(|job| Some(position(job)) > before);
        let newest = new.filter(has_label).take(MAX_MERGED_JOBS + 1);
        let newest: Vec<_> = newest.map(|job| named_job(state, job.id)).collect();
        newest.into_iter().rev().collect()
    })
}

/// Checks that the requested attempt exists. A client that follows the log may also ask for attempt `newest + 1`, even
/// if the job has ended. It does so when it reconnects after reading the newest attempt to its end.
fn check_attempt_exists(job: JobId, newest: u32, request: &SubscribeLogsRequest) -> Result<(), Status> {
    if request.attempt <= newest + u32::from(request.follow) {
        return Ok(());
    }

    let newest = match newest {
        0 => "it has not been started".to_owned(),
        newest => format!("its newest is {newest}"),
    };
    let message = format!("job {job} has no attempt {}: {newest}", request.attempt);
    Err(error::not_found(error::code::UNKNOWN_ATTEMPT, message))
}

#[cfg(test)]
mod tests {
    use hodei_state::command::Command;
    use hodei_test_support::fixture::{self, Replica};

    use super::*;

    fn submit(state: &mut State, number: u64, label: Option<&str>) {
        let mut envelope = fixture::submission();
        let Command::SubmitJob(job) = &mut envelope.command else { panic!("not a plain job") };
        job.job = JobId(number.into());
        job.spec.labels.extend(label.map(|label| (label.to_owned(), String::new())));
        state.apply(100 + number, 0, state.stamp(), &envelope);
    }

    #[test]
    fn a_label_selects_jobs_of_any_age_once() {
        let mut state = Replica::new().state();
        let mut select = with_label("study".to_owned(), fixture::submission().caller.into());
        let mut selected = |state: &State| select(state).iter().map(|named| named.job.0).collect::<Vec<_>>();

        submit(&mut state, 1, Some("study"));
        for number in 2..10_010 {
            submit(&mut state, number, None);
        }
        assert_eq!(selected(&state), [1]);

        submit(&mut state, 20_000, Some("study"));
        assert_eq!(selected(&state), [20_000]);
    }
}
