//! Commands from agents, mostly relayed by their gateways: sessions, streams, and the progress of attempts.

use std::collections::BTreeSet;

use super::{ending::RunDetails, never_started};
use crate::{
    apply::Result,
    command::{JobFinished, LogPartLocation, OpenSession, validate},
    format::{
        extensions::Extensions,
        invalid::{check, truncate},
    },
    model::{
        agent::STOP_EVICTS_LEVEL,
        dependencies::check_values,
        events::Event,
        flapping::{Flaps, Loss},
        ids::{AttemptRef, Caller, NodeId},
        job::{Attempt, Deadline, EndedBy, Eviction, JobState, LogEnd, LogPart, Reason},
        outcome::{Outcome, Refusal},
        registry::{Capacity, SessionRef, Worker, WorkerState},
    },
    state::State,
};

/// Maximum number of adopted, and of dead, attempts in one [`OpenSession`].
const MAX_REPORTED_ATTEMPTS: usize = 10_000;
/// Number of past sessions that a worker's row keeps.
const PAST_SESSIONS: usize = 16;
/// Maximum number of parts that one attempt's log is recorded in.
const MAX_PARTS: u32 = 10_000;
/// Maximum length of an agent's message about the end of an attempt, in bytes. Longer messages are cut, not refused,
/// because the end must be recorded.
const MAX_MESSAGE: usize = 512;

impl State {
    /// A new agent process takes over its worker. All older sessions are over and can never be opened again.
    ///
    /// - Attempts that the process has adopted now belong to its session and keep their fence. They include attempts
    ///   whose result the process found on disk.
    /// - Attempts that are reported dead may be retried at once: the agent has killed their remaining processes.
    /// - Attempts that [never started](never_started) are declined.
    pub(in crate::apply) fn open_session(&mut self, open: &OpenSession) -> Result {
        let SessionRef { worker: id, session } = open.on;
        validate::agent(&open.info)?;
        check(open.adopted.len() <= MAX_REPORTED_ATTEMPTS, "adopted", "at most 10,000")?;
        check(open.dead.len() <= MAX_REPORTED_ATTEMPTS, "dead", "at most 10,000")?;

        // Refuse a session that has ended. A repeated request for the current session changes nothing.
        let known = self.worker(id);
        if let Some(worker) = known {
            let is_closed = matches!(worker.state, WorkerState::Terminating | WorkerState::Terminated);
            let has_ended = worker.past_sessions.contains(&session) || (worker.session == session && is_closed);
            if has_ended {
                return Err(Refusal::StaleSession { session });
            }
            if worker.session == session {
                return Ok(self.session_opened(open.on));
            }
        }

        let declined = self.declined_by(open);

        // Replace the session. If the old one was lost, that counts towards setting the worker aside as unreliable.
        let lost_since = known.filter(|worker| self.is_session_lost(worker, open)).map(|worker| worker.opened_at);
        let mut worker = self.worker_for_new_session(known, open);
        let mut set_aside = None;
        if let Some(opened_at) = lost_since {
            set_aside = worker.record_loss(Loss::Session, opened_at, self.stamp(), self.set_aside_policy());
        }
        self.record_updatable(&open.adopted);
        self.put_worker(worker);
        self.record_delivery(id);
        self.keep_gpus_in_new_session(id);
        self.emit(&Event::WorkerRegistered { worker: id, session });
        self.emit_set_aside(id, set_aside);

        for adopted in &open.adopted {
            let attempt = self.known_attempt(*adopted).ok();
            let Some(attempt) = attempt.filter(|attempt| attempt.is_live() && attempt.worker == id) else {
                continue;
            };
            let attempt = Attempt { session, ..attempt.clone() };
            self.put_attempt(attempt);
        }
        for dead in &open.dead {
            self.end_dead_attempt(*dead, open.on);
        }
        for (attempt, by) in declined {
            // This is refused only if the end of another attempt has already ended this one.
            let _ = self.job_declined(attempt, by, never_started::REASON);
        }
        Ok(self.session_opened(open.on))
    }

