//! Handles the agent's messages, one function per kind.

use std::time::Duration;

use hodei_api_types::{convert::from_proto, log_entries};
use hodei_logs::{frame::FLAG_LATE, hub::Open};
use hodei_proto::v1::{self, worker_message::Kind};
use hodei_state::{State, ids::AttemptRef};
use tokio::time::{Instant, timeout};

use super::{Attempt, CommittedState, ReportedPhase, Session, SessionEnd};
use crate::{
    gateway::{
        attempt::{PLACE_DELAY, Proposal, span},
        relay::WorkerOrder,
    },
    instruments::instruments,
};

/// How long a batch may wait for the disk. After that it is dropped here; the agent keeps it and sends it again.
const APPEND_TIMEOUT: Duration = Duration::from_secs(1);
/// The time between two proposals of results while further attempts wait in the agent, unless half of its attempts have ended.
/// It must not run out of attempts meanwhile.
const RESULT_BATCH_INTERVAL: Duration = Duration::from_millis(40);
/// The agent is asked for missing entries at most this often.
const MIN_RESEND_REQUEST_INTERVAL: Duration = Duration::from_millis(200);

impl Session {
    pub(super) async fn take(&mut self, kind: Kind) -> Result<(), SessionEnd> {
        match kind {
            Kind::Heartbeat(heartbeat) => self.heartbeat(heartbeat).await,
            Kind::LogBatch(batch) => self.log_batch(batch).await,
            Kind::LogResume(resume) => self.log_resume(&resume).await,
            Kind::JobStarted(started) => self.started(started.attempt.as_ref()).await,
            Kind::JobDeclined(declined) => {
                let now = Instant::now();
                self.reported(declined.attempt.as_ref(), |attempt| {
                    attempt.said = ReportedPhase::Nothing;
                    attempt.decline_reason = declined.reason;
                    (attempt.lacks, attempt.no_room) = (declined.lacks, declined.no_room);
                    attempt.declined.want(now);
                })
                .await
            }
            Kind::ProcessEnded(ended) => {
                self.reported(ended.attempt.as_ref(), |attempt| attempt.process_ended.want(Instant::now())).await
            }
            Kind::JobResult(result) => {
                let id = result.attempt.clone();
                let at = self.next_results();
                self.reported(id.as_ref(), |attempt| attempt.reported(result, at)).await
            }
            // Usage comes with heartbeats, and a stream attaches only once.
            Kind::Stats(_) | Kind::Attach(_) => Ok(()),
        }
    }

    /// An agent repeats every start on a new stream, although its `Attach` has said the same.
    async fn started(&mut self, wire: Option<&v1::AttemptRef>) -> Result<(), SessionEnd> {
        let known = from_proto::attempt(wire).ok().and_then(|id| self.attempts.get(&id));
        if known.is_some_and(|attempt| attempt.said == ReportedPhase::Running) {
            return Ok(());
        }
        self.reported(wire, |attempt| attempt.said = ReportedPhase::Running).await
    }

    /// When to propose a result that has just come: at once, unless further attempts wait in the agent. Then it has time,
    /// and the results of many short jobs share few log entries.
    fn next_results(&mut self) -> Instant {
        let now = Instant::now();
        let slots = |state: &State| state.worker(self.on.worker).map(|it| (it.used.slots, it.capacity.slots));
        let Some((used, capacity)) = self.gateway.handle.inspect(slots) else { return now };
        if self.results_at <= now {
            let busy = used > capacity;
            self.results_at = now.max(self.results_at + if busy { RESULT_BATCH_INTERVAL } else { Duration::ZERO });
        }
        let waits = |id: &AttemptRef| self.attempts.get(id).is_some_and(|one| matches!(one.result, Proposal::Due(_)));
        let waiting: Vec<_> = self.timers.attempts().filter(waits).collect();
        if 2 * (waiting.len() + 1) >= used as usize {
            for id in waiting {
                if let Some(attempt) = self.attempts.get_mut(&id) {
                    attempt.result.want(now);
                    self.touched.push(id);
                }
            }
            self.results_at = now;
        }
        self.results_at
    }

    /// Notes what the agent says of an attempt and does what follows from it.
    async fn reported(
        &mut self,
        id: Option<&v1::AttemptRef>,
        note: impl FnOnce(&mut Attempt),
    ) -> Result<(), SessionEnd> {
        let Some(id) = self.known(id) else { return Ok(()) };
        let now = Instant::now();
        note(self.attempts.entry(id).or_insert_with(|| Box::new(Attempt::new(id, now))));
        self.jobs.add(id.job);
        let state = self.gateway.handle.view().state;
        self.pump(&state, id, now).await
    }

    fn known(&self, id: Option<&v1::AttemptRef>) -> Option<AttemptRef> {
        from_proto::attempt(id).inspect_err(|bad| tracing::warn!(%bad, "the agent's message has no attempt")).ok()
    }

