//! Collects the commands of many callers into few log entries, on the leader.
//!
//! [`Handle::propose`](super::Handle::propose) puts a [`Proposal`] into a bounded queue. The [`Coalescer`] takes all
//! waiting proposals, up to [`MAX_ENTRY_COMMANDS`] and [`MAX_ENTRY_BYTES`], stamps them, and proposes them as one
//! entry. The entry is valid only in the term whose clock gave the stamp. Entries are pipelined, but only a few are in
//! flight at a time, so that they fill up when the cluster is busy. When an entry is applied, each caller gets its own
//! outcome.
//!
//! Exactly one of two things happens to a proposal ([`Claim`]). Either the coalescer takes it, and from then on it may
//! be appended. Or its caller gives up first, and it is never appended. This decides between "not done" and "unknown".

use std::{
    collections::VecDeque,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
};

use bytes::Bytes;
use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use hodei_state::outcome::Outcome;
use openraft::{alias::WriteResponderOf, errors::ClientWriteError, impls::ProgressResponder, raft::ClientWriteResult};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch},
    time::Instant,
};

use super::{leadership::TermClock, quorum::Quorum, space::DiskSpace, upcoming::UpcomingEntry};
use crate::{
    codec,
    error::NotDone,
    machine::{Raft, Replica},
    metrics,
    os::Clock,
    types::{Batch, Position, TypeConfig},
};

/// Maximum number of commands in one entry.
pub(crate) const MAX_ENTRY_COMMANDS: usize = 1024;
/// Maximum total size of the commands in one entry. A single command may be larger, up to [`MAX_COMMAND`].
pub(crate) const MAX_ENTRY_BYTES: usize = 1 << 20;
/// Maximum size of one encoded command. A job's spec has at most 1 MiB; the rest is for the fields around it.
pub const MAX_COMMAND: usize = 2 << 20;
/// Maximum number of entries that are proposed but not yet applied. Measured from 1 to 16 on a busy machine: with
/// fewer, the disk idles; with more, the entries stay small.
const MAX_IN_FLIGHT: usize = 4;
/// Maximum number of proposals waiting in the queue.
const QUEUE_CAPACITY: usize = 16 * 1024;
/// Maximum total size of the queued and in-flight commands.
const MAX_QUEUED_BYTES: usize = 64 << 20;

/// The result of a proposal.
#[derive(Debug)]
pub(crate) enum Answer {
    Applied(Position, Vec<Outcome>),
    NotDone(NotDone),
    Unknown(String),
}

const WAITING: u8 = 0;
const TAKEN: u8 = 1;
const ABANDONED: u8 = 2;

/// Decides, once, whether the coalescer takes a proposal or its caller abandons it.
#[derive(Clone, Default)]
pub(crate) struct Claim(Arc<AtomicU8>);