    /// Whether the worker's current session counts as lost now that another one opens. It does not count if the session
    /// was closed, if its agent had announced its end, or if the session had live attempts and the new session adopts
    /// all of them.
    fn is_session_lost(&self, worker: &Worker, open: &OpenSession) -> bool {
        let closed = matches!(worker.state, WorkerState::Terminating | WorkerState::Terminated);
        let adopted: BTreeSet<_> = open.adopted.iter().collect();
        let own = self.live_attempts(worker.id).filter(|attempt| attempt.session == worker.session);
        let mut own = own.map(|attempt| adopted.contains(&attempt.id)).peekable();
        let handed_over = own.peek().is_some() && own.all(|adopted| adopted);
        !closed && !worker.is_shutting_down() && !handed_over
    }

    /// Ends an attempt that the new session reports dead. Ignored if the attempt now belongs to the new session,
    /// because it was also adopted, or if it belongs to another worker.
    fn end_dead_attempt(&mut self, dead: AttemptRef, by: SessionRef) {
        let attempt = self.known_attempt(dead).ok();
        let of_an_older_session =
            |attempt: &&Attempt| attempt.is_live() && attempt.worker == by.worker && attempt.session != by.session;
        let Some(attempt) = attempt.filter(of_an_older_session).cloned() else {
            return;
        };

        let reason = if attempt.overdue_at.is_some() {
            Reason::Timeout { deadline: Deadline::Backstop }
        } else {
            Reason::WorkerLost { message: "its agent died, and the next one ended what was left of it".to_string() }
        };
        self.end_attempt(attempt, EndedBy::Dead, reason, None);
    }

    /// The worker's row for its new session. The capacity that live attempts hold stays reserved.
    fn worker_for_new_session(&self, known: Option<&Worker>, open: &OpenSession) -> Worker {
        let info = open.info.clone();
        let mut past_sessions = known.map_or_else(Vec::new, |worker| worker.past_sessions.clone());
        // The state may not know the previous session that the agent names: its `OpenSession` may be lost or still on
        // its way. Record it as over, so that a late `OpenSession` does not replace this session.
        let replaced_session = known.map(|worker| worker.session);
        for session in replaced_session.into_iter().chain(open.previous) {
            if session != open.on.session && !past_sessions.contains(&session) {
                past_sessions.push(session);
            }
        }
        past_sessions.drain(..past_sessions.len().saturating_sub(PAST_SESSIONS));

        // An exclusive job occupies the worker's whole capacity, so a new capacity takes effect only after that job.
        let capacity = match known {
            Some(worker) if self.is_held_exclusively(worker.id) => worker.capacity,
            _ => info.capacity,
        };
        Worker {
            id: open.on.worker,
            state: WorkerState::Connecting,
            session: open.on.session,
            past_sessions,
            stream: 0,
            gateway: None,
            capacity,
            used: known.map_or_else(Capacity::default, |worker| worker.used),
            labels: info.labels,
            version: info.version,
            architecture: info.architecture,
            kernel: info.kernel,
            hostname: info.hostname,
            boot_id: info.boot_id,
            provider: info.provider,
            registered_at: known.map_or(self.stamp(), |worker| worker.registered_at),
            opened_at: self.stamp(),
            // A drain that the agent requested applied only to the process that was shutting down.
            drain: known.and_then(|worker| worker.drain).filter(|drain| !matches!(drain.by, Caller::Agent(_))),
            removed_at: known.and_then(|worker| worker.removed_at),
            success_rate: known.map_or(Worker::MAX_SUCCESS_RATE, |worker| worker.success_rate),
            flaps: known.map_or_else(Flaps::default, |worker| worker.flaps.clone()),
            set_aside: known.and_then(|worker| worker.set_aside),
            extensions: Extensions::default(),
        }
        .with(Worker::TEAM, &self.team_of_worker(open.on.worker))
        .with(Worker::PLANNED_DRAIN, &known.and_then(Worker::planned_drain))
        .with(Worker::DRAIN_REASON, &known.and_then(Worker::drain_reason))
        .with(Worker::REPAIR, &known.and_then(Worker::repair))
        .with(Worker::NEXT_CAPACITY, (capacity != info.capacity).then_some(&info.capacity))
    }

