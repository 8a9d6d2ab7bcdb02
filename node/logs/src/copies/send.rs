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
    file::{ChangedLogs, LogFile, ReplicationHandle},
    frame::LogKey,
    hub::{CopyResponses, Hub},
    instruments::instruments,
};

/// How long an agent waits for the partner to confirm the second copy. This must be well below 30 seconds, after which
/// a pool kills a stopping agent.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
const LATE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait before a broken stream is opened again.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// How long other members are preferred to one that has rejected a copy.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(60);
/// The maximum number of messages without an answer.
const WINDOW: usize = 256;
/// How many messages of one log are sent before the next log gets its turn.
const MAX_MESSAGES_PER_TURN: usize = 4;
/// The maximum number of bytes without an answer.
const WINDOW_BYTES: usize = 16 << 20;

/// The replication that this node has not completed in time. Times are stamps of the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// How many logs have an overdue second copy, or are being resent to a new partner.
    pub logs: u64,
    pub counted_at: Millis,
    /// When this node last gave up sending a log, so that the partner's [`repair`](super::repair) must fetch it.
    pub gave_up_at: Millis,
}

pub type SharedBacklog = Arc<Mutex<Backlog>>;

/// Creates second copies of logs; cheap to clone.
#[derive(Clone)]
pub struct Copies {
    changed_logs: Arc<ChangedLogs>,
    pub backlog: SharedBacklog,
}

impl Copies {
    /// Starts the replication task. [`Copies::follow`] adds logs to it.
    pub fn start(hub: &Hub) -> Self {
        let changed_logs = Arc::new(ChangedLogs::default());
        let backlog = SharedBacklog::default();
        let task = Replicator {
            backlog: backlog.clone(),
            open: HashMap::new(),
            current_partner: None,
            hub: hub.clone(),
            changed_logs: changed_logs.clone(),
            logs: HashMap::new(),
            send_queue: VecDeque::new(),
            in_flight_bytes: 0,
            unanswered: 0,
            window: WINDOW,
            refused: HashMap::new(),
            too_long: HashMap::new(),
            broken_since: None,
            silent_since: None,
            is_send_buffer_full: false,
        };
        hub.spawn_until_stop(task.run());
        Self { changed_logs, backlog }
    }

    /// Copies a log from now on, as it grows.
    pub fn follow(&self, file: &Arc<LogFile>) {
        let follower = || ReplicationHandle {
            changed_logs: self.changed_logs.clone(),
            file: Arc::downgrade(file),
            is_queued: AtomicBool::new(false),
        };
        if file.follow(follower) {
            file.set_awaits_copy(self.changed_logs.agents_wait.load(Ordering::Acquire));
        }
    }
}

/// A log that the partner has not fully confirmed.
struct OutgoingLog {
    file: Arc<LogFile>,
    cursor: Cursor,
    /// The sequence of the next entry to send.
    next: u64,
    /// Batches that were read from the file but not sent yet.
    pending: VecDeque<LogBatch>,
    /// Whether the partner must discard its copy, because the copies have diverged.
    must_replace_copy: bool,
    /// Whether the log is in [`Replicator::send_queue`].
    is_queued: bool,
    /// The last sequence and the size of each unanswered message.
    in_flight: VecDeque<(u64, usize)>,
    /// When the log reached some of its unconfirmed sequences. The oldest sample shows whether the partner is late.
    unconfirmed_samples: VecDeque<(Instant, u64)>,
    /// How many bytes are confirmed.
    confirmed_bytes: u64,
    /// The log's last sequence when the partner changed. Cleared once the new partner has confirmed that sequence.
    resend_until: Option<u64>,
}

struct Replicator {
    backlog: SharedBacklog,
    /// The logs that agents deliver to this node, including fully replicated ones.
    open: HashMap<LogKey, Weak<LogFile>>,
    /// The partner to which [`Progress::copied`](crate::file::Progress::copied) refers.
    current_partner: Option<NodeId>,
    hub: Hub,
    changed_logs: Arc<ChangedLogs>,
    logs: HashMap<LogKey, OutgoingLog>,
    /// The round-robin queue of logs with entries to send.
    send_queue: VecDeque<LogKey>,
    /// Bytes without an answer.
    in_flight_bytes: usize,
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
    is_send_buffer_full: bool,
}

/// Why a stream ended.
enum StreamEnd {
    Broken,
    /// Another member is the partner now.
    Moved,
}

