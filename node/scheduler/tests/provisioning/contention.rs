//! A model of a pool for which jobs compete. Each queue has an image of its own, so no worker runs the jobs of two. The provider
//! takes the smallest machine type that has the ordered memory, and the kernel keeps a part of it.

use std::collections::{BTreeMap, BTreeSet};

use hodei_scheduler::provision;
use hodei_state::{
    command::{Command, PutLimit, PutPool, SubmitJob, SubmitWithOptions},
    extensions::Extensions,
    ids::{AttemptRef, Caller, JobId, SessionId, WorkerId},
    job::{JobState, LogEnd, Reason},
    level::FEATURE_LEVEL,
    limit::QueueOptions,
    outcome::Outcome,
    provider::{Phase, ProvisionedWorker},
    registry::{AgentInfo, Capacity, SessionRef},
    spec::{Body, Extras, JobSpec, Resources, defaults},
};
use proptest::prelude::*;

use super::{connect_as, step, want, world_with_pool};
use crate::world::{ADMIN, NODE, World};

const TICK_MS: u64 = 5_000;
const BOOT_TICKS: u64 = 2;
const MAX_JOB_TICKS: u64 = 6;
const MEMORY_OF_TYPES_MB: [u64; 5] = [4_096, 8_192, 16_384, 32_768, 65_536];

#[derive(Clone, Copy, Default)]
struct Work {
    queue: &'static str,
    priority: i32,
    ticks: u64,
    memory_mb: u64,
    preemptible: bool,
}

struct Site {
    world: World,
    work: BTreeMap<JobId, Work>,
    /// When each live attempt ends.
    attempts: BTreeMap<AttemptRef, (SessionRef, u64)>,
    /// The ticks for which the jobs of each queue have run.
    usage: BTreeMap<&'static str, u64>,
    preempted_on: BTreeSet<WorkerId>,
    orders: u64,
    /// How many workers have gone without a job.
    unused: u64,
}

impl Site {
    fn new(max: u32, slots: u32, jobs_per_worker: u32) -> Self {
        let size = Capacity { slots, ..Capacity::default() };
        let pool = PutPool {
            size,
            jobs_per_worker,
            extensions: Extensions::default(),
            ..super::pool("site".to_string(), max)
        };
        Self {
            world: world_with_pool(FEATURE_LEVEL, pool),
            work: BTreeMap::new(),
            attempts: BTreeMap::new(),
            usage: BTreeMap::new(),
            preempted_on: BTreeSet::new(),
            orders: 0,
            unused: 0,
        }
    }

    fn set_weight(&mut self, queue: &str, weight: u32) {
        let put = PutLimit {
            name: format!("queue:{queue}"),
            running: None,
            weight: Some(weight),
            extensions: Extensions::default(),
        };
        self.world.apply(ADMIN, Command::PutLimit(Box::new(put)));
    }

    fn submit(&mut self, work: Work) -> JobId {
        let job = JobId(self.work.len() as u128 + 1);
        let spec = JobSpec {
            priority: work.priority,
            resources: Resources { memory_mb: work.memory_mb, ..Resources::default() },
            preemptible: work.preemptible,
            extras: Some(Box::new(Extras { image: Some(work.queue.to_string()), ..Extras::default() })),
            lost_after_ms: defaults::LOST_AFTER_MS,
            body: Body::Inline(vec![1]),
            ..JobSpec::default()
        };
        let queuing = QueueOptions { queue: Some(work.queue.to_string()), ..QueueOptions::default() };
        let extensions = Extensions::default().with(SubmitWithOptions::QUEUING, &queuing);
        let submission = SubmitJob { job, digest: [0; 32], idempotency_key: None, spec };
        let submit = SubmitWithOptions { job: submission, pipeline: None, description: None, hold: false, extensions };
        self.world.apply(ADMIN, Command::SubmitWithOptions(Box::new(submit)));
        self.work.insert(job, work);
        job
    }

    fn waits(&self, job: JobId) -> bool {
        self.world.state.job(job).unwrap().state == JobState::Pending
    }

    fn run(&mut self, ticks: u64) {
        for _ in 0..ticks {
            self.world.now += TICK_MS;
            self.run_attempts();
            let made: Vec<_> =
                self.world.state.provisioned_workers().filter(|made| made.gone_at.is_none()).cloned().collect();
            made.iter().for_each(|made| self.advance(made));
            self.world.hear();
            self.lead();
        }
    }

    fn run_attempts(&mut self) {
        for (attempt, (by, end)) in self.attempts.clone() {
            *self.usage.entry(self.work[&attempt.job].queue).or_default() += 1;
            let reason = match self.world.state.attempt(attempt.job, attempt.attempt).unwrap().eviction {
                Some(_) => Reason::Cancelled {
                    by: Caller::Agent(by.worker),
                    reason: String::new(),
                    exit_code: None,
                    signal: Some(15),
                },
                None if end <= self.world.now => Reason::Exited { code: 0 },
                None => continue,
            };
            self.attempts.remove(&attempt);
            self.world.apply(NODE, Command::JobResult { attempt, by, reason, log: LogEnd::default(), part: None });
        }
    }

