//! Leases: which attempts may continue, and which are lost. The leader keeps this table in memory for one term and
//! never stores it. Times are on the leader's monotonic clock, passed in by the caller.
//!
//! An agent may run an attempt until `send time of the newest granted heartbeat + lost_after`, by the agent's clock.
//! The leader counts the attempt as lost at `last extension + lost_after + margin`. The last extension is the time at
//! which the leader received such a heartbeat. A heartbeat is never received before it was sent, so the agent always
//! freezes the attempt before the leader frees it. Until then, a grant may thaw it. Three rules make this sound:
//!
//! - **Confirmed only.** The leader calls [`Liveness::confirm`] for a heartbeat only after a read index that began
//!   after the receipt of the heartbeat has been applied. A leader or gateway that is cut off from the majority
//!   therefore extends nothing.
//! - **Closing is final.** An attempt past its deadline is marked as closing before its loss is proposed. The mark
//!   refuses every extension for the rest of the term. The next term starts with `last extension = now` for every live
//!   attempt, which is later than any extension of this term.
//! - **By name.** Each extension names the attempt and its fence, and the session must own both the worker and the
//!   attempt.
//!
//! Counting from a later time is always safe. A leader does so after an outage ([`Liveness::count_afresh`]), so that
//! frozen attempts continue.
//!
//! Heartbeats are never written to the state. This module never ends an attempt itself: it only yields the command
//! `AttemptLost`, which does.
//!
//! The table has a row for each worker with live attempts (`leases`). A heartbeat, a changed attempt and an expiry each
//! cost one pass over that worker's live attempts. An election costs one pass over all live attempts.

mod leases;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use hodei_state::{
    State,
    command::Command,
    ids::{AttemptRef, Caller, JobId, Mono, NodeId, Now, UserId, WorkerId},
    index::{LiveAttempt, LiveKey, stop_ms},
    invalid::truncate,
    registry::SessionRef,
    score::Usage,
    secret_link::Outages,
};
use imbl::{OrdMap, ordmap::DiffItem};

use self::leases::{Lease, StampConverter, WorkerLeases};
use crate::placement::{
    memory::LeaderMemory,
    planner::Plan,
    provision::Provision,
    start_checks::{RESTART_TIMEOUT_MS, StartQuestion},
};

/// If a proposal that an attempt is lost or overdue is not applied within this time, it is proposed again.
const REPROPOSE_INTERVAL_MS: u64 = 1_000;
/// Maximum length of the message that says what a worker lacks.
const MAX_SHORTAGE_BYTES: usize = 512;
/// The longest time for which the lease table may lag behind the live attempts in the state.
const SYNC_INTERVAL_MS: u64 = 1_000;
/// Maximum number of commands per call.
const MAX_COMMANDS: usize = 1_024;

/// The answer to a heartbeat, sent back to the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grants {
    /// The sequence of the heartbeat.
    pub sequence: u64,
    /// Attempts that may run until the heartbeat's send time + `lost_after`.
    pub extended: Vec<AttemptRef>,
    /// Attempts whose leases are not extended: they have ended, are closing or overdue, have used up their grace period
    /// after a request to stop, or do not belong to this session.
    pub refused: Vec<AttemptRef>,
}

/// The leader's table of leases for one term.
#[derive(Clone, Debug)]
pub struct Liveness {
    term: u64,
    memory: LeaderMemory,
    /// The live attempts at the last synchronization, to diff against the next state.
    known: OrdMap<LiveKey, LiveAttempt>,
    synced_at: Mono,
    stamps: StampConverter,
    leases: BTreeMap<WorkerId, WorkerLeases>,
    /// Each worker's earliest lease deadline, soonest first.
    due: BTreeSet<(Mono, WorkerId)>,
}

impl Liveness {
    /// Creates the table of a new term. Every live attempt counts as extended now.
    pub fn elected(term: u64, state: &State, now: Mono) -> Self {
        let mut liveness = Self {
            term,
            memory: LeaderMemory::elected(state, now),
            known: state.indexes().live.clone(),
            synced_at: now,
            stamps: StampConverter::elected(state, now),
            leases: BTreeMap::new(),
            due: BTreeSet::new(),
        };

        // A new leader does not know when the previous leader last extended each lease, so it assumes the latest time:
        // now.
        let extended = if hodei_state::armed!("bug::lease-table-not-reset") { Mono(0) } else { now };
        for worker in state.indexes().busy_workers() {
            liveness.leases.insert(worker, WorkerLeases::extended_at(extended));
            liveness.update_deadline(state, worker);
        }
        liveness
    }

