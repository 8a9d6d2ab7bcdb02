//! Submits witnessed jobs, and reads the log of each. If a stream breaks, its reader resumes at another node.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
    time::Duration,
};

use hodei_proto::v1::{
    AttemptLogEnd, JobSelector, JobSpec, LogBatch, LogEvent, Resources, SubscribeLogsRequest, log_event::Kind,
};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use tokio::{
    task::{self, JoinSet},
    time::{Instant, sleep, timeout, timeout_at},
};
use tonic::{Status, Streaming};
use uuid::Uuid;

use super::jobs;
use crate::{
    client::{GAP, shell},
    context::{NodeEndpoint, Pace, RunContext, Witnesses},
    history::{
        Body, Capacity, LogEnd, LogFrom, LogRead, Note, Record, Submit, WITNESS_PREFIX,
        seeded::{Entry, Lines, PartBuilder},
    },
};

const SUBMIT_INTERVAL: Duration = Duration::from_millis(1_200);
/// The pause before a reader continues at another node.
const RESUME_DELAY: Duration = Duration::from_millis(200);
/// How long a node may be silent before a reader continues at another node.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a node may be silent towards a reader of a single attempt. A node takes three seconds to report that parts
/// of a log are missing, because it waits for the nodes that may have them.
const ATTEMPT_IDLE_TIMEOUT: Duration = Duration::from_secs(8);
const SHORT_RUN_MS: Range<u64> = 300..5_000;
const LONG_RUN_MS: Range<u64> = 8_000..18_000;
/// One job in this many runs long, so that its readers see the leader change.
const LONG_ONE_IN: u32 = 4;
/// One job in this many is warm. All warm jobs are alike, so that they can share processes. They must be frequent,
/// because other jobs soon take the slot of an idle process.
const WARM_ONE_IN: u32 = 2;
const WARM_RUN_MS: u64 = 2_500;
/// One job in this many is cancelled. Until the first cancel is acknowledged, every job is cancelled, so that even a
/// run with long outages tests a cancel.
const CANCELLED_ONE_IN: u32 = 5;
/// How long after its submission a job is cancelled at most, in milliseconds.
const MAX_CANCEL_DELAY_MS: u64 = 2_000;
/// How often a cancel is tried.
const MAX_CANCEL_TRIES: u32 = 3;
/// One job in this many needs two fifths of a worker's CPU or memory, so that these resources run out too, and not only
/// slots.
const LARGE_ONE_IN: u32 = 4;
/// One job in this many runs as the child of a shell, where no parent-death signal ends it.
const SHELL_CHILD_ONE_IN: u32 = 2;
/// One job in this many prints nothing, so that it does not block when its agent stops reading its output.
const SILENT_ONE_IN: u32 = 4;
/// How many lines a job that is not silent prints at each beat.
const LINES_PER_BEAT: u64 = 3;
/// One log in this many has a slow reader, too.
const SLOW_READER_ONE_IN: u32 = 3;
/// How long readers may continue after the last submission. It is longer than the jobs may take.
pub const READERS_END_TIMEOUT: Duration = Duration::from_secs(70);
/// How long it may take to read a whole log from one node.
const FULL_READ_TIMEOUT: Duration = Duration::from_secs(20);
/// How often a reader tries to read a whole log from one node.
const MAX_READ_TRIES: u32 = 3;

