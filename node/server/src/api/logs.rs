//! `LogStreamService`: streams the output of jobs, from the nodes or from the archive.

mod archived;

use std::{collections::HashSet, sync::Arc, time::Duration};

use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use hodei_api_types::log_entries::{self, GAP};
use hodei_common::background::Background;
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

use super::{
    Answers, Call,
    find::{self, Found},
    notes,
};
use crate::{archive::Archive, error, members::peers::warnings::Warnings};

/// The most entries on a page.
const MOST: u32 = 1_000;
/// The most jobs whose output is merged.
const MOST_JOBS: usize = 10_000;
/// Among how many of the newest jobs a label is looked for.
const MOST_LOOKED_AT: usize = 10_000;
/// The most output on a page, in bytes, unless its only entry has more.
const PAGE: usize = 1 << 20;
/// How long a node that has output may refuse to answer before a client is told. It may only have broken a connection.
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
    #[must_use]
    pub fn new(
        handle: Handle,
        hub: Hub,
        archive: Option<Archive>,
        warnings: Arc<Warnings>,
        background: Background,
    ) -> Self {
        Self { handle, hub, archive, warnings, background }
    }

    /// Sends the output of a job: what there is, and with `follow` also what is still to come.
    ///
    /// # Errors
    /// No such job or attempt, no quorum.
    #[boxed]
    pub async fn subscribe_logs(
        &self,
        mut call: Call,
        request: SubscribeLogsRequest,
    ) -> Result<Answers<LogEvent>, Status> {
        if request.follow {
            // A client that follows a log will ask another node after an error. If there is no majority here, it gains
            // nothing by waiting longer than an election takes.
            call.by = call.by.min(self.handle.deadline(subscribe::NO_QUORUM_TIMEOUT));
        }
        self.events(call, &request, Filter::default()).await
    }

    async fn events(
        &self,
        call: Call,
        request: &SubscribeLogsRequest,
        filter: Filter,
    ) -> Result<Answers<LogEvent>, Status> {
        let View { state, .. } = call.view(&self.handle, false).await?;
        let archived = match find::readable_job(&state, request.job.as_ref(), call, self.archive.as_ref()).await? {
            Found::Archived(archived) => *archived,
            Found::Kept(job) => {
                exists(job, state.job(job).map_or(0, |job| job.attempt), request)?;
                self.note_held_back(&state, |held| held == job);
                match self.preferred(&state, job).await {
                    Some(archived) => archived,
                    None => return Ok(subscribe::serve(&self.hub, job, request, filter)),
                }
            }
        };
        exists(archived.id, archived.job.attempt, request)?;
        Ok(self.serve(archived.events(request, filter)))
    }

    /// Tells a reader that the nodes lack output of the jobs or arrays that it reads.
    fn note_held_back(&self, state: &State, is_read: impl Fn(JobId) -> bool) {
        let concerns_reader = |job: &JobId| is_read(*job) || state.task(*job).is_some_and(|(array, _)| is_read(array));
        for job in self.warnings.held_logs().into_iter().filter(concerns_reader) {
            notes::add(&format!(
                "the output of job {job} is incomplete: the rest is held back on its worker until the nodes have disk space"
            ));
        }
    }

    /// Sends the output of several jobs. An array stands for its tasks.
    ///
    /// # Errors
    /// Bad input, no such job, no quorum.
    #[boxed]
    pub async fn merge_logs(&self, call: Call, request: MergeLogsRequest) -> Result<Answers<MergedLog>, Status> {
        let MergeLogsRequest { jobs, follow, since_ms, label, pipeline, grep, stream, tail, attempt, without_job_ends } =
            request;
        let filter = Filter::new(&grep, stream)?;
        if jobs.is_empty() && label.is_empty() && pipeline.is_empty() {
            return Err(error::invalid("jobs", "a job, a label or a pipeline"));
        }
        let View { state, .. } = call.view(&self.handle, false).await?;
        let selectors = jobs;
        let mut jobs = Vec::new();
        for selector in &selectors {
            jobs.push(match find::readable_job(&state, Some(selector), call, self.archive.as_ref()).await? {
                Found::Kept(job) => wanted(&state, job),
                Found::Archived(found) => named(found.id, Some(found.job.name).filter(|name| !name.is_empty())),
            });
        }
        if !pipeline.is_empty() {
            let pipeline = find::pipeline(&state, &pipeline, call.caller)?;
            call.check_read(&state, "pipeline", pipeline.id, Some(pipeline.ownership()))?;
            let of_pipeline = state.pipeline_jobs(pipeline.id, None).chain(state.jobs_before_retry(pipeline));
            let of_pipeline: Vec<_> = of_pipeline
                .map(|job| job.id)
                .filter(|job| state.may_read_job(call.viewer(), *job))
                .take(MOST_JOBS + 1)
                .collect();
            jobs.extend(of_pipeline.into_iter().rev().map(|job| wanted(&state, job)));
        }
        let mut labelled = (!label.is_empty()).then(|| with_label(label, call.viewer()));
        jobs.extend(labelled.iter_mut().flat_map(|select| select(&state)));
        // A job may be named, and be of the pipeline, too.
        let mut known = HashSet::new();
        jobs.retain(|wanted| known.insert(wanted.job));
        if jobs.len() > MOST_JOBS {
            return Err(error::invalid("jobs", "at most 10,000 jobs"));
        }
        self.note_held_back(&state, |held| known.contains(&held));
        let to_come = labelled.filter(|_| follow);
        Ok(self.merge(
            state,
            call.viewer(),
            merge::Request { jobs, follow, to_come, since_ms, tail, attempt, filter, without_job_ends },
        ))
    }

    /// The output of one attempt, as far as it is there.
    ///
    /// # Errors
    /// As [`Logs::subscribe_logs`].
    #[boxed]
    pub async fn read(&self, call: Call, request: SubscribeLogsRequest, filter: Filter) -> Result<Output, Status> {
        let request = SubscribeLogsRequest { follow: false, ..request };
        Ok(Output::of(self.events(call, &request, filter).await?, request.from_sequence))
    }

    /// Waits until it is clear that nothing of an attempt's output can be read here, because nodes that have it do not
    /// answer. Readers of the log itself wait longer, because such a node may come back. Returns what to tell the client.
    #[boxed]
    pub async fn unreached(&self, job: JobId, attempt: u32) -> Status {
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

    /// Some entries of an attempt's output.
    ///
    /// # Errors
    /// Bad input, no such job or attempt, no quorum, a log that cannot be read from `from_sequence` on.
    pub async fn get_logs(&self, call: Call, request: GetLogsRequest) -> Result<GetLogsResponse, Status> {
        let limit = match request.limit {
            0 => 100,
            limit @ 1..=MOST => limit as usize,
            _ => return Err(error::invalid("limit", "1 to 1,000")),
        };
        let GetLogsRequest { job, attempt, from_sequence, .. } = request;
        let wanted = SubscribeLogsRequest { job, attempt, from_sequence, ..Default::default() };
        let mut output = self.read(call, wanted, Filter::default()).await?;
        let mut page = GetLogsResponse::default();
        let mut bytes = 0;
        loop {
            let late = || Err(error::unavailable("the log cannot be read in time"));
            let batch = match timeout_at(call.by, output.next()).await.unwrap_or_else(|_| late()) {
                Ok(Some(batch)) => batch,
                Ok(None) => return Ok(page),
                Err(status) if page.entries.is_empty() => return Err(status),
                // The next request says why there is no more.
                Err(_) => return Ok(GetLogsResponse { next_sequence: output.position(), ..page }),
            };
            for (at_ms, entry) in log_entries::timed(&batch) {
                bytes += entry.data.len();
                if page.entries.len() == limit || (bytes > PAGE && !page.entries.is_empty()) {
                    page.next_sequence = entry.sequence;
                    return Ok(page);
                }
                let lost = entry.lost();
                let data = if entry.kind == GAP { Bytes::new() } else { batch.data.slice_ref(entry.data) };
                page.entries.push(LogEntry { sequence: entry.sequence, at_ms, kind: entry.kind, data, lost });
            }
        }
    }
}