    /// Counts all leases and timeouts from now, as a new leader would. A closing lease stays closed.
    pub fn count_afresh(&mut self, state: &State, now: Mono) {
        // The entries of `due` are now too early. `expire` corrects each when it reaches it.
        if !hodei_state::armed!("bug::outage-closes-leases") {
            self.stamps = StampConverter::after_outage(state, now);
        }
    }

    /// The term that this table belongs to.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Handles a confirmed heartbeat: extends or refuses each attempt that it names. The caller must have confirmed the
    /// heartbeat by a read index that began after `received`, and must have applied `state` up to that index.
    pub fn confirm(
        &mut self,
        state: &State,
        on: SessionRef,
        sequence: u64,
        attempts: &[AttemptRef],
        received: Mono,
        now: Mono,
    ) -> Grants {
        self.sync(state, now);

        let owns_worker = state.worker(on.worker).is_some_and(|worker| worker.session == on.session)
            && !state.is_revoked(Caller::Agent(on.worker));
        if !owns_worker {
            return Grants { sequence, extended: Vec::new(), refused: attempts.to_vec() };
        }
        self.memory.record_heartbeat(on, sequence, received);

        // Extend each live attempt that the heartbeat names. `update` visits the attempts in ascending order, so one
        // pass over the heartbeat's sorted attempts finds them all.
        let mut sorted_attempts = attempts.to_vec();
        sorted_attempts.sort_unstable();
        let mut cursor = sorted_attempts.into_iter().peekable();
        let mut extended = Vec::with_capacity(attempts.len());
        let stamps = self.stamps;
        self.update(state, on.worker, Some(received), |id, live, lease| {
            while cursor.peek().is_some_and(|attempt| *attempt < id) {
                cursor.next();
            }
            let is_in_heartbeat = cursor.peek() == Some(&id);
            let is_owned = live.session == on.session || hodei_state::armed!("bug::grant-to-anybody");
            if is_in_heartbeat && is_owned && may_extend(state, id, live, lease, stamps, now) {
                lease.last_extension = lease.last_extension.max(received);
                extended.push(id);
            }
        });

        // Answer in the order of the heartbeat. Usually all of its attempts are extended.
        if extended == attempts {
            return Grants { sequence, extended, refused: Vec::new() };
        }
        let (extended_in_order, refused) = attempts.iter().copied().partition(|id| extended.binary_search(id).is_ok());
        Grants { sequence, extended: extended_in_order, refused }
    }

    /// Records the resource usage that a heartbeat reports. It needs no confirmation, because only the choice among
    /// workers depends on it. It is ignored if the session has no confirmed heartbeat yet.
    pub fn record_usage(&mut self, on: SessionRef, usage: Usage) {
        if let Some(latest) = self.memory.latest_mut(on) {
            latest.usage = Some(usage);
        }
    }

    /// Records the progress messages of a session's running jobs.
    pub fn record_progress(&mut self, on: SessionRef, messages: BTreeMap<JobId, String>) {
        if let Some(latest) = self.memory.latest_mut(on)
            && *latest.progress != messages
        {
            latest.progress = Arc::new(messages);
        }
    }

    /// Records what a session's machine lacks according to its newest heartbeat. An empty string clears the shortage.
    /// Like [`Liveness::record_usage`], this needs no confirmation.
    pub fn record_shortage(&mut self, on: SessionRef, shortage: &str) {
        if let Some(latest) = self.memory.latest_mut(on) {
            latest.shortage = (!shortage.is_empty()).then(|| truncate(shortage, MAX_SHORTAGE_BYTES).into());
        }
    }

    /// Records how many attempts a session's agent can queue, according to its newest heartbeat.
    pub fn record_queue_capacity(&mut self, on: SessionRef, attempts: u32) {
        if let Some(latest) = self.memory.latest_mut(on) {
            latest.queue_capacity = attempts;
        }
    }

    /// Checks whether declined jobs can start elsewhere. Call this before each plan. Returns the questions for the
    /// workers, and the command that fails the jobs that no worker can start.
    pub fn check_starts(&mut self, state: &State, now: Now) -> (Vec<StartQuestion>, Option<Command>) {
        if self.memory.start_checks.is_idle(state) {
            return (Vec::new(), None);
        }
        let LeaderMemory { heartbeats, start_checks, .. } = &mut self.memory;
        let has_recent_heartbeat = |worker| {
            heartbeats.get(&worker).is_some_and(|latest| now.mono < latest.last_received.plus(RESTART_TIMEOUT_MS))
        };
        Arc::make_mut(start_checks).advance(state, now.stamp, &has_recent_heartbeat)
    }

