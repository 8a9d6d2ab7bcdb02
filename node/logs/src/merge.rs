//! Sends the logs of several jobs to one client. An array stands for its tasks.
//!
//! Each job has a subscriber of its own ([`super::subscribe`]). What the jobs have printed is ordered by the
//! clocks of the agents. With `follow`, further lines are then passed on as they come. Logs are opened in the order in
//! which their jobs started, so the order is exact unless more than [`MAX_OPEN_LOGS`] jobs ran at once.
//!
//! An unreadable log does not hide the others: the stream fails only after all readable entries were sent.

use std::{
    collections::{HashSet, VecDeque},
    time::Duration,
};

use futures::{
    StreamExt as _,
    stream::{self, BoxStream, FuturesUnordered, SelectAll},
};
use hodei_api_types::{clock, convert::to_proto, error, log_entries};
use hodei_proto::v1::{LogBatch, LogEvent, MergedLog, SubscribeLogsRequest, log_event::Kind};
use hodei_state::{State, array::TaskState, ids::JobId};
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior, interval, sleep, sleep_until},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{
    bulk::{self, BulkReader, Fetch},
    filter::Filter,
    hub::Hub,
    subscribe::{self, MergeOptions},
};

/// The maximum number of logs that are open at the same time, not counting the small logs that are prefetched.
const MAX_OPEN_LOGS: usize = 256;
/// With `follow`, the lines of jobs younger than this are not sorted by time, so that they delay no other output.
const MIN_AGE_MS: i64 = 2_000;
/// With `follow`: how long the initial sort by time waits for the logs of running jobs to open.
const OPEN_TIMEOUT: Duration = Duration::from_millis(500);
/// With `follow`: how long the initial sort by time waits for a running job's next entries.
const IDLE_TIMEOUT: Duration = Duration::from_millis(10);
/// How long to keep skipping unreadable logs after the first one. It is bounded because each failure takes seconds.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The maximum number of events that wait for a slow client.
const QUEUE_CAPACITY: usize = 64;
/// How often to check the jobs even without a change notification.
const JOB_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to let changes of jobs accumulate before checking the jobs.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(20);
/// With many waiting jobs, the debounce delay is this duration times their number, instead of [`DEBOUNCE_DELAY`].
const DEBOUNCE_DELAY_PER_JOB: Duration = Duration::from_micros(20);

/// A job whose log is requested, and the label for its lines.
#[derive(Clone, Debug)]
pub struct NamedJob {
    pub job: JobId,
    pub name: String,
}

type Item = Result<MergedLog, Status>;

/// Finds the wanted jobs that are new since the last call.
pub type Selection = Box<dyn FnMut(&State) -> Vec<NamedJob> + Send + Sync>;

pub struct Request {
    pub jobs: Vec<NamedJob>,
    /// Continue until all jobs have ended.
    pub follow: bool,
    /// With `follow`: selects jobs that are submitted later. The stream then never ends.
    pub future_jobs: Option<Selection>,
    /// Only entries from this time on.
    pub since_ms: i64,
    /// Only the last lines of each log; 0: all.
    pub tail: u64,
    /// The attempt to read of each job. 0 selects the same default as a subscription to a single job.
    pub attempt: u32,
    pub filter: Filter,
    pub without_job_ends: bool,
}

/// Starts streaming the logs of several jobs: first the existing lines in time order, then new lines as they arrive.
pub fn serve(hub: &Hub, request: Request) -> mpsc::Receiver<Item> {
    let Request { mut jobs, follow, future_jobs, since_ms, tail, attempt, filter, without_job_ends } = request;
    let state = hub.ledger().state();
    jobs.sort_by_key(|wanted| state.job(wanted.job).and_then(|job| job.started_at).map_or(u64::MAX, |at| at.0));

    let (events, receiver) = mpsc::channel(QUEUE_CAPACITY);
    let stop = hub.stop().clone();
    let hub = hub.clone();
    let spawner = hub.clone();
    spawner.spawn(async move {
        let is_only_job = jobs.len() == 1 && future_jobs.is_none();
        let known = jobs.iter().map(|wanted| wanted.job).collect();
        let jobs = jobs.into_iter().map(|wanted| WaitingJob { wanted, is_only_job, next: 0 }).collect();
        let log_request = SubscribeLogsRequest { follow, since_ms, tail, attempt, ..SubscribeLogsRequest::default() };
        let bulk = BulkReader::new(&hub);
        let prefetched = VecDeque::new();
        let mut queue =
            LogQueue { hub, bulk, prefetched, jobs, follow, future_jobs, known, log_request, filter, without_job_ends };

        let merging = async {
            let running = queue.send_in_time_order(&events).await?;
            queue.send_live(running, &events).await
        };
        tokio::select! {
            () = stop.cancelled() => {
                let _ = events.try_send(Err(error::unavailable("the node is stopping")));
            }
            () = events.closed() => {}
            _ = merging => {}
        }
    });
    receiver
}

