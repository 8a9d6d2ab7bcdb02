//! One term of this node as leader: the table of leases and the scheduler.
//!
//! A single task owns the table and never waits for the log. At most one read index and one proposal are under way, and
//! heartbeats that arrive meanwhile wait for the next read index. A heartbeat extends leases only after a read index
//! that began after the heartbeat had arrived. So a node that no longer leads cannot extend a lease.
//!
//! Heartbeats take priority over placement: the task drains its inbox before it plans. See also [`Lag`] and [`Pace`].

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use futures::{FutureExt as _, future::BoxFuture};
use hodei_api_types::convert::{from_proto, to_proto};
use hodei_proto::{
    packed,
    v1::{
        CheckOrder, LeaseExtended, LivenessResponse, Progress, RelayedHeartbeat, StartChecked, WorkerGrants,
        WorkerHeartbeat,
    },
};
use hodei_raft::{Handle, ProposeError, ReadError, Topic, UpcomingEntry, View};
use hodei_scheduler::{Grants, Liveness, PlannedWorker, StartQuestion, plan, provision, silence::SilenceDetector};
use hodei_state::{
    Now, State,
    command::Command,
    ids::{AttemptRef, JobId, Millis, Mono, NodeId, WorkerId},
    outcome::Outcome,
    registry::SessionRef,
    score::Usage,
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

use super::{
    client::Message,
    lag::{Lag, MAX_LAG},
    pace::Pace,
};
use crate::{instruments::instruments, members::peers::warnings::Warnings, secret_sources, secrets::KeyRing, size};

/// The timeout of a read index. It is long, because a late lease extension is better than none.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The first feature level at which all nodes understand heartbeats that list their attempts in the [`packed`] format.
const PACKED_LEVEL: u32 = 4;
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A worker is asked for a heartbeat at most this often.
const MIN_HEARTBEAT_REQUEST_INTERVAL: Duration = Duration::from_millis(500);
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait after a proposal that failed.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How many heartbeats may wait for a read index. Further ones are dropped; the agents' next heartbeats replace them.
const MAX_WAITING: usize = 100_000;
/// The cap on live attempts during a memory shortage is never lower than this, so that the queue still drains.
const MIN_ATTEMPT_CAP: u64 = 1_000;

/// A heartbeat, converted to the core's types.
struct Heartbeat {
    connection: u64,
    on: SessionRef,
    sequence: u64,
    attempts: Vec<AttemptRef>,
    is_packed: bool,
    usage: Option<Usage>,
    lacks: String,
    waiting_room: u32,
    progress: BTreeMap<JobId, String>,
    checked: Vec<StartChecked>,
    received: Mono,
}

struct Link {
    node: NodeId,
    answers: mpsc::Sender<LivenessResponse>,
}

/// One term as leader; see the module.
pub struct Term {
    handle: Handle,
    /// Derives the enrollment tokens of provisioned workers.
    key_ring: Arc<KeyRing>,
    /// The nodes' health reports, which tell the leader on which nodes the external secret sources work.
    warnings: Arc<Warnings>,
    term: u64,
    clock: Clock,
    liveness: Liveness,
    /// The last value of [`Handle::majority_since`].
    majority_since: Option<Instant>,
    silence_detector: SilenceDetector,
    /// When to check next for silent workers and outages of secret sources.
    silence_check_at: Instant,
    /// The connected gateways, by connection number.
    links: BTreeMap<u64, Link>,
    /// The heartbeats that wait for the next read index.
    waiting: Vec<Heartbeat>,
    /// The read index in flight, with the heartbeats that it will confirm.
    reading: InFlight<(Result<View, ReadError>, Vec<Heartbeat>)>,
    /// When the oldest heartbeat of `reading` arrived.
    unconfirmed_since: Option<Instant>,
    lag: Lag,
    proposing: InFlight<Result<Vec<Outcome>, ProposeError>>,
    heartbeat_requested_at: HashMap<WorkerId, Instant>,
    /// Whether to plan as soon as no proposal is under way.
    plan_due: bool,
    pace: Pace,
    /// When to plan next, if nothing happens before.
    wake_at: Option<Instant>,
}

/// An operation of which at most one is under way at a time.
type InFlight<T> = Option<BoxFuture<'static, T>>;

struct Clock {
    origin: Instant,
}

impl Clock {
    fn mono(&self, at: Instant) -> Mono {
        Mono(u64::try_from(at.saturating_duration_since(self.origin).as_millis()).unwrap_or(u64::MAX))
    }

    fn instant(&self, mono: Mono) -> Instant {
        self.origin + Duration::from_millis(mono.0)
    }
}

impl Term {
    /// Starts the table of leases for a new term.
    pub fn new(handle: Handle, key_ring: Arc<KeyRing>, warnings: Arc<Warnings>, term: u64) -> Self {
        let state = handle.view().state;
        let now = Instant::now();
        // The origin is slightly in the past, so that no `Mono` is 0.
        let clock = Clock { origin: now - Duration::from_millis(1) };
        let liveness = Liveness::elected(term, &state, clock.mono(now));

        Self {
            majority_since: handle.majority_since(),
            handle,
            key_ring,
            warnings,
            term,
            clock,
            liveness,
            silence_detector: SilenceDetector::default(),
            silence_check_at: now,
            links: BTreeMap::new(),
            waiting: Vec::new(),
            reading: None,
            unconfirmed_since: None,
            lag: Lag::new(now),
            proposing: None,
            heartbeat_requested_at: HashMap::new(),
            plan_due: true,
            pace: Pace::default(),
            wake_at: None,
        }
    }

    /// The leader's event loop. Runs until the caller drops the future at the end of the leadership.
    pub async fn run(mut self, mut inbox: mpsc::Receiver<Message>) {
        let mut queue = self.handle.subscribe(Topic::Queue);
        let mut upcoming = self.handle.upcoming();
        loop {
            // Drain the inbox first, so that heartbeats do not wait behind a scheduling round.
            for _ in 0..inbox.len() {
                if let Ok(message) = inbox.try_recv() {
                    self.handle_message(message);
                }
            }
            self.start_read_index();
            self.plan_if_due();

            let wake_at = self.wake_at;
            let unconfirmed_since = self.unconfirmed_since;
            tokio::select! {
                biased;
                (view, heartbeats) = in_flight(&mut self.reading) => self.handle_read_index(view, heartbeats),
                outcome = in_flight(&mut self.proposing) => self.handle_proposal_outcome(outcome),
                Ok(()) = upcoming.changed() => {
                    let newest = upcoming.borrow_and_update().clone();
                    if let Some(newest) = newest {
                        self.plan_upcoming(&newest);
                    }
                }
                message = inbox.recv() => match message {
                    Some(message) => self.handle_message(message),
                    None => return,
                },
                changed = queue.changed() => match changed {
                    Ok(()) => self.plan_due = true,
                    Err(_) => return,
                },
                () = sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => {
                    // Clear the timer, or it would fire in a loop while a proposal is in flight. The next plan sets it.
                    self.wake_at = None;
                    self.plan_due = true;
                }
            }

            // Measure the leader's lag: how overdue its timer is, and how long its oldest heartbeat has waited.
            for due in wake_at.into_iter().chain(unconfirmed_since) {
                self.lag.record(due, Instant::now());
            }
        }
    }

    fn now(&self, state: &State, at: Instant) -> Now {
        Now {
            mono: self.clock.mono(at),
            stamp: self.handle.next_stamp_of(state).unwrap_or_default().max(state.stamp()),
        }
    }

    /// Starts a read index for the waiting heartbeats, unless one is in flight.
    fn start_read_index(&mut self) {
        if self.reading.is_some() || self.waiting.is_empty() {
            return;
        }

        hodei_state::failpoint!("lease::before-read-index");
        let handle = self.handle.clone();
        let heartbeats = std::mem::take(&mut self.waiting);
        self.unconfirmed_since = heartbeats.first().map(|heartbeat| self.clock.instant(heartbeat.received));

        let deadline = handle.deadline(READ_TIMEOUT);
        let read = async move {
            let view = if hodei_state::armed!("bug::lease-not-confirmed") {
                Ok(handle.view())
            } else {
                handle.read(deadline).await
            };
            (view, heartbeats)
        };
        self.reading = Some(read.boxed());
    }

    /// Runs a scheduling round if one is due, no proposal is in flight, and the CPU budget allows it.
    fn plan_if_due(&mut self) {
        if self.proposing.is_some() || !self.plan_due {
            return;
        }
        if let Some(until) = self.pace.paused_until() {
            return self.wake_by(until);
        }

        self.plan_due = false;
        self.decide();
    }

    fn handle_message(&mut self, message: Message) {
        match message {
            Message::Connected { node, connection, answers } => {
                // Keep one link per node. An older one is broken, or soon will be.
                self.links.retain(|_, link| link.node != node && !link.answers.is_closed());
                self.links.insert(connection, Link { node, answers });
                self.plan_due = true;
            }
            Message::GetMemory { answer } => {
                let now = self.now(&self.handle.view().state, Instant::now());
                // Fails if the caller has timed out.
                let _ = answer.send((self.liveness.memory().clone(), now));
            }
            Message::Heartbeats { connection, request, received } => {
                let received = self.clock.mono(received);
                let free_capacity = MAX_WAITING.saturating_sub(self.waiting.len());
                let heartbeats =
                    request.heartbeats.into_iter().filter_map(|relayed| parse_heartbeat(connection, relayed, received));
                self.waiting.extend(heartbeats.take(free_capacity));
            }
        }
    }

    /// Extends leases after a read index. Its success proves that this node still led when these heartbeats arrived.
    fn handle_read_index(&mut self, view: Result<View, ReadError>, heartbeats: Vec<Heartbeat>) {
        self.reading = None;
        self.unconfirmed_since = None;
        let is_late =
            |heartbeat: &&Heartbeat| view.is_err() || self.clock.instant(heartbeat.received).elapsed() > MAX_LAG;
        instruments().late_heartbeats.inc_by(heartbeats.iter().filter(is_late).count() as u64);

        let state = match view {
            Ok(view) => view.state,
            Err(error) => {
                tracing::warn!(heartbeats = heartbeats.len(), %error, "heartbeats could not be confirmed");
                return;
            }
        };

        hodei_state::failpoint!("lease::after-read-index");
        let now = self.clock.mono(Instant::now());
        self.follow_majority(&state, now);

        // Extend the leases, record what each worker reports, and group the answers by gateway connection.
        let mut answers: BTreeMap<u64, Vec<WorkerGrants>> = BTreeMap::new();
        let may_pack = state.feature_level() >= PACKED_LEVEL;
        for heartbeat in heartbeats {
            let on = heartbeat.on;
            let grants =
                self.liveness.confirm(&state, on, heartbeat.sequence, &heartbeat.attempts, heartbeat.received, now);
            if let Some(usage) = heartbeat.usage {
                self.liveness.record_usage(on, usage);
            }
            self.liveness.record_shortage(on, &heartbeat.lacks);
            self.liveness.record_queue_capacity(on, heartbeat.waiting_room);
            self.liveness.record_progress(on, heartbeat.progress);
            for StartChecked { key, round, can_start } in heartbeat.checked {
                self.liveness.record_start_answer(on.worker, (key, round), can_start);
            }

            self.heartbeat_requested_at.remove(&on.worker);
            let answer = worker_grants(on, &grants, heartbeat.is_packed, may_pack);
            answers.entry(heartbeat.connection).or_default().push(answer);
        }

        hodei_state::failpoint!("lease::before-grant");
        for (connection, grants) in answers {
            for grants in size::split(grants) {
                self.answer(connection, LivenessResponse { term: self.term, grants, ..LivenessResponse::default() });
            }
        }
        self.plan_due = true;
    }

    fn answer(&mut self, connection: u64, response: LivenessResponse) {
        let Some(link) = self.links.get(&connection) else { return };
        match link.answers.try_send(response) {
            Ok(()) => {}
            // A gateway that does not read its responses misses this one, and gets the next.
            Err(mpsc::error::TrySendError::Full(_)) => {
                instruments().dropped_messages.inc();
            }
            Err(mpsc::error::TrySendError::Closed(_)) => {
                self.links.remove(&connection);
            }
        }
    }

    fn handle_proposal_outcome(&mut self, outcome: Result<Vec<Outcome>, ProposeError>) {
        self.proposing = None;
        match outcome {
            Ok(outcomes) => {
                hodei_state::failpoint!("decide::after-commit");
                for refusal in outcomes.iter().filter(|outcome| matches!(outcome, Outcome::Refused(_))) {
                    tracing::debug!(?refusal, "a decision was out of date");
                }
                self.plan_due = true;
            }
            Err(error) => {
                tracing::debug!(%error, "decisions were not committed");
                self.wake_by(Instant::now() + RETRY_DELAY);
            }
        }
    }

    /// Runs one round on the applied state: expires leases, schedules jobs and provisions workers.
    fn decide(&mut self) {
        let round = self.pace.begin();
        let state = self.handle.view().state;
        let at = Instant::now();
        let now = self.now(&state, at);

        let mut commands = self.check_liveness(&state, now, at);

        // While memory is critically short, keep the number of live attempts from growing.
        let is_critical = self.handle.full().is_some_and(|full| full.is_critical);
        self.liveness.cap_attempts(&state, is_critical.then_some(MIN_ATTEMPT_CAP));

        // If a worker has declined a job, ask other workers whether they could start it. Fail the job if no worker can.
        let (questions, failures) = self.liveness.check_starts(&state, now);
        self.send_start_checks(&state, questions);
        commands.extend(failures);

        // Assign jobs to workers, and then decide which workers to provision or release.
        self.liveness.review_failures(&state, now);
        let plan = plan(&state, &self.liveness, now);
        self.liveness.record_plan(&state, &plan, now.mono);

        let connected = self.links.values().filter(|link| !link.answers.is_closed()).map(|link| link.node);
        self.liveness.record_connected(connected, now.mono);
        let provision = provision(&state, self.liveness.memory(), now, &plan);
        self.liveness.record_provision(&provision);

        commands.extend(plan.commands);
        commands.extend(self.liveness.save_shares(&state, now));
        self.request_heartbeats(&state, plan.ask_heartbeat, at);
        commands.extend(provision.orders.into_iter().filter_map(|planned| self.order_worker_command(&state, planned)));
        commands.extend(provision.commands);

        let replan_stamp = plan.wake_at.into_iter().chain(provision.wake_at).min();
        self.set_round_timer(&state, replan_stamp, now, at);

        self.pace.end(round, commands.len());
        if is_critical {
            self.pace.pause_for_memory(commands.len());
        }
        self.propose(commands, at);
    }

    /// Returns the commands that expire leases and detach silent workers. Returns none while the leader lags, because
    /// it may have unread heartbeats. Periodically also records what the nodes and workers lack.
    fn check_liveness(&mut self, state: &State, now: Now, at: Instant) -> Vec<Command> {
        self.follow_majority(state, now.mono);
        let is_behind = at < self.lag.postponed_until();
        let may_expire = at >= self.earliest_expiry(at);
        let mut commands = if may_expire { self.liveness.expire(state, now.mono) } else { Vec::new() };

        if self.silence_check_at <= at {
            if !is_behind {
                commands.extend(self.silence_detector.detach_silent(state, self.liveness.memory(), now.mono));
            }
            self.liveness.record_outages(secret_sources::outages(&self.warnings, self.handle.node_id()));
            self.liveness.record_over_share(self.warnings.over_share(self.handle.node_id()));
            self.warnings.set_defects(self.liveness.memory().defects());
            self.silence_check_at = at + SILENCE_CHECK_INTERVAL;
        }
        commands
    }

    /// Restarts all leases while this leader has no majority, and when it has one again. No heartbeat was confirmed
    /// meanwhile, so the silence of a worker means nothing.
    fn follow_majority(&mut self, state: &State, now: Mono) {
        let since = self.handle.majority_since();
        if since.is_none() || since != self.majority_since {
            self.liveness.count_afresh(state, now);
            self.silence_detector = SilenceDetector::default();
        }
        self.majority_since = since;
    }

    /// The time before which no lease expires.
    fn earliest_expiry(&self, at: Instant) -> Instant {
        // The failpoint lets a test read a stored state for as long as it needs.
        if hodei_state::armed!("tune::postpone-expiry") {
            return at + SILENCE_CHECK_INTERVAL;
        }
        self.lag.postponed_until()
    }

    /// Sets the timer for the next round. `replan_stamp` is the cluster time at which the scheduler wants to run again.
    /// `now` and `at` are both the start of the current round, on different clocks.
    fn set_round_timer(&mut self, state: &State, replan_stamp: Option<Millis>, now: Now, at: Instant) {
        let earliest_expiry = self.earliest_expiry(at);
        let expiry_at = self.liveness.next_deadline(state).map(|mono| self.clock.instant(mono).max(earliest_expiry));
        let replan_at = replan_stamp.map(|stamp| at + Duration::from_millis(stamp.0.saturating_sub(now.stamp.0)));
        let earliest = [expiry_at, replan_at, Some(self.silence_check_at)].into_iter().flatten().min();

        // A deadline in the past needs no immediate round, because the commands of the current round handle it.
        self.wake_at = earliest.map(|wake_at| wake_at.max(at + Duration::from_millis(1)));
    }

    /// Schedules the jobs that the next Raft log entry submits. Raft briefly holds that entry back, so that a job's
    /// submission and its assignment can share it. If there is no assignment to add, releases the entry at once.
    fn plan_upcoming(&mut self, upcoming: &UpcomingEntry) {
        if self.proposing.is_some() || self.pace.paused_until().is_some() {
            return upcoming.release();
        }

        let at = Instant::now();
        let next = upcoming.next_state();
        let now = self.now(next, at);
        let round = self.pace.begin();
        let plan = plan(next, &self.liveness, now);
        self.pace.end(round, plan.commands.len());

        if plan.commands.is_empty() {
            return upcoming.release();
        }
        self.liveness.record_reservations(&plan);
        self.propose(plan.commands, at);
    }

    fn propose(&mut self, commands: Vec<Command>, at: Instant) {
        if commands.is_empty() {
            return;
        }

        hodei_state::failpoint!("decide::before-propose");
        let handle = self.handle.clone();
        let term = self.term;
        let deadline = at + PROPOSE_TIMEOUT + handle.slack();
        self.proposing = Some(async move { handle.propose_in_term(term, commands, deadline).await }.boxed());
    }

    /// Builds the command that provisions a worker. It has a new worker id, and the hash of the secret with which the
    /// worker's agent will enroll. `None` if that secret cannot be derived.
    fn order_worker_command(&self, state: &State, planned: PlannedWorker) -> Option<Command> {
        let worker = WorkerId(uuid::Uuid::now_v7().as_u128());
        let secret = self.key_ring.new_worker_secret(state, worker).ok()?.hash();
        Some(planned.into_command(worker, secret))
    }

    /// Asks these workers for heartbeats, through their gateways.
    fn request_heartbeats(&mut self, state: &State, workers: Vec<WorkerId>, now: Instant) {
        self.heartbeat_requested_at
            .retain(|_, heartbeat_requested_at| now < *heartbeat_requested_at + MIN_HEARTBEAT_REQUEST_INTERVAL);
        let mut by_connection: BTreeMap<u64, Vec<String>> = BTreeMap::new();
        for worker in workers {
            let connection = self.connection_to(state, worker);
            let Some(connection) = connection.filter(|_| !self.heartbeat_requested_at.contains_key(&worker)) else {
                continue;
            };
            self.heartbeat_requested_at.insert(worker, now);
            by_connection.entry(connection).or_default().push(worker.to_string());
        }

        for (connection, ask_heartbeat) in by_connection {
            self.answer(connection, LivenessResponse { term: self.term, ask_heartbeat, ..LivenessResponse::default() });
        }
    }

    fn send_start_checks(&mut self, state: &State, questions: Vec<StartQuestion>) {
        let mut by_connection: BTreeMap<u64, Vec<CheckOrder>> = BTreeMap::new();
        for StartQuestion { worker, job, key, round } in questions {
            let Some(connection) = self.connection_to(state, worker) else { continue };
            let order = CheckOrder { worker_id: worker.to_string(), job_id: job.to_string(), key, round };
            by_connection.entry(connection).or_default().push(order);
        }

        for (connection, checks) in by_connection {
            for checks in size::split(checks) {
                self.answer(connection, LivenessResponse { term: self.term, checks, ..LivenessResponse::default() });
            }
        }
    }

    /// The link to a worker's gateway.
    fn connection_to(&self, state: &State, worker: WorkerId) -> Option<u64> {
        let gateway = state.worker(worker)?.gateway?;
        self.links.iter().find(|(_, link)| link.node == gateway).map(|(connection, _)| *connection)
    }

    fn wake_by(&mut self, at: Instant) {
        self.wake_at = Some(self.wake_at.map_or(at, |wake| wake.min(at)));
    }
}

/// Waits for the operation, or forever if there is none. The caller has to clear `future` afterwards.
async fn in_flight<T>(future: &mut InFlight<T>) -> T {
    match future {
        Some(running) => running.await,
        None => std::future::pending().await,
    }
}

/// Returns `None` if the heartbeat is malformed.
fn parse_heartbeat(connection: u64, relayed: RelayedHeartbeat, received: Mono) -> Option<Heartbeat> {
    let heartbeat = relayed.heartbeat?;
    let worker = from_proto::id(&relayed.worker_id, "worker_id").ok()?;
    let session = from_proto::id(&heartbeat.session_id, "session_id").ok()?;

    let mut attempts = from_proto::attempts(&heartbeat.attempts).ok()?;
    let unpacked = packed::unpack(&heartbeat.packed_attempts)?;
    let is_packed = !unpacked.is_empty();
    attempts.extend(unpacked.into_iter().map(|(job, attempt, fence)| AttemptRef { job: JobId(job), attempt, fence }));

    let usage = heartbeat.stats.as_ref().map(from_proto::usage);
    let WorkerHeartbeat { sequence, lacks, waiting_room, progress, checked, .. } = heartbeat;
    let by_job = |progress: Progress| Some((from_proto::attempt(progress.attempt.as_ref()).ok()?.job, progress.text));
    let progress = progress.into_iter().filter_map(by_job).collect();

    let on = SessionRef { worker, session };
    Some(Heartbeat {
        connection,
        on,
        sequence,
        attempts,
        is_packed,
        usage,
        lacks,
        waiting_room,
        progress,
        checked,
        received,
    })
}

/// Builds the response to a heartbeat. If the heartbeat was in the [`packed`] format, the response lists only the
/// refused attempts, and all others count as extended. `may_pack` allows the agent to use that format.
fn worker_grants(on: SessionRef, grants: &Grants, is_packed: bool, may_pack: bool) -> WorkerGrants {
    let refs = |attempts: &[AttemptRef]| attempts.iter().map(to_proto::attempt_ref).collect();
    WorkerGrants {
        worker_id: on.worker.to_string(),
        session_id: on.session.to_string(),
        extended: Some(LeaseExtended {
            sequence: grants.sequence,
            extended: if is_packed { Vec::new() } else { refs(&grants.extended) },
            refused: refs(&grants.refused),
            rest_extended: is_packed,
            may_pack,
        }),
    }
}
