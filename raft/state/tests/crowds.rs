//! Many jobs and workers. No job waits for ever: neither in queues that are too long for one plan, nor among small jobs
//! that keep coming. Leases and explanations stay right.

use std::collections::BTreeMap;

use hodei_scheduler::{
    Liveness, Plan, PlannedWorker,
    explain::{StartEstimate, Subject, explain},
    plan, provision,
    verdict::WorkerVerdict,
};
use hodei_state::{
    Now, State,
    command::{
        Command, CreateToken, Envelope, Init, OpenSession, OrderWorker, PutPool, PutProvider, SubmitJob, UseToken,
    },
    extensions::Extensions,
    ids::{AttemptRef, Caller, ClusterId, JobId, Millis, Mono, Role, SessionId, TokenId, UserId, WorkerId},
    job::{JobState, LogEnd, Reason},
    level::FEATURE_LEVEL,
    outcome::Outcome,
    provider::Pull,
    registry::{AgentInfo, Capacity, SessionRef},
    spec::{Body, Constraint, Extras, JobSpec, Resources, defaults},
};
use proptest::prelude::*;

pub(crate) const NODE: Caller = Caller::Node(1);
pub(crate) const ADMIN: Caller = Caller::Admin(UserId(1));

/// A cluster and its leader.
pub(crate) struct World {
    pub(crate) state: State,
    pub(crate) liveness: Liveness,
    index: u64,
    pub(crate) now: u64,
    jobs: u128,
    wanted: u128,
}

impl World {
    /// Starts a cluster whose workers have four slots and four cores each.
    fn new(workers: u128) -> Self {
        Self::with_workers((0..workers).map(|_| Capacity { slots: 4, cpu_millis: 4_000, ..Capacity::default() }))
    }

    pub(crate) fn with_workers(capacities: impl IntoIterator<Item = Capacity>) -> Self {
        Self::at_level(FEATURE_LEVEL, capacities)
    }

    pub(crate) fn at_level(feature_level: u32, capacities: impl IntoIterator<Item = Capacity>) -> Self {
        let state = State::new();
        let liveness = Liveness::elected(1, &state, Mono(0));
        let mut world = Self { state, liveness, index: 0, now: 1_000_000, jobs: 0, wanted: 0 };
        world.apply(
            NODE,
            Command::Init(Init {
                cluster: ClusterId(1),
                ca: vec![1],
                address: "a:1".to_string(),
                key: [1; 32],
                version: String::new(),
                feature_level,
                admin: (UserId(1), [2; 32]),
            }),
        );
        let (secret, ttl_ms, uses) = ([3; 32], 3_600_000, 10_000);
        let token = CreateToken { token: TokenId(1), role: Role::Agent, secret, ttl_ms, uses };
        world.apply(ADMIN, Command::CreateToken(token));
        for (id, capacity) in (1_u128..).zip(capacities) {
            let (nonce, mut key) = (id.to_be_bytes(), [9; 32]);
            key[..16].copy_from_slice(&nonce);
            let (role, address, version) = (Role::Agent, String::new(), String::new());
            let used = UseToken { secret, role, nonce, key, id, address, version, feature_level: 1 };
            world.apply(NODE, Command::UseToken(used));
            let info = AgentInfo { capacity, ..AgentInfo::default() };
            let on = SessionRef { worker: WorkerId(id), session: SessionId(1) };
            let open = OpenSession { on, previous: None, info, adopted: Vec::new(), dead: Vec::new() };
            world.apply(Caller::Agent(on.worker), Command::OpenSession(Box::new(open)));
            world.apply(NODE, Command::AttachWorker { worker: on, stream: 1, gateway: 1 });
        }
        world.hear();
        world
    }

    pub(crate) fn apply(&mut self, caller: Caller, command: Command) -> Outcome {
        let outcome = self.try_apply(caller, command);
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        outcome
    }