    fn session_opened(&self, on: SessionRef) -> Outcome {
        let owned = self.live_attempts(on.worker).filter(|attempt| attempt.session == on.session);
        Outcome::SessionOpened { owned: owned.map(|attempt| attempt.id).collect() }
    }

    /// The worker, if this is its current session.
    fn worker_of(&self, on: SessionRef) -> Result<&Worker> {
        let worker = self.worker(on.worker).ok_or(Refusal::UnknownWorker { worker: on.worker })?;
        if worker.session == on.session { Ok(worker) } else { Err(Refusal::StaleSession { session: on.session }) }
    }

    /// Records the gateway of the worker's stream. Only a newer stream replaces an older one.
    pub(in crate::apply) fn attach_worker(&mut self, on: SessionRef, stream: u64, gateway: NodeId) -> Result {
        let worker = self.worker_of(on)?;
        if matches!(worker.state, WorkerState::Terminating | WorkerState::Terminated) {
            return Err(Refusal::StaleSession { session: on.session });
        }
        if self.member(gateway).is_none_or(|member| member.removed_at.is_some()) {
            return Err(Refusal::UnknownNode { node: gateway });
        }
        if stream == worker.stream && worker.gateway == Some(gateway) {
            return Ok(Outcome::Unchanged);
        }
        if stream <= worker.stream && !crate::armed!("bug::older-stream-obeyed") {
            return Err(Refusal::StaleStream { stream });
        }

        let mut worker = worker.clone();
        worker.stream = stream;
        worker.gateway = Some(gateway);
        worker.state = self.attached_state(&worker);
        self.put_worker(worker);
        self.emit(&Event::WorkerAttached { worker: on.worker, node: gateway });
        Ok(Outcome::Done)
    }

    /// The state of a worker that has a stream.
    pub(in crate::apply) fn attached_state(&self, worker: &Worker) -> WorkerState {
        match self.live_attempts(worker.id).next() {
            _ if worker.drain.is_some() => WorkerState::Draining,
            None => WorkerState::Ready,
            Some(_) => WorkerState::Busy,
        }
    }

    /// Records that the worker's stream broke. Live attempts keep their capacity, and their leases continue to run. If
    /// this command overtakes the attach of the same stream, the attach is refused later because its stream number is
    /// not newer.
    pub(in crate::apply) fn detach_worker(&mut self, on: SessionRef, stream: u64) -> Result {
        let worker = self.worker_of(on)?;
        if stream < worker.stream {
            return Err(Refusal::StaleStream { stream });
        }
        if stream == worker.stream && worker.gateway.is_none() {
            return Ok(Outcome::Unchanged);
        }

        let was_attached = worker.gateway.is_some();
        let worker = Worker { stream, ..without_stream(worker.clone()) };
        self.put_worker(worker);
        if was_attached {
            self.emit(&Event::WorkerDetached { worker: on.worker });
        }
        Ok(Outcome::Done)
    }

    /// Ends the session permanently. Attempts that it still owns end as usual: by their results or when their leases
    /// expire.
    pub(in crate::apply) fn close_session(&mut self, on: SessionRef) -> Result {
        let worker = self.worker_of(on)?;
        if matches!(worker.state, WorkerState::Terminating | WorkerState::Terminated) {
            return Ok(Outcome::Unchanged);
        }

        let idle = self.live_attempts(on.worker).next().is_none();
        let state = if idle { WorkerState::Terminated } else { WorkerState::Terminating };
        let worker = Worker { state, gateway: None, ..worker.clone() };
        self.put_worker(worker);
        self.emit(&Event::WorkerClosed { worker: on.worker });
        Ok(Outcome::Done)
    }

