//! Gangs under random ends, drains, cancels and stale decisions. The invariants say that a round has all members or none.

use hodei_scheduler::backlog::backlog;
use hodei_state::{
    Now,
    command::{Command, DrainWorker, PutLimit, SetPriority, SubmitJob, SubmitWithOptions},
    extensions::Extensions,
    files::{JobFiles, Output},
    gang::GangAccessError,
    ids::{AttemptRef, Caller, JobId, Mono, SessionId, WorkerId},
    invariants,
    job::{Attempt, Deadline, JobState, LogEnd, Reason},
    limit::QueueOptions,
    registry::{Capacity, SessionRef},
    spec::{Body, JobSpec, Retry, defaults},
};

use crate::world::{ADMIN, NODE, World};

const WORKERS: u128 = 3;

const OUTPUTS: [&str; 3] = ["a", "b", "c"];

fn dice(mut random: u64) -> impl FnMut() -> u32 {
    move || {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        u32::try_from(random >> 33).unwrap()
    }
}

fn world(workers: u128, slots: u32) -> World {
    World::with_workers((0..workers).map(|_| Capacity { slots, ..Capacity::default() }))
}

fn gang(machines: u32) -> Extensions<SubmitWithOptions> {
    Extensions::default().with(SubmitWithOptions::MACHINES, &machines)
}

fn submit(world: &mut World, job: JobId, extensions: Extensions<SubmitWithOptions>) {
    let retry = Retry { failure: 2, timeout: 1, ..Retry::default() };
    let body = Body::Inline(vec![1]);
    let spec = JobSpec { lost_after_ms: defaults::LOST_AFTER_MS, preemptible: true, retry, body, ..JobSpec::default() };
    let job = SubmitJob { job, digest: [0; 32], idempotency_key: None, spec };
    let submit = SubmitWithOptions { job, pipeline: None, description: None, hold: false, extensions };
    world.apply(ADMIN, Command::SubmitWithOptions(Box::new(submit)));
}

fn schedule(world: &mut World, after_ms: u64) {
    world.now += after_ms;
    world.hear();
    for command in world.plan().commands {
        world.apply(NODE, command);
    }
}

fn end(world: &mut World, job: JobId, reason: Reason) {
    let attempt = world.state.all_live_attempts().find(|attempt| attempt.id.job == job).unwrap();
    world.apply(NODE, result(attempt.id, SessionRef { worker: attempt.worker, session: SessionId(1) }, reason));
}

fn members(world: &World, gang: JobId) -> Vec<JobId> {
    world.state.round(gang).map(|attempt| attempt.id.job).collect()
}

fn result(attempt: AttemptRef, by: SessionRef, reason: Reason) -> Command {
    Command::JobResult { attempt, by, reason, log: LogEnd::default(), part: None }
}

/// Something that happens to an attempt, its job or its worker.
fn disturb(world: &mut World, (attempt, worker): (AttemptRef, WorkerId), roll: u32) {
    let by = SessionRef { worker, session: SessionId(1) };
    let stopped = Reason::Cancelled { by: NODE, reason: String::new(), exit_code: None, signal: Some(15) };
    let drain = DrainWorker { worker, nonce: world.now.into(), session: None, deadline_ms: None, requeue: true };
    let (caller, command) = match roll % 24 {
        0 => (ADMIN, Command::CancelJob { job: attempt.job, reason: String::new() }),
        1 => (ADMIN, Command::DrainWorker(drain)),
        2 => (
            ADMIN,
            Command::SetPriority(SetPriority { job: attempt.job, priority: -1, extensions: Extensions::default() }),
        ),
        3 | 4 => (NODE, Command::AttemptLost { attempt }),
        5 | 6 => (NODE, Command::JobDeclined { attempt, by, reason: String::new() }),
        7 => (NODE, result(attempt, by, Reason::Timeout { deadline: Deadline::Run })),
        8..=10 => (NODE, result(attempt, by, Reason::Exited { code: 1 })),
        11..=13 => (NODE, result(attempt, by, stopped)),
        14..=16 => (NODE, Command::JobStarted { attempt, by, part: None }),
        _ => (NODE, result(attempt, by, Reason::Exited { code: 0 })),
    };
    world.try_apply(caller, command);
}

