//! The sums of usage against an independent count, and their bounds.

use std::collections::BTreeMap;

use hodei_state::{
    State,
    access::Rights,
    array::{TaskNumbers, TaskSet},
    command::{Command, JobFinished, PutLimit, SubmitJob, SubmitWithOptions},
    extensions::Extensions,
    ids::{AttemptRef, Caller, JobId, SessionId, UserId, WallTime, WorkerId},
    invariants,
    job::{LogEnd, Reason},
    limit::{Group, Measure, NewJob, QueueOptions},
    outcome::Outcome,
    registry::{Capacity, SessionRef},
    spec::{Body, JobSpec, Resources, Retry, defaults},
    usage::{DAY_MS, Day, MAX_DAYS, MAX_ROWS_PER_USER, OTHER_QUEUES},
};

use crate::world::{ANA, BOB, NODE, TEAM, World};

const WORKER: SessionRef = SessionRef { worker: WorkerId(1), session: SessionId(1) };

/// Owner, whether it is the team's, and queue.
type Payer = (Caller, bool, String);
/// GPUs, MiB, thousandths of cores and jobs, times milliseconds.
type Sums = BTreeMap<(Day, Payer), [u128; 4]>;

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    AgentAway,
    /// The nodes are down while the attempts run.
    Outage,
    DeadWorker,
}

fn world(rights: Rights) -> World {
    let mut world = World::with_users(rights);
    world.add_worker(1, Capacity { slots: 6, cpu_millis: 9_000, memory_mb: 9_000, storage_mb: 0, gpu: 8 }, true, None);
    world
}

fn submit(world: &mut World, job: JobId, (owner, is_of_team, queue): Payer, resources: Resources, tasks: u32) {
    let retry = Retry { failure: 1, backoff_initial_ms: 0, ..Retry::default() };
    let spec = JobSpec {
        resources,
        retry,
        lost_after_ms: defaults::LOST_AFTER_MS,
        body: Body::Inline(vec![1]),
        ..JobSpec::default()
    };
    let mut extensions = Extensions::default()
        .with(SubmitWithOptions::QUEUING, &QueueOptions { queue: Some(queue), ..QueueOptions::default() });
    if tasks > 1 {
        let numbers = vec![TaskNumbers { first: 1, step: 1, count: tasks }];
        extensions = extensions
            .with(SubmitWithOptions::TASKS, &TaskSet { numbers, max_parallel: 0, max_fails: 0, has_entries: false });
    }
    if is_of_team {
        extensions = extensions.with(SubmitWithOptions::TEAM, &TEAM.to_owned());
    }
    let job = SubmitJob { job, digest: [0; 32], idempotency_key: None, spec };
    world.apply(
        owner,
        Command::SubmitWithOptions(Box::new(SubmitWithOptions {
            job,
            pipeline: None,
            description: None,
            hold: false,
            extensions,
        })),
    );
}

/// Starts what fits, and returns the attempts with their jobs or arrays.
fn start(world: &mut World) -> Vec<(AttemptRef, JobId)> {
    world.hear();
    let mut started = Vec::new();
    for command in world.plan().commands {
        let Outcome::Assigned { attempt } = world.apply(NODE, command) else { continue };
        world.apply(NODE, Command::JobStarted { attempt, by: WORKER, part: None });
        started.push((attempt, world.state.task(attempt.job).map_or(attempt.job, |(array, _)| array)));
    }
    started
}

fn end(world: &mut World, attempt: AttemptRef, code: i32) {
    let (reason, log) = (Reason::Exited { code }, LogEnd::default());
    world.apply(NODE, Command::JobResult { attempt, by: WORKER, reason, log, part: None });
}

fn sums(state: &State, now: u64) -> Sums {
    let ledger = state.ledger(WallTime(now)).unwrap();
    let rows = ledger.rows(0..=Day::MAX).map(|(day, row)| {
        let payer = (row.account.owner, row.account.team.is_some(), row.account.queue.clone());
        (
            (day, payer),
            [Measure::Gpus, Measure::Memory, Measure::Cpu, Measure::Jobs].map(|measure| row.used.of(measure)),
        )
    });
    rows.collect()
}