    pub(crate) fn try_apply(&mut self, caller: Caller, command: Command) -> Outcome {
        self.index += 1;
        self.state.apply(self.index, 0, Millis(self.now), &Envelope { caller, command })
    }

    /// An attempt that was just assigned, or for a member, its whole round.
    pub(crate) fn assigned_with(&self, attempt: AttemptRef) -> Vec<AttemptRef> {
        let round = |gang| self.state.round(gang).map(|attempt| attempt.id).collect();
        self.state.gang_of(attempt.job).map_or_else(|| vec![attempt], round)
    }

    /// Confirms a heartbeat of each worker.
    pub(crate) fn hear(&mut self) {
        let now = Mono(self.now);
        for worker in
            self.state.workers().filter(|worker| worker.gateway.is_some()).map(|worker| worker.id).collect::<Vec<_>>()
        {
            let on = SessionRef { worker, session: SessionId(1) };
            self.liveness.confirm(&self.state, on, self.now, &[], now, now);
        }
    }

    fn submit(&mut self, cpu_millis: u64, priority: i32, extras: Extras) -> JobId {
        let resources = Resources { cpu_millis, ..Resources::default() };
        let extras = (extras != Extras::default()).then(|| Box::new(extras));
        self.submit_spec(JobSpec { priority, resources, extras, ..JobSpec::default() })
    }

    fn submit_spec(&mut self, spec: JobSpec) -> JobId {
        self.jobs += 1;
        let spec = JobSpec { lost_after_ms: defaults::LOST_AFTER_MS, body: Body::Inline(vec![1]), ..spec };
        let (job, digest) = (JobId(self.jobs), [0; 32]);
        self.apply(ADMIN, Command::SubmitJob(Box::new(SubmitJob { job, digest, idempotency_key: None, spec })));
        job
    }

    /// Submits a job that only workers in this zone can run. There are none.
    fn submit_elsewhere(&mut self, zone: usize) {
        let constraint =
            Constraint { attribute: "label.zone".to_string(), operator: "=".to_string(), value: zone.to_string() };
        self.submit(0, 1, Extras { constraints: vec![constraint], ..Extras::default() });
    }

    /// Creates a pool with this maximum of workers, each for one job.
    fn make_workers(&mut self, max: u32) {
        let (name, kind) = ("docker".to_string(), "docker".to_string());
        let provider =
            PutProvider { name, kind, settings: [].into(), node: Some(1), extensions: Extensions::default() };
        self.apply(ADMIN, Command::PutProvider(Box::new(provider)));
        let pool = PutPool {
            name: "builders".to_string(),
            providers: vec!["docker".to_string()],
            image: None,
            allowed_images: Vec::new(),
            size: Capacity { slots: 1, ..Capacity::default() },
            labels: [].into(),
            max,
            warm: 0,
            idle_ms: 60_000,
            jobs_per_worker: 1,
            pull: Pull::Missing,
            extensions: Extensions::default(),
        };
        self.apply(ADMIN, Command::PutPool(Box::new(pool)));
    }

    /// Decides about workers, as the leader does. Applies the wants, and returns the other commands.
    fn provision(&mut self) -> (usize, Vec<Command>, Option<Millis>) {
        let decided = provision(&self.state, self.liveness.memory(), self.now(), &Plan::default());
        self.liveness.record_provision(&decided);
        let wants = decided.orders.len();
        for PlannedWorker { pool, number, provider, image, size } in decided.orders {
            self.wanted += 1;
            let (worker, mut secret) = (WorkerId(10_000 + self.wanted), [5; 32]);
            secret[..16].copy_from_slice(&worker.0.to_be_bytes());
            let want =
                OrderWorker { worker, secret, pool, number, provider, image, size, extensions: Extensions::default() };
            self.apply(NODE, Command::OrderWorker(Box::new(want)));
        }
        (wants, decided.commands, decided.wake_at)
    }

    fn submit_in(&mut self, image: &str, priority: i32) -> JobId {
        self.submit(0, priority, Extras { image: Some(image.to_string()), ..Extras::default() })
    }