    fn advance(&mut self, made: &ProvisionedWorker) {
        if made.is_retired() {
            self.unused += u64::from(made.assigned == 0);
            self.world.apply(NODE, Command::WorkerGone { worker: made.id, extensions: Extensions::default() });
        } else if made.is_starting() && self.world.now >= made.ordered_at.0 + BOOT_TICKS * TICK_MS {
            let memory_mb = MEMORY_OF_TYPES_MB.into_iter().find(|has| *has >= made.size.memory_mb).unwrap();
            let capacity = Capacity { memory_mb: memory_mb * 95 / 100, ..made.size };
            connect_as(&mut self.world, made.id, AgentInfo { capacity, ..AgentInfo::default() });
        }
    }

    fn lead(&mut self) {
        let world = &mut self.world;
        let plan = world.plan();
        let decided = provision(&world.state, world.liveness.memory(), world.now(), &plan);
        world.liveness.record_provision(&decided);
        for order in decided.orders {
            self.orders += 1;
            let worker = want(world, order);
            step(world, worker, Phase::Started);
        }
        for command in plan.commands.into_iter().chain(decided.commands) {
            let worker_of = |world: &World, id: AttemptRef| world.state.attempt(id.job, id.attempt).unwrap().worker;
            if let Command::Preempt { attempt, .. } = command {
                self.preempted_on.insert(worker_of(world, attempt));
            }
            if let Outcome::Assigned { attempt } = world.try_apply(NODE, command) {
                let by = SessionRef { worker: worker_of(world, attempt), session: SessionId(1) };
                world.apply(NODE, Command::JobStarted { attempt, by, part: None });
                self.attempts.insert(attempt, (by, world.now + self.work[&attempt.job].ticks * TICK_MS));
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: crate::sample::of(48) as u32,
        failure_persistence: None,
        rng_seed: prop::test_runner::RngSeed::Fixed(6),
        ..ProptestConfig::default()
    })]

    #[test]
    fn an_urgent_job_costs_a_full_pool_one_worker(
        max in 1_u32..4,
        slots in 1_u32..4,
        jobs in prop::collection::vec((1..=MAX_JOB_TICKS, prop::bool::weighted(0.4)), 150),
        arrives in BOOT_TICKS + 1..8,
    ) {
        let mut site = Site::new(max, slots, 0);
        for (ticks, preemptible) in jobs {
            site.submit(Work { queue: "sweep", ticks, preemptible, ..Work::default() });
        }
        let patient = site.submit(Work { queue: "patient", ticks: 1, ..Work::default() });
        site.run(arrives);
        prop_assert_eq!(site.orders, u64::from(max));
        prop_assert!(site.world.state.provisioned_workers().all(ProvisionedWorker::takes_jobs), "a worker drains for a later job");

        let urgent = site.submit(Work { queue: "urgent", priority: 1, ticks: 1, ..Work::default() });
        site.run(MAX_JOB_TICKS + BOOT_TICKS + 3);
        prop_assert!(!site.waits(urgent), "the urgent job starves");
        prop_assert!(site.waits(patient), "a later job has overtaken");
        // One for the urgent job, and one that takes its place afterwards. While a worker drains, another may become preemptible.
        prop_assert!(site.orders <= u64::from(max) + 2 + site.preempted_on.len() as u64, "{} orders", site.orders);
        prop_assert!(site.preempted_on.len() <= 1, "jobs were preempted on several workers");
        let is_gone = |worker: &WorkerId| site.world.state.provisioned_worker(*worker).unwrap().is_retired();
        prop_assert!(site.preempted_on.iter().all(is_gone), "a preemption has freed no place");
    }

    #[test]
    fn queues_get_the_workers_by_their_weights(max in 2_u32..6, weight in 1_u32..4, ticks in 2..=MAX_JOB_TICKS) {
        let mut site = Site::new(max, 1, 1);
        site.set_weight("old", 1);
        site.set_weight("new", weight);
        for queue in ["old", "new"] {
            (0..150).for_each(|_| _ = site.submit(Work { queue, ticks, ..Work::default() }));
        }
        site.run(150);
        let used = |queue| site.usage.get(queue).copied().unwrap_or_default();
        let percent = used("new") * 100 / (used("old") * u64::from(weight)).max(1);
        prop_assert!((65..=150).contains(&percent), "{:?}", site.usage);
        prop_assert!(site.unused == 0, "{} of {} orders were cancelled", site.unused, site.orders);
    }

    #[test]
    fn a_need_gets_one_machine_at_most_that_is_too_small(
        max in 1_u32..4,
        memory_mb in (prop::sample::select(&MEMORY_OF_TYPES_MB[..4]), 0_u64..600).prop_map(|(all, less)| all - less),
    ) {
        let mut site = Site::new(max, 1, 1);
        for _ in 0..3 {
            let job = site.submit(Work { queue: "ci", ticks: 1, memory_mb, ..Work::default() });
            site.run(4 * BOOT_TICKS + 2);
            prop_assert!(!site.waits(job), "the job waits after {} orders", site.orders);
        }
        prop_assert!(site.orders <= 4, "{} orders", site.orders);
    }
}