    /// Records that the attempt's process runs. If the report is late or repeated, only the log location `part` is
    /// recorded.
    pub(in crate::apply) fn job_started(
        &mut self,
        id: AttemptRef,
        by: SessionRef,
        part: Option<LogPartLocation>,
    ) -> Result {
        let attempt = match self.owned_attempt(id, by, EndedBy::Result)? {
            Some(attempt) if attempt.started_at.is_none() => attempt.clone(),
            _ => return self.place_log_if_any(id, part),
        };

        let part = self.updated_part_if_any(id, part)?;
        self.record_attempt_start(attempt);
        self.put_part_if_any(part);
        Ok(Outcome::Done)
    }

    /// Records that an attempt's process runs, or ran.
    fn record_attempt_start(&mut self, attempt: Attempt) -> Attempt {
        let now = self.stamp();
        let price = self.price_on(attempt.id.job, attempt.worker);
        let attempt = Attempt { started_at: Some(now), ..attempt }.with(Attempt::PRICE, &price);
        self.put_attempt(attempt.clone());
        self.record_run(attempt.worker);

        if let Some(mut job) = self.job(attempt.id.job).cloned() {
            job.state = JobState::Running;
            job.started_at = job.started_at.or(Some(now));
            self.update_job(job);
        }

        let AttemptRef { job, attempt: number, .. } = attempt.id;
        self.emit(&Event::JobStarted { job, attempt: number, worker: attempt.worker });
        attempt
    }

    /// Ends an attempt that its agent has not started and never will, so that another worker runs the job. Below
    /// feature level 3, this uses up one of the job's infrastructure retries.
    pub(in crate::apply) fn job_declined(&mut self, id: AttemptRef, by: SessionRef, reason: &str) -> Result {
        let message = format!("declined: {}", truncate(reason, MAX_MESSAGE));
        self.end_unstarted_attempt(id, by, Reason::WorkerLost { message })
    }

    /// Ends an attempt that its agent has not started because the worker lacks something, such as disk space.
    pub(in crate::apply) fn job_rejected(&mut self, id: AttemptRef, by: SessionRef) -> Result {
        self.end_unstarted_attempt(
            id,
            by,
            Reason::Evicted { eviction: Eviction::WorkerShortage, exit_code: None, signal: None },
        )
    }

    /// Ends an attempt that its agent has not started because no slot became free in time, or a secret source failed.
    pub(in crate::apply) fn job_returned(
        &mut self,
        id: AttemptRef,
        by: SessionRef,
        source_error: Option<&str>,
    ) -> Result {
        let reason = match source_error {
            Some(error) => Reason::SecretUnavailable { message: truncate(error, MAX_MESSAGE) },
            None => Reason::Evicted { eviction: Eviction::NoCapacity, exit_code: None, signal: None },
        };
        self.end_unstarted_attempt(id, by, reason)
    }

    fn end_unstarted_attempt(&mut self, id: AttemptRef, by: SessionRef, reason: Reason) -> Result {
        let Some(attempt) = self.owned_attempt(id, by, EndedBy::Declined)? else {
            return Ok(Outcome::Unchanged);
        };
        if attempt.started_at.is_some() {
            return Err(Refusal::OutOfDate { reason: "the process was reported to run".to_string() });
        }

        let reason = match self.pending_eviction(attempt) {
            Some(eviction) => Reason::Evicted { eviction, exit_code: None, signal: None },
            None => reason,
        };
        self.end_attempt(attempt.clone(), EndedBy::Declined, reason, None);
        Ok(Outcome::Done)
    }