/// The attempt has run from its start until `exited_at`, and its agent says so now.
fn end_measured(world: &mut World, attempt: AttemptRef, exited_at: u64) {
    let extensions = Extensions::default().with(JobFinished::RAN_MS, &(exited_at - started_at(world, attempt)));
    let (reason, log) = (Reason::Exited { code: 0 }, LogEnd::default());
    let finished = JobFinished { attempt, by: WORKER, reason, log, part: None, values: [].into(), extensions };
    world.apply(NODE, Command::JobFinished(Box::new(finished)));
}

fn started_at(world: &World, attempt: AttemptRef) -> u64 {
    world.state.attempt(attempt.job, attempt.attempt).unwrap().started_at.unwrap().0
}

fn tick_after(world: &mut World, ms: u64) {
    world.now += ms;
    world.apply(NODE, Command::ReachTime { now: WallTime(world.now), extensions: Extensions::default() });
}

/// The worker dies. A new leader renews its leases, so they end late.
fn lose(world: &mut World, attempts: &[AttemptRef]) {
    let stream = world.state.worker(WORKER.worker).unwrap().stream;
    world.apply(NODE, Command::DetachWorker { worker: WORKER, stream });
    tick_after(world, 100_000);
    world.state = State::from_rows(world.state.rows()).unwrap();
    tick_after(world, 100_000);
    for &attempt in attempts {
        world.apply(NODE, Command::AttemptLost { attempt });
    }
    world.apply(NODE, Command::AttachWorker { worker: WORKER, stream: stream + 1, gateway: 1 });
}

/// Jobs, arrays and retries run across midnights, jumps of the clocks, outages, restarts and retention. Results come late, and workers
/// die. The count adds up each second in which a process runs.
#[test]
fn the_sums_equal_a_count_of_each_second() {
    for seed in 0..crate::sample::of(6) {
        let mut random = seed;
        let mut roll = |sides: u64| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (random >> 33) % sides
        };
        let (mut world, mut counted) = (world(Rights::Shared), Sums::new());
        let (mut work, mut running) = (BTreeMap::<JobId, (Payer, [u64; 4])>::new(), Vec::new());
        let mut jumped_at = 0;
        for step in 1..=80 {
            if step % 20 == 1 {
                // The clocks jump to shortly before a midnight.
                world.now = (world.now / DAY_MS + 2) * DAY_MS - 1_000 * roll(300);
                jumped_at = world.now;
            }
            let payer = ([ANA, BOB][roll(2) as usize], roll(2) == 0, format!("q{}", roll(3)));
            let (gpu, memory_mb, cpu_millis) = (roll(3), 500 * roll(4), 750 * roll(3));
            let resources = Resources { gpu: gpu as u32, memory_mb, cpu_millis, ..Resources::default() };
            let job = JobId(step << 64);
            work.insert(job, (payer.clone(), [gpu, memory_mb, if cpu_millis == 0 { 1_000 } else { cpu_millis }, 1]));
            submit(&mut world, job, payer, resources, roll(3) as u32 + 1);
            running.extend(start(&mut world));
            let fault = [Fault::AgentAway, Fault::Outage, Fault::DeadWorker].get(roll(12) as usize).copied();
            // After a jump, a duration does not say on which days an attempt has run.
            let has_jumped =
                |(attempt, _): &mut (AttemptRef, JobId)| fault.is_some() && started_at(&world, *attempt) < jumped_at;
            for (attempt, _) in running.extract_if(.., has_jumped).collect::<Vec<_>>() {
                end(&mut world, attempt, 0);
            }
            for _ in 0..roll(60) + if fault == Some(Fault::Outage) { 130 } else { 0 } {
                for (payer, amounts) in running.iter().map(|(_, job)| &work[job]) {
                    let sum = counted.entry(((world.now / DAY_MS) as Day, payer.clone())).or_default();
                    sum.iter_mut().zip(amounts).for_each(|(sum, amount)| *sum += u128::from(amount * 1_000));
                }
                world.now += 1_000;
            }
            if let Some(fault) = fault {
                let (attempts, exited_at): (Vec<_>, _) =
                    (running.drain(..).map(|(attempt, _)| attempt).collect(), world.now);
                if fault == Fault::DeadWorker {
                    lose(&mut world, &attempts);
                } else {
                    tick_after(&mut world, 1_000 * roll(60));
                    attempts.into_iter().for_each(|attempt| end_measured(&mut world, attempt, exited_at));
                }
            }
            assert_eq!(sums(&world.state, world.now), counted, "seed {seed}, step {step}");
            for (attempt, _) in running.extract_if(.., |_| roll(3) == 0).collect::<Vec<_>>() {
                end(&mut world, attempt, roll(2) as i32);
            }
            world.apply(NODE, Command::RemoveJobs { jobs: work.keys().copied().collect() });
            if roll(20) == 0 {
                assert_eq!(invariants::check(&world.state), [], "seed {seed}");
                world.state = State::from_rows(world.state.rows()).unwrap();
            }
        }
        assert!(counted.keys().any(|(day, _)| *day > 4), "seed {seed}: too little has run");
    }
}