/// Submits one job after the other, with readers for each, until the run is quiet. Then waits for the
/// readers, and records those that do not end. Returns the accepted jobs.
///
/// # Panics
/// If a reader panics.
pub async fn submit(context: RunContext) -> Vec<String> {
    let (proc, mut rng) = context.process();
    let mut accepted = Vec::new();
    let mut readers = JoinSet::new();
    let mut jobs_by_reader: HashMap<task::Id, String> = HashMap::new();

    while !context.is_quiet() {
        let id = Uuid::now_v7().to_string();
        let (spec, submission) = random_job(&context, &mut rng);
        if jobs::queue_as(&context, proc, context.any_node(&mut rng), &id, spec, submission).await.is_ok() {
            // Every job gets a steady reader, and some get a slow reader too.
            let slow = rng.random_ratio(1, SLOW_READER_ONE_IN).then_some(Pace::Slow);
            for pace in [Pace::Steady].into_iter().chain(slow) {
                let reader = readers.spawn(read(context.clone(), id.clone(), pace));
                jobs_by_reader.insert(reader.id(), id.clone());
            }
            if rng.random_ratio(1, CANCELLED_ONE_IN) || !context.has_cancelled() {
                readers.spawn(cancel(context.clone(), id.clone()));
            }
            accepted.push(id);
        }
        RunContext::pause(&mut rng, SUBMIT_INTERVAL).await;
    }

    // Wait for the readers, and record a failed read for each one that is still running at the deadline.
    let deadline = Instant::now() + READERS_END_TIMEOUT;
    while let Ok(Some(ended)) = timeout_at(deadline, readers.join_next_with_id()).await {
        let (reader, ()) = ended.unwrap_or_else(|panicked| panic!("a reader panicked: {panicked}"));
        jobs_by_reader.remove(&reader);
    }

    for job in jobs_by_reader.into_values() {
        let failure = Some("its reader does not end".to_owned());
        context.history().note(proc, &job, Note::LogRead(LogRead { attempt: 1, failure }));
    }
    accepted
}

