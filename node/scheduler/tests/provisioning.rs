//! A model of a batch system behind a pool: machines are queued for random times, are smaller than ordered, end after a while,
//! and may be taken away. Every job that fits a machine runs, and the pool rarely orders for those that do not.
//!
//! `bill` has the model of a cloud with lasting faults, and `contention` that of a pool for which jobs compete.
//! `agreement` compares the pool with the planner and the explanation.

mod agreement;
mod bill;
mod contention;
mod registries;

use std::collections::BTreeMap;

use hodei_scheduler::{PlannedWorker, provision};
use hodei_state::{
    command::{Command, OpenSession, PutPool, PutProvider, SubmitJob, UseToken},
    extensions::Extensions,
    ids::{Caller, JobId, Role, SessionId, WorkerId},
    job::{JobState, LogEnd, Reason},
    level::FEATURE_LEVEL,
    outcome::Outcome,
    provider::{Failure, Phase, Pool, ProvisionedWorker, Pull},
    registry::{AgentInfo, Capacity, SessionRef},
    spec::{Body, JobSpec, Resources, defaults},
    validate,
};
use proptest::prelude::*;

use crate::world::{ADMIN, NODE, World};

const TICK_MS: u64 = 300_000;
const LIFETIME_MS: u64 = 12 * TICK_MS;
const ORDERED: Capacity = Capacity { slots: 8, cpu_millis: 8_000, memory_mb: 16_000, storage_mb: 0, gpu: 0 };
const DELIVERED: Capacity = Capacity { memory_mb: 15_000, ..ORDERED };

/// What happens to an order: after how many ticks it leaves the queue, and whether it is taken away instead.
type Fate = (u64, bool);

struct Batch {
    world: World,
    fates: Vec<Fate>,
    /// When each ordered machine leaves the queue, and whether it is taken away.
    queue: BTreeMap<WorkerId, Fate>,
    orders: usize,
}

impl Batch {
    fn new(max: u32, fates: Vec<Fate>) -> Self {
        let world = world_with_pool(FEATURE_LEVEL, pool("batch".to_string(), max));
        Self { world, fates, queue: BTreeMap::new(), orders: 0 }
    }

    fn tick(&mut self) {
        self.world.now += TICK_MS;
        let made: Vec<_> =
            self.world.state.provisioned_workers().filter(|made| made.gone_at.is_none()).cloned().collect();
        made.iter().for_each(|made| self.advance(made));
        self.world.hear();
        let plan = self.world.plan();
        let decided = provision(&self.world.state, self.world.liveness.memory(), self.world.now(), &plan);
        for command in plan.commands {
            // Jobs take no time.
            if let Outcome::Assigned { attempt } = self.world.apply(NODE, command) {
                let worker = self.world.state.attempt(attempt.job, attempt.attempt).unwrap().worker;
                let (by, reason) = (SessionRef { worker, session: SessionId(1) }, Reason::Exited { code: 0 });
                self.world.apply(NODE, Command::JobResult { attempt, by, reason, log: LogEnd::default(), part: None });
            }
        }
        decided.orders.into_iter().for_each(|want| self.order(want));
        for command in decided.commands {
            assert!(matches!(command, Command::ReleaseWorker { .. }), "nothing times out or fails: {command:?}");
            self.world.apply(NODE, command);
        }
    }

    fn order(&mut self, order: PlannedWorker) {
        let (ticks, is_taken_away) = self.fates.get(self.orders).copied().unwrap_or((1, false));
        assert_eq!(order.size, ORDERED);
        self.orders += 1;
        let worker = want(&mut self.world, order);
        step(&mut self.world, worker, Phase::Created);
        self.queue.insert(worker, (self.world.now + ticks * TICK_MS, is_taken_away));
    }

    fn advance(&mut self, made: &ProvisionedWorker) {
        let (worker, (starts_at, is_taken_away), extensions) = (made.id, self.queue[&made.id], Extensions::default());
        if made.is_retired() {
            self.world.apply(NODE, Command::WorkerGone { worker, extensions });
        } else if made.is_starting() && self.world.now >= starts_at && is_taken_away {
            step(&mut self.world, worker, Phase::Failed { failure: Failure::StartTimeout, message: String::new() });
        } else if made.is_starting() && self.world.now >= starts_at {
            let labels = [("hodei.lifetime".to_string(), (LIFETIME_MS / 1_000).to_string())].into();
            connect(&mut self.world, worker, labels);
        } else if self.world.now >= starts_at + LIFETIME_MS {
            self.world.apply(
                NODE,
                Command::WorkerExited { worker, message: String::new(), extensions: Extensions::default() },
            );
        }
    }
}

fn world_with_pool(level: u32, pool: PutPool) -> World {
    let mut world = World::at_level(level, []);
    let (name, kind) = (pool.name.clone(), "custom".to_string());
    let provider = PutProvider { name, kind, settings: [].into(), node: None, extensions: Extensions::default() };
    world.apply(ADMIN, Command::PutProvider(Box::new(provider)));
    world.apply(ADMIN, Command::PutPool(Box::new(pool)));
    world
}

