//! Replicates this node's logs to its partner, round-robin over one stream. A new partner gets every open log from its
//! start, even if the log is not growing.

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::StreamExt as _;
use hodei_api_types::log_entries;
use hodei_proto::v1::{CopyLogsRequest, CopyLogsResponse, LogBatch};
use hodei_state::ids::{Millis, NodeId};
use parking_lot::Mutex;
use tokio::{
    sync::mpsc::{self, error::TrySendError},
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};

use super::{receive::key, working_partner};
use crate::{
    cursor::Cursor,
    file::{ChangedLogs, Follower, LogFile},
    frame::LogKey,
    hub::{Copied, Hub},
    instruments::instruments,
};

/// How long an agent waits for the partner's confirmation. A pool kills a stopping agent after 30 seconds.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
const LATE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait before a broken stream is opened again.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// How long other members are preferred to one that has rejected a copy.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(60);
/// The maximum number of messages without an answer.
const WINDOW: usize = 256;
/// The maximum number of messages of a log in one turn.
const TURN: usize = 4;
/// The maximum number of bytes without an answer.
const WINDOW_BYTES: usize = 16 << 20;

/// The replication that this node has not completed in time. Times are stamps of the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// How many logs are late, or are being sent to a new partner.
    pub logs: u64,
    pub counted_at: Millis,
    /// When a log was last left to [`repair`](super::repair).
    pub gave_up_at: Millis,
}

pub type SharedBacklog = Arc<Mutex<Backlog>>;

/// Creates second copies of logs; cheap to clone.
#[derive(Clone)]
pub struct Copies {
    touched: Arc<ChangedLogs>,
    pub backlog: SharedBacklog,
}

impl Copies {
    /// Starts the replication task. [`Copies::follow`] adds logs to it.
    #[must_use]
    pub fn start(hub: &Hub) -> Self {
        let touched = Arc::new(ChangedLogs::default());
        let backlog = SharedBacklog::default();
        let task = Task {
            backlog: backlog.clone(),
            open: HashMap::new(),
            sends_to: None,
            hub: hub.clone(),
            touched: touched.clone(),
            logs: HashMap::new(),
            ready: VecDeque::new(),
            in_flight: 0,
            unanswered: 0,
            window: WINDOW,
            refused: HashMap::new(),
            too_long: HashMap::new(),
            broken_since: None,
            silent_since: None,
            is_full: false,
        };
        hub.spawn_until_stop(task.run());
        Self { touched, backlog }
    }

    /// Copies a log from now on, as it grows.
    pub fn follow(&self, file: &Arc<LogFile>) {
        let follower = || Follower {
            touched: self.touched.clone(),
            file: Arc::downgrade(file),
            is_queued: AtomicBool::new(false),
        };
        if file.follow(follower) {
            file.await_copy(self.touched.in_step.load(Ordering::Acquire));
        }
    }
}

/// A log that the partner has not fully confirmed.
struct Log {
    file: Arc<LogFile>,
    cursor: Cursor,
    /// The sequence of the next entry to send.
    next: u64,
    /// Batches that were read from the file but not sent yet.
    pending: VecDeque<LogBatch>,
    /// Whether the partner must discard its copy, because the copies have diverged.
    anew: bool,
    is_ready: bool,
    /// The last sequence and the size of each unanswered message.
    flight: VecDeque<(u64, usize)>,
    /// Samples of unconfirmed sequences with the time at which the log reached them, to detect late confirmations.
    reached: VecDeque<(Instant, u64)>,
    /// How many bytes are confirmed.
    confirmed: u64,
    /// The log's last sequence when the partner changed, until the new one has confirmed it.
    resends_to: Option<u64>,
}

struct Task {
    backlog: SharedBacklog,
    /// The logs that agents deliver to this node, including fully replicated ones.
    open: HashMap<LogKey, Weak<LogFile>>,
    /// The partner to which [`Progress::copied`](crate::file::Progress::copied) refers.
    sends_to: Option<NodeId>,
    hub: Hub,
    touched: Arc<ChangedLogs>,
    logs: HashMap<LogKey, Log>,
    /// The round-robin queue of logs with entries to send.
    ready: VecDeque<LogKey>,
    /// Bytes without an answer.
    in_flight: usize,
    /// Messages without an answer.
    unanswered: usize,
    /// The limit of `unanswered`. It is 1 for a partner that has rejected copies, until it accepts one.
    window: usize,
    /// When each member last rejected a copy.
    refused: HashMap<NodeId, Instant>,
    /// Logs for which the partner had no space, and when.
    too_long: HashMap<LogKey, Instant>,
    /// When the stream first failed, if no partner has accepted a copy since.
    broken_since: Option<Instant>,
    /// When the wait for the next response started.
    silent_since: Option<Instant>,
    /// Whether the stream's send buffer is full.
    is_full: bool,
}