/// The logs that are not open yet.
struct LogQueue {
    hub: Hub,
    bulk: BulkReader,
    /// The logs to return next. A small log is already being fetched, and comes with its stream of events.
    prefetched: VecDeque<(NamedJob, Option<LogEvents>)>,
    jobs: VecDeque<WaitingJob>,
    follow: bool,
    future_jobs: Option<Selection>,
    /// The jobs that were ever in `jobs`.
    known: HashSet<JobId>,
    /// The request to use for each log.
    log_request: SubscribeLogsRequest,
    filter: Filter,
    without_job_ends: bool,
}

type Events = mpsc::Sender<Item>;
type LabelledEvents = BoxStream<'static, (NamedJob, Result<LogEvent, Status>)>;
type LogEvents = mpsc::Receiver<Result<LogEvent, Status>>;

struct WaitingJob {
    wanted: NamedJob,
    /// Whether the client requested only this job. If it is an array, its tasks are then labelled by number alone.
    is_only_job: bool,
    /// For an array: the position of the next task.
    next: u32,
}

enum NextLog<T> {
    Log(T),
    /// These jobs have not started, or may start further tasks.
    Wait(Vec<JobId>),
    Nothing,
}

/// The client is gone, or was sent an error.
struct ClientGone;

impl LogQueue {
    /// Adds the selected jobs that were submitted since the last call.
    fn add_new_jobs(&mut self) {
        let Some(select) = &mut self.future_jobs else { return };
        let selected = select(&self.hub.ledger().state());
        let new_jobs = selected.into_iter().filter(|wanted| self.known.insert(wanted.job));
        self.jobs.extend(new_jobs.map(|wanted| WaitingJob { wanted, is_only_job: false, next: 0 }));
    }

    /// Opens the next log.
    fn next(&mut self) -> NextLog<OrderedLog> {
        loop {
            if let Some((wanted, receiver)) = self.prefetched.pop_front() {
                let receiver = receiver.unwrap_or_else(|| self.open(wanted.job, None));
                return NextLog::Log(OrderedLog { receiver, wanted, head: None });
            }

            // Refill with a page of logs, and start fetching the small ones together.
            let state = self.hub.ledger().state();
            let mut page = Vec::new();
            while page.len() < bulk::MAX_PAGE_LOGS {
                match self.find(&state) {
                    NextLog::Log(wanted) => page.push(wanted),
                    _ if !page.is_empty() => break,
                    NextLog::Wait(jobs) => return NextLog::Wait(jobs),
                    NextLog::Nothing => return NextLog::Nothing,
                }
            }

            let fetches = self.bulk.fetch(page.iter().map(|wanted| wanted.job), self.log_request.attempt);
            for (wanted, fetch) in page.into_iter().zip(fetches) {
                let receiver = fetch.is_some().then(|| self.open(wanted.job, fetch));
                self.prefetched.push_back((wanted, receiver));
            }
        }
    }

    /// Whether another log could be opened now.
    fn has_more(&mut self) -> bool {
        if self.prefetched.is_empty()
            && let NextLog::Log(wanted) = self.find(&self.hub.ledger().state())
        {
            self.prefetched.push_back((wanted, None));
        }
        !self.prefetched.is_empty()
    }

    fn open(&self, job: JobId, fetch: Option<Fetch>) -> LogEvents {
        let merge_options = MergeOptions { fetch, without_job_end: self.without_job_ends };
        subscribe::serve_merged(&self.hub, job, &self.log_request, self.filter.clone(), merge_options)
    }

    /// The next log that can be opened.
    fn find(&mut self, state: &State) -> NextLog<NamedJob> {
        let mut waiting = Vec::new();
        for _ in 0..self.jobs.len() {
            let Some(mut first) = self.jobs.pop_front() else { break };
            let job = first.wanted.job;
            let is_array = state.array(first.wanted.job).is_some();
            let Some(row) = state.job(job) else { continue };

            if !is_array && row.attempt > 0 {
                return NextLog::Log(first.wanted);
            }
            if let Some(task) = next_task(state, &mut first) {
                self.jobs.push_front(first);
                return NextLog::Log(task);
            }
            if self.follow && !row.state.is_terminal() {
                waiting.push(job);
                self.jobs.push_back(first);
            }
        }
        if waiting.is_empty() && self.future_jobs.is_none() { NextLog::Nothing } else { NextLog::Wait(waiting) }
    }