/// A job with the name of its lines.
fn wanted(state: &State, job: JobId) -> NamedJob {
    named(job, state.spec(job).and_then(|spec| spec.name))
}

fn named(job: JobId, name: Option<String>) -> NamedJob {
    NamedJob { job, name: name.unwrap_or_else(|| job.to_string()) }
}

/// Finds the newest jobs with a label that the viewer may read, oldest first.
fn with_label(label: String, viewer: Viewer) -> Selection {
    let mut seen = None;
    Box::new(move |state| {
        let before = std::mem::replace(&mut seen, state.jobs_newest_first(None).next().map(|job| job.id));
        let (name, value) = label.split_once('=').map_or((label.as_str(), None), |(name, value)| (name, Some(value)));
        let has_label = |job: &&Job| {
            let found = state.spec(job.id).and_then(|spec| spec.labels.get(name).cloned());
            found.is_some_and(|found| value.is_none_or(|value| value == found)) && state.may_read_job(viewer, job.id)
        };
        let new = state.jobs_newest_first(None).take_while(|job| Some(job.id) != before);
        let newest = new.take(MOST_LOOKED_AT).filter(has_label).take(MOST_JOBS);
        let newest: Vec<_> = newest.map(|job| wanted(state, job.id)).collect();
        newest.into_iter().rev().collect()
    })
}

/// Checks that the requested attempt exists. A client that follows the log may also ask for the attempt after the
/// newest one, even if the job has ended: that is how it goes on after the end of the newest attempt.
fn exists(job: JobId, newest: u32, request: &SubscribeLogsRequest) -> Result<(), Status> {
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