/// Why a stream ended.
enum StreamEnd {
    Broken,
    /// Another member is the partner now.
    Moved,
}

impl Task {
    async fn run(mut self) {
        loop {
            self.refused.retain(|_, at| at.elapsed() < REFUSAL_BACKOFF);
            let partner = self.partner();
            if partner != self.sends_to {
                self.sends_to = partner;
                self.start_over();
            }
            self.count_backlog();

            let Some(partner) = partner else {
                // No member can store second copies, so agents must not wait for them.
                self.broken_since = None;
                self.release_all();
                sleep(LATE_CHECK_INTERVAL).await;
                continue;
            };

            if self.broken_since.is_none() {
                self.touched.in_step.store(true, Ordering::Release);
            }
            let (requests, body) = mpsc::channel(WINDOW);
            let opened =
                timeout(self.hub.patience(CONNECT_TIMEOUT), self.hub.upstream().copy_logs(partner, body)).await;
            match opened {
                Ok(Ok(answers)) => {
                    if matches!(self.serve(partner, requests, answers).await, StreamEnd::Moved) {
                        continue;
                    }
                }
                Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => {
                    // The partner runs a release without log replication.
                    self.refused.insert(partner, Instant::now());
                }
                Ok(Err(status)) => tracing::debug!(partner, %status, "cannot open the log replication stream"),
                Err(_) => tracing::debug!(partner, "timed out opening the log replication stream"),
            }

            // The stream is broken. Release the agents that have waited too long, and reconnect.
            let since = *self.broken_since.get_or_insert_with(Instant::now);
            self.take_touched();
            self.release_late();
            if since.elapsed() > CONFIRM_TIMEOUT {
                self.release_all();
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    fn partner(&self) -> Option<NodeId> {
        working_partner(&self.hub, &self.hub.ledger().state(), |node| self.refused.get(&node).copied())
    }

    /// After a first refusal, the next member is asked at once. A repeated one means that no healthy member takes
    /// copies. Retention usually frees space within seconds, so agents wait as they do for a broken stream.
    fn note_refusal(&mut self, partner: NodeId, why: &str) -> StreamEnd {
        let previous = self.refused.insert(partner, Instant::now());
        if previous.is_some_and(|at| at.elapsed() < REFUSAL_BACKOFF) {
            return StreamEnd::Broken;
        }
        tracing::warn!(partner, why, "the partner node rejects log replicas");
        StreamEnd::Moved
    }

    /// Forgets what the previous partner has confirmed, because its disk may be gone.
    fn start_over(&mut self) {
        for file in self.open.values().filter_map(Weak::upgrade) {
            file.copied(0);
            if let Some(follower) = file.follower() {
                follower.touch();
            }
        }
        self.take_touched();
        for log in self.logs.values_mut() {
            log.resends_to = Some(log.file.progress().tally.last_sequence);
        }
    }

    /// Retries the logs for which the partner had no space, even if they have not grown.
    fn retry_too_long(&mut self) {
        for (key, _) in self.too_long.extract_if(|_, at| at.elapsed() >= REFUSAL_BACKOFF) {
            let file = self.open.get(&key).and_then(Weak::upgrade);
            if let Some(follower) = file.as_deref().and_then(LogFile::follower) {
                follower.touch();
            }
        }
    }

    fn count_backlog(&mut self) {
        self.open.retain(|_, file| file.strong_count() > 0);
        let in_step = self.touched.in_step.load(Ordering::Acquire);
        let is_behind = |log: &&Log| !in_step || log.resends_to.is_some() || log.is_late();
        let logs = if self.sends_to.is_some() { self.logs.values().filter(is_behind).count() } else { self.open.len() };

        let state = self.hub.ledger().state();
        self.too_long.retain(|key, _| state.job(key.job).is_some());
        let mut backlog = self.backlog.lock();
        backlog.logs = (logs + self.too_long.len()) as u64;
        if !self.too_long.is_empty() {
            backlog.gave_up_at = state.stamp();
        }
        // The count is invalid if the partner has been removed, because its copies are gone.
        if self.sends_to.is_none_or(|partner| state.is_member(partner)) {
            backlog.counted_at = state.stamp();
        }
    }

    fn note_giving_up(&self) {
        let now = self.hub.ledger().state().stamp();
        self.backlog.lock().gave_up_at = now;
    }

    /// Stops all agents from waiting for second copies.
    fn release_all(&mut self) {
        self.touched.in_step.store(false, Ordering::Release);
        self.take_touched();
        for log in self.logs.values() {
            log.file.await_copy(false);
        }
        if self.sends_to.is_none() && !self.logs.is_empty() {
            self.note_giving_up();
            self.logs.clear();
            self.ready.clear();
        }
    }

    /// Forgets the messages of the previous stream, and rewinds each log to its last confirmed entry.
    fn reset_stream(&mut self, partner: NodeId) {
        self.in_flight = 0;
        self.unanswered = 0;
        self.silent_since = None;
        self.is_full = false;
        self.window = if self.refused.contains_key(&partner) { 1 } else { WINDOW };
        self.ready.clear();
        for (key, log) in &mut self.logs {
            let progress = log.file.progress();
            log.rewind(progress.copied + 1);
            log.confirmed = progress.copied_bytes;
            log.flight.clear();
            log.is_ready = true;
            self.ready.push_back(*key);
        }
    }

    /// Replicates logs over one stream until it breaks or the partner changes.
    async fn serve(
        &mut self,
        partner: NodeId,
        requests: mpsc::Sender<CopyLogsRequest>,
        mut answers: Copied,
    ) -> StreamEnd {
        self.reset_stream(partner);

        let mut look = interval(LATE_CHECK_INTERVAL);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let touched = self.touched.clone();
        loop {
            self.take_touched();
            while self.unanswered < self.window && self.in_flight < WINDOW_BYTES && !self.is_full {
                let Some(key) = self.ready.pop_front() else { break };
                if !self.send_some(key, &requests).await {
                    return StreamEnd::Broken;
                }
            }

            tokio::select! {
                () = touched.wake.notified() => {}
                room = requests.reserve(), if self.is_full => {
                    if room.is_err() {
                        return StreamEnd::Broken;
                    }
                    self.is_full = false;
                }
                answer = answers.next() => match answer {
                    Some(Ok(answer)) => {
                        self.silent_since = Some(Instant::now());
                        if !answer.refused.is_empty() {
                            return self.note_refusal(partner, &answer.refused);
                        }
                        self.broken_since = None;
                        self.window = WINDOW;
                        self.answered(&answer);
                    }
                    Some(Err(status)) => {
                        tracing::debug!(partner, %status, "the log replication stream failed");
                        return StreamEnd::Broken;
                    }
                    None => return StreamEnd::Broken,
                },
                _ = look.tick() => {
                    self.retry_too_long();
                    self.release_late();
                    self.tell_lag();
                    self.count_backlog();
                    if self.partner() != Some(partner) {
                        return StreamEnd::Moved;
                    }
                }
            }
        }
    }

    /// Moves the logs that have changed to the send queue.
    fn take_touched(&mut self) {
        for file in std::mem::take(&mut *self.touched.files.lock()) {
            if let Some(follower) = file.follower() {
                follower.is_queued.store(false, Ordering::Release);
            }
            let key = file.key();
            let progress = file.progress();
            if progress.copied == progress.tally.last_sequence {
                continue;
            }
            self.open.insert(key, Arc::downgrade(&file));
            if self.too_long.contains_key(&key) {
                file.await_copy(false);
                continue;
            }

            let log = self.logs.entry(key).or_insert_with(|| Log {
                cursor: Cursor::default(),
                next: progress.copied + 1,
                pending: VecDeque::new(),
                anew: false,
                is_ready: false,
                flight: VecDeque::new(),
                reached: VecDeque::new(),
                confirmed: progress.copied_bytes,
                resends_to: None,
                file: file.clone(),
            });
            if !Arc::ptr_eq(&log.file, &file) {
                // The log was reopened, perhaps with fewer entries.
                log.file = file;
                log.rewind(progress.copied + 1);
            }

            // Sample the log's position at most once a second.
            let last = progress.tally.last_sequence;
            if log.reached.back().is_none_or(|(at, sequence)| *sequence < last && at.elapsed() > Duration::from_secs(1))
            {
                log.reached.push_back((Instant::now(), last));
            }
            if !std::mem::replace(&mut log.is_ready, true) {
                self.ready.push_back(key);
            }
        }
    }

    /// Sends the next part of a log. Returns false if the stream is broken.
    async fn send_some(&mut self, key: LogKey, requests: &mpsc::Sender<CopyLogsRequest>) -> bool {
        let Some(log) = self.logs.get_mut(&key) else { return true };
        log.is_ready = false;
        if log.pending.is_empty() {
            let Ok(batches) = log.cursor.read(&log.file, log.next).await else {
                // This node's copy is damaged. The log is queued again when it is reopened.
                self.forget(key);
                return true;
            };
            log.pending.extend(batches);
        }

        let has_more = !log.pending.is_empty();
        for _ in 0..TURN.min(self.window - self.unanswered) {
            let Some(batch) = log.pending.pop_front() else { break };
            let Some(batch) = log_entries::from_sequence(batch, log.next) else { continue };
            let last = log_entries::last_sequence(&batch);
            let bytes = batch.data.len();

            // The buffer can be full despite the window: a reported hole frees the window while older messages are
            // still queued.
            let room = match requests.try_reserve() {
                Ok(room) => room,
                Err(TrySendError::Full(())) => {
                    log.pending.push_front(batch);
                    self.is_full = true;
                    break;
                }
                Err(TrySendError::Closed(())) => return false,
            };

            let anew = std::mem::take(&mut log.anew);
            let job_id = key.job.to_string();
            let attempt = key.attempt;
            room.send(CopyLogsRequest { job_id, attempt, batch: Some(batch), anew });
            if self.unanswered == 0 {
                self.silent_since = Some(Instant::now());
            }
            log.next = last + 1;
            log.flight.push_back((last, bytes));
            self.in_flight += bytes;
            self.unanswered += 1;
        }

        if has_more && !std::mem::replace(&mut log.is_ready, true) {
            self.ready.push_back(key);
        }
        true
    }

    /// Stops tracking a log, and frees its share of the window.
    fn forget(&mut self, key: LogKey) {
        if let Some(log) = self.logs.remove(&key) {
            self.unanswered -= log.flight.len();
            self.in_flight -= log.flight.iter().map(|(_, bytes)| bytes).sum::<usize>();
        }
    }

    fn answered(&mut self, answer: &CopyLogsResponse) {
        let Some(key) = key(&answer.job_id, answer.attempt) else { return };
        let Some(log) = self.logs.get_mut(&key) else { return };
        if answer.too_long {
            self.too_long.insert(key, Instant::now());
        }
        if answer.own {
            // Either the log is too long, or the agent now delivers it to the partner, which replicates it in turn.
            log.file.await_copy(false);
            return self.forget(key);
        }

        // Free the window. After a hole, the partner ignores all messages in flight.
        let there = answer.last_sequence;
        while let Some((_, bytes)) = log.flight.pop_front_if(|(last, _)| *last <= there || answer.lacks) {
            self.in_flight -= bytes;
            self.unanswered -= 1;
            log.confirmed += bytes as u64;
        }
        while log.reached.pop_front_if(|(_, sequence)| *sequence <= there).is_some() {}
        log.resends_to.take_if(|sequence| *sequence <= there);

        let own = log.file.progress();
        let is_same = there == own.tally.last_sequence && answer.checksum == own.tally.checksum;
        if is_same {
            log.file.copied(there);
            if log.flight.is_empty() {
                // The log is queued again when it grows.
                log.file.await_copy(self.touched.in_step.load(Ordering::Acquire));
                self.logs.remove(&key);
            }
            return;
        }

        // The copies differ, so decide where to resume.
        let last = own.tally.last_sequence;
        if log.reached.is_empty() {
            log.reached.push_back((Instant::now(), last));
        }
        let has_ended = || {
            let state = self.hub.ledger().state();
            state.attempt(key.job, key.attempt).is_none_or(|attempt| attempt.end.is_some())
        };
        if there > last && !has_ended() {
            // This node lost unsynced entries in a power failure. Compare again once the agent has resent them.
            log.rewind(last + 1);
        } else if there >= last {
            // The copies have diverged: after a power failure, an agent reuses sequences for different entries.
            log.rewind(1);
            log.anew = true;
        } else if answer.lacks || there >= log.next {
            if answer.lacks {
                log.file.copied(there);
            }
            log.rewind(there + 1);
        }

        if log.next <= last && !std::mem::replace(&mut log.is_ready, true) {
            self.ready.push_back(key);
        }
    }

    fn tell_lag(&self) {
        let lag = |log: &Log| log.file.progress().tally.bytes.saturating_sub(log.confirmed);
        let bytes: u64 = self.logs.values().map(lag).sum();
        instruments().log_copy_lag.set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }

    /// Stops agents from waiting for logs that have been unconfirmed for too long.
    fn release_late(&mut self) {
        let late: Vec<LogKey> = self.logs.iter().filter(|(_, log)| log.is_late()).map(|(key, _)| *key).collect();
        for key in late {
            let Some(log) = self.logs.get(&key) else { continue };
            log.file.await_copy(false);
            if Arc::strong_count(&log.file) == 1 {
                // No other task has the file open, so the log is complete here. The partner's repair fetches the rest.
                self.forget(key);
                self.note_giving_up();
            }
        }

        // Later logs do not wait at all for a partner that hangs.
        let hangs = self.unanswered > 0 && self.silent_since.is_some_and(|since| since.elapsed() > CONFIRM_TIMEOUT);
        self.touched.in_step.store(!hangs, Ordering::Release);
    }
}

impl Log {
    fn is_late(&self) -> bool {
        self.reached.front().is_some_and(|(at, _)| at.elapsed() > CONFIRM_TIMEOUT)
    }

    fn rewind(&mut self, next: u64) {
        self.cursor = Cursor::default();
        self.next = next;
        self.pending.clear();
    }
}