    pub(crate) fn now(&self) -> Now {
        Now { mono: Mono(self.now), stamp: Millis(self.now) }
    }

    pub(crate) fn plan(&mut self) -> Plan {
        let planned = plan(&self.state, &self.liveness, self.now());
        self.liveness.record_plan(&self.state, &planned, Mono(self.now));
        planned
    }

    /// Applies a plan, and returns the new attempts.
    fn schedule(&mut self) -> Vec<AttemptRef> {
        let commands = self.plan().commands;
        let outcomes = commands.into_iter().map(|command| self.apply(NODE, command));
        let assigned = outcomes.filter_map(|outcome| match outcome {
            Outcome::Assigned { attempt } => Some(attempt),
            _ => None,
        });
        assigned.collect()
    }
}

/// The queue has more classes of jobs that fit nowhere than one plan can try.
#[test]
fn jobs_behind_many_that_fit_nowhere_are_assigned() {
    let mut world = World::new(2_000);
    (0..110).for_each(|zone| world.submit_elsewhere(zone));
    let job = world.submit(0, 0, Extras::default());
    let first = world.plan();
    assert_eq!((first.commands.len(), first.wake_at), (0, Some(Millis(world.now))), "it goes on at once");
    // A job that comes to the head of the queue meanwhile does not wait for the others.
    let urgent = world.submit(0, 2, Extras::default());
    let then = world.plan();
    assert_eq!(then.jobs().collect::<Vec<_>>(), [urgent, job]);
    assert_eq!(then.wake_at, None);
}

#[test]
fn workers_are_made_for_jobs_behind_many_that_fit_nowhere() {
    let mut world = World::new(2_000);
    world.make_workers(9);
    (0..110).for_each(|zone| world.submit_elsewhere(zone));
    world.submit_in("debian", 0);
    assert_eq!(world.provision(), (0, Vec::new(), Some(Millis(world.now))), "it goes on at once");
    assert_eq!(world.provision().0, 1);
}

/// One decision makes at most 64 workers. If there are more, it has not looked at all jobs.
#[test]
fn workers_on_their_way_for_other_jobs_stay() {
    let mut world = World::new(0);
    world.make_workers(200);
    let last = world.submit_in("alpine", 0);
    assert_eq!(world.provision().0, 1);
    (0..100).for_each(|_| _ = world.submit_in("debian", 1));
    for made in [64, 36, 0] {
        let (wanted, commands, _) = world.provision();
        assert_eq!((wanted, commands), (made, Vec::new()));
    }
    world.apply(ADMIN, Command::CancelJob { job: last, reason: String::new() });
    let (_, commands, _) = world.provision();
    assert_eq!(commands, [Command::ReleaseWorker { worker: WorkerId(10_001), extensions: Extensions::default() }]);
}

/// The leader finds changed attempts by comparing two copies of an index, which here spans many nodes of its tree. Each
/// entry changes in turn, also the first of each node.
#[test]
fn each_of_many_attempts_has_a_lease_while_others_end_and_begin() {
    let mut world = World::with_workers((0..150).map(|_| Capacity { slots: 1, ..Capacity::default() }));
    (0..150).for_each(|_| _ = world.submit(0, 0, Extras::default()));
    let mut attempts = world.schedule();
    assert_eq!(attempts.len(), 150);
    let is_extended = |world: &mut World, id: AttemptRef| {
        let worker = world.state.attempt(id.job, id.attempt).unwrap().worker;
        let (on, now) = (SessionRef { worker, session: SessionId(1) }, Mono(world.now));
        world.liveness.confirm(&world.state, on, world.now, &[id], now, now).extended == [id]
    };
    for attempt in &mut attempts {
        assert!(is_extended(&mut world, *attempt), "{attempt:?}, after others have ended");
        world.apply(ADMIN, Command::CancelJob { job: attempt.job, reason: String::new() });
        world.apply(NODE, Command::AttemptLost { attempt: *attempt });
        assert!(!is_extended(&mut world, *attempt));
        world.submit(0, 0, Extras::default());
        *attempt = world.schedule()[0];
        assert!(is_extended(&mut world, *attempt), "{attempt:?}, which is new");
    }
    let expired = world.liveness.expire(&world.state, Mono(world.now + 2 * defaults::LOST_AFTER_MS));
    assert_eq!(expired, Vec::from_iter(attempts.into_iter().map(|attempt| Command::AttemptLost { attempt })));
}

