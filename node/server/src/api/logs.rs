//! `LogStreamService`: streams the output of jobs.

use std::{collections::HashSet, time::Duration};

use bytes::Bytes;
use hodei_objects::log_entries::{self, GAP};
use hodei_proto::v1::{
    GetLogsRequest, GetLogsResponse, LogBatch, LogEntry, LogEvent, MergeLogsRequest, MergedLog, SubscribeLogsRequest,
    log_event::Kind,
};
use hodei_raft::{Handle, View};
use hodei_state::{State, ids::JobId, job::Job};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

use super::{Answers, Call, find, pipelines::find_pipeline};
use crate::{
    error,
    logs::{
        filter::Filter,
        frame::LogKey,
        hub::Hub,
        merge::{self, Selection, Wanted},
        source::Feed,
        subscribe,
        unreached::{self, Unreached},
    },
};

/// The most entries on a page.
const MOST: u32 = 1_000;
/// The most jobs whose output is merged.
const MOST_JOBS: usize = 10_000;
/// Among how many of the newest jobs a label is looked for.
const MOST_LOOKED_AT: usize = 10_000;
/// The most output on a page, in bytes, unless its only entry has more.
const PAGE: usize = 1 << 20;
/// How long a node that has output may refuse to answer before a client is told. It may only have broken a connection.
const BACK: Duration = Duration::from_millis(500);

/// Streams the output of jobs.
#[derive(Clone)]
pub struct Logs {
    handle: Handle,
    hub: Hub,
}

impl Logs {
    /// `handle` reads the state, and `hub` has the logs.
    #[must_use]
    pub fn new(handle: Handle, hub: Hub) -> Self {
        Self { handle, hub }
    }

    /// Sends the output of a job: what there is, and with `follow` also what is still to come.
    ///
    /// # Errors
    /// No such job or attempt, no quorum.
    pub async fn subscribe_logs(&self, call: Call, request: SubscribeLogsRequest) -> Result<Answers<LogEvent>, Status> {
        self.search(call, request, Filter::default()).await
    }

    async fn search(
        &self,
        mut call: Call,
        request: SubscribeLogsRequest,
        filter: Filter,
    ) -> Result<Answers<LogEvent>, Status> {
        if request.follow {
            // A client that follows a log will ask another node after an error. If there is no majority here, it gains
            // nothing by waiting longer than an election takes.
            call.by = call.by.min(Instant::now() + subscribe::ALONE);
        }
        let view = call.view(&self.handle, false).await?;
        let job = find::job(&view.state, request.job.as_ref(), call.caller)?;
        exists(&view.state, job, &request)?;
        Ok(subscribe::serve(&self.hub, job, &request, filter))
    }

    /// Sends the output of several jobs. An array stands for its tasks.
    ///
    /// # Errors
    /// Bad input, no such job, no quorum.
    pub async fn merge_logs(&self, call: Call, request: MergeLogsRequest) -> Result<Answers<MergedLog>, Status> {
        let MergeLogsRequest { jobs, follow, since_ms, label, pipeline, grep, stream, tail, attempt } = request;
        let filter = Filter::new(&grep, stream)?;
        if jobs.is_empty() && label.is_empty() && pipeline.is_empty() {
            return Err(error::invalid("jobs", "a job, a label or a pipeline"));
        }
        let View { state, .. } = call.view(&self.handle, false).await?;
        let selected = jobs.iter().map(|selector| {
            let job = find::job(&state, Some(selector), call.caller)?;
            Ok(wanted(&state, job))
        });
        let mut jobs = selected.collect::<Result<Vec<_>, Status>>()?;
        if !pipeline.is_empty() {
            let pipeline = find_pipeline(&state, &pipeline)?;
            let of_pipeline = state.pipeline_jobs(pipeline.id, None).chain(state.jobs_before_retry(pipeline));
            let of_pipeline: Vec<_> = of_pipeline.take(MOST_JOBS + 1).map(|job| job.id).collect();
            jobs.extend(of_pipeline.into_iter().rev().map(|job| wanted(&state, job)));
        }
        let mut labelled = (!label.is_empty()).then(|| with_label(label));
        jobs.extend(labelled.iter_mut().flat_map(|select| select(&state)));
        // A job may be named, and be of the pipeline, too.
        let mut known = HashSet::new();
        jobs.retain(|wanted| known.insert(wanted.job));
        if jobs.len() > MOST_JOBS {
            return Err(error::invalid("jobs", "at most 10,000 jobs"));
        }
        let to_come = labelled.filter(|_| follow);
        Ok(merge::serve(&self.hub, merge::Request { jobs, follow, to_come, since_ms, tail, attempt, filter }))
    }

