//! Which team a job is charged to, and what follows from that.

use hodei_state::{
    State,
    access::Rights,
    array::{TaskNumbers, TaskSet},
    command::{AccessCommand, Command, CreatePipeline, PutLimit, Submission, SubmitJob},
    extensions::Extensions,
    ids::{Caller, JobId, PipelineId, SessionId, WallTime, WorkerId},
    invariants,
    outcome::Outcome,
    registry::{Capacity, SessionRef},
    spec::{Body, JobSpec, Resources, defaults},
    usage::OTHER_QUEUES,
};

use crate::world::{ADMIN, ANA, BOB, NODE, TEAM, World};

/// A team with only Ana. [`TEAM`] has Ana and Bob.
const OPS: &str = "ops";
const GPUS: Capacity = Capacity { slots: 8, cpu_millis: 0, memory_mb: 0, storage_mb: 0, gpu: 8 };

fn lab(rights: Rights) -> World {
    let mut world = World::with_users(rights);
    put_team(&mut world, OPS, &[ANA]);
    world
}

fn put_team(world: &mut World, name: &str, members: &[Caller]) {
    let members = members.iter().filter_map(|member| member.user()).collect();
    world.apply(ADMIN, AccessCommand::PutTeam { name: name.into(), members, extensions: Extensions::default() }.into());
}

fn set_default(user: Caller, team: Option<&str>) -> Command {
    let user = user.user().unwrap();
    AccessCommand::SetDefaultTeam { user, team: team.map(Into::into), extensions: Extensions::default() }.into()
}

fn id(number: u128) -> JobId {
    JobId(number << 64)
}

/// A job for one GPU.
fn job(number: u128, team: Option<&str>, charged_team: Option<&str>) -> Submission {
    let resources = Resources { gpu: 1, ..Resources::default() };
    let body = Body::Inline(vec![1]);
    let spec = JobSpec { resources, lost_after_ms: defaults::LOST_AFTER_MS, body, ..JobSpec::default() };
    Submission {
        job: SubmitJob { job: id(number), digest: [0; 32], idempotency_key: None, spec },
        team: team.map(Into::into),
        charged_team: charged_team.map(Into::into),
        ..Submission::default()
    }
}

fn charged(world: &World, number: u128) -> Option<String> {
    world.state.charged_team_of(id(number))
}

/// Starts what fits, and returns the jobs with their workers.
fn start(world: &mut World) -> Vec<(JobId, u128)> {
    world.hear();
    let mut started = Vec::new();
    for command in world.plan().commands {
        let Outcome::Assigned { attempt } = world.apply(NODE, command) else { continue };
        for attempt in world.assigned_with(attempt) {
            let worker = world.state.attempt(attempt.job, attempt.attempt).unwrap().worker;
            let by = SessionRef { worker, session: SessionId(1) };
            world.apply(NODE, Command::JobStarted { attempt, by, part: None });
            started.push((attempt.job, worker.0));
        }
    }
    assert_eq!(invariants::check(&world.state), []);
    started
}

#[test]
fn the_team_comes_first_then_the_named_one_then_the_default_and_only_the_team_reads() {
    for (owner, team, named, default, expected) in [
        (ANA, Some(TEAM), Some(OPS), Some(OPS), Some(TEAM)),
        (ANA, None, Some(TEAM), Some(OPS), Some(TEAM)),
        (ANA, None, Some("nobody"), Some(TEAM), Some(TEAM)),
        (ANA, None, None, Some(TEAM), Some(TEAM)),
        (ANA, None, None, None, None),
        (BOB, None, Some(OPS), None, None),
        (BOB, None, Some(OPS), Some(TEAM), Some(TEAM)),
        (BOB, None, None, Some(OPS), Some(OPS)),
    ] {
        let mut world = lab(Rights::Private);
        world.try_apply(ADMIN, set_default(owner, default));
        world.apply(owner, job(1, team, named).into_command());
        let case = format!("{owner}: {team:?}, {named:?}, {default:?}");
        assert_eq!(charged(&world, 1).as_deref(), expected, "{case}");
        let colleague = if owner == ANA { BOB } else { ANA };
        assert_eq!(world.state.may_read_job(colleague.into(), id(1)), team.is_some(), "{case}");
        let cancel = world.try_apply(colleague, Command::CancelJob { job: id(1), reason: String::new() });
        assert_eq!(matches!(cancel, Outcome::Refused(_)), team.is_none(), "{case}");
    }
}

