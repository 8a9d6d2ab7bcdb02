//! Leases: which attempts may continue, and which are lost. The leader keeps this table in memory for one term and
//! never stores it. Times are on the leader's monotonic clock, passed in by the caller.
//!
//! An agent may run an attempt until `send time of the newest granted heartbeat + lost_after`, by the agent's clock.
//! The leader counts the attempt as lost at `last extension + lost_after + margin`. The last extension is the time at
//! which the leader received such a heartbeat. A heartbeat is never received before it was sent, so the agent always
//! gives up before the leader does. Three rules make this sound:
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
//! Heartbeats are never written to the state. This module never ends an attempt itself: it only yields the command
//! `AttemptLost`, which does.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use imbl::{OrdMap, ordmap::DiffItem};

use crate::{
    command::Command,
    ids::{AttemptRef, Caller, JobId, Millis, Mono, NodeId},
    index::{Live, LiveKey},
    leader_memory::LeaderMemory,
    plan::Plan,
    provision::Provision,
    registry::{Capacity, SessionRef},
    score::Usage,
    secret_link::Outages,
    spec::JobSpec,
    state::State,
    validate::shorten,
};

/// The smallest margin. The margin is a tenth of the lease, but at least this long. It covers the drift between clocks
/// and the time that a process takes to die.
const MIN_MARGIN_MS: u64 = 2_000;
/// If an agent does not enforce a job's time-out, the leader does so this long after the time-out and the grace period.
const BACKSTOP_DELAY_MS: u64 = 30_000;
/// A command is repeated after this time if the state does not show it yet.
const REPROPOSE_INTERVAL_MS: u64 = 1_000;
/// Maximum length of the text that says what a worker lacks, in bytes.
const MAX_LACKS: usize = 512;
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

#[derive(Clone, Debug)]
struct Lease {
    id: AttemptRef,
    lost_after_ms: u64,
    last_extension: Mono,
    /// When to check this lease next. The same time is in `due`.
    wake: Mono,
    /// When the leader enforces the job's time-out. `None` if the job has no time-out, if its process is not known to
    /// run, or if the leader has already done so.
    backstop: Option<Mono>,
    /// When this table first saw a request to stop the attempt: a cancel, or that it is taken back.
    stop_seen: Option<Mono>,
    /// The lease expired in this term: it is never extended again.
    closing: bool,
    /// The leader has enforced the time-out: the lease is no longer extended.
    overdue: bool,
}

/// The leader's table of leases for one term.
#[derive(Clone, Debug)]
pub struct Liveness {
    term: u64,
    memory: LeaderMemory,
    /// The live attempts when the state was last compared, to find what has changed since.
    known: OrdMap<LiveKey, Live>,
    looked_at: Mono,
    leases: BTreeMap<(JobId, u32), Lease>,
    due: BTreeSet<(Mono, JobId, u32)>,
}

impl Liveness {
    /// Creates the table of a new term. Every live attempt counts as extended now.
    #[must_use]
    pub fn elected(term: u64, state: &State, now: Mono) -> Self {
        let mut liveness = Self {
            term,
            memory: LeaderMemory::elected(now),
            known: OrdMap::new(),
            looked_at: now,
            leases: BTreeMap::new(),
            due: BTreeSet::new(),
        };
        liveness.look(state, now);
        liveness
    }

