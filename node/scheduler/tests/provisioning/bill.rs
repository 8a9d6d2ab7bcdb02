//! A model of a cloud with lasting faults, and of its bill. A machine is billed while its agent runs.
//!
//! Machine time is bounded by the work done. It reaches zero when the queue is empty, even if the provider never works again.

use std::collections::BTreeMap;

use hodei_scheduler::{pools, provision};
use hodei_state::{
    command::{Command, PutPool},
    extensions::Extensions,
    ids::{AttemptRef, JobId, SessionId, WorkerId},
    job::{Job, JobState, LogEnd, Reason},
    level::FEATURE_LEVEL,
    outcome::Outcome,
    provider::{COST_CONTROL_LEVEL, Failure, Phase, Pool, ProvisionedWorker},
    registry::SessionRef,
    spec::Resources,
};
use proptest::prelude::*;

use super::{connect, enrol, step, submit, want, world_with_pool};
use crate::world::{ADMIN, NODE, World};

const TICK_MS: u64 = 10_000;
const BOOT_TICKS: u64 = 3;
const JOB_TICKS: u64 = 6;
const IDLE_TICKS: u64 = 3;
const MAX_AGE_TICKS: u64 = 20;
/// How long the node repeats a throttled order.
const THROTTLING_TICKS: u64 = 30;
/// How often a pool replaces ended machines at once, and its longest backoff afterwards.
const PROMPT_TRIES: u64 = 4;
const LONGEST_BACKOFF_TICKS: u64 = 60;
/// Longer than the longest backoff and all jobs together.
const RECOVERY_TICKS: u64 = 2_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    /// Every call of the provider fails.
    ExpiredCredentials,
    Throttling,
    /// New machines connect, and lack disk space.
    FullDisks,
    /// The agents of new machines exit once they have enrolled.
    Crashes,
    /// Each job that starts ends its machine, like the tasks of an array that power it off.
    Poweroffs,
}

/// A stretch of time: its fault, the pool's maximum, how many jobs arrive at its start, and its length in ticks.
type Period = (Fault, u32, u64, u64);

struct Machine {
    booted_at: u64,
    defect: Fault,
}

struct Cloud {
    world: World,
    fault: Fault,
    machines: BTreeMap<WorkerId, Machine>,
    /// When each live attempt ends.
    attempts: BTreeMap<AttemptRef, (SessionRef, u64)>,
    jobs: u64,
    /// Whether jobs have given a reason to fail them.
    had_poweroffs: bool,
    /// In ticks of one machine.
    bill: u64,
}

fn pool(max: u32, level: u32) -> PutPool {
    let mut pool = PutPool { idle_ms: IDLE_TICKS * TICK_MS, ..super::pool("cloud".to_string(), max) };
    if level >= COST_CONTROL_LEVEL {
        pool.extensions = pool.extensions.with(Pool::MAX_AGE, &(MAX_AGE_TICKS * TICK_MS));
    }
    pool
}

fn session(worker: WorkerId) -> SessionRef {
    SessionRef { worker, session: SessionId(1) }
}

impl Cloud {
    fn tick(&mut self) -> Result<(), TestCaseError> {
        self.world.now += TICK_MS;
        self.bill += self.machines.len() as u64;
        let now = self.world.now;
        for (attempt, (by, _)) in self.attempts.extract_if(.., |_, (_, end)| *end <= now) {
            let reason = Reason::Exited { code: 0 };
            self.world.apply(NODE, Command::JobResult { attempt, by, reason, log: LogEnd::default(), part: None });
        }
        let made: Vec<_> =
            self.world.state.provisioned_workers().filter(|made| made.gone_at.is_none()).cloned().collect();
        for made in &made {
            self.run_agent(made);
            self.call_provider(made);
        }
        self.world.hear();
        for (worker, _) in self.machines.iter().filter(|(_, machine)| machine.defect == Fault::FullDisks) {
            self.world.liveness.record_shortage(session(*worker), "disk space");
        }
        self.lead();
        let state = &self.world.state;
        let serving = || state.provisioned_workers().filter(|made| made.takes_jobs());
        let max = state.pool("cloud").unwrap().max as usize;
        prop_assert!(serving().count() <= max, "more machines than the maximum take jobs");
        let is_old = |made: &ProvisionedWorker| {
            state.worker(made.id).is_some_and(|worker| worker.registered_at.0 + MAX_AGE_TICKS * TICK_MS <= now)
        };
        prop_assert!(!serving().any(is_old), "an old machine takes jobs");
        Ok(())
    }

