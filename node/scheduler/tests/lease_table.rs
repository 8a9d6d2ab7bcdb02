//! The table of leases, which keeps a row for each worker, decides exactly as a table with a row for each attempt does.
//!
//! Workers with many attempts send heartbeats that leave some out, name those of others, and are confirmed late. Meanwhile
//! attempts start, end, time out, are cancelled, taken back and adopted, and leaders change. The model reads only rows.

use std::collections::{BTreeMap, BTreeSet};

use hodei_scheduler::{Liveness, plan};
use hodei_state::{
    Now, State,
    command::{Command, DrainWorker, Envelope, OpenSession, SubmitJob},
    extensions::Extensions,
    ids::{AttemptRef, Caller, JobId, Millis, Mono, SessionId, WorkerId},
    job::{Attempt, LogEnd, Reason},
    registry::{Capacity, SessionRef},
    score::Choice,
    spec::{Body, JobSpec},
};

use crate::{
    random,
    world::{self, ADMIN, NODE},
};

const WORKERS: u64 = 3;
const GRACE_PERIOD_MS: u64 = 3_000;
const BACKSTOP_DELAY_MS: u64 = 30_000;
const REPROPOSE_INTERVAL_MS: u64 = 1_000;

/// The lease of one attempt.
struct Lease {
    /// `lost_after` and the margin.
    length: u64,
    timeout: Option<u64>,
    extended: u64,
    stop_seen: Option<u64>,
    is_closing: bool,
    repeat_at: u64,
}

struct World {
    state: State,
    liveness: Liveness,
    index: u64,
    now: u64,
    seed: u64,
    elected_at: u64,
    leases: BTreeMap<AttemptRef, Lease>,
    /// The latest receipt of a heartbeat of each session in this term.
    heard: BTreeMap<(WorkerId, SessionId), u64>,
    /// What has happened at least once.
    seen: BTreeSet<&'static str>,
}

fn spec(lost_after_ms: u64) -> JobSpec {
    JobSpec { lost_after_ms, grace_period_ms: GRACE_PERIOD_MS, body: Body::Inline(vec![1]), ..JobSpec::default() }
}

impl World {
    fn new(seed: u64) -> Self {
        let world::World { state, now, .. } =
            world::World::with_workers((0..WORKERS).map(|_| Capacity { slots: 50, ..Capacity::default() }));
        let liveness = Liveness::elected(1, &state, Mono(now));
        let (leases, heard, seen) = Default::default();
        let mut world = Self { state, liveness, index: 1_000, now, seed, elected_at: now, leases, heard, seen };
        world.apply(ADMIN, random::never_set_aside().command);
        world
    }