fn want(world: &mut World, planned: PlannedWorker) -> WorkerId {
    let worker = WorkerId(u128::from(planned.number) + 100);
    world.apply(NODE, planned.into_command(worker, secret(worker)));
    worker
}

fn step(world: &mut World, worker: WorkerId, phase: Phase) {
    world.apply(NODE, Command::WorkerProgress { worker, phase, engine_id: None, extensions: Extensions::default() });
}

fn enrol(world: &mut World, worker: WorkerId) {
    let (key, role, address, version) = (secret(worker), Role::Agent, String::new(), String::new());
    let used = UseToken { secret: key, role, nonce: [1; 16], key, id: worker.0, address, version, feature_level: 1 };
    world.apply(NODE, Command::UseToken(used));
}

fn connect(world: &mut World, worker: WorkerId, labels: BTreeMap<String, String>) {
    connect_as(world, worker, AgentInfo { capacity: DELIVERED, labels, ..AgentInfo::default() });
}

fn connect_as(world: &mut World, worker: WorkerId, info: AgentInfo) {
    enrol(world, worker);
    let on = SessionRef { worker, session: SessionId(1) };
    let open = OpenSession { on, previous: None, info, adopted: Vec::new(), dead: Vec::new() };
    world.apply(Caller::Agent(worker), Command::OpenSession(Box::new(open)));
    world.apply(NODE, Command::AttachWorker { worker: on, stream: 1, gateway: 1 });
}

fn submit(world: &mut World, job: JobId, resources: Resources, timeout_ms: Option<u64>) {
    let (lost_after_ms, body) = (defaults::LOST_AFTER_MS, Body::Inline(vec![1]));
    let spec = JobSpec { resources, timeout_ms, lost_after_ms, body, ..JobSpec::default() };
    world.apply(ADMIN, Command::SubmitJob(Box::new(SubmitJob { job, digest: [0; 32], idempotency_key: None, spec })));
}

fn pool(name: String, max: u32) -> PutPool {
    PutPool {
        name: name.clone(),
        providers: vec![name],
        image: None,
        allowed_images: Vec::new(),
        size: ORDERED,
        labels: [].into(),
        max,
        warm: 0,
        idle_ms: TICK_MS,
        jobs_per_worker: 0,
        pull: Pull::Missing,
        extensions: Extensions::default().with(Pool::FIXED_SIZE, &true),
    }
}

#[test]
fn a_pool_has_only_labels_that_its_agents_can_have() {
    for (key, value, is_valid) in [("zone-a", "b=c d", true), ("-a", "", false), ("a", "1\n2", false)] {
        let pool = PutPool { labels: [(key.to_string(), value.to_string())].into(), ..pool("p".to_string(), 1) };
        assert_eq!(validate::pool_labels(&pool).is_ok(), is_valid, "{key}={value}");
    }
}

fn secret(worker: WorkerId) -> [u8; 32] {
    let mut secret = [5; 32];
    secret[..16].copy_from_slice(&worker.0.to_be_bytes());
    secret
}

proptest! {
    #![proptest_config(ProptestConfig { cases: crate::sample::of(32) as u32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn jobs_that_fit_run_and_the_pool_comes_to_rest(
        max in 1_u32..5,
        fates in prop::collection::vec((1_u64..30, prop::bool::weighted(0.2)), 0..6),
        jobs in prop::collection::vec((0_u64..8, 1_u64..10, 0_u64..18, prop::option::of(1_u64..16)), 1..12),
    ) {
        let mut batch = Batch::new(max, fates);
        let mut fits = BTreeMap::new();
        for (job, (pause, cores, gigabytes, timeout)) in (1..).map(JobId).zip(jobs) {
            (0..pause).for_each(|_| batch.tick());
            let resources = Resources { cpu_millis: cores * 1_000, memory_mb: gigabytes * 1_000, ..Resources::default() };
            let timeout_ms = timeout.map(|ticks| ticks * TICK_MS);
            fits.insert(job, DELIVERED.can_hold(&Capacity::needed(&resources)) && timeout_ms < Some(LIFETIME_MS));
            submit(&mut batch.world, job, resources, timeout_ms);
        }
        (0..250).for_each(|_| batch.tick());
        let tries = usize::from(fits.values().any(|fits| !fits));
        for (job, fits) in fits {
            let state = batch.world.state.job(job).unwrap().state;
            prop_assert_eq!(state, if fits { JobState::Succeeded } else { JobState::Pending }, "{}", job);
        }
        let orders = batch.orders;
        (0..20).for_each(|_| batch.tick());
        prop_assert!(batch.orders <= orders + tries, "the pool goes on ordering");
        prop_assert!(batch.world.state.provisioned_workers().filter(|made| made.gone_at.is_none()).count() <= tries, "machines are left");
    }
}