    /// Forwards events as they arrive, until all jobs have ended. `running` are the logs that are already open.
    async fn send_live(mut self, running: Vec<OrderedLog>, events: &Events) -> Result<(), ClientGone> {
        let mut open: SelectAll<_> = running.into_iter().map(OrderedLog::into_stream).collect();
        // Jobs that start from now on are shown in full.
        self.log_request.tail = 0;

        let mut changes = FuturesUnordered::new();
        // More logs are opened once `open` is shorter than this, that is, after a log has ended. Setting it to
        // `usize::MAX` makes the next iteration open logs in any case.
        let mut refill_below = usize::MAX;
        let mut has_reported_limit = false;
        let mut poll = interval(JOB_POLL_INTERVAL);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            if open.len() < refill_below {
                changes.clear();
                let waiting_jobs = self.open_more(&mut open);
                let watches = waiting_jobs.into_iter().map(|job| self.hub.ledger().watch_job(job));
                changes.extend(watches.map(|mut change| async move { drop(change.changed().await) }));
                refill_below = open.len();
            }
            if open.is_empty() && changes.is_empty() && self.future_jobs.is_none() {
                return Ok(());
            }

            tokio::select! {
                // The end of the last log yields `None`, which must wake this loop too.
                next = open.next(), if !open.is_empty() => {
                    if let Some((wanted, event)) = next {
                        send(events, &wanted, event).await?;
                    }
                }
                Some(()) = changes.next() => {
                    // The more jobs wait, the longer it takes to check all of them.
                    let waiting_jobs = u32::try_from(changes.len()).unwrap_or(u32::MAX);
                    sleep(DEBOUNCE_DELAY.max(DEBOUNCE_DELAY_PER_JOB * waiting_jobs)).await;
                    refill_below = usize::MAX;
                }
                // A change may have come just before this task began to watch.
                _ = poll.tick() => {
                    self.add_new_jobs();
                    refill_below = usize::MAX;
                    if self.follow && !has_reported_limit && open.len() >= MAX_OPEN_LOGS && self.has_more() {
                        has_reported_limit = true;
                        let note = format!("only {MAX_OPEN_LOGS} jobs are followed at once; the others are shown when these have ended");
                        events.send(Ok(MergedLog { note, ..MergedLog::default() })).await.map_err(|_| ClientGone)?;
                    }
                }
            }
        }
    }

    /// Adds logs to `open`, up to [`MAX_OPEN_LOGS`]. If it runs out of logs first, returns the jobs to wait for.
    fn open_more(&mut self, open: &mut SelectAll<LabelledEvents>) -> Vec<JobId> {
        while open.len() < MAX_OPEN_LOGS {
            match self.next() {
                NextLog::Log(log) => open.push(log.into_stream()),
                NextLog::Wait(jobs) => return jobs,
                NextLog::Nothing => break,
            }
        }
        Vec::new()
    }

    /// Sends the existing entries, ordered by the agents' clocks. With `follow`, returns the logs that still grow.
    async fn send_in_time_order(&mut self, events: &Events) -> Result<Vec<OrderedLog>, ClientGone> {
        let now_ms = clock::unix_seconds() * 1_000;
        let opened_by = Instant::now() + OPEN_TIMEOUT;
        let state = self.hub.ledger().state();
        let follow = self.follow;
        let started = |log: &OrderedLog| state.job(log.wanted.job).and_then(|job| job.started_at).map(to_proto::ms);
        let may_pause =
            |log: &OrderedLog| follow && state.job(log.wanted.job).is_none_or(|job| !job.state.is_terminal());

        // A log is in `open` while it has entries buffered, and in `empty` while it needs more. It moves to `running`
        // if its job has only just started, or if it has no more old lines. `send_live` continues with those logs.
        let mut open: Vec<OrderedLog> = Vec::new();
        let mut empty = Vec::new();
        let mut running = Vec::new();
        let mut failure = None;
        loop {
            while open.len() + empty.len() + running.len() < MAX_OPEN_LOGS
                && let NextLog::Log(log) = self.next()
            {
                let is_young = may_pause(&log) && started(&log).is_none_or(|at| at > now_ms - MIN_AGE_MS);
                if is_young {
                    running.push(log);
                } else {
                    empty.push(log);
                }
            }

            // Logs can only be compared once each has entries buffered.
            if !empty.is_empty() {
                for mut log in empty.drain(..) {
                    let deadline = may_pause(&log).then(|| opened_by.max(Instant::now() + IDLE_TIMEOUT));
                    // A growing log stays in the sort only while its next entry is from before this call.
                    match log.fill(events, deadline).await? {
                        FillOutcome::Head if deadline.is_none() || log.time() < now_ms => open.push(log),
                        FillOutcome::Head | FillOutcome::Paused => running.push(log),
                        FillOutcome::Ended => {}
                        FillOutcome::Failed(status) => {
                            let (since, _) = failure.get_or_insert((Instant::now(), status.clone()));
                            if since.elapsed() > FAILURE_GRACE_PERIOD {
                                return Err(fail(events, status).await);
                            }
                        }
                    }
                }
                continue;
            }

            // Send from the log with the oldest entry, up to the time of the next oldest log.
            let Some(first) = (0..open.len()).min_by_key(|at| open[*at].time()) else {
                return match failure {
                    Some((_, status)) => Err(fail(events, status).await),
                    None => Ok(running),
                };
            };
            let mut log = open.swap_remove(first);
            let until = open.iter().map(OrderedLog::time).min();
            if let Some(batch) = log.take(until) {
                send(events, &log.wanted, Ok(LogEvent { kind: Some(Kind::Batch(batch)) })).await?;
            }
            if log.head.is_some() {
                open.push(log);
            } else {
                empty.push(log);
            }
        }
    }
}