    /// Records the end of an attempt. Only the first report sets the result. From a repeated report, only `part` is
    /// recorded: the agent may have reconnected to another gateway, which then stores the rest of the attempt's log.
    ///
    /// If the process ended before the agent reported its start, the start is recorded now.
    pub(in crate::apply) fn job_result(
        &mut self,
        id: AttemptRef,
        by: SessionRef,
        reason: &Reason,
        log: LogEnd,
        part: Option<LogPartLocation>,
        details: RunDetails,
    ) -> Result {
        let Some(attempt) = self.owned_attempt(id, by, EndedBy::Result)? else {
            return self.place_log_if_any(id, part);
        };
        let mut attempt = attempt.clone();

        let is_cancelled = self.job(id.job).is_some_and(|job| job.cancel.is_some());
        let reason = match *reason {
            // The agent stopped the attempt because it is shutting down. An earlier eviction takes precedence.
            Reason::Evicted { eviction: Eviction::Drained, exit_code, signal }
                if self.feature_level() >= STOP_EVICTS_LEVEL =>
            {
                Reason::Evicted { eviction: attempt.own_eviction().unwrap_or(Eviction::Drained), exit_code, signal }
            }
            // Ignore the eviction that ended the gang's round, so that the loss of the worker is still recorded.
            Reason::WorkerLost { .. } if attempt.eviction == Some(Eviction::RoundEnded) => {
                let drain_eviction = self.pending_eviction(&Attempt { eviction: None, ..attempt.clone() });
                reason_to_record(reason, is_cancelled, drain_eviction)?
            }
            _ => reason_to_record(reason, is_cancelled, self.pending_eviction(&attempt))?,
        };

        let part = self.updated_part_if_any(id, part)?;
        self.put_part_if_any(part);
        if attempt.started_at.is_none() && reason.had_process() {
            attempt = self.record_attempt_start(attempt);
        }
        self.end_attempt_with(attempt, EndedBy::Result, reason, Some(log), details);
        Ok(Outcome::Done)
    }

    /// Like [`State::job_result`], for an attempt that also reports values, outputs or usage. Values and outputs
    /// become the job's if the attempt ends the job. Those of a gang member do so until the next round.
    pub(in crate::apply) fn job_finished(&mut self, finished: &JobFinished) -> Result {
        let JobFinished { attempt, by, reason, log, part, values, extensions } = finished;
        check_values(values)?;

        // If the job could not start for a reason specific to this worker, such as a missing program, record a decline
        // instead of a failure, so that another worker is tried.
        if extensions.has(JobFinished::UNFIT)
            && let Some(live) = self.owned_attempt(*attempt, *by, EndedBy::Result)?
            && matches!(reason, Reason::CouldNotStart { .. } | Reason::WorkerLost { .. })
            && (live.started_at.is_none() || reason.is_declined_by_process())
            && self.may_start_elsewhere(live)
        {
            let live = live.clone();
            let reason = reason_to_record(reason, false, None)?;
            let part = self.updated_part_if_any(*attempt, *part)?;
            self.put_part_if_any(part);
            self.end_attempt(live, EndedBy::Declined, reason, Some(*log));
            return Ok(Outcome::Done);
        }

        let usage = extensions.get(JobFinished::USAGE)?;
        let reported_outputs = extensions.get(JobFinished::OUTPUTS)?;
        let (reason, outputs) = self.verify_outputs(attempt.job, reason, reported_outputs);
        let is_first_report = self.attempt(attempt.job, attempt.attempt).is_some_and(Attempt::is_live);
        let reports_only_values = usage.is_none() && reported_outputs.is_none();
        let details = RunDetails {
            retry_cold: extensions.has(JobFinished::RETRY_COLD),
            ran_ms: extensions.get(JobFinished::RAN_MS)?,
        };
        let outcome = self.job_result(*attempt, *by, &reason, *log, *part, details)?;
        if !is_first_report {
            return Ok(outcome);
        }

        if let Some(usage) = usage {
            self.put_usage(attempt.job, attempt.attempt, usage);
        }

        let is_gang_member = self.gang_of(attempt.job).is_some();
        let is_kept = outputs.is_some_and(|digest| self.record_attempt_outputs(*attempt, digest));
        if is_gang_member || self.job(attempt.job).is_some_and(|job| job.state.is_terminal()) {
            // A report without usage and outputs was sent for its values, so they are stored even if they are empty.
            if reports_only_values || !values.is_empty() {
                self.put_values(attempt.job, values.clone());
            }
            if let Some(digest) = outputs {
                let member_succeeded = is_gang_member && (reason.is_success() || reason.is_unmatched_output());
                self.record_outputs(attempt.job, digest, member_succeeded);
            }
        } else if is_kept && let Some(digest) = outputs {
            self.claim_upload(&digest);
        }
        Ok(outcome)
    }