#[test]
fn an_explanation_reads_the_timeouts_of_ten_thousand_attempts_at_most() {
    let mut world = World::with_workers((0..11).map(|_| Capacity { slots: 1_000, ..Capacity::default() }));
    let spec = JobSpec { timeout_ms: Some(60_000), ..JobSpec::default() };
    (0..11_000).for_each(|_| _ = world.submit_spec(spec.clone()));
    while !world.schedule().is_empty() {}
    let job = world.submit_spec(spec);
    let found = explain(&world.state, Some(world.liveness.memory()), world.now(), Subject::Job(job)).unwrap();
    let end = Millis(world.now + 60_000);
    assert_eq!(found.start, Some(StartEstimate::ByTimeouts(end)));
    let told = found.workers.iter().map(|(_, verdict)| match verdict {
        WorkerVerdict::NoCapacity { held_by, free_by, .. } => (held_by.len(), *free_by),
        other => panic!("{other:?}"),
    });
    assert_eq!(Vec::from_iter(told), [&[(5, Some(end)); 10][..], &[(5, None)]].concat());
}

/// Returns how long a job that needs a whole worker waits, while small jobs take each part that becomes free.
fn wait_of_large_job(workers: u128, priority: i32, longest_ms: u64, mut seed: u64) -> u64 {
    const TICK_INTERVAL_MS: u64 = 100;
    let mut dice = |sides: u64| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) % sides
    };
    let mut world = World::new(workers);
    let mut running: BTreeMap<AttemptRef, u64> = BTreeMap::new();
    let (begun, mut large, mut passed_at) = (world.now + 5_000, None, None);
    loop {
        world.now += TICK_INTERVAL_MS;
        world.hear();
        if large.is_none() && world.now >= begun {
            large = Some(world.submit(4_000, priority, Extras::default()));
        }
        while world.state.counts().pending < 20 {
            world.submit(1_000, 0, Extras::default());
        }
        let over: Vec<_> = running.iter().filter(|(_, until)| **until <= world.now).map(|(one, _)| *one).collect();
        for attempt in over {
            running.remove(&attempt);
            let worker = world.state.attempt(attempt.job, attempt.attempt).unwrap().worker;
            let by = SessionRef { worker, session: SessionId(1) };
            let reason = Reason::Exited { code: 0 };
            world.apply(NODE, Command::JobResult { attempt, by, reason, log: LogEnd::default(), part: None });
        }
        for attempt in world.schedule() {
            running.insert(attempt, world.now + TICK_INTERVAL_MS + dice(longest_ms));
            // While no part is free, no job can pass the large one.
            passed_at = passed_at.or(large.map(|_| world.now));
        }
        let waited = passed_at.map_or(0, |since| world.now - since);
        if large.is_some_and(|job| world.state.job(job).unwrap().state != JobState::Pending) || waited > 300_000 {
            return waited;
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: crate::sample::of(4) as u32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn small_jobs_do_not_starve_a_large_one(workers in 1_u128..4, longest in 100_u64..5_000, seed in any::<u64>()) {
        // The jobs that are older than its reservation end, and then those that estimates have let in.
        prop_assert!(wait_of_large_job(workers, 1, longest, seed) <= 300 + 2 * longest);
        // Jobs of the same priority that were submitted earlier go first.
        let before = 20 / 4 * longest;
        prop_assert!(wait_of_large_job(workers, 0, longest, seed) <= 300 + before + 2 * longest);
    }
}