    async fn heartbeat(&mut self, heartbeat: v1::WorkerHeartbeat) -> Result<(), SessionEnd> {
        if heartbeat.session_id != self.on.session.to_string() {
            return Ok(());
        }
        self.gateway.warnings.heard_agent(self.on.worker, heartbeat.certificate_age_s, &heartbeat.lacks);
        let changed = self.reported.0 != heartbeat.attempts || self.reported.1 != heartbeat.packed_attempts;
        if changed {
            self.reported = (heartbeat.attempts.clone(), heartbeat.packed_attempts.clone());
        }
        let urgent = std::mem::take(&mut self.asked) || changed || !heartbeat.checked.is_empty();
        let has_attempts = !heartbeat.attempts.is_empty() || !heartbeat.packed_attempts.is_empty();
        self.enlisted.heartbeat(heartbeat, urgent).await;
        self.check_health()?;
        self.dismiss(has_attempts).await?;
        self.make_room().await?;
        self.spread().await?;
        self.introduce().await?;
        self.reconcile_in_turn().await
    }

    pub(super) async fn order(&mut self, order: WorkerOrder) -> Result<(), SessionEnd> {
        match order {
            WorkerOrder::AskHeartbeat => {
                self.asked = true;
                self.send(v1::node_message::Kind::KeepAlive(v1::KeepAlive {})).await
            }
            WorkerOrder::Grants(session, grants) if session == self.on.session => {
                self.send(v1::node_message::Kind::LeaseExtended(grants)).await
            }
            WorkerOrder::OpenTerminal(order) => self.send(v1::node_message::Kind::OpenTerminal(*order)).await,
            WorkerOrder::CheckStarts(checks) => self.check_starts(checks).await,
            WorkerOrder::ListUndeliveredLogs(reply) => {
                let undelivered = self.attempts.values().filter(|attempt| attempt.has_undelivered_log());
                let _ = reply.send(undelivered.map(|attempt| attempt.id).collect());
                Ok(())
            }
            WorkerOrder::Grants(..) => Ok(()),
        }
    }

    async fn log_batch(&mut self, batch: v1::LogBatch) -> Result<(), SessionEnd> {
        let Some(id) = self.known(batch.attempt.as_ref()) else { return Ok(()) };
        // An attempt that is not here was acknowledged to its end. The agent repeated this batch before it read that.
        let Some(mut attempt) = self.attempts.remove(&id) else { return Ok(()) };
        let result = match log_entries::check(&batch) {
            Ok(()) => self.append(&mut attempt, batch, false).await,
            Err(error) => {
                tracing::warn!(parent: &span(id), %error, "dropped a batch");
                instruments().dropped_messages.inc();
                Ok(())
            }
        };
        self.attempts.insert(id, attempt);
        self.touched.push(id);
        result
    }

    /// `stands_for_missing`: the batch is a gap record that this gateway made in place of entries that the agent no
    /// longer has. Any other batch is only appended if no entry before it is missing. That holds for a gap record of the
    /// agent too: it stands for lines that never got a sequence, and has a sequence of its own like any line.
    async fn append(
        &mut self,
        attempt: &mut Attempt,
        batch: v1::LogBatch,
        stands_for_missing: bool,
    ) -> Result<(), SessionEnd> {
        let now = Instant::now();
        let last = log_entries::last_sequence(&batch);
        attempt.known_last = attempt.known_last.max(last);
        self.open_again(attempt, Open::OrCreate, now).await?;
        let Some(file) = attempt.file.clone().filter(|file| !file.progress().failed) else { return Ok(()) };
        if last < attempt.next {
            return Ok(());
        }
        let stands = stands_for_missing && !log_entries::leaves_hole(&batch, attempt.next);
        if batch.first_sequence > attempt.next && !stands {
            return self.ask_again(attempt, now).await;
        }
        let truth = self.gateway.handle.inspect(|state| CommittedState::of(state, self.on, attempt.id));
        let flags = if truth == CommittedState::Freed { FLAG_LATE } else { 0 };
        if let Ok(Ok(())) =
            timeout(self.gateway.hub.patience(APPEND_TIMEOUT), self.gateway.hub.append(&file, batch, flags)).await
        {
            attempt.next = last + 1;
            attempt.log_activity = now;
            attempt.place.want(now + PLACE_DELAY);
        } else {
            instruments().dropped_messages.inc();
        }
        Ok(())
    }

    /// Asks the agent for the entries that are missing before the batch that has just come.
    async fn ask_again(&mut self, attempt: &mut Attempt, now: Instant) -> Result<(), SessionEnd> {
        if now < attempt.log_activity + MIN_RESEND_REQUEST_INTERVAL {
            return Ok(());
        }
        self.request_entries(attempt, now).await
    }

    /// The agent no longer has the entries that it was asked for. A gap record takes their place.
    async fn log_resume(&mut self, resume: &v1::LogResume) -> Result<(), SessionEnd> {
        let Some(id) = self.known(resume.attempt.as_ref()) else { return Ok(()) };
        let Some(mut attempt) = self.attempts.remove(&id) else { return Ok(()) };
        self.open_again(&mut attempt, Open::OrCreate, Instant::now()).await?;
        let result = if resume.first_available > attempt.next {
            tracing::warn!(parent: &span(id), from = attempt.next, to = resume.first_available, "a part of a log is lost");
            let now_ms = i64::try_from(self.gateway.handle.view().state.stamp().0).unwrap_or(i64::MAX);
            let gap = log_entries::gap(attempt.next, resume.first_available, now_ms);
            self.append(&mut attempt, gap, true).await
        } else {
            Ok(())
        };
        self.attempts.insert(id, attempt);
        self.touched.push(id);
        result
    }
}