impl Claim {
    fn settle(&self, to: u8) -> bool {
        self.0.compare_exchange(WAITING, to, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    /// Claims the proposal just before it may be appended. Returns false if its caller has already given up.
    pub(crate) fn take(&self) -> bool {
        self.settle(TAKEN)
    }

    /// Waits for the proposal's answer. Gives up at `deadline`, or when `leadership_changed` resolves.
    pub(crate) async fn wait_for_answer(
        &self,
        receiver: oneshot::Receiver<Answer>,
        leadership_changed: impl Future<Output = ()>,
        deadline: Instant,
        errors: WaitErrors,
    ) -> Answer {
        let (not_done, unknown) = tokio::select! {
            biased;
            answer = receiver => match answer {
                Ok(answer) => return answer,
                // A proposal whose deadline has passed is dropped without an answer.
                Err(_) if deadline <= Instant::now() => errors.timed_out,
                Err(_) => errors.dropped,
            },
            () = leadership_changed => errors.leadership_changed,
            () = tokio::time::sleep_until(deadline) => errors.timed_out,
        };

        // There is no answer. If we abandon the proposal before it is claimed, it will never be appended.
        if self.settle(ABANDONED) || hodei_state::armed!("bug::unknown-said-to-be-not-done") {
            Answer::NotDone(not_done)
        } else {
            Answer::Unknown(unknown.to_owned())
        }
    }
}

/// The errors to report if the wait for an answer fails. In each pair, the first value applies if the proposal was
/// never claimed. Otherwise the outcome is unknown, and the second value is the reason.
pub(crate) struct WaitErrors {
    /// The task that should have answered is gone.
    pub(crate) dropped: (NotDone, &'static str),
    /// The leader has changed.
    pub(crate) leadership_changed: (NotDone, &'static str),
    /// The deadline has passed.
    pub(crate) timed_out: (NotDone, &'static str),
}

/// Commands that go into one entry together.
pub(crate) struct Proposal {
    commands: Vec<Bytes>,
    bytes: usize,
    /// If set, the proposal may only be appended in this term. Only the leader's background tasks set it.
    term: Option<u64>,
    deadline: Instant,
    claim: Claim,
    answer: oneshot::Sender<Answer>,
    _permit: OwnedSemaphorePermit,
}

/// Queues proposals for the [`Coalescer`], and waits for their outcomes.
#[derive(Clone)]
pub(crate) struct Proposer {
    queue: mpsc::Sender<Proposal>,
    capacity: Arc<Semaphore>,
}

impl Proposer {
    /// Submits commands to the local coalescer and waits for their outcomes. Gives up at `deadline`, or when
    /// `leadership_changed` resolves.
    pub(crate) async fn submit(
        &self,
        commands: Vec<Bytes>,
        term: Option<u64>,
        deadline: Instant,
        leadership_changed: impl Future<Output = ()>,
    ) -> Answer {
        let bytes: usize = commands.iter().map(Bytes::len).sum();
        let (answer, receiver) = oneshot::channel();
        let claim = Claim::default();

        let enqueue = async {
            let permits = u32::try_from(bytes).unwrap_or(u32::MAX).min(MAX_QUEUED_BYTES as u32);
            let permit = self.capacity.clone().acquire_many_owned(permits).await.map_err(|_| NotDone::Stopped)?;
            let proposal = Proposal { commands, bytes, term, deadline, claim: claim.clone(), answer, _permit: permit };
            self.queue.send(proposal).await.map_err(|_| NotDone::Stopped)
        };
        match tokio::time::timeout_at(deadline, enqueue).await {
            Ok(Ok(())) => {}
            Ok(Err(stopped)) => return Answer::NotDone(stopped),
            Err(_) => return Answer::NotDone(NotDone::Overloaded),
        }

        let waiting = NotDone::NoQuorum("earlier commands are still waiting".to_owned());
        let errors = WaitErrors {
            dropped: (NotDone::Stopped, "the node stopped before the command was applied"),
            leadership_changed: (NotDone::NoLeader, "leadership ended before the command was applied"),
            timed_out: (waiting, "not confirmed by a majority within the deadline"),
        };
        claim.wait_for_answer(receiver, leadership_changed, deadline, errors).await
    }
}

/// Combines queued proposals into log entries. Each node runs one such task; it has work only while the node leads.
pub(crate) struct Coalescer {
    raft: Raft,
    replica: Arc<Replica>,
    term_clock: watch::Receiver<Option<TermClock>>,
    quorum: Quorum,
    clock: Arc<dyn Clock>,
    upcoming: watch::Sender<Option<UpcomingEntry>>,
    space: Arc<DiskSpace>,
    incoming: mpsc::Receiver<Proposal>,
    queue: VecDeque<Proposal>,
    in_flight: FuturesUnordered<BoxFuture<'static, ()>>,
}

pub(crate) fn coalescer(
    raft: Raft,
    replica: Arc<Replica>,
    term_clock: watch::Receiver<Option<TermClock>>,
    quorum: Quorum,
    clock: Arc<dyn Clock>,
    upcoming: watch::Sender<Option<UpcomingEntry>>,
    space: Arc<DiskSpace>,
) -> (Proposer, Coalescer) {
    let (queue, incoming) = mpsc::channel(QUEUE_CAPACITY);
    let proposer = Proposer { queue, capacity: Arc::new(Semaphore::new(MAX_QUEUED_BYTES)) };
    let in_flight = FuturesUnordered::new();
    let queue = VecDeque::new();
    (proposer, Coalescer { raft, replica, term_clock, quorum, clock, upcoming, space, incoming, queue, in_flight })
}

impl Coalescer {
    /// Runs until every [`Proposer`] is gone or the task is aborted.
    pub(crate) async fn run(mut self) {
        let mut received = Vec::with_capacity(MAX_ENTRY_COMMANDS);
        loop {
            while self.in_flight.len() < MAX_IN_FLIGHT && !self.queue.is_empty() {
                self.propose_entry().await;
            }

            tokio::select! {
                Some(()) = self.in_flight.next(), if !self.in_flight.is_empty() => {}
                count = self.incoming.recv_many(&mut received, MAX_ENTRY_COMMANDS), if self.queue.is_empty() => {
                    if count == 0 {
                        return;
                    }
                    self.queue.extend(received.drain(..));
                }
            }
        }
    }

    /// Proposes one entry with as much of the queue as fits.
    async fn propose_entry(&mut self) {
        // Reject the whole queue if this node cannot commit now.
        let term_clock = *self.term_clock.borrow();
        let rejection = match &term_clock {
            None => Some(NotDone::NoLeader),
            Some(_) if self.replica.payloads.is_full() => Some(NotDone::Overloaded),
            Some(_) => self.quorum.no_quorum_reason().map(NotDone::NoQuorum),
        };
        if let Some(rejection) = rejection {
            for proposal in self.queue.drain(..) {
                reject(proposal, &rejection);
            }
            return;
        }
        let Some(term_clock) = term_clock else { return };

        let at = term_clock.now(&*self.clock, self.replica.stepped_ms());
        let mut batch = Vec::new();
        self.gather(&mut batch, term_clock.term);
        if batch.is_empty() {
            return;
        }

        // If more proposals arrive while the entry waits for the scheduler, add them to the same entry.
        let mut data = Batch { at, commands: encode(&batch) };
        let has_more_proposals = self.wait_for_scheduler(&batch, &data).await;
        if has_more_proposals {
            self.gather(&mut batch, term_clock.term);
            data.commands = encode(&batch);
        }
        self.write(batch, data, term_clock.term).await;
    }

    /// On an idle cluster, holds submissions back briefly, so that the scheduler can assign the jobs in the same log
    /// entry. Returns whether more proposals have arrived meanwhile.
    async fn wait_for_scheduler(&mut self, batch: &[Proposal], data: &Batch) -> bool {
        let is_idle = self.in_flight.is_empty() && self.queue.is_empty();
        let is_from_leader_loop = batch.iter().any(|proposal| proposal.term.is_some());
        if !is_idle || is_from_leader_loop || self.upcoming.receiver_count() == 0 {
            return false;
        }
        let Some(upcoming) = UpcomingEntry::on_idle_cluster(&self.replica, data) else { return false };
        self.upcoming.send_replace(Some(upcoming.clone()));

        // Wait until a background task of the leader proposes, the scheduler has nothing to add, or the time is up.
        let mut released = std::pin::pin!(upcoming.released());
        loop {
            tokio::select! {
                biased;
                () = &mut released => break,
                Some(proposal) = self.incoming.recv() => {
                    let is_from_leader_loop = proposal.term.is_some();
                    self.queue.push_back(proposal);
                    if is_from_leader_loop {
                        break;
                    }
                }
            }
        }

        self.upcoming.send_replace(None);
        !self.queue.is_empty() || !self.incoming.is_empty()
    }

    /// Moves proposals from the queue to `batch`, in order, as long as all of them fit into one log entry.
    fn gather(&mut self, batch: &mut Vec<Proposal>, term: u64) {
        let mut count: usize = batch.iter().map(|proposal| proposal.commands.len()).sum();
        let mut bytes: usize = batch.iter().map(|proposal| proposal.bytes).sum();
        let index = self.replica.applied().borrow().map_or(0, |id| id.index()) + self.in_flight.len() as u64 + 1;

        loop {
            let Some(proposal) = self.queue.pop_front().or_else(|| self.incoming.try_recv().ok()) else { break };
            let fits = batch.is_empty()
                || (count + proposal.commands.len() <= MAX_ENTRY_COMMANDS && bytes + proposal.bytes <= MAX_ENTRY_BYTES);
            if !fits {
                self.queue.push_front(proposal);
                break;
            }
            if !self.space.admit_commands(index, &proposal.commands) {
                reject(proposal, &NotDone::Overloaded);
                continue;
            }

            if proposal.term.is_some_and(|wanted| wanted != term) {
                reject(proposal, &NotDone::NoLeader);
                continue;
            }
            // Claiming fails if the caller has given up. The proposal is then dropped.
            let is_claimed = Instant::now() < proposal.deadline && proposal.claim.take();
            if !is_claimed {
                continue;
            }

            count += proposal.commands.len();
            bytes += proposal.bytes;
            batch.push(proposal);
        }
    }

    async fn write(&mut self, batch: Vec<Proposal>, data: Batch, term: u64) {
        let (responder, completion): (WriteResponderOf<TypeConfig>, _) = ProgressResponder::complete_only();
        hodei_state::failpoint!("propose::before-append");
        if self.raft.write(data).responder(responder).with_leader(term).await.is_err() {
            for proposal in batch {
                answer(proposal, Answer::NotDone(NotDone::Stopped));
            }
            return;
        }

        let started = Instant::now();
        self.in_flight.push(Box::pin(async move {
            let result = completion.await.ok();
            metrics::commit_latency().observe(started.elapsed().as_secs_f64());
            answer_batch(batch, result);
        }));
    }
}

fn encode(batch: &[Proposal]) -> Bytes {
    let bytes = batch.iter().map(|proposal| proposal.bytes).sum();
    let count = batch.iter().map(|proposal| proposal.commands.len()).sum();
    codec::encode_batch(batch.iter().flat_map(|proposal| &proposal.commands), bytes, count)
}

fn reject(proposal: Proposal, reason: &NotDone) {
    let reason = match proposal.term {
        Some(term) => NotDone::LeadershipOver { term },
        None => reason.clone(),
    };
    answer(proposal, Answer::NotDone(reason));
}

/// Gives each proposal of an entry its own outcomes.
fn answer_batch(batch: Vec<Proposal>, result: Option<ClientWriteResult<TypeConfig>>) {
    let response = match result {
        Some(Ok(response)) => response,
        Some(Err(ClientWriteError::ForwardToLeader(_))) => {
            // openraft rejected the entry before it was appended: this node no longer leads in that term.
            for proposal in batch {
                reject(proposal, &NotDone::NoLeader);
            }
            return;
        }
        Some(Err(error)) => return answer_unknown(batch, &error.to_string()),
        None => return answer_unknown(batch, "the node stopped before the command was applied"),
    };

    hodei_state::failpoint!("propose::before-answer");
    let position = Position::from(response.log_id);
    let mut outcomes = response.data.into_iter();
    for proposal in batch {
        let own: Vec<Outcome> = outcomes.by_ref().take(proposal.commands.len()).collect();
        assert_eq!(own.len(), proposal.commands.len(), "an entry has one outcome per command");
        answer(proposal, Answer::Applied(position, own));
    }
}

fn answer_unknown(batch: Vec<Proposal>, reason: &str) {
    for proposal in batch {
        answer(proposal, Answer::Unknown(reason.to_owned()));
    }
}

fn answer(proposal: Proposal, answer: Answer) {
    // Sending fails if the caller has already given up.
    let _ = proposal.answer.send(answer);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_proposal_that_was_dropped_at_its_deadline_does_not_say_that_the_node_stops() {
        let (queue, mut incoming) = mpsc::channel(1);
        let proposer = Proposer { queue, capacity: Arc::new(Semaphore::new(1)) };
        let deadline = Instant::now() + Duration::from_secs(1);
        let mut answer = std::pin::pin!(proposer.submit(Vec::new(), None, deadline, std::future::pending()));
        assert!(futures::poll!(&mut answer).is_pending());
        drop(incoming.recv().await);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(matches!(answer.await, Answer::NotDone(NotDone::NoQuorum(_))));
    }
}