#[test]
fn without_a_measure_an_outage_counts_for_an_attempt_that_outlives_it() {
    for (after_ms, expected) in [(1_000, 1_000), (70_000, 200_000)] {
        let mut world = world(Rights::Shared);
        submit(&mut world, JobId(1), (ANA, false, "q".to_owned()), Resources::default(), 1);
        let attempt = start(&mut world)[0].0;
        tick_after(&mut world, 130_000);
        world.now += after_ms;
        end(&mut world, attempt, 0);
        assert_eq!(sums(&world.state, world.now)[&(0, (ANA, false, "q".to_owned()))][3], expected);
    }
}

#[test]
fn an_outage_counts_for_a_running_or_lost_attempt_once_its_worker_is_back() {
    for (is_back, expected) in [(true, 135_000), (false, 0)] {
        let mut world = world(Rights::Shared);
        submit(&mut world, JobId(1), (ANA, false, "q".to_owned()), Resources::default(), 1);
        let attempt = start(&mut world)[0].0;
        let used = |world: &World| sums(&world.state, world.now).values().map(|sum| sum[3]).sum::<u128>();
        tick_after(&mut world, 130_000);
        assert_eq!(used(&world), 0);
        if is_back {
            let stream = world.state.worker(WORKER.worker).unwrap().stream + 1;
            world.apply(NODE, Command::AttachWorker { worker: WORKER, stream, gateway: 1 });
        }
        tick_after(&mut world, 5_000);
        assert_eq!(used(&world), expected.max(5_000));
        lose(&mut world, &[attempt]);
        assert_eq!(used(&world), expected);
    }
}

#[test]
fn a_job_without_a_request_takes_a_whole_limit_on_memory() {
    let mut world = world(Rights::Shared);
    let extensions = Extensions::default().with(PutLimit::RESOURCES, &[(Measure::Memory, Some(1_000))].into());
    let put = PutLimit { name: "queue:q".to_owned(), running: None, weight: None, extensions };
    world.apply(Caller::Admin(UserId(1)), Command::PutLimit(Box::new(put)));
    let jobs = [0, 0, 1].into_iter().zip((1..).map(JobId));
    for (memory_mb, job) in jobs.clone() {
        submit(&mut world, job, (ANA, false, "q".to_owned()), Resources { memory_mb, ..Resources::default() }, 1);
    }
    assert_eq!(world.state.memory_limit_mb(JobId(1)), Some(1_000));
    for (_, job) in jobs {
        let started = start(&mut world);
        assert_eq!(started.iter().map(|(_, job)| *job).collect::<Vec<_>>(), [job]);
        world.state = State::from_rows(world.state.rows()).unwrap();
        assert_eq!(start(&mut world), []);
        end(&mut world, started[0].0, 0);
    }
}

#[test]
fn a_job_without_a_request_takes_of_a_shared_limit_only_as_much_as_it_may_use() {
    let mut world = world(Rights::Shared);
    for (name, most) in [("queue:q".to_owned(), 1_000), (format!("user:{}", ANA.user().unwrap()), 100)] {
        let extensions = Extensions::default().with(PutLimit::RESOURCES, &[(Measure::Memory, Some(most))].into());
        let put = PutLimit { name, running: None, weight: None, extensions };
        world.apply(Caller::Admin(UserId(1)), Command::PutLimit(Box::new(put)));
    }
    submit(&mut world, JobId(1), (ANA, false, "q".to_owned()), Resources::default(), 1);
    let started = start(&mut world);
    let queue = Group::of_limit("queue:q").unwrap();
    assert_eq!(world.state.counted_in(queue, Measure::Memory), 100);
    end(&mut world, started[0].0, 0);
    assert_eq!(world.state.counted_in(queue, Measure::Memory), 0);
}