    fn dice(&mut self, sides: u64) -> u64 {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.seed >> 33) % sides
    }

    fn apply(&mut self, caller: Caller, command: Command) {
        self.index += 1;
        self.state.apply(self.index, 0, Millis(self.now), &Envelope { caller, command });
    }

    fn live(&self) -> Vec<Attempt> {
        self.state.workers().flat_map(|worker| self.state.live_attempts(worker.id)).cloned().collect()
    }

    fn session(&mut self) -> SessionRef {
        let worker = WorkerId(u128::from(1 + self.dice(WORKERS)));
        self.state.worker(worker).unwrap().session_ref()
    }

    fn submit(&mut self) {
        let lost_after_ms = [5_000, 30_000, 120_000][self.dice(3) as usize];
        let timeout_ms = (self.dice(3) == 0).then_some(1_000);
        self.submit_spec(JobSpec { timeout_ms, ..spec(lost_after_ms) });
    }

    fn submit_spec(&mut self, spec: JobSpec) -> JobId {
        let job = JobId(self.index.into());
        self.apply(
            ADMIN,
            Command::SubmitJob(Box::new(SubmitJob { job, digest: [0; 32], idempotency_key: None, spec })),
        );
        job
    }

    /// Gives new attempts a lease, and returns all that are live.
    fn look(&mut self) -> Vec<Attempt> {
        let live = self.live();
        for attempt in &live {
            self.leases.entry(attempt.id).or_insert_with(|| {
                let spec = self.state.spec(attempt.id.job).unwrap();
                Lease {
                    length: spec.lost_after_ms + (spec.lost_after_ms / 10).max(2_000),
                    timeout: spec.timeout_ms,
                    extended: self.heard.get(&(attempt.worker, attempt.session)).copied().unwrap_or(self.now),
                    stop_seen: None,
                    is_closing: false,
                    repeat_at: 0,
                }
            });
        }
        live
    }

    fn extends(&mut self, attempt: &Attempt, received: u64) -> bool {
        let (id, now) = (attempt.id, self.now);
        let lease = self.leases.get_mut(&id).unwrap();
        let is_taken_back = attempt.eviction.is_some();
        let is_cancelled = self.state.job(id.job).unwrap().cancel.is_some();
        let must_stop = (is_taken_back || is_cancelled) && !self.state.has_process_ended(id.job, id.attempt);
        if must_stop && now >= *lease.stop_seen.get_or_insert(now) + GRACE_PERIOD_MS {
            self.seen.insert(if is_taken_back { "taken back" } else { "cancelled" });
            return false;
        }
        if lease.is_closing || attempt.overdue_at.is_some() || now >= lease.extended + lease.length {
            return false;
        }
        lease.extended = lease.extended.max(received);
        true
    }

    fn heartbeat(&mut self) {
        let (mut on, live) = (self.session(), self.look());
        let is_current = self.dice(20) > 0;
        on.session.0 -= u128::from(!is_current);
        let received = (self.now - self.dice(1_500)).max(self.elected_at);
        let (mut named, mut expected) = (Vec::new(), Vec::new());
        // Backwards, so that the names are not in the order of the index.
        for attempt in live.iter().rev() {
            match (attempt.worker == on.worker, self.dice(30)) {
                (false, 0) => named.push(attempt.id),
                (true, 0) => named.push(AttemptRef { fence: attempt.id.fence + 1, ..attempt.id }),
                (false, _) | (true, 1..=5) => {}
                (true, _) => {
                    named.push(attempt.id);
                    if is_current && attempt.session == on.session && self.extends(attempt, received) {
                        expected.push(attempt.id);
                    }
                }
            }
        }
        if is_current {
            let latest = self.heard.entry((on.worker, on.session)).or_default();
            *latest = received.max(*latest);
        }
        let grants = self.liveness.confirm(&self.state, on, self.index, &named, Mono(received), Mono(self.now));
        named.retain(|id| !expected.contains(id));
        assert_eq!((grants.extended, grants.refused), (expected, named));
    }

    /// Compares what is due. Some of the commands are lost.
    fn expire(&mut self) {
        let (mut expected, mut next, now) = (Vec::new(), None, self.now);
        for attempt in self.look() {
            let (id, lease) = (attempt.id, self.leases.get_mut(&attempt.id).unwrap());
            let runs = attempt.overdue_at.is_none() && !self.state.has_process_ended(id.job, id.attempt);
            let counted_from = attempt.started_at.filter(|_| runs).map(|at| at.0.max(self.elected_at));
            let limit = counted_from.zip(lease.timeout);
            let backstop = limit.map_or(u64::MAX, |(at, timeout)| at + timeout + GRACE_PERIOD_MS + BACKSTOP_DELAY_MS);
            let lost_at = lease.extended + lease.length;
            let due = |lease: &Lease| {
                if lease.is_closing { lease.repeat_at } else { lost_at.min(backstop.max(lease.repeat_at)) }
            };
            if due(lease) <= now {
                (lease.is_closing, lease.repeat_at) = (now >= lost_at, now + REPROPOSE_INTERVAL_MS);
                let (what, command) = if lease.is_closing {
                    ("lost", Command::AttemptLost { attempt: id })
                } else {
                    ("overdue", Command::AttemptOverdue { attempt: id })
                };
                self.seen.insert(what);
                expected.push(command);
            }
            next = next.into_iter().chain([Mono(due(lease))]).min();
        }
        let commands = self.liveness.expire(&self.state, Mono(now));
        assert!(
            commands.len() == expected.len() && expected.iter().all(|one| commands.contains(one)),
            "{commands:?} {expected:?}"
        );
        assert_eq!(self.liveness.next_deadline(&self.state), next);
        for command in commands {
            if self.dice(3) > 0 {
                self.apply(NODE, command);
            }
        }
    }

    fn change_attempt(&mut self) {
        let live = self.live();
        let Some(one) = live.get(self.dice(live.len() as u64 + 1) as usize) else { return };
        let (attempt, by) = (one.id, SessionRef { worker: one.worker, session: one.session });
        let (reason, log) = (Reason::WorkerLost { message: "again".to_owned() }, LogEnd::default());
        match self.dice(10) {
            0 => self.apply(ADMIN, Command::CancelJob { job: attempt.job, reason: String::new() }),
            1 => self.apply(NODE, Command::ProcessEnded { attempt, by, extensions: Extensions::default() }),
            2 => self.apply(NODE, Command::JobResult { attempt, by, reason, log, part: None }),
            _ => self.apply(NODE, Command::JobStarted { attempt, by, part: None }),
        }
    }

    /// A new session adopts most attempts of its worker.
    fn restart_agent(&mut self) {
        let old = self.session();
        let on = SessionRef { session: SessionId(old.session.0 + 1), ..old };
        let own = self.live().into_iter().filter(|attempt| attempt.worker == on.worker);
        let adopted = own.map(|attempt| attempt.id).filter(|_| self.dice(5) > 0).collect();
        let info = self.state.worker(on.worker).unwrap().info();
        let open = OpenSession { on, previous: Some(old.session), info, adopted, dead: Vec::new() };
        self.apply(Caller::Agent(on.worker), Command::OpenSession(Box::new(open)));
        self.apply(NODE, Command::AttachWorker { worker: on, stream: 1, gateway: 1 });
    }

    fn drain(&mut self) {
        let (worker, nonce) = (self.session().worker, self.index.into());
        self.apply(
            ADMIN,
            Command::DrainWorker(DrainWorker { worker, nonce, deadline_ms: None, requeue: true, session: None }),
        );
        self.apply(ADMIN, Command::UndrainWorker { worker });
    }

    fn elect(&mut self) {
        self.liveness = Liveness::elected(self.liveness.term() + 1, &self.state, Mono(self.now));
        (self.elected_at, self.leases, self.heard) = (self.now, BTreeMap::new(), BTreeMap::new());
        self.look();
    }

    fn step(&mut self) {
        self.now += self.dice(600);
        // This also gives the state a stamp of now.
        self.submit();
        match self.dice(200) {
            0 | 1 => self.elect(),
            2 | 3 => self.restart_agent(),
            4 => self.drain(),
            5..=50 => self.expire(),
            51..=80 => {
                let now = Now { mono: Mono(self.now), stamp: Millis(self.now) };
                plan(&self.state, &self.liveness, now)
                    .commands
                    .into_iter()
                    .for_each(|command| self.apply(NODE, command));
            }
            81..=120 => (0..5).for_each(|_| self.change_attempt()),
            _ => self.heartbeat(),
        }
    }
}