    fn run_agent(&mut self, made: &ProvisionedWorker) {
        let Some(machine) = self.machines.get(&made.id).filter(|it| it.booted_at <= self.world.now) else { return };
        if self.world.state.is_dismissed(made.id) {
            self.machines.remove(&made.id);
        } else if self.fault == Fault::Poweroffs && self.world.state.live_attempts(made.id).next().is_some() {
            self.attempts.retain(|_, (by, _)| by.worker != made.id);
            self.machines.remove(&made.id);
        } else if made.is_starting() && machine.defect == Fault::Crashes {
            enrol(&mut self.world, made.id);
            self.machines.remove(&made.id);
        } else if made.is_starting() {
            connect(&mut self.world, made.id, [].into());
        }
    }

    /// What the acting node does for a worker.
    fn call_provider(&mut self, made: &ProvisionedWorker) {
        let (world, worker) = (&mut self.world, made.id);
        let failed = |failure| Phase::Failed { failure, message: String::new() };
        match (self.fault, &made.phase) {
            (Fault::ExpiredCredentials, Phase::Ordered) => {
                let (provider, extensions) =
                    (made.provider.clone(), Extensions::default().with(Command::ORDERED_AT, &made.ordered_at));
                let health = Some((Failure::NotAllowed, String::new()));
                world.apply(NODE, Command::ProviderHealth { provider, failed: health, extensions });
                step(world, worker, failed(Failure::NotAllowed));
            }
            (Fault::Throttling, Phase::Ordered) if world.now >= made.ordered_at.0 + THROTTLING_TICKS * TICK_MS => {
                step(world, worker, failed(Failure::StartTimeout));
            }
            (Fault::ExpiredCredentials | Fault::Throttling, _) => {}
            (defect, Phase::Ordered) => {
                self.machines.insert(worker, Machine { booted_at: world.now + BOOT_TICKS * TICK_MS, defect });
                step(world, worker, Phase::Started);
                let provider = made.provider.clone();
                world
                    .apply(NODE, Command::ProviderHealth { provider, failed: None, extensions: Extensions::default() });
            }
            (_, Phase::Failed { .. } | Phase::Released) => {
                self.machines.remove(&worker);
                world.apply(NODE, Command::WorkerGone { worker, extensions: Extensions::default() });
            }
            (_, Phase::Enrolled) if !self.machines.contains_key(&worker) => {
                let command = pools::exited(&world.state, made, String::new(), self.fault == Fault::Poweroffs);
                world.apply(NODE, command);
            }
            _ => {}
        }
    }

    /// One round of the leader. Its assignments come first, so a release may find its worker busy.
    fn lead(&mut self) {
        let world = &mut self.world;
        let plan = world.plan();
        let decided = provision(&world.state, world.liveness.memory(), world.now(), &plan);
        for command in plan.commands {
            if let Outcome::Assigned { attempt } = world.apply(NODE, command) {
                let by = session(world.state.attempt(attempt.job, attempt.attempt).unwrap().worker);
                world.apply(NODE, Command::JobStarted { attempt, by, part: None });
                self.attempts.insert(attempt, (by, world.now + JOB_TICKS * TICK_MS));
            }
        }
        for order in decided.orders {
            want(world, order);
        }
        for command in decided.commands {
            world.try_apply(NODE, command);
        }
    }

    fn is_done(&self) -> bool {
        let is_done =
            |job: &Job| job.state == JobState::Succeeded || (job.state == JobState::Failed && self.had_poweroffs);
        (1..=self.jobs).all(|job| is_done(self.world.state.job(JobId(job.into())).unwrap()))
    }
}