    /// The output of one attempt, as far as it is there.
    ///
    /// # Errors
    /// As [`Logs::subscribe_logs`].
    pub async fn read(&self, call: Call, request: SubscribeLogsRequest, filter: Filter) -> Result<Output, Status> {
        let next = request.from_sequence.max(1);
        let events = self.search(call, SubscribeLogsRequest { follow: false, ..request }, filter).await?;
        Ok(Output { events, next, is_empty: next == 1 })
    }

    /// Waits until it is clear that nothing of an attempt's output can be read here, because nodes that have it do not
    /// answer. Readers of the log itself wait longer, because such a node may come back. Returns what to tell the client.
    pub async fn unreached(&self, job: JobId, attempt: u32) -> Status {
        let source = self.hub.source(LogKey { job, attempt });
        let mut feed = source.feed();
        let is_unreached = |feed: &Feed| {
            let state = self.hub.ledger().state();
            feed.asked_all && feed.file.is_none() && feed.missing.iter().any(|node| state.is_member(*node))
        };
        loop {
            if feed.wait_for(is_unreached).await.is_err() {
                return error::unavailable("the node is stopping");
            }
            sleep(BACK).await;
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
        let (mut page, mut bytes) = (GetLogsResponse::default(), 0);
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
fn wanted(state: &State, job: JobId) -> Wanted {
    let name = state.spec(job).and_then(|spec| spec.name).unwrap_or_else(|| job.to_string());
    Wanted { job, name }
}

/// Finds the newest jobs with a label, oldest first.
fn with_label(label: String) -> Selection {
    let mut seen = None;
    Box::new(move |state| {
        let before = std::mem::replace(&mut seen, state.jobs_newest_first(None).next().map(|job| job.id));
        let (name, value) = label.split_once('=').map_or((label.as_str(), None), |(name, value)| (name, Some(value)));
        let has_label = |job: &&Job| {
            let found = state.spec(job.id).and_then(|spec| spec.labels.get(name).cloned());
            found.is_some_and(|found| value.is_none_or(|value| value == found))
        };
        let new = state.jobs_newest_first(None).take_while(|job| Some(job.id) != before);
        let newest = new.take(MOST_LOOKED_AT).filter(has_label).take(MOST_JOBS);
        let newest: Vec<_> = newest.map(|job| wanted(state, job.id)).collect();
        newest.into_iter().rev().collect()
    })
}

/// The output of one attempt while it is read.
pub struct Output {
    events: Answers<LogEvent>,
    next: u64,
    /// Nothing of the log was ever read, neither now nor before.
    is_empty: bool,
}

impl Output {
    /// The output of a job that was never started.
    #[must_use]
    pub fn none() -> Self {
        Self { events: tokio::sync::mpsc::channel(1).1, next: 1, is_empty: true }
    }

    /// The sequence after the last entry that was read.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.next
    }

    /// The next entries; `None` at the end.
    ///
    /// # Errors
    /// There is more, but it cannot be read now. If nodes do not answer, the message names them.
    pub async fn next(&mut self) -> Result<Option<LogBatch>, Status> {
        while let Some(event) = self.events.recv().await {
            match event?.kind {
                Some(Kind::Batch(batch)) => {
                    (self.next, self.is_empty) = (log_entries::last_sequence(&batch) + 1, false);
                    return Ok(Some(batch));
                }
                Some(Kind::AttemptEnd(end)) => {
                    let mut unreached = Unreached::default();
                    unreached.note(&end);
                    let number = end.attempt.as_ref().map_or(0, |attempt| attempt.attempt);
                    return unreached.why(number).map_or(Ok(None), Err);
                }
                // The attempt goes on. Its next lines come to a node that answers.
                Some(Kind::Notice(notice)) if self.is_empty => return Err(error::output_away(notice.text)),
                Some(Kind::Notice(_) | Kind::JobEnd(_)) | None => {}
            }
        }
        Ok(None)
    }
}

/// Checks that the requested attempt exists. A client that follows the log may also ask for the attempt after the
/// newest one, even if the job has ended: that is how it goes on after the end of the newest attempt.
fn exists(state: &State, job: JobId, request: &SubscribeLogsRequest) -> Result<(), Status> {
    let Some(row) = state.job(job) else { return Ok(()) };
    if request.attempt <= row.attempt + u32::from(request.follow) {
        return Ok(());
    }
    let newest = match row.attempt {
        0 => "it has not been started".to_owned(),
        newest => format!("its newest is {newest}"),
    };
    let message = format!("job {job} has no attempt {}: {newest}", request.attempt);
    Err(error::not_found(error::code::UNKNOWN_ATTEMPT, message))
}