#[test]
fn every_gang_ends_as_a_whole() {
    for seed in 0..crate::sample::of(6) {
        let (mut roll, mut world) = (dice(seed), world(WORKERS, 2));
        let gangs = [1, 2, 3, 4].map(|id| JobId(id << 80));
        gangs.into_iter().for_each(|id| submit(&mut world, id, gang(2 + roll() % 2)));
        let mut late = Vec::new();
        for step in 0.. {
            assert!(step < 1_000, "seed {seed}: a gang never ends");
            world.now += 5_000;
            world.hear();
            let commands = world.plan().commands;
            for command in std::mem::replace(&mut late, commands.clone()).into_iter().chain(commands) {
                world.try_apply(NODE, command);
            }
            let live: Vec<_> = world.state.all_live_attempts().map(|attempt| (attempt.id, attempt.worker)).collect();
            if let Some(attempt) = live.get(roll() as usize % live.len().max(1)) {
                disturb(&mut world, *attempt, roll());
            }
            world.apply(ADMIN, Command::UndrainWorker { worker: WorkerId(1 + u128::from(roll()) % WORKERS) });
            assert_eq!(invariants::check(&world.state), [], "seed {seed}");
            let is_waiting = |gang: &&JobId| {
                !world.state.job(**gang).unwrap().state.is_terminal()
                    && world.state.round(**gang).all(|attempt| !attempt.is_live())
            };
            let queue = backlog(&world.state, None, Now { mono: Mono(world.now), stamp: world.state.stamp() });
            assert_eq!(queue.counts.pending, gangs.iter().filter(is_waiting).count() as u64, "seed {seed}");
            if gangs.iter().all(|gang| world.state.job(*gang).unwrap().state.is_terminal()) {
                break;
            }
        }
        assert_eq!(world.state.counts().live_attempts, 0, "seed {seed}");
        let has_succeeded = |job| world.state.job(job).unwrap().state == JobState::Succeeded;
        for gang in gangs {
            let is_like_gang = |member| has_succeeded(member) == has_succeeded(gang);
            assert!(members(&world, gang).into_iter().all(is_like_gang), "seed {seed}: a rank of {gang} differs");
        }
        for gang in gangs.into_iter().filter(|gang| has_succeeded(*gang)) {
            let mut ends = world.state.round(gang).map(|attempt| &attempt.end.as_ref().unwrap().reason);
            assert!(ends.all(Reason::is_success), "seed {seed}: a rank of {gang} has not succeeded");
        }
    }
}

#[test]
fn only_the_agent_of_a_live_member_reaches_rank_0() {
    let mut world = world(WORKERS, 1);
    let id = JobId(1 << 80);
    submit(&mut world, id, gang(2));
    submit(&mut world, JobId(2 << 80), Extensions::default());
    schedule(&mut world, 0);
    let held = |attempt: &Attempt| (Caller::Agent(attempt.worker), attempt.id);
    let round: Vec<_> = world.state.round(id).map(held).collect();
    let [(first_agent, first), (agent, member)] = round[..] else { panic!("two members") };
    let (other_agent, other) = world.state.all_live_attempts().map(held).find(|it| !round.contains(it)).unwrap();
    let reached = |world: &World, caller, attempt| world.state.first_rank_for(caller, attempt).map(|first| first.id);
    assert_eq!(reached(&world, agent, member), Ok(first));
    for (caller, attempt) in [(other_agent, member), (first_agent, member), (ADMIN, member), (other_agent, other)] {
        assert_eq!(reached(&world, caller, attempt), Err(GangAccessError::Foreign));
    }
    assert_eq!(reached(&world, agent, AttemptRef { fence: member.fence + 1, ..member }), Err(GangAccessError::Unknown));
    end(&mut world, first.job, Reason::Exited { code: 1 });
    assert_eq!(reached(&world, agent, member), Err(GangAccessError::Ended));
    end(&mut world, member.job, Reason::Exited { code: 1 });
    schedule(&mut world, 2 * defaults::BACKOFF_INITIAL_MS);
    assert!(world.state.round(id).all(|attempt| attempt.id.attempt == 2 && attempt.is_live()));
    assert_eq!(reached(&world, agent, member), Err(GangAccessError::Ended), "an old round does not reach the new one");
}