/// The next task of an array that has ever been started.
fn next_task(state: &State, waiting: &mut WaitingJob) -> Option<NamedJob> {
    let array = state.array(waiting.wanted.job)?;
    // Tasks beyond `array.next` may also have ended: they were cancelled, or succeeded before the array was retried.
    let has_ended = state.job(array.job).is_some_and(|job| job.state.is_terminal());
    let until = if has_ended { array.tasks.all } else { array.next_position };

    while waiting.next < until {
        let position = waiting.next;
        waiting.next += 1;

        let number = array.number(position)?;
        let has_begun = state.task_state(array.job, position) != TaskState::Unstarted;
        if let Some(job) = has_begun.then(|| state.task_job(array.job, number)).flatten() {
            let name =
                if waiting.is_only_job { number.to_string() } else { format!("{}[{number}]", waiting.wanted.name) };
            return Some(NamedJob { job: job.id, name });
        }
    }
    None
}

/// A log that is read in the order of time.
struct OrderedLog {
    wanted: NamedJob,
    receiver: LogEvents,
    /// The next entries.
    head: Option<LogBatch>,
}

enum FillOutcome {
    Head,
    /// The job runs, and has printed nothing more.
    Paused,
    Ended,
    Failed(Status),
}

impl OrderedLog {
    /// Buffers the next batch, waiting at most until `deadline`. Forwards all other events to the client.
    async fn fill(&mut self, events: &Events, deadline: Option<Instant>) -> Result<FillOutcome, ClientGone> {
        loop {
            let event = tokio::select! {
                biased;
                event = self.receiver.recv() => event,
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => return Ok(FillOutcome::Paused),
            };
            match event {
                None => return Ok(FillOutcome::Ended),
                Some(Ok(LogEvent { kind: Some(Kind::Batch(batch)) })) => {
                    self.head = Some(batch);
                    return Ok(FillOutcome::Head);
                }
                Some(Err(status)) => return Ok(FillOutcome::Failed(status)),
                Some(other) => send(events, &self.wanted, other).await?,
            }
        }
    }

    fn into_stream(self) -> LabelledEvents {
        let head = self.head.map(|batch| Ok(LogEvent { kind: Some(Kind::Batch(batch)) }));
        let events = stream::iter(head).chain(ReceiverStream::new(self.receiver));
        events.map(move |event| (self.wanted.clone(), event)).boxed()
    }

    fn time(&self) -> i64 {
        self.head.as_ref().and_then(|batch| batch.times_ms.first().copied()).unwrap_or_default()
    }

    /// Takes the next entries, up to a time.
    fn take(&mut self, until: Option<i64>) -> Option<LogBatch> {
        let batch = self.head.take()?;
        let later = until.and_then(|until| log_entries::since(batch.clone(), until.saturating_add(1)));
        let Some(later) = later.filter(|later| later.first_sequence > batch.first_sequence) else { return Some(batch) };
        let now = log_entries::before(batch, later.first_sequence);
        self.head = Some(later);
        Some(now)
    }
}

async fn send(events: &Events, wanted: &NamedJob, event: Result<LogEvent, Status>) -> Result<(), ClientGone> {
    match event {
        Ok(event) => {
            let log = MergedLog {
                job_id: wanted.job.to_string(),
                name: wanted.name.clone(),
                event: Some(event),
                note: String::new(),
            };
            events.send(Ok(log)).await.map_err(|_| ClientGone)
        }
        Err(status) => Err(fail(events, status).await),
    }
}

async fn fail(events: &Events, status: Status) -> ClientGone {
    let _ = events.send(Err(status)).await;
    ClientGone
}