    /// The term that this table belongs to.
    #[must_use]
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
        self.look(state, now);
        let speaks = state.worker(on.worker).is_some_and(|worker| worker.session == on.session)
            && !state.is_revoked(Caller::Agent(on.worker));
        if speaks {
            self.memory.note(on, sequence, received);
        }
        let mut grants = Grants { sequence, ..Grants::default() };
        for attempt in attempts {
            if speaks && self.extend(state, on, *attempt, received, now) {
                grants.extended.push(*attempt);
            } else {
                grants.refused.push(*attempt);
            }
        }
        grants
    }

    /// Records the resource usage that a heartbeat reports. It needs no confirmation, because only the choice among
    /// workers depends on it. It is ignored if the session has no confirmed heartbeat yet.
    pub fn report(&mut self, on: SessionRef, usage: Usage) {
        if let Some(latest) = self.memory.heartbeats.get_mut(&on.worker).filter(|latest| latest.session == on.session) {
            latest.usage = Some(usage);
        }
    }

    /// Records what the running jobs of a session say of their progress.
    pub fn progress(&mut self, on: SessionRef, said: BTreeMap<JobId, String>) {
        if let Some(latest) = self.memory.heartbeats.get_mut(&on.worker).filter(|latest| latest.session == on.session)
            && *latest.progress != said
        {
            latest.progress = Arc::new(said);
        }
    }

    /// Records what the machine of a session lacks, as its newest heartbeat reports; empty: nothing. As with
    /// [`Liveness::report`], only the choice among workers depends on it.
    pub fn lacks(&mut self, on: SessionRef, what: &str) {
        if let Some(latest) = self.memory.heartbeats.get_mut(&on.worker).filter(|latest| latest.session == on.session) {
            latest.lacks = (!what.is_empty()).then(|| shorten(what, MAX_LACKS).into());
        }
    }

    /// Records how many attempts may wait in the agent of a session, as its newest heartbeat reports.
    pub fn waiting_room(&mut self, on: SessionRef, attempts: u32) {
        if let Some(latest) = self.memory.heartbeats.get_mut(&on.worker).filter(|latest| latest.session == on.session) {
            latest.waiting_room = attempts;
        }
    }

    /// Records which secret sources are down now.
    pub fn outages(&mut self, outages: Outages) {
        self.memory.outages = Arc::new(outages);
    }
    /// Records which nodes are connected to the leader now.
    pub fn connected(&mut self, nodes: impl Iterator<Item = NodeId>, now: Mono) {
        self.memory.nodes.extend(nodes.map(|node| (node, now)));
    }

    /// Records what the next plan has to know of this one: which workers are asked for a heartbeat, which jobs wait for
    /// the answers, which found no room, what is reserved, and what queues and users have.
    pub fn planned(&mut self, state: &State, plan: &Plan, now: Mono) {
        self.memory.blocked = plan.blocked.clone();
        self.memory.reservations = Arc::clone(&plan.reservations);
        self.memory.recent_usage = plan.recent_usage.clone();
        for worker in plan.ask_heartbeat.iter().filter_map(|worker| state.worker(*worker)) {
            let since = self.memory.asked.get(&worker.id).filter(|(session, _)| *session == worker.session);
            if since.is_none() {
                self.memory.asked.insert(worker.id, (worker.session, now));
            }
        }
        let before = std::mem::take(&mut self.memory.awaiting_better);
        self.memory.awaiting_better =
            plan.awaiting_better.iter().map(|job| (*job, before.get(job).copied().unwrap_or(now))).collect();
    }

    /// Records where the next decision about workers goes on.
    pub fn provisioned(&mut self, provision: &Provision) {
        self.memory.go_on = provision.go_on;
    }

    fn extend(&mut self, state: &State, on: SessionRef, id: AttemptRef, received: Mono, now: Mono) -> bool {
        let owned = state.attempt(id.job, id.attempt).is_some_and(|attempt| {
            attempt.is_live()
                && attempt.id.fence == id.fence
                && ((attempt.worker, attempt.session) == (on.worker, on.session)
                    || crate::armed!("bug::grant-to-anybody"))
        });
        let Some(job) = state.job(id.job) else {
            return false;
        };
        let Some(lease) = self.leases.get_mut(&(id.job, id.attempt)).filter(|_| owned) else {
            return false;
        };
        // The grace period is for processes. If the work is done, its upload may take longer.
        let is_taken_back = state.attempt(id.job, id.attempt).is_some_and(|one| one.taken_back.is_some());
        if job.cancel.is_some() || (is_taken_back && !state.has_process_ended(id.job, id.attempt)) {
            let seen = *lease.stop_seen.get_or_insert(now);
            let grace_period_ms = state.spec(id.job).map_or(0, |spec| spec.grace_period_ms);
            if now >= seen.plus(grace_period_ms) {
                return false;
            }
        }
        if (lease.closing || lease.overdue || now >= lease.lost_at()) && !crate::armed!("bug::lost-revived") {
            return false;
        }
        lease.last_extension = lease.last_extension.max(received);
        self.reschedule((id.job, id.attempt));
        true
    }

    /// Returns commands for the leases that are due: attempts whose lease has expired, and attempts whose time-out
    /// passed long ago. An expired lease is marked as closing before its command is returned. A command is repeated
    /// until the state shows its effect.
    pub fn expire(&mut self, state: &State, now: Mono) -> Vec<Command> {
        self.look(state, now);
        let mut commands = Vec::new();
        while let Some(&(wake, job, attempt)) = self.due.first().filter(|(wake, ..)| *wake <= now) {
            if commands.len() == MAX_COMMANDS {
                break;
            }
            let Some(lease) = self.leases.get_mut(&(job, attempt)) else {
                self.due.remove(&(wake, job, attempt));
                continue;
            };
            if lease.closing || now >= lease.lost_at() {
                lease.closing = true;
                commands.push(Command::AttemptLost { attempt: lease.id });
            } else if lease.backstop.is_some_and(|at| now >= at) {
                lease.backstop = Some(now.plus(REPROPOSE_INTERVAL_MS));
                commands.push(Command::AttemptOverdue { attempt: lease.id });
            }
            let repeat = lease.closing.then(|| now.plus(REPROPOSE_INTERVAL_MS));
            self.reschedule_at((job, attempt), repeat);
        }
        commands
    }

    /// When to call [`Liveness::expire`] next. If the state has live attempts that this table has not seen yet, the
    /// call is due within a second.
    #[must_use]
    pub fn next_deadline(&self, state: &State) -> Option<Mono> {
        let due = self.due.first().map(|&(wake, ..)| wake);
        let look = (!self.known.ptr_eq(&state.indexes.live)).then(|| self.looked_at.plus(1_000));
        match (due, look) {
            (Some(due), Some(look)) => Some(due.min(look)),
            (due, look) => due.or(look),
        }
    }

    /// What the leader knows from heartbeats and remembers from earlier decisions.
    #[must_use]
    pub fn memory(&self) -> &LeaderMemory {
        &self.memory
    }

    /// Updates the leases for attempts that have started, changed or ended since the last call.
    fn look(&mut self, state: &State, now: Mono) {
        self.looked_at = now;
        let live = state.indexes.live.clone();
        let known = std::mem::replace(&mut self.known, live.clone());
        for change in known.diff(&live) {
            match change {
                DiffItem::Add(&(_, job, attempt), live) => self.begin(state, (job, attempt), *live, now),
                DiffItem::Update { new: (&(_, job, attempt), live), .. } => {
                    self.change(state, (job, attempt), *live, now);
                }
                DiffItem::Remove(&(worker, job, attempt), _) => {
                    self.end((job, attempt));
                    if let (Some(attempt), Some(spec)) = (state.attempt(job, attempt), state.spec(job))
                        && let Some(end) = &attempt.end
                    {
                        let needed = Capacity::needed(&spec.resources);
                        self.memory.short_jobs.entry(worker).or_default().count(attempt, end, needed, now);
                    }
                }
            }
        }
    }

    /// Adds the lease of a new attempt. Its Assign was planned in this term and is based on a heartbeat that this table
    /// has confirmed, so the lease counts as extended when the session's latest heartbeat was received. After an
    /// election, or if the worker has another session by now, it counts as extended now: a later time than necessary is
    /// safe.
    fn begin(&mut self, state: &State, key: (JobId, u32), live: Live, now: Mono) {
        let (Some(spec), Some(attempt)) = (state.spec(key.0), state.attempt(key.0, key.1)) else {
            return;
        };
        let latest = self.memory.of(SessionRef { worker: attempt.worker, session: attempt.session });
        // Without a heartbeat, take the time as now: a new leader does not know which extensions the last one granted.
        let unheard = if crate::armed!("bug::lease-table-not-reset") { Mono(0) } else { now };
        let last_extension = latest.map_or(unheard, |latest| latest.last_received);
        self.leases.insert(
            key,
            Lease {
                id: AttemptRef { job: key.0, attempt: key.1, fence: live.fence },
                lost_after_ms: spec.lost_after_ms,
                last_extension,
                wake: now,
                backstop: None,
                stop_seen: None,
                closing: false,
                overdue: false,
            },
        );
        self.change(state, key, live, now);
    }

    fn change(&mut self, state: &State, key: (JobId, u32), live: Live, now: Mono) {
        if let (Some(lease), Some(spec)) = (self.leases.get_mut(&key), state.spec(key.0)) {
            lease.overdue = live.overdue;
            lease.backstop = backstop(&spec, live, state.stamp(), now);
            self.reschedule(key);
        }
    }

    fn end(&mut self, key: (JobId, u32)) {
        if let Some(lease) = self.leases.remove(&key) {
            self.due.remove(&(lease.wake, key.0, key.1));
        }
    }

    fn reschedule(&mut self, key: (JobId, u32)) {
        self.reschedule_at(key, None);
    }

    fn reschedule_at(&mut self, key: (JobId, u32), wake: Option<Mono>) {
        if let Some(lease) = self.leases.get_mut(&key) {
            self.due.remove(&(lease.wake, key.0, key.1));
            let next = lease.backstop.map_or(lease.lost_at(), |backstop| backstop.min(lease.lost_at()));
            lease.wake = wake.unwrap_or(next);
            self.due.insert((lease.wake, key.0, key.1));
        }
    }
}

/// How long an attempt may still run somewhere after its last extension: the lease plus the margin.
pub(crate) fn lease_ms(lost_after_ms: u64) -> u64 {
    let margin = if crate::armed!("bug::no-margin") { 0 } else { (lost_after_ms / 10).max(MIN_MARGIN_MS) };
    lost_after_ms.saturating_add(margin)
}

impl Lease {
    fn lost_at(&self) -> Mono {
        self.last_extension.plus(lease_ms(self.lost_after_ms))
    }
}

/// When the leader enforces a running attempt's time-out. The time that had passed before this term is computed from
/// stamps. The newest stamp is now or a little earlier, so the result is never too early.
fn backstop(spec: &JobSpec, live: Live, stamp: Millis, now: Mono) -> Option<Mono> {
    let started_at = live.started_at.filter(|_| !live.overdue && !live.is_uploading)?;
    let allowed = spec.timeout_ms?.saturating_add(spec.grace_period_ms).saturating_add(BACKSTOP_DELAY_MS);
    let passed = stamp.0.saturating_sub(started_at.0);
    Some(now.plus(allowed.saturating_sub(passed)))
}