    /// Whether it is worth trying another worker after an attempt could not start. It is not if the job is cancelled,
    /// if no other worker or pool exists, or if the job runs in its own image, which is the same on every worker.
    fn may_start_elsewhere(&self, attempt: &Attempt) -> bool {
        self.job(attempt.id.job).is_some_and(|job| job.cancel.is_none())
            && self.provisioned_worker(attempt.worker).is_none_or(|provisioned| provisioned.image.is_none())
            && (self.workers.len() > 1 || self.pools.len() > 0)
    }

    /// Records that an attempt's processes have ended and only the upload of its outputs remains. Also records the
    /// start, if the agent has not reported it.
    pub(in crate::apply) fn process_ended(&mut self, id: AttemptRef, by: SessionRef) -> Result {
        let attempt =
            self.owned_attempt(id, by, EndedBy::Result)?.filter(|_| !self.has_process_ended(id.job, id.attempt));
        let Some(attempt) = attempt.cloned() else { return Ok(Outcome::Unchanged) };
        let attempt = if attempt.started_at.is_none() { self.record_attempt_start(attempt) } else { attempt };
        self.put_uploading(&attempt);
        Ok(Outcome::Done)
    }

    /// The eviction under which the worker may return the attempt without costing the job a retry: the attempt's own
    /// eviction, or a drain of the worker.
    fn pending_eviction(&self, attempt: &Attempt) -> Option<Eviction> {
        let drained = || self.worker(attempt.worker).is_some_and(|worker| worker.drain.is_some());
        attempt.eviction.or_else(|| drained().then_some(Eviction::Drained))
    }

    /// Looks up the attempt that an agent reports on. Returns the attempt if it is live and belongs to the session
    /// `by`. Returns `Ok(None)` if the report is a repetition: the attempt has already ended as `ends` says, on the
    /// same worker. Every other report is refused as stale.
    fn owned_attempt(&self, id: AttemptRef, by: SessionRef, ends: EndedBy) -> Result<Option<&Attempt>> {
        let attempt = self.known_attempt(id)?;
        match &attempt.end {
            Some(end) if end.by == ends && attempt.worker == by.worker => Ok(None),
            Some(_) if !crate::armed!("bug::ended-ends-again") => Err(Refusal::StaleFence { attempt: id }),
            None if (attempt.worker, attempt.session) != (by.worker, by.session)
                && !crate::armed!("bug::session-unchecked") =>
            {
                Err(Refusal::StaleSession { session: by.session })
            }
            _ => Ok(Some(attempt)),
        }
    }

    /// Records where another part of an attempt's log is. The attempt may have ended.
    pub(in crate::apply) fn place_log(&mut self, id: AttemptRef, part: LogPartLocation) -> Result {
        self.known_attempt(id)?;
        match self.updated_part(id, part)? {
            None => Ok(Outcome::Unchanged),
            placed => {
                self.put_part_if_any(placed);
                Ok(Outcome::Done)
            }
        }
    }

    /// Records which node stores a part of an attempt's log, if the report names one. Used for repeated reports.
    fn place_log_if_any(&mut self, id: AttemptRef, part: Option<LogPartLocation>) -> Result {
        part.map_or(Ok(Outcome::Unchanged), |part| self.place_log(id, part))
    }

    fn put_part_if_any(&mut self, part: Option<LogPart>) {
        if let Some(part) = part {
            self.put_log_part(part);
        }
    }

    fn updated_part_if_any(&self, id: AttemptRef, place: Option<LogPartLocation>) -> Result<Option<LogPart>> {
        place.map_or(Ok(None), |place| self.updated_part(id, place))
    }