#[test]
fn only_administrators_set_a_default_team_and_it_ends_with_the_membership_or_the_team() {
    let mut world = lab(Rights::Shared);
    for (caller, team) in [(ANA, TEAM), (ADMIN, "nobody")] {
        assert!(matches!(world.try_apply(caller, set_default(ANA, Some(team))), Outcome::Refused(_)));
    }
    world.apply(ADMIN, set_default(ANA, Some(OPS)));
    world.apply(ADMIN, set_default(BOB, Some(OPS)));
    put_team(&mut world, OPS, &[]);
    assert_eq!([ANA, BOB].map(|user| world.state.default_team(user)), [None, Some(OPS.to_owned())]);
    world.apply(ADMIN, AccessCommand::RemoveTeam { name: OPS.into(), extensions: Extensions::default() }.into());
    assert_eq!(world.state.default_team(BOB), None);
}

#[test]
fn a_limit_counts_plain_jobs_tasks_and_gangs() {
    let numbers = vec![TaskNumbers { first: 1, step: 1, count: 3 }];
    let tasks = Some(TaskSet { numbers, max_parallel: 0, max_fails: 0, has_entries: false });
    let plain = || job(1, None, None);
    for first in [plain(), Submission { tasks, ..plain() }, Submission { machines: Some(2), ..plain() }] {
        let mut world = lab(Rights::Shared);
        (1..=2).for_each(|worker| world.add_worker(worker, GPUS, false, None));
        let limit = PutLimit {
            name: format!("team:{TEAM}"),
            running: Some(Some(2)),
            weight: None,
            extensions: Extensions::default(),
        };
        world.apply(ADMIN, Command::PutLimit(Box::new(limit)));
        world.apply(ADMIN, set_default(ANA, Some(TEAM)));
        // The members of a gang count as one job.
        let expected = 1 + first.machines.unwrap_or(1) as usize;
        world.apply(ANA, first.into_command());
        let mut started = start(&mut world);
        for number in 2..=4 {
            world.apply(BOB, job(number, None, Some(TEAM)).into_command());
        }
        started.extend(start(&mut world));
        assert_eq!(started.len(), expected);
        assert!(started.iter().all(|(job, _)| world.state.charged_team_of(*job).as_deref() == Some(TEAM)));
        // The jobs that wait for the limit do not hold up an equal one that another team pays for.
        put_team(&mut world, OPS, &[BOB]);
        world.apply(BOB, job(5, None, Some(OPS)).into_command());
        assert_eq!(start(&mut world).into_iter().map(|(job, _)| job).collect::<Vec<_>>(), [id(5)]);
    }
}

#[test]
fn a_retry_keeps_the_charged_team_if_its_owner_may_and_else_gets_the_default() {
    let mut world = lab(Rights::Shared);
    for (number, named) in [(1, Some(OPS)), (2, None)] {
        world.apply(ANA, job(number, None, named).into_command());
        world.apply(ANA, Command::CancelJob { job: id(number), reason: String::new() });
    }
    world.apply(ADMIN, set_default(ANA, Some(TEAM)));
    world.apply(ADMIN, set_default(BOB, Some(TEAM)));
    assert_eq!(charged(&world, 2), None, "a default is for later jobs");
    for (number, caller, of, expected) in [(3, ANA, 1, OPS), (4, BOB, 1, TEAM), (5, ANA, 2, TEAM)] {
        world.apply(caller, Command::RetryJob { job: id(number), of: id(of) });
        assert_eq!(charged(&world, number).as_deref(), Some(expected), "job {number}");
    }
}