/// The most that the periods may cost: each job on a machine of its own, a full pool for each period, and a try of an unfit
/// machine for each doubling of the backoff. If jobs end their machines, a try may fill the pool, however many jobs there are.
fn allowance(periods: &[Period]) -> u64 {
    let of_period = |&(fault, max, jobs, ticks): &Period| {
        let doublings = u64::from(ticks.ilog2()) + 3;
        let tries = match fault {
            Fault::FullDisks | Fault::Crashes => doublings,
            Fault::Poweroffs => (PROMPT_TRIES + doublings + ticks / LONGEST_BACKOFF_TICKS) * u64::from(max),
            Fault::None | Fault::ExpiredCredentials | Fault::Throttling => 0,
        };
        jobs * JOB_TICKS + (jobs + u64::from(max)) * (BOOT_TICKS + IDLE_TICKS + 1) + tries * (BOOT_TICKS + 2)
    };
    periods.iter().map(of_period).sum()
}

fn check(level: u32, periods: &[Period]) -> Result<(), TestCaseError> {
    let (world, fault) = (world_with_pool(level, pool(1, level)), Fault::None);
    let mut cloud =
        Cloud { world, fault, machines: [].into(), attempts: [].into(), jobs: 0, had_poweroffs: false, bill: 0 };
    for &(fault, max, jobs, ticks) in periods {
        cloud.fault = fault;
        cloud.had_poweroffs |= fault == Fault::Poweroffs;
        cloud.world.apply(ADMIN, Command::PutPool(Box::new(pool(max, level))));
        for _ in 0..jobs {
            cloud.jobs += 1;
            let resources = Resources { cpu_millis: 4_000, ..Resources::default() };
            submit(&mut cloud.world, JobId(cloud.jobs.into()), resources, None);
        }
        let before = cloud.bill;
        (0..ticks).try_for_each(|_| cloud.tick())?;
        let (bill, without_work) = (cloud.bill - before, allowance(&[(fault, max, 0, ticks)]));
        prop_assert!(
            fault != Fault::Poweroffs || bill <= without_work,
            "no job can finish, yet the bill is {bill} of {without_work}"
        );
    }
    cloud.fault = Fault::None;
    for _ in 0..RECOVERY_TICKS {
        if cloud.is_done() {
            break;
        }
        cloud.tick()?;
    }
    prop_assert!(cloud.is_done(), "jobs wait although the cloud works");
    cloud.fault = Fault::ExpiredCredentials;
    (0..BOOT_TICKS + IDLE_TICKS + 1).try_for_each(|_| cloud.tick())?;
    prop_assert!(cloud.machines.is_empty(), "machines run although the queue is empty");
    prop_assert!(cloud.bill <= allowance(periods), "the bill is too high: {} of {}", cloud.bill, allowance(periods));
    Ok(())
}

/// Below that level, the state has neither drains of pools nor the backoff after unfit machines.
#[test]
fn the_model_finds_the_waste_of_an_unfinalized_cluster() {
    for (periods, said) in [
        (&[(Fault::None, 3, 30, 8), (Fault::None, 1, 0, 8)][..], "more machines than the maximum"),
        (&[(Fault::FullDisks, 3, 1, 360)], "the bill is too high"),
        (&[(Fault::Crashes, 3, 1, 360)], "the bill is too high"),
    ] {
        check(FEATURE_LEVEL, periods).unwrap();
        let found = check(COST_CONTROL_LEVEL - 1, periods).unwrap_err().to_string();
        assert!(found.contains(said), "{periods:?}: {found}");
    }
}

#[test]
fn many_jobs_that_end_their_machines_cost_no_more_than_a_few() {
    check(FEATURE_LEVEL, &[(Fault::Poweroffs, 4, 40, 600)]).unwrap();
}

fn period() -> impl Strategy<Value = Period> {
    let faults = vec![
        Fault::None,
        Fault::ExpiredCredentials,
        Fault::Throttling,
        Fault::FullDisks,
        Fault::Crashes,
        Fault::Poweroffs,
    ];
    (prop::sample::select(faults), 1_u32..5, 0_u64..12, prop_oneof![1_u64..20, 100_u64..300])
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 16,
        failure_persistence: None,
        rng_seed: prop::test_runner::RngSeed::Fixed(5),
        ..ProptestConfig::default()
    })]

    #[test]
    fn machine_time_is_bounded_by_the_work_done(periods in prop::collection::vec(period(), 1..5)) {
        check(FEATURE_LEVEL, &periods)?;
    }
}