    /// Decides which workers each array avoids, because its tasks fail there. Call this before each plan.
    pub fn review_failures(&mut self, state: &State, now: Now) {
        self.sync(state, now.mono);
        self.memory.array_failures.review(state, now.stamp);
    }

    /// Records a worker's answer to the [`StartQuestion`] with this key and round.
    pub fn record_start_answer(&mut self, worker: WorkerId, question: (u64, u64), can_start: bool) {
        Arc::make_mut(&mut self.memory.start_checks).answer(worker, question, can_start);
    }

    /// Records which secret sources are down now.
    pub fn record_outages(&mut self, outages: Outages) {
        self.memory.outages = Arc::new(outages);
    }

    /// Records whose jobs with outputs or checkpoints must wait for disk space.
    pub fn record_over_share(&mut self, users: BTreeSet<UserId>) {
        self.memory.over_share = Arc::new(users);
    }

    /// Stops the number of live attempts from growing, while the nodes are short of memory. The first call caps the
    /// attempts at their current number. The cap is never below `at_least`. `None` lifts the cap.
    pub fn cap_attempts(&mut self, state: &State, at_least: Option<u64>) {
        let cap = self.memory.attempt_cap.unwrap_or(state.counts().live_attempts);
        self.memory.attempt_cap = at_least.map(|at_least| cap.max(at_least));
    }

    /// Records which nodes are connected to the leader now.
    pub fn record_connected(&mut self, nodes: impl Iterator<Item = NodeId>, now: Mono) {
        self.memory.nodes.extend(nodes.map(|node| (node, now)));
    }

    /// Records what the next plan needs from this one: blocked classes, reservations, fair-share usage, heartbeat
    /// requests, and the jobs that wait for those heartbeats.
    pub fn record_plan(&mut self, state: &State, plan: &Plan, now: Mono) {
        self.record_reservations(plan);
        self.memory.recent_usage = plan.recent_usage.clone();

        // Requests and waits that continue keep their original start time.
        for worker in plan.ask_heartbeat.iter().filter_map(|worker| state.worker(*worker)) {
            let is_asked = self.memory.asked.get(&worker.id).is_some_and(|(session, _)| *session == worker.session);
            if !is_asked {
                self.memory.asked.insert(worker.id, (worker.session, now));
            }
        }

        let before = std::mem::take(&mut self.memory.awaiting_better);
        self.memory.awaiting_better =
            plan.awaiting_better.iter().map(|job| (*job, before.get(job).copied().unwrap_or(now))).collect();
    }

    /// Like [`Self::record_plan`], for a plan that was computed from a state that is not applied yet. It records only
    /// the blocked classes and the reservations. Such a plan can backfill too, so without these records, later jobs
    /// could overtake a waiting job forever.
    pub fn record_reservations(&mut self, plan: &Plan) {
        self.memory.overdue = plan.overdue;
        self.memory.blocked = plan.blocked.clone();
        self.memory.reservations = Arc::clone(&plan.reservations);
    }

    /// The command that saves the usage of fair share for the next leader, if that is due.
    pub fn save_shares(&self, state: &State, now: Now) -> Option<Command> {
        self.memory.recent_usage.save(state, now).map(|save| Command::SaveShares(Box::new(save)))
    }

    /// Records where the next call of [`crate::provision()`] resumes.
    pub fn record_provision(&mut self, provision: &Provision) {
        self.memory.provision_progress.clone_from(&provision.progress);
    }

    /// Returns commands for the leases that are due: attempts whose lease has expired, and attempts whose timeout
    /// passed long ago. An expired lease is marked as closing before its command is returned. A command is repeated
    /// until the state shows its effect.
    pub fn expire(&mut self, state: &State, now: Mono) -> Vec<Command> {
        self.sync(state, now);

        let mut commands = Vec::new();
        let stamps = self.stamps;
        while let Some(&(_, worker)) = self.due.first().filter(|(due, _)| *due <= now && commands.len() < MAX_COMMANDS)
        {
            self.update(state, worker, None, |attempt, live, lease| {
                if now < lease.due(live, stamps) || commands.len() == MAX_COMMANDS {
                    return;
                }
                lease.closing |= now >= lease.lost_at(live, stamps);
                lease.repeat_at = now.plus(REPROPOSE_INTERVAL_MS);
                commands.push(if lease.closing {
                    Command::AttemptLost { attempt }
                } else {
                    Command::AttemptOverdue { attempt }
                });
            });
        }
        commands
    }