#[test]
fn the_jobs_of_a_pipeline_are_charged_as_the_pipeline() {
    let mut world = lab(Rights::Private);
    world.apply(ADMIN, set_default(ANA, Some(TEAM)));
    let named = Extensions::default().with(CreatePipeline::CHARGED_TEAM, &OPS.to_owned());
    for (number, extensions, expected) in [(1, named, OPS), (2, Extensions::default(), TEAM)] {
        let pipeline = PipelineId(id(number + 10).0);
        let create = CreatePipeline {
            pipeline,
            name: "ci".into(),
            description: None,
            idempotency_key: None,
            digest: [0; 32],
            extensions,
        };
        world.apply(ANA, Command::CreatePipeline(Box::new(create)));
        world.apply(ANA, Submission { pipeline: Some(pipeline), ..job(number, None, None) }.into_command());
        assert_eq!(charged(&world, number).as_deref(), Some(expected));
        assert_eq!(world.state.team_of(id(number)), None);
    }
}

#[test]
fn a_charged_job_needs_a_team_worker_that_isolates() {
    for (rights, isolates, expected) in [
        (Rights::Shared, false, vec![id(2), id(3)]),
        (Rights::Owners, false, vec![id(3)]),
        (Rights::Private, true, vec![id(2), id(3)]),
        (Rights::Private, false, vec![id(3)]),
    ] {
        let mut world = lab(rights);
        world.add_worker(1, GPUS, isolates, Some(TEAM));
        for submission in [job(1, None, Some(OPS)), job(2, None, Some(TEAM)), job(3, Some(TEAM), None)] {
            world.apply(ANA, submission.into_command());
        }
        assert_eq!(start(&mut world).into_iter().map(|(job, _)| job).collect::<Vec<_>>(), expected, "{rights:?}");
    }
}

#[test]
fn the_charged_jobs_of_a_removed_member_lose_the_workers_of_the_team() {
    let mut world = lab(Rights::Shared);
    world.add_worker(1, GPUS, true, Some(TEAM));
    world.apply(ADMIN, set_default(BOB, Some(TEAM)));
    world.apply(BOB, job(1, None, None).into_command());
    world.apply(ANA, job(2, None, Some(TEAM)).into_command());
    put_team(&mut world, TEAM, &[ANA]);
    assert_eq!(start(&mut world), [(id(2), 1)]);
}

#[test]
fn a_team_leaves_the_last_shared_gpu_while_its_own_worker_has_one() {
    for (team, named) in [(Some(TEAM), None), (None, Some(TEAM))] {
        let mut world = lab(Rights::Private);
        world.add_worker(1, Capacity { slots: 1, gpu: 1, ..GPUS }, true, None);
        world.add_worker(2, GPUS, true, Some(TEAM));
        world.apply(ANA, job(1, team, named).into_command());
        assert_eq!(start(&mut world), [(id(1), 2)]);
        for number in 2..=9 {
            world.apply(ANA, job(number, team, named).into_command());
        }
        assert_eq!(start(&mut world).last(), Some(&(id(9), 1)), "a full team uses shared workers");
        assert_eq!(world.state.worker(WorkerId(2)).unwrap().used.gpu, 8);
    }
}

#[test]
fn usage_counts_for_the_charged_team_which_does_not_see_the_queue() {
    let mut world = lab(Rights::Private);
    world.add_worker(1, GPUS, true, None);
    world.apply(NODE, Command::ReachTime { now: WallTime(world.now), extensions: Extensions::default() });
    world.apply(ANA, job(1, Some(TEAM), None).into_command());
    world.apply(ANA, job(2, None, Some(TEAM)).into_command());
    start(&mut world);
    world.now += 1_000;
    let state = State::from_rows(world.state.rows()).unwrap();
    let ledger = state.ledger(WallTime(world.now)).unwrap();
    let rows = ledger.rows(0..=0);
    let mut seen: Vec<_> =
        rows.map(|(day, row)| (row.account.team.as_deref(), state.visible_queue(BOB.into(), row, day))).collect();
    seen.sort_unstable();
    assert_eq!(seen, [(Some(TEAM), OTHER_QUEUES), (Some(TEAM), "default")]);
}