impl Replicator {
    /// Keeps a replication stream open to the current partner. Each iteration selects the partner and runs one stream.
    async fn run(mut self) {
        loop {
            self.refused.retain(|_, at| at.elapsed() < REFUSAL_BACKOFF);
            let partner = self.partner();
            if partner != self.current_partner {
                self.current_partner = partner;
                self.reset_for_new_partner();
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
                self.changed_logs.agents_wait.store(true, Ordering::Release);
            }
            let (requests, body) = mpsc::channel(WINDOW);
            let opened =
                timeout(self.hub.extend_timeout(CONNECT_TIMEOUT), self.hub.upstream().copy_logs(partner, body)).await;
            match opened {
                Ok(Ok(answers)) => {
                    let stream_end = self.serve(partner, requests, answers).await;
                    if matches!(stream_end, StreamEnd::Moved) {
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
            self.enqueue_changed();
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

    /// Handles a partner's refusal to store copies. A first refusal returns `Moved`, so the next member is tried at
    /// once. A repeated refusal means that no healthy member accepts copies. It returns `Broken`, so agents wait for a
    /// while, because retention usually frees space within seconds.
    fn note_refusal(&mut self, partner: NodeId, reason: &str) -> StreamEnd {
        let previous = self.refused.insert(partner, Instant::now());
        if previous.is_some_and(|at| at.elapsed() < REFUSAL_BACKOFF) {
            return StreamEnd::Broken;
        }
        tracing::warn!(partner, why = reason, "the partner node rejects log replicas");
        StreamEnd::Moved
    }

    /// Forgets what the previous partner has confirmed, because its disk may be gone.
    fn reset_for_new_partner(&mut self) {
        for file in self.open.values().filter_map(Weak::upgrade) {
            file.set_copied(0);
            if let Some(follower) = file.follower() {
                follower.touch();
            }
        }
        self.enqueue_changed();
        for log in self.logs.values_mut() {
            log.resend_until = Some(log.file.progress().tally.last_sequence);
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
        let agents_wait = self.changed_logs.agents_wait.load(Ordering::Acquire);
        let is_behind = |log: &&OutgoingLog| !agents_wait || log.resend_until.is_some() || log.is_late();
        let logs =
            if self.current_partner.is_some() { self.logs.values().filter(is_behind).count() } else { self.open.len() };

        let state = self.hub.ledger().state();
        self.too_long.retain(|key, _| state.job(key.job).is_some());
        let mut backlog = self.backlog.lock();
        backlog.logs = (logs + self.too_long.len()) as u64;
        if !self.too_long.is_empty() {
            backlog.gave_up_at = state.stamp();
        }
        // The count is invalid if the partner has been removed, because its copies are gone.
        if self.current_partner.is_none_or(|partner| state.is_member(partner)) {
            backlog.counted_at = state.stamp();
        }
    }

    fn record_handover_to_repair(&self) {
        let now = self.hub.ledger().state().stamp();
        self.backlog.lock().gave_up_at = now;
    }

    /// Stops all agents from waiting for second copies.
    fn release_all(&mut self) {
        self.changed_logs.agents_wait.store(false, Ordering::Release);
        self.enqueue_changed();
        for log in self.logs.values() {
            log.file.set_awaits_copy(false);
        }
        if self.current_partner.is_none() && !self.logs.is_empty() {
            self.record_handover_to_repair();
            self.logs.clear();
            self.send_queue.clear();
        }
    }

    /// Forgets the messages of the previous stream, and rewinds each log to its last confirmed entry.
    fn reset_stream(&mut self, partner: NodeId) {
        self.in_flight_bytes = 0;
        self.unanswered = 0;
        self.silent_since = None;
        self.is_send_buffer_full = false;
        self.window = if self.refused.contains_key(&partner) { 1 } else { WINDOW };
        self.send_queue.clear();
        for (key, log) in &mut self.logs {
            let progress = log.file.progress();
            log.rewind(progress.copied + 1);
            log.confirmed_bytes = progress.copied_bytes;
            log.in_flight.clear();
            log.is_queued = true;
            self.send_queue.push_back(*key);
        }
    }

    /// Replicates logs over one stream until it breaks or the partner changes.
    async fn serve(
        &mut self,
        partner: NodeId,
        requests: mpsc::Sender<CopyLogsRequest>,
        mut answers: CopyResponses,
    ) -> StreamEnd {
        self.reset_stream(partner);

        let mut late_check = interval(LATE_CHECK_INTERVAL);
        late_check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let changed_logs = self.changed_logs.clone();
        loop {
            self.enqueue_changed();
            while self.unanswered < self.window && self.in_flight_bytes < WINDOW_BYTES && !self.is_send_buffer_full {
                let Some(key) = self.send_queue.pop_front() else { break };
                let is_stream_open = self.send_some(key, &requests).await;
                if !is_stream_open {
                    return StreamEnd::Broken;
                }
            }

            tokio::select! {
                () = changed_logs.wake.notified() => {}
                permit = requests.reserve(), if self.is_send_buffer_full => {
                    if permit.is_err() {
                        return StreamEnd::Broken;
                    }
                    self.is_send_buffer_full = false;
                }
                answer = answers.next() => match answer {
                    Some(Ok(answer)) => {
                        self.silent_since = Some(Instant::now());
                        if !answer.refused.is_empty() {
                            return self.note_refusal(partner, &answer.refused);
                        }
                        self.broken_since = None;
                        self.window = WINDOW;
                        self.handle_response(&answer);
                    }
                    Some(Err(status)) => {
                        tracing::debug!(partner, %status, "the log replication stream failed");
                        return StreamEnd::Broken;
                    }
                    None => return StreamEnd::Broken,
                },
                _ = late_check.tick() => {
                    self.retry_too_long();
                    self.release_late();
                    self.update_lag_metric();
                    self.count_backlog();
                    if self.partner() != Some(partner) {
                        return StreamEnd::Moved;
                    }
                }
            }
        }
    }

    /// Moves the logs that have changed to the send queue.
    fn enqueue_changed(&mut self) {
        for file in std::mem::take(&mut *self.changed_logs.files.lock()) {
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
                file.set_awaits_copy(false);
                continue;
            }

            let log = self.logs.entry(key).or_insert_with(|| OutgoingLog {
                cursor: Cursor::default(),
                next: progress.copied + 1,
                pending: VecDeque::new(),
                must_replace_copy: false,
                is_queued: false,
                in_flight: VecDeque::new(),
                unconfirmed_samples: VecDeque::new(),
                confirmed_bytes: progress.copied_bytes,
                resend_until: None,
                file: file.clone(),
            });
            if !Arc::ptr_eq(&log.file, &file) {
                // The log was reopened, perhaps with fewer entries.
                log.file = file;
                log.rewind(progress.copied + 1);
            }

            log.sample_unconfirmed(progress.tally.last_sequence);
            log.enqueue(&mut self.send_queue);
        }
    }

    /// Sends the next part of a log. Returns false if the stream is broken.
    async fn send_some(&mut self, key: LogKey, requests: &mpsc::Sender<CopyLogsRequest>) -> bool {
        let Some(log) = self.logs.get_mut(&key) else { return true };
        log.is_queued = false;
        if log.pending.is_empty() {
            let Ok(batches) = log.cursor.read(&log.file, log.next).await else {
                // This node's copy is damaged. The log is queued again when it is reopened.
                self.forget(key);
                return true;
            };
            log.pending.extend(batches);
        }

        let has_more = !log.pending.is_empty();
        for _ in 0..MAX_MESSAGES_PER_TURN.min(self.window - self.unanswered) {
            let Some(batch) = log.pending.pop_front() else { break };
            let Some(batch) = log_entries::from_sequence(batch, log.next) else { continue };
            let last = log_entries::last_sequence(&batch);
            let bytes = batch.data.len();

            // The channel can be full although the window is open: when the partner reports missing entries, the log's
            // messages stop counting as unanswered, even those that are still queued.
            let permit = match requests.try_reserve() {
                Ok(permit) => permit,
                Err(TrySendError::Full(())) => {
                    log.pending.push_front(batch);
                    self.is_send_buffer_full = true;
                    break;
                }
                Err(TrySendError::Closed(())) => return false,
            };

            let anew = std::mem::take(&mut log.must_replace_copy);
            let job_id = key.job.to_string();
            let attempt = key.attempt;
            permit.send(CopyLogsRequest { job_id, attempt, batch: Some(batch), anew });
            if self.unanswered == 0 {
                self.silent_since = Some(Instant::now());
            }
            log.next = last + 1;
            log.in_flight.push_back((last, bytes));
            self.in_flight_bytes += bytes;
            self.unanswered += 1;
        }

        if has_more {
            log.enqueue(&mut self.send_queue);
        }
        true
    }

    /// Stops tracking a log, and frees its share of the window.
    fn forget(&mut self, key: LogKey) {
        if let Some(log) = self.logs.remove(&key) {
            self.unanswered -= log.in_flight.len();
            self.in_flight_bytes -= log.in_flight.iter().map(|(_, bytes)| bytes).sum::<usize>();
        }
    }

    /// Handles the partner's report of how far its copy of a log is written. Marks the log as replicated if both copies
    /// match, and otherwise decides from which entry to continue.
    fn handle_response(&mut self, answer: &CopyLogsResponse) {
        let Some(key) = key(&answer.job_id, answer.attempt) else { return };
        let Some(log) = self.logs.get_mut(&key) else { return };
        if answer.too_long {
            self.too_long.insert(key, Instant::now());
        }
        if answer.own {
            // The partner wants no more of this log: the log is too long for its disk, or the agent now delivers the
            // log to the partner directly.
            log.file.set_awaits_copy(false);
            return self.forget(key);
        }

        // Remove the answered messages from the window. If the partner `lacks` earlier entries, it ignores all messages
        // in flight, so remove them all.
        let partner_sequence = answer.last_sequence;
        while let Some((_, bytes)) = log.in_flight.pop_front_if(|(last, _)| *last <= partner_sequence || answer.lacks) {
            self.in_flight_bytes -= bytes;
            self.unanswered -= 1;
            log.confirmed_bytes += bytes as u64;
        }
        while log.unconfirmed_samples.pop_front_if(|(_, sequence)| *sequence <= partner_sequence).is_some() {}
        log.resend_until.take_if(|sequence| *sequence <= partner_sequence);

        let local_tally = log.file.progress().tally;
        let copies_match = partner_sequence == local_tally.last_sequence && answer.checksum == local_tally.checksum;
        if copies_match {
            log.file.set_copied(partner_sequence);
            if log.in_flight.is_empty() {
                // The log is queued again when it grows.
                log.file.set_awaits_copy(self.changed_logs.agents_wait.load(Ordering::Acquire));
                self.logs.remove(&key);
            }
            return;
        }

        // The copies differ, so decide where to resume.
        let local_sequence = local_tally.last_sequence;
        if log.unconfirmed_samples.is_empty() {
            log.unconfirmed_samples.push_back((Instant::now(), local_sequence));
        }
        let has_ended = || {
            let state = self.hub.ledger().state();
            state.attempt(key.job, key.attempt).is_none_or(|attempt| attempt.end.is_some())
        };
        if partner_sequence > local_sequence && !has_ended() {
            // This node lost unsynced entries in a power failure. Compare again once the agent has resent them.
            log.rewind(local_sequence + 1);
        } else if partner_sequence >= local_sequence {
            // The copies have diverged: after a power failure, an agent reuses sequences for different entries.
            log.rewind(1);
            log.must_replace_copy = true;
        } else if answer.lacks || partner_sequence >= log.next {
            // The partner is behind or ahead of what was sent, so continue after its last entry.
            if answer.lacks {
                log.file.set_copied(partner_sequence);
            }
            log.rewind(partner_sequence + 1);
        }

        if log.next <= local_sequence {
            log.enqueue(&mut self.send_queue);
        }
    }

    fn update_lag_metric(&self) {
        let lag = |log: &OutgoingLog| log.file.progress().tally.bytes.saturating_sub(log.confirmed_bytes);
        let bytes: u64 = self.logs.values().map(lag).sum();
        instruments().log_copy_lag.set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }

    /// Stops agents from waiting for logs that have been unconfirmed for too long.
    fn release_late(&mut self) {
        let late: Vec<LogKey> = self.logs.iter().filter(|(_, log)| log.is_late()).map(|(key, _)| *key).collect();
        for key in late {
            let Some(log) = self.logs.get(&key) else { continue };
            log.file.set_awaits_copy(false);
            if Arc::strong_count(&log.file) == 1 {
                // No other task has the file open, so the log is complete here. The partner's repair fetches the rest.
                self.forget(key);
                self.record_handover_to_repair();
            }
        }

        // While the partner does not answer at all, agents do not wait for the second copies of new logs.
        let hangs = self.unanswered > 0 && self.silent_since.is_some_and(|since| since.elapsed() > CONFIRM_TIMEOUT);
        self.changed_logs.agents_wait.store(!hangs, Ordering::Release);
    }
}

impl OutgoingLog {
    /// Adds this log to the send queue, unless it is already there.
    fn enqueue(&mut self, queue: &mut VecDeque<LogKey>) {
        if !self.is_queued {
            self.is_queued = true;
            queue.push_back(self.file.key());
        }
    }

    /// Records when the log reached `last_sequence`. Takes at most one sample a second.
    fn sample_unconfirmed(&mut self, last_sequence: u64) {
        let newest = self.unconfirmed_samples.back();
        if newest.is_none_or(|(at, sequence)| *sequence < last_sequence && at.elapsed() > Duration::from_secs(1)) {
            self.unconfirmed_samples.push_back((Instant::now(), last_sequence));
        }
    }

    fn is_late(&self) -> bool {
        self.unconfirmed_samples.front().is_some_and(|(at, _)| at.elapsed() > CONFIRM_TIMEOUT)
    }

    fn rewind(&mut self, next: u64) {
        self.cursor = Cursor::default();
        self.next = next;
        self.pending.clear();
    }
}