    /// When to call [`Liveness::expire`] next. If the state has live attempts that this table has not seen yet, the
    /// call is due within a second.
    pub fn next_deadline(&self, state: &State) -> Option<Mono> {
        let due = self.due.first().map(|&(due, _)| due);
        let sync_at = (!self.known.ptr_eq(&state.indexes().live)).then(|| self.synced_at.plus(SYNC_INTERVAL_MS));
        due.into_iter().chain(sync_at).min()
    }

    /// What the leader knows from heartbeats and remembers from earlier decisions.
    pub fn memory(&self) -> &LeaderMemory {
        &self.memory
    }

    /// Updates the leases for attempts that have started, changed or ended since the last call.
    fn sync(&mut self, state: &State, now: Mono) {
        self.synced_at = now;
        self.stamps.observe(state, now);
        if self.known.ptr_eq(&state.indexes().live) {
            return;
        }

        let known = std::mem::replace(&mut self.known, state.indexes().live.clone());
        let mut changed = BTreeSet::new();
        for change in known.diff(&state.indexes().live) {
            match change {
                DiffItem::Add(&(worker, job, attempt), live) => {
                    changed.insert(worker);
                    let on = SessionRef { worker, session: live.session };
                    self.begin(on, AttemptRef { job, attempt, fence: live.fence }, now);
                    if !self.memory.array_failures.is_empty()
                        && let Some(attempt) = state.attempt(job, attempt)
                    {
                        self.memory.array_failures.record(state, attempt);
                    }
                }
                DiffItem::Update { new: (&(worker, ..), _), .. } => {
                    changed.insert(worker);
                }
                DiffItem::Remove(&(worker, job, attempt), live) => {
                    changed.insert(worker);
                    // The attempt has ended. Its run time feeds the count of short jobs and the backfill estimates.
                    if let Some(attempt) = state.attempt(job, attempt)
                        && let Some(end) = &attempt.end
                    {
                        self.memory.short_jobs.entry(worker).or_default().count(attempt, end, live.needed, now);
                        self.memory.estimates.record(state, attempt, end);
                        self.memory.array_failures.record(state, attempt);
                    }
                }
            }
        }

        for worker in changed {
            self.update_deadline(state, worker);
        }
    }

    /// Adds the lease of a new attempt. Its Assign was planned in this term and is based on a heartbeat that this table
    /// has confirmed, so the lease counts as extended when the session's latest heartbeat was received. If the worker
    /// has another session by now, it counts as extended now: a later time than necessary is safe.
    fn begin(&mut self, on: SessionRef, id: AttemptRef, now: Mono) {
        let extended = self.memory.latest(on).map_or(now, |latest| latest.last_received);
        self.leases.entry(on.worker).or_insert_with(|| WorkerLeases::extended_at(extended)).begin(id, extended);
    }

    /// Recomputes a worker's earliest deadline without changing any lease.
    fn update_deadline(&mut self, state: &State, worker: WorkerId) {
        self.update(state, worker, None, |_, _, _| {});
    }

    /// Calls [`WorkerLeases::update`] and keeps `due` consistent. `state` must be the last one passed to
    /// [`Self::sync`].
    fn update(
        &mut self,
        state: &State,
        worker: WorkerId,
        likely_extension: Option<Mono>,
        change: impl FnMut(AttemptRef, &LiveAttempt, &mut Lease),
    ) {
        let Some(leases) = self.leases.get_mut(&worker) else { return };

        if let Some(due) = leases.due {
            self.due.remove(&(due, worker));
        }
        leases.update(state.indexes().live_on(worker), self.stamps, likely_extension, change);
        if let Some(due) = leases.due {
            self.due.insert((due, worker));
        } else {
            self.leases.remove(&worker);
        }
    }
}

/// Whether an attempt's lease may be extended now. An attempt that must stop is extended only for [`stop_ms`],
/// which starts at the first call that sees the request to stop.
fn may_extend(
    state: &State,
    id: AttemptRef,
    live: &LiveAttempt,
    lease: &mut Lease,
    stamps: StampConverter,
    now: Mono,
) -> bool {
    if live.must_stop() {
        let allowed_ms = state.spec(id.job).map_or(0, |spec| stop_ms(&spec, state.job_options(id.job)));
        if now >= lease.stop_seen.get_or_insert(now).plus(allowed_ms) {
            return false;
        }
    }
    !(lease.closing || live.overdue || now >= lease.lost_at(live, stamps)) || hodei_state::armed!("bug::lost-revived")
}