#[test]
fn a_new_job_meets_the_limits_that_it_would_wait_for() {
    let ana = format!("user:{}", ANA.user().unwrap());
    for name in [ana, format!("team:{TEAM}"), "queue:q".to_owned()] {
        let mut world = world(Rights::Shared);
        let bounds = [(Measure::Gpus, Some(2)), (Measure::Memory, Some(1_000))].into();
        let extensions = Extensions::default().with(PutLimit::RESOURCES, &bounds);
        let put = PutLimit { name: name.clone(), running: None, weight: None, extensions };
        world.apply(Caller::Admin(UserId(1)), Command::PutLimit(Box::new(put)));
        // Whether it can never start, if it waits. Only the first job gets a worker.
        let cases = [(2, 100, None), (1, 100, Some(false)), (3, 100, Some(true)), (0, 0, Some(false))];
        for (job, (gpu, memory_mb, expected)) in (1..).map(JobId).zip(cases) {
            let (resources, team) = (Resources { gpu, memory_mb, ..Resources::default() }, TEAM.to_owned());
            let queuing = &QueueOptions { queue: Some("q".to_owned()), ..QueueOptions::default() };
            let spec = &JobSpec { resources: resources.clone(), ..JobSpec::default() };
            let new = NewJob { owner: ANA, queuing, team: Some(&team), machines: None, spec, services: &[] };
            let foreseen = world.state.blocking_limit_for_new(new);
            assert_eq!(
                foreseen.as_ref().map(|full| (&full.name, full.never_fits())),
                expected.map(|never| (&name, never))
            );
            submit(&mut world, job, (ANA, true, "q".to_owned()), resources, 1);
            assert_eq!(world.state.blocking_limit(job), foreseen);
            assert_eq!(start(&mut world).len(), usize::from(expected.is_none()));
        }
    }
}

fn run_for_a_second(world: &mut World, job: u128, payer: Payer) {
    submit(world, JobId(job), payer, Resources::default(), 1);
    let attempt = start(world)[0].0;
    world.now += 1_000;
    end(world, attempt, 0);
}

#[test]
fn invented_queues_cost_only_their_user_the_names() {
    let mut world = world(Rights::Shared);
    (1..=100).for_each(|job| run_for_a_second(&mut world, job, (ANA, false, format!("q{job}"))));
    run_for_a_second(&mut world, 101, (BOB, false, "late".to_owned()));
    let sums = sums(&world.state, world.now);
    assert_eq!(sums.len(), MAX_ROWS_PER_USER + 2);
    assert_eq!(sums[&(0, (ANA, false, OTHER_QUEUES.to_owned()))][3], (100 - MAX_ROWS_PER_USER as u128) * 1_000);
    assert_eq!(sums[&(0, (BOB, false, "late".to_owned()))][3], 1_000);
}

#[test]
fn the_oldest_days_are_deleted_and_become_unknown() {
    let mut world = world(Rights::Shared);
    for day in 1..=MAX_DAYS + 3 {
        world.now = day as u64 * DAY_MS;
        run_for_a_second(&mut world, day as u128, (ANA, false, "q".to_owned()));
    }
    let days: Vec<_> = sums(&world.state, world.now).keys().map(|(day, _)| *day).collect();
    assert_eq!((days[0], days.len()), (3, MAX_DAYS + 1), "beside today");
    assert_eq!(world.state.usage_clock().unwrap().since, WallTime(3 * DAY_MS));
}

#[test]
fn under_private_rights_a_queue_is_for_the_owner_and_the_team() {
    for (rights, is_of_team, expected) in
        [(Rights::Owners, false, "q"), (Rights::Private, true, "q"), (Rights::Private, false, OTHER_QUEUES)]
    {
        let mut world = world(rights);
        run_for_a_second(&mut world, 1, (ANA, is_of_team, "q".to_owned()));
        let ledger = world.state.ledger(WallTime(world.now)).unwrap();
        let row = ledger.rows(0..=0).next().unwrap().1;
        assert_eq!([ANA, BOB].map(|user| world.state.visible_queue(user.into(), row, 0)), ["q", expected]);
    }
}