#[test]
fn a_gang_has_the_outputs_of_all_ranks() {
    for seed in 0..24 {
        let (mut roll, mut world, id) = (dice(seed), world(WORKERS, 1), JobId(1 << 80));
        let required = OUTPUTS.map(|path| Output { path: path.to_owned(), optional: false });
        let outputs = [Output { path: "log".to_owned(), optional: true }].into_iter().chain(required).collect();
        submit(
            &mut world,
            id,
            gang(2 + roll() % 2).with(SubmitWithOptions::FILES, &JobFiles { outputs, ..JobFiles::default() }),
        );
        schedule(&mut world, 0);
        let mut all = 0;
        for member in members(&world, id) {
            let found = roll() % 7;
            all |= found;
            let digits: String = (0..3).map(|at| if (found >> at) & 1 == 1 { '1' } else { '0' }).collect();
            let message = format!("nothing matches `{}`; found: {digits}", OUTPUTS[found.trailing_ones() as usize]);
            end(&mut world, member, Reason::OutputsMissing { code: 0, message });
        }
        let lacking = OUTPUTS.get(all.trailing_ones() as usize).map(|path| format!("nothing matches `{path}`"));
        assert_eq!(world.state.job(id).unwrap().state == JobState::Succeeded, lacking.is_none(), "seed {seed}");
        let due = lacking.map_or(Reason::Exited { code: 0 }, |message| Reason::OutputsMissing { code: 0, message });
        assert!(world.state.round(id).all(|attempt| attempt.end.as_ref().unwrap().reason == due), "seed {seed}");
    }
}

/// Younger jobs wait for every worker. With odd seeds, they are in a queue with a better share.
#[test]
fn a_gang_keeps_its_place_between_rounds() {
    for seed in 0..24 {
        let (mut roll, id) = (dice(seed), JobId(1 << 80));
        let machines = 2 + roll() % 2;
        let mut world = world((machines + roll() % 3).into(), 1);
        let queuing = QueueOptions { queue: (seed % 2 == 1).then(|| "other".to_owned()), ..QueueOptions::default() };
        if queuing.queue.is_some() {
            let put = PutLimit {
                name: "queue:other".to_owned(),
                running: None,
                weight: Some(9),
                extensions: Extensions::default(),
            };
            world.apply(ADMIN, Command::PutLimit(Box::new(put)));
        }
        submit(&mut world, id, gang(machines));
        schedule(&mut world, 0);
        for younger in 2..9 {
            submit(&mut world, JobId(younger << 80), Extensions::default().with(SubmitWithOptions::QUEUING, &queuing));
        }
        let mut members = members(&world, id);
        members.rotate_left((roll() % machines) as usize);
        for member in members {
            if roll() % 2 == 0 {
                schedule(&mut world, 100);
            }
            end(&mut world, member, Reason::Exited { code: 1 });
        }
        for _ in 0..=defaults::BACKOFF_INITIAL_MS / 100 {
            schedule(&mut world, 100);
        }
        assert!(world.state.round(id).all(|attempt| attempt.id.attempt == 2), "seed {seed}: the gang waits");
    }
}

#[test]
fn a_gang_that_keeps_failing_at_once_lets_others_go_first() {
    for (round_ms, keeps_place) in [(100, false), (5_000, true)] {
        let (mut world, id, other) = (world(2, 1), JobId(1 << 80), JobId(2 << 80));
        submit(&mut world, id, gang(2));
        schedule(&mut world, 0);
        submit(&mut world, other, Extensions::default());
        for _ in 0..2 {
            schedule(&mut world, round_ms);
            for member in members(&world, id) {
                end(&mut world, member, Reason::Exited { code: 1 });
            }
            (0..=defaults::BACKOFF_INITIAL_MS / 100).for_each(|_| schedule(&mut world, 100));
        }
        assert_eq!(world.state.job(other).unwrap().state == JobState::Pending, keeps_place, "rounds of {round_ms} ms");
    }
}