#[test]
fn leases_by_worker_decide_as_leases_by_attempt() {
    let mut seen = BTreeSet::new();
    for seed in 0..4 {
        println!("seed {seed}");
        let mut world = World::new(seed);
        (0..600).for_each(|_| world.step());
        seen.append(&mut world.seen);
    }
    assert_eq!(seen, BTreeSet::from(["cancelled", "lost", "overdue", "taken back"]));
}

/// The first stamp of a term follows the wall clocks of the nodes, which may have jumped.
#[test]
fn a_jump_of_the_stamps_at_an_election_makes_no_attempt_overdue() {
    let mut world = World::new(0);
    let (on, spec) = (world.session(), JobSpec { timeout_ms: Some(1_000), ..spec(120_000) });
    let job = world.submit_spec(spec);
    world.apply(NODE, Command::Assign { job, attempt: 1, on, heartbeat: 1, choice: Choice::default() });
    world.apply(NODE, Command::JobStarted { attempt: world.live()[0].id, by: on, part: None });
    let allowed_ms = 1_000 + GRACE_PERIOD_MS + BACKSTOP_DELAY_MS;

    world.elect();
    let now = Mono(world.now);
    world.now += 3_600_000;
    world.submit();
    world.liveness.confirm(&world.state, on, 1, &[], now, now);
    assert_eq!(world.liveness.next_deadline(&world.state), Some(now.plus(allowed_ms)));

    // The next leader finds the jump in the state, where it looks like an hour of work.
    world.elect();
    assert_eq!(world.liveness.next_deadline(&world.state), Some(Mono(world.now).plus(allowed_ms)));
}