/// The specification of a witnessed job, and what the history shows of its submission.
fn random_job(context: &RunContext, rng: &mut SmallRng) -> (JobSpec, Submit) {
    // All warm jobs have the same parameters, so that they can share processes.
    let run_times = if rng.random_ratio(1, LONG_ONE_IN) { LONG_RUN_MS } else { SHORT_RUN_MS };
    let is_warm = rng.random_ratio(1, WARM_ONE_IN);
    let run_ms = if is_warm { WARM_RUN_MS } else { rng.random_range(run_times) };
    let lines = if !is_warm && rng.random_ratio(1, SILENT_ONE_IN) { 0 } else { LINES_PER_BEAT };
    let needs = if is_warm { Capacity::default() } else { needs(context, rng) };

    let Witnesses { program, dir } = context.witnesses();
    let [run, lines] = [run_ms, lines].map(|number| number.to_string());
    let args = [dir, "--for-ms", &run, "--lines", &lines];
    let command = if !is_warm && rng.random_ratio(1, SHELL_CHILD_ONE_IN) {
        shell("/bin/sh", &[&["-c", r#""$0" "$@" & wait $!"#, program], &args[..]].concat())
    } else {
        shell(program, &args)
    };

    let Capacity { cpu_millis, memory_mb, .. } = needs;
    let resources = Some(Resources { cpu_millis, memory_mb, ..Resources::default() });
    let warm = if is_warm { "witness" } else { "" }.to_owned();
    let payload = format!("{WITNESS_PREFIX}{run_ms}");
    (
        JobSpec { resources, warm, ..jobs::patient(command) },
        Submit { payload, run_ms: Some(run_ms), needs, ..Submit::default() },
    )
}

/// The resources that a job needs besides its slot.
fn needs(context: &RunContext, rng: &mut SmallRng) -> Capacity {
    let share = |all: u64| all * 2 / 5;
    let offered = context.offered();
    match (rng.random_ratio(1, LARGE_ONE_IN), rng.random()) {
        (false, _) => Capacity::default(),
        (true, false) => Capacity { cpu_millis: share(offered.cpu_millis), ..Capacity::default() },
        (true, true) => Capacity { memory_mb: share(offered.memory_mb), ..Capacity::default() },
    }
}

/// Cancels a job while it waits or runs, or after it has just ended.
async fn cancel(context: RunContext, job: String) {
    let (proc, mut rng) = context.process();
    sleep(Duration::from_millis(rng.random_range(0..MAX_CANCEL_DELAY_MS))).await;
    for _ in 0..MAX_CANCEL_TRIES {
        if jobs::cancel(&context, proc, context.any_node(&mut rng), &job).await.is_ok() {
            context.record_cancel();
            return;
        }
        RunContext::pause(&mut rng, RESUME_DELAY).await;
    }
}

/// Reads a job's log until the job has ended. If a node fails, continues at another node from the same place.
pub async fn read(context: RunContext, job: String, pace: Pace) {
    let (proc, mut rng) = context.process();
    let pause_rng = SmallRng::from_rng(&mut rng);
    let mut reader = Reader { context: &context, proc, job, attempts: BTreeMap::new(), current: 1, pace, pause_rng };
    let mut failed = None;
    // If no agent can run the job, it never ends, so the reader also stops when the run is over.
    while !context.is_over() {
        let endpoint = context.another_node(failed, &mut rng);
        failed = endpoint.id;
        if reader.follow(endpoint, true).await.is_ok_and(|ended| ended) {
            return;
        }
        RunContext::pause(&mut rng, RESUME_DELAY).await;
    }
}

/// Reads the whole log of each attempt from one node, and records whether that worked.
pub async fn read_at(context: &RunContext, endpoint: NodeEndpoint, job: &str, attempts: u32) {
    let (proc, pause_rng) = context.process();
    let pace = Pace::Steady;
    let mut reader =
        Reader { context, proc, job: job.to_owned(), attempts: BTreeMap::new(), current: 1, pace, pause_rng };
    for attempt in 1..=attempts {
        reader.current = attempt;
        let read = timeout(FULL_READ_TIMEOUT, reader.read_attempt(endpoint)).await;
        let failure = read.unwrap_or_else(|_| Err(Status::deadline_exceeded("it takes too long"))).err();
        let failure = failure.map(|status| format!("{:?}: {}", status.code(), status.message()));
        reader.note(endpoint, &Note::LogRead(LogRead { attempt, failure }));
    }
}

struct Reader<'a> {
    context: &'a RunContext,
    proc: u32,
    job: String,
    /// For each attempt: the next sequence number, and lines that are not recorded yet.
    attempts: BTreeMap<u32, (u64, PartBuilder)>,
    /// The attempt that is being read.
    current: u32,
    pace: Pace,
    pause_rng: SmallRng,
}

impl Reader<'_> {
    fn attempt(&mut self, number: u32) -> &mut (u64, PartBuilder) {
        let lines = Lines { job: self.job.clone(), attempt: number };
        self.attempts.entry(number).or_insert_with(|| (1, PartBuilder::new(lines)))
    }

    /// Reads the current attempt to its end. If the stream breaks, continues from the same place.
    async fn read_attempt(&mut self, endpoint: NodeEndpoint) -> Result<(), Status> {
        let mut failure = Status::unavailable("the stream broke off");
        for _ in 0..MAX_READ_TRIES {
            match self.follow(endpoint, false).await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(status) => failure = status,
            }
            sleep(RESUME_DELAY).await;
        }
        Err(failure)
    }

    /// Reads one stream. Returns whether it came to the end of the job, or of the attempt if `follow` is false.
    async fn follow(&mut self, endpoint: NodeEndpoint, follow: bool) -> Result<bool, Status> {
        let attempt = self.current;
        let proc = self.proc;
        let sequence = self.attempt(attempt).0;
        self.begin(endpoint, attempt, sequence);

        let job = Some(JobSelector { text: self.job.clone() });
        let request =
            SubscribeLogsRequest { job, attempt, follow, from_sequence: sequence, ..SubscribeLogsRequest::default() };
        let mut client = self.context.client(endpoint, proc).logs();
        let answer = timeout(IDLE_TIMEOUT, client.subscribe_logs(request)).await;
        let stream = answer.map_err(|_| Status::deadline_exceeded("no answer"))??.into_inner();

        let ended = self.record_stream(endpoint, stream, !follow).await;
        for number in self.attempts.keys().copied().collect::<Vec<_>>() {
            self.flush(endpoint, number);
        }
        ended
    }

    /// Records everything that a stream delivers. Returns whether it reached the end of the job, or that of the attempt
    /// if `is_single_attempt`.
    async fn record_stream(
        &mut self,
        endpoint: NodeEndpoint,
        mut stream: Streaming<LogEvent>,
        is_single_attempt: bool,
    ) -> Result<bool, Status> {
        // A silent stream may be dead, or its job may be waiting. The caller opens a new one in both cases.
        loop {
            self.context.rest(&mut self.pause_rng, self.pace).await;
            let idle_timeout = if is_single_attempt { ATTEMPT_IDLE_TIMEOUT } else { IDLE_TIMEOUT };
            let Ok(event) = timeout(idle_timeout, stream.message()).await else { return Ok(false) };

            match event?.and_then(|event| event.kind) {
                Some(Kind::Batch(batch)) => self.batch(endpoint, &batch),
                Some(Kind::AttemptEnd(end)) => {
                    self.end_attempt(endpoint, &end);
                    if is_single_attempt {
                        return Ok(true);
                    }
                }
                Some(Kind::JobEnd(_)) => return Ok(true),
                Some(Kind::Notice(_)) => {}
                None => return Ok(false),
            }
        }
    }

    fn end_attempt(&mut self, endpoint: NodeEndpoint, end: &AttemptLogEnd) {
        let attempt = end.attempt.as_ref().map_or(0, |attempt| attempt.attempt);
        self.advance_to(endpoint, attempt);
        self.flush(endpoint, attempt);

        let missing = end.missing_holders.iter().filter_map(|id| id.parse().ok()).collect();
        let lost = end.log.is_none();
        let entries_lost = (end.gone && !lost).then_some(end.lost);
        let end = LogEnd { attempt, complete: end.complete, lost, missing, gone: end.gone, entries_lost };
        self.note(endpoint, &Note::LogEnd(end));
        self.current = attempt + 1;
    }

    fn batch(&mut self, endpoint: NodeEndpoint, batch: &LogBatch) {
        let number = batch.attempt.as_ref().map_or(0, |attempt| attempt.attempt);
        self.advance_to(endpoint, number);

        // `data` holds the entries back to back. Split it by their lengths, and merge consecutive lines into parts.
        let mut parts = Vec::new();
        let (next_sequence, builder) = self.attempt(number);
        let mut offset = 0;
        for (i, (&len, &kind)) in batch.lens.iter().zip(&batch.kinds).enumerate() {
            let bytes = batch.data.get(offset..offset + len as usize).unwrap_or_default();
            offset += len as usize;
            let sequence = batch.first_sequence + i as u64;
            let entry = match kind {
                GAP => Entry::Gap(lost_lines(bytes)),
                stream => Entry::Line(stream, bytes),
            };
            parts.extend(builder.push(sequence, &entry));
            *next_sequence = sequence + 1;
        }

        for part in parts {
            self.note(endpoint, &Note::Log(part));
        }
        self.flush(endpoint, number);
    }

    /// Records that the stream has moved on to a later attempt by itself.
    fn advance_to(&mut self, endpoint: NodeEndpoint, number: u32) {
        if number > self.current {
            self.current = number;
            self.begin(endpoint, number, 1);
        }
    }

    fn begin(&self, endpoint: NodeEndpoint, attempt: u32, sequence: u64) {
        self.note(endpoint, &Note::LogFrom(LogFrom { attempt, sequence, slow: self.pace == Pace::Slow }));
    }

    /// Records lines that are not recorded yet.
    fn flush(&mut self, endpoint: NodeEndpoint, number: u32) {
        if let Some(part) = self.attempt(number).1.finish() {
            self.note(endpoint, &Note::Log(part));
        }
    }

    fn note(&self, endpoint: NodeEndpoint, note: &Note) {
        let record =
            |t_ns| Record { node: endpoint.id, ..Record::new(t_ns, self.proc, &self.job, Body::Note(note.clone())) };
        self.context.history().push(record);
    }
}

/// How many lines a gap record stands for. 0 if that is unknown.
fn lost_lines(bytes: &[u8]) -> u64 {
    bytes.try_into().map_or(0, u64::from_le_bytes)
}