    /// Returns the [`LogPart`] row to write, given that the node `place.holder` stores a part of an attempt's log.
    /// Returns `None` if that is already recorded.
    ///
    /// The last node in `holders` is assumed to have the most complete copy, so the node normally goes last. It goes
    /// first if the worker has since moved to another gateway, because that gateway receives everything that this node
    /// has.
    fn updated_part(&self, id: AttemptRef, place: LogPartLocation) -> Result<Option<LogPart>> {
        if self.member(place.holder).is_none() {
            return Err(Refusal::UnknownNode { node: place.holder });
        }

        let known = self.log_parts(id.job, id.attempt).find(|known| known.first_sequence == place.first_sequence);
        if let Some(known) = known {
            if known.holders.last() == Some(&place.holder) {
                return Ok(None);
            }
            let worker = self.attempt(id.job, id.attempt).and_then(|attempt| self.worker(attempt.worker));
            let worker_has_moved =
                worker.and_then(|worker| worker.gateway).is_some_and(|gateway| gateway != place.holder);
            if worker_has_moved && known.holders.contains(&place.holder) {
                return Ok(None);
            }

            let mut part = known.clone();
            part.holders.retain(|holder| *holder != place.holder);
            check(part.holders.len() < 16, "part.holder", "at most 16 holders")?;
            if worker_has_moved {
                part.holders.insert(0, place.holder);
            } else {
                part.holders.push(place.holder);
            }
            return Ok(Some(part));
        }

        // The part is new, and gets the next number.
        let newest = self.log_parts.range((id.job, id.attempt, 0)..=(id.job, id.attempt, u32::MAX)).next_back();
        let number = newest.map_or(1, |((_, _, number), _)| number.saturating_add(1));
        check(number <= MAX_PARTS, "part", "at most 10,000 of an attempt")?;
        Ok(Some(LogPart {
            job: id.job,
            attempt: id.attempt,
            number,
            first_sequence: place.first_sequence,
            holders: vec![place.holder],
        }))
    }
}

/// The worker without its stream. If it is terminated or terminating, it stays so.
pub(in crate::apply) fn without_stream(worker: Worker) -> Worker {
    let state = match worker.state {
        WorkerState::Terminating | WorkerState::Terminated => worker.state,
        _ => WorkerState::Disconnected,
    };
    Worker { state, gateway: None, ..worker }
}

/// Converts an agent's reason into the one to record, and refuses reasons that only the cluster may give. A cancel that
/// was never requested means that the agent gave up the attempt, either for an eviction or on its own.
fn reason_to_record(reason: &Reason, cancel_requested: bool, eviction: Option<Eviction>) -> Result<Reason> {
    if let Some(eviction) = eviction.filter(|_| !cancel_requested) {
        match reason {
            Reason::Cancelled { exit_code, signal, .. } => {
                return Ok(Reason::Evicted { eviction, exit_code: *exit_code, signal: *signal });
            }
            Reason::WorkerLost { .. } => return Ok(Reason::Evicted { eviction, exit_code: None, signal: None }),
            _ => {}
        }
    }

    Ok(match reason {
        Reason::NotProvisioned { .. }
        | Reason::Evicted { .. }
        | Reason::Skipped { .. }
        | Reason::Marked { .. }
        | Reason::SecretUnavailable { .. } => {
            let expected = "a reason that an agent may report".to_owned();
            return Err(Refusal::Invalid { field: "reason".to_owned(), expected });
        }
        Reason::Cancelled { .. } if !cancel_requested => {
            Reason::WorkerLost { message: "given up by its worker".to_string() }
        }
        Reason::Cancelled { by, reason, exit_code, signal } => {
            Reason::Cancelled { by: *by, reason: truncate(reason, 256), exit_code: *exit_code, signal: *signal }
        }
        Reason::WorkerLost { message } => Reason::WorkerLost { message: truncate(message, MAX_MESSAGE) },
        Reason::OutputsMissing { code, message } => {
            Reason::OutputsMissing { code: *code, message: truncate(message, MAX_MESSAGE) }
        }
        Reason::CouldNotStart { cause, message } => {
            Reason::CouldNotStart { cause: *cause, message: truncate(message, MAX_MESSAGE) }
        }
        Reason::Exited { .. }
        | Reason::ExitedAfterKill { .. }
        | Reason::Signaled { .. }
        | Reason::OutOfMemory
        | Reason::Timeout { .. } => reason.clone(),
    })
}
