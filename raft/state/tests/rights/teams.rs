//! Teams, private rights, the meaning of names, further keys, and the transfer of a user's work.

use hodei_state::{
    SelectError, State,
    access::TokenBinding,
    command::{OpenSession, PutSecret},
    dependencies::Dependencies,
    files::{BundleInfo, Input, JobFiles, Output},
    ids::{SecretId, SessionId, WallTime, WorkerId},
    invariants,
    limit::Group,
    registry::{AgentInfo, SessionRef},
    schedule::run_id,
    spec::{Constraint, Extras, SecretRef},
    team::{Viewer, team_id},
};

use super::*;

const EVE_ID: UserId = UserId(0xe0);
const EVE: Caller = Caller::User(EVE_ID);

/// Private rights. `ana` and `bob` are the team `web`, and `eve` is not in it.
fn lab() -> World {
    lab_with(Rights::Private)
}

fn lab_with(rights: Rights) -> World {
    let mut world = if rights == Rights::Shared { shared_team() } else { team() };
    world.apply(ADMIN, invite(0xe0, "eve"));
    world.apply(NODE, enrol(0xe0));
    world.apply(ADMIN, put_team("web", &[ANA_ID, BOB_ID]));
    world.apply(ADMIN, set_rights(rights));
    world
}

fn put_team(name: &str, members: &[UserId]) -> Command {
    AccessCommand::PutTeam { name: name.to_owned(), members: members.to_vec(), extensions: Extensions::default() }
        .into()
}

/// The command with a team, if it can have one.
fn of_team(team: &str, mut command: Command) -> Command {
    let team = &team.to_owned();
    match &mut command {
        Command::SubmitWithOptions(it) => it.extensions = it.extensions.clone().with(SubmitWithOptions::TEAM, team),
        Command::CreatePipeline(it) => it.extensions = it.extensions.clone().with(CreatePipeline::TEAM, team),
        Command::PutSchedule(it) => it.extensions = it.extensions.clone().with(PutSchedule::TEAM, team),
        Command::PutTemplate(it) => it.extensions = it.extensions.clone().with(PutTemplate::TEAM, team),
        _ => {}
    }
    command
}

fn job(id: u128, name: &str) -> Command {
    submit(submission(id, JobSpec { name: Some(name.to_owned()), ..plain() }))
}

fn with_files(id: u128, files: &JobFiles) -> Command {
    let needs = Dependencies { jobs: files.inputs.iter().map(|input| input.job).collect(), ..Dependencies::default() };
    let extensions = Extensions::default().with(SubmitWithOptions::FILES, files);
    let extensions = if needs.jobs.is_empty() { extensions } else { extensions.with(SubmitWithOptions::NEEDS, &needs) };
    submit(SubmitWithOptions { extensions, ..submission(id, plain()) })
}

fn refusal(world: &World, caller: Caller, command: &Command) -> String {
    match outcome(world, caller, command) {
        Outcome::Refused(refusal) => refusal.to_string(),
        other => panic!("{command:?}: {other:?}"),
    }
}

fn readers(world: &World, job: u128) -> Vec<Caller> {
    [ANA, BOB, EVE, ADMIN].into_iter().filter(|user| world.state.may_read_job((*user).into(), JobId(job))).collect()
}

fn bound_token(token: u8, role: Role, binding: TokenBinding) -> Command {
    let token = CreateToken { token: TokenId(token.into()), role, secret: [token; 32], ttl_ms: 1_000, uses: 1 };
    AccessCommand::CreateBoundToken { token, binding, extensions: Extensions::default() }.into()
}

#[test]
fn only_members_add_work_to_a_team_and_it_keeps_its_team() {
    let mut world = lab();
    world.apply(ADMIN, put_team("ops", &[ANA_ID]));
    for command in [job(1, "build"), pipeline(5, Extensions::default()), schedule(), template(1)] {
        assert_eq!(refusal(&world, EVE, &of_team("web", command.clone())), "eve is not a member of team web");
        assert!(refusal(&world, ANA, &of_team("wbe", command.clone())).starts_with("team: expected an existing team"));
        world.apply(ANA, of_team("web", command));
    }
    let in_pipeline = submit(SubmitWithOptions { pipeline: Some(PipelineId(5)), ..submission(50, plain()) });
    for command in [in_pipeline, schedule(), template(2)] {
        assert!(refusal(&world, ANA, &of_team("ops", command.clone())).contains("fixed at its creation"));
        world.apply(ANA, command);
    }
    world.apply(ANA, of_team("web", array(4, plain())));
    let one_task = Extensions::default().with(Command::ONE_TASK, &(1, String::new()));
    world.apply(BOB, Command::CancelTasks { array: JobId(4), extensions: one_task });
    let (state, task) = (&world.state, world.state.task_job(JobId(4), 1).unwrap().id);
    let teams = [
        state.team_of(JobId(50)),
        state.team_of(task),
        state.schedule("nightly").unwrap().team(),
        state.template("release").unwrap().team(),
    ];
    assert_eq!(teams, ["web"; 4].map(|team| Some(team.to_owned())));
    assert_eq!(invariants::check(state), []);
}

#[test]
fn members_read_cancel_mark_and_retry_but_change_nothing() {
    let mut world = lab();
    for command in [job(1, "build"), job(2, "test"), pipeline(5, Extensions::default()), schedule(), template(1)] {
        world.apply(ANA, of_team("web", command));
    }
    world.apply(ANA, job(3, "own"));
    assert_eq!((readers(&world, 1), readers(&world, 3)), (vec![ANA, BOB, ADMIN], vec![ANA, ADMIN]));
    assert!(!world.state.may_read_job(Viewer { caller: ADMIN, is_admin: false }, JobId(1)));
    assert!(world.state.check_owner(BOB, OwnedObject::Terminal(JobId(1))).is_err());
    let hold = Command::HoldJob { job: JobId(2), extensions: Extensions::default() };
    for command in [hold, cancel(3), mark(3), schedule(), template(2), Command::RemoveSchedule(named("nightly"))] {
        assert!(refusal(&world, BOB, &command).ends_with("belongs to ana"), "{command:?}");
    }
    let cancel_all =
        Command::CancelPipeline { pipeline: PipelineId(5), reason: String::new(), extensions: Extensions::default() };
    for command in [cancel(1), Command::RetryJob { job: JobId(10), of: JobId(1) }, start(1, None), mark(2), cancel_all]
    {
        assert!(refusal(&world, EVE, &command).ends_with("belongs to ana"), "{command:?}");
        world.apply(BOB, command);
    }
    let losses = world.state.access_losses(BOB);
    world.apply(ADMIN, put_team("web", &[ANA_ID]));
    assert_eq!(readers(&world, 1), [ANA, ADMIN]);
    assert_eq!([ANA, BOB].map(|user| world.state.access_losses(user)), [losses, losses + 1]);
}

#[test]
fn members_release_only_jobs_that_were_submitted_on_hold() {
    let held = || of_team("web", submit(SubmitWithOptions { hold: true, ..submission(1, plain()) }));
    let mut world = lab();
    world.apply(ANA, held());
    assert!(refusal(&world, EVE, &start(1, None)).ends_with("belongs to ana"));
    assert!(refusal(&world, BOB, &start(1, Some(plain()))).starts_with("only ana may change job"));
    // A client repeats the request if the answer is lost.
    for _ in 0..2 {
        assert_eq!(world.apply(BOB, start(1, None)), Outcome::Submitted { job: JobId(1), existing: true });
        assert_eq!(world.state.hold(world.state.job(JobId(1)).unwrap()), None);
    }

    world.apply(ANA, of_team("web", job(2, "stopped")));
    world.apply(ANA, Command::HoldJob { job: JobId(2), extensions: Extensions::default() });
    assert!(refusal(&world, BOB, &start(2, None)).ends_with("belongs to ana"));

    let mut earlier = World::at_level(7, []);
    for (token, name) in [(0xa0, "ana"), (0xb0, "bob")] {
        earlier.apply(ADMIN, invite(token, name));
        earlier.apply(NODE, enrol(token));
    }
    earlier.apply(ADMIN, put_team("web", &[ANA_ID, BOB_ID]));
    earlier.apply(ADMIN, set_rights(Rights::Private));
    earlier.apply(ANA, held());
    assert!(refusal(&earlier, BOB, &start(1, None)).ends_with("belongs to ana"));
}

#[test]
fn a_removed_member_only_reads_and_cancels_own_work_of_the_team() {
    let mut world = lab();
    for command in [job(1, "build"), schedule(), template(1)] {
        world.apply(BOB, of_team("web", command));
    }
    world.apply(ADMIN, put_team("web", &[ANA_ID]));
    assert!(world.state.check_owner(BOB, OwnedObject::Terminal(JobId(1))).is_err());
    world.apply(BOB, cancel(1));
    let retry = Command::RetryJob { job: JobId(10), of: JobId(1) };
    let removals = [Command::RemoveSchedule(named("nightly")), Command::RemoveTemplate(named("release"))];
    for (caller, command) in removals.into_iter().map(|it| (BOB, it)).chain([(BOB, retry.clone()), (ANA, retry)]) {
        assert_eq!(refusal(&world, caller, &command), "bob is not a member of team web");
    }
    for command in [schedule(), template(2)] {
        assert!(refusal(&world, EVE, &command).ends_with("belongs to bob"));
        world.apply(ANA, command);
    }
    assert!(!world.state.may_read_template(BOB.into(), "release"));
}

#[test]
fn nobody_gets_code_run_under_the_account_of_another() {
    let mut world = lab();
    world.apply(ANA, of_team("web", job(1, "build")));
    world.apply(ANA, cancel(1));
    world.apply(ANA, submit(SubmitWithOptions { hold: true, ..submission(2, plain()) }));
    for (id, caller) in [(10, BOB), (11, ADMIN)] {
        let retry = Command::RetryJob { job: JobId(id), of: JobId(1) };
        for existing in [false, true] {
            assert_eq!(world.apply(caller, retry.clone()), Outcome::Submitted { job: JobId(id), existing });
        }
        assert_eq!((world.state.job(JobId(id)).unwrap().owner, readers(&world, id)), (ANA, vec![ANA, BOB, ADMIN]));
        for changed in [start(1, Some(plain())), start(2, Some(plain()))] {
            assert!(refusal(&world, caller, &changed).starts_with("only ana may change job"));
        }
    }
    // The job of an administrator may name any Unix user, so a key of a lesser scope submits none.
    let limited = Viewer { caller: ADMIN, is_admin: false };
    world.apply(ADMIN, submit(SubmitWithOptions { hold: true, ..submission(4, plain()) }));
    for command in [job(3, "x"), schedule(), template(1), start(4, None)] {
        assert!(world.state.check_user(limited, &command).is_err(), "{command:?}");
    }
    world.apply(ADMIN, Command::RevokeUser { user: ANA_ID, extensions: Extensions::default() });
    let retry = Command::RetryJob { job: JobId(12), of: JobId(1) };
    assert_eq!(refusal(&world, BOB, &retry), "job: expected a job whose owner is not revoked");
}

#[test]
fn a_name_means_ones_own_job_and_then_that_of_a_team() {
    let mut world = lab();
    world.apply(ANA, job(1, "build"));
    world.apply(ANA, of_team("web", job(2, "shared")));
    world.apply(EVE, job(3, "build"));
    world.apply(EVE, job(4, "shared"));
    let meant = |world: &World, name| [ANA, BOB, EVE].map(|user| world.state.find_job(name, user).map(|job| job.0));
    assert_eq!(meant(&world, "build"), [Ok(1), Err(SelectError::Unknown), Ok(3)]);
    assert_eq!(meant(&world, "shared"), [Ok(2), Ok(2), Ok(4)]);
    world.apply(ADMIN, set_rights(Rights::Owners));
    assert_eq!(meant(&world, "build"), [Ok(1), Ok(3), Ok(3)]);
}

#[test]
fn last_passes_over_the_runs_of_schedules() {
    let run = |ms| run_id("nightly", WallTime(ms));
    let last = |world: &World| world.state.find_job("last", ANA).map(|job| job.0);
    let mut world = lab();
    world.apply(ANA, schedule());
    world.apply(ANA, job(run(60_000), "nightly"));
    assert_eq!(last(&world), Ok(run(60_000)), "she has no other job");
    world.apply(ANA, job(1, "train"));
    world.apply(ANA, job(run(120_000), "nightly"));
    world.apply(BOB, job(2, "train"));
    assert_eq!(last(&world), Ok(1));
    world.apply(ANA, job(run(123_456), "nightly"));
    assert_eq!(last(&world), Ok(run(123_456)), "she has asked for this run");
}

#[test]
fn last_is_the_job_that_the_caller_has_started_whoever_owns_it() {
    let last = |world: &World| [ANA, BOB, ADMIN].map(|user| world.state.find_job("last", user).ok().map(|job| job.0));
    let mut world = lab();
    world.apply(ANA, of_team("web", job(1, "build")));
    world.apply(ANA, job(2, "private"));
    world.apply(BOB, job(3, "train"));
    world.apply(ANA, cancel(1));
    world.apply(ANA, cancel(2));

    world.apply(BOB, Command::RetryJob { job: JobId(4), of: JobId(1) });
    world.apply(ADMIN, Command::RetryJob { job: JobId(5), of: JobId(2) });
    assert_eq!(last(&world), [Some(2), Some(4), Some(5)]);

    let extensions = Extensions::default().with(SubmitWithOptions::STARTED_BY, &BOB);
    world.apply(ANA, submit(SubmitWithOptions { extensions, ..submission(6, plain()) }));
    assert_eq!(last(&world), [Some(2), Some(6), Some(5)]);

    world.apply(BOB, job(7, "train"));
    world.apply(ANA, cancel(4));
    world.apply(ANA, Command::RetryJob { job: JobId(8), of: JobId(4) });
    assert_eq!(last(&world), [Some(8), Some(7), Some(5)]);
}

#[test]
fn the_live_jobs_of_a_name_are_ones_own() {
    let mut world = lab();
    for id in 1..=3 {
        world.apply(ANA, job(id, "train"));
    }
    world.apply(ANA, job(4, "test"));
    world.apply(BOB, job(5, "train"));
    world.apply(ANA, cancel(2));
    let live: Vec<_> = world.state.live_named("train", ANA).map(|job| job.id.0).collect();
    assert_eq!(live, [3, 1]);
}

#[test]
fn files_are_for_those_who_may_read_their_job() {
    let mut world = lab();
    let info = BundleInfo { digest: [7; 32], size: 1, unpacked: 1, files: 1 };
    world.apply(
        NODE,
        Command::AddBundle {
            info,
            holders: vec![1],
            extensions: Extensions::default().with(Command::UPLOADER, &ANA_ID),
        },
    );
    let users = |world: &World| [ANA, BOB, EVE].map(|user| world.state.may_use_bundle(user.into(), &info.digest));
    assert_eq!(users(&world), [true, false, false]);
    let outputs = vec![Output { path: "out".to_owned(), optional: false }];
    world.apply(
        ANA,
        of_team("web", with_files(1, &JobFiles { bundles: vec![info.digest], inputs: Vec::new(), outputs })),
    );
    assert_eq!(users(&world), [true, true, false]);
    let taking =
        with_files(2, &JobFiles { inputs: vec![Input { job: JobId(1), ..Input::default() }], ..JobFiles::default() });
    assert!(refusal(&world, EVE, &taking).ends_with("are private to ana"));
    world.apply(BOB, taking);
    assert_eq!(world.state.check_inputs(JobId(2)), Ok(()));
    world.apply(ADMIN, put_team("web", &[ANA_ID]));
    assert!(world.state.check_inputs(JobId(2)).unwrap_err().to_string().starts_with("bob may no longer read"));
}

#[test]
fn secrets_and_limits_take_teams_and_end_with_them() {
    let mut world = lab();
    let put = PutSecret { secret: SecretId(1), name: "db".to_owned(), key: [1; 8], sealed: vec![1] };
    world.apply(
        ADMIN,
        AccessCommand::PutRestrictedSecret { put, users: vec![team_id("web")], extensions: Extensions::default() }
            .into(),
    );
    let secrets = vec![SecretRef { name: "db".to_owned(), env: None }];
    let spec = JobSpec { extras: Some(Box::new(Extras { secrets, ..Extras::default() })), ..plain() };
    let users = |world: &World| [ANA, EVE].map(|user| world.state.check_secret_users(&spec, &[], user).is_ok());
    assert_eq!(users(&world), [true, false]);

    assert!(refusal(&world, ADMIN, &limit("team:wbe")).starts_with("team: expected an existing team"));
    assert!(denial(&world, ANA, &limit("team:web")).is_some());
    world.apply(ADMIN, limit("team:web"));
    for (id, user) in [(1, ANA), (2, BOB), (3, BOB)] {
        world.apply(user, of_team("web", job(id, "build")));
    }
    for command in world.plan().commands {
        world.apply(NODE, command);
    }
    assert_eq!(world.state.running_in(Group::of_limit("team:web").unwrap()), 2);
    assert_eq!(world.state.blocking_limit(JobId(3)).unwrap().name, "team:web");

    world.apply(ADMIN, AccessCommand::RemoveTeam { name: "web".to_owned(), extensions: Extensions::default() }.into());
    world.apply(ADMIN, put_team("web", &[EVE_ID]));
    assert_eq!((users(&world), world.state.limit("team:web")), ([false, false], None));
    assert_eq!(invariants::check(&world.state), []);
}

#[test]
fn a_team_with_a_weight_takes_its_turns_as_one_user() {
    let mut world = lab();
    world.apply(ADMIN, set_rights(Rights::Owners));
    let weight =
        PutLimit { name: "team:web".to_owned(), running: None, weight: Some(3), extensions: Extensions::default() };
    world.apply(ADMIN, Command::PutLimit(Box::new(weight)));
    for id in 1..=4 {
        world.apply(EVE, job(id, "sweep"));
        world.apply(ANA, of_team("web", job(10 + id, "build")));
    }
    assert_eq!(world.plan().jobs().filter(|job| job.0 > 10).count(), 3, "of four slots");
}

#[test]
fn a_user_has_several_keys_until_one_replaces_them() {
    let mut world = lab();
    let keys = |world: &World| world.state.keys_of(ANA).map(|key| key[0]).collect::<Vec<_>>();
    let further = |token, replace| bound_token(token, Role::User, TokenBinding::User { user: ANA_ID, replace });
    world.apply(ADMIN, further(0xa1, false));
    assert!(matches!(world.apply(NODE, enrol(0xa1)), Outcome::Enrolled { issued: ANA, .. }));
    assert_eq!(keys(&world), [0xa0, 0xa1]);
    assert!(!world.state.has_key(BOB, &[0xa1; 32]));
    let as_admin = bound_token(0xa2, Role::Admin, TokenBinding::User { user: ANA_ID, replace: false });
    assert_eq!(refusal(&world, ADMIN, &as_admin), "role: expected user, the role of the user");

    world.apply(ADMIN, further(0xa2, false));
    world.apply(ADMIN, further(0xa3, true));
    assert!(keys(&world).is_empty(), "a lost key ends before the new one enrolls");
    for earlier in [0xa0, 0xa1, 0xa2] {
        refusal(&world, NODE, &enrol(earlier));
    }
    world.apply(NODE, enrol(0xa3));
    world.apply(ADMIN, further(0xa3, true));
    assert_eq!(keys(&world), [0xa3], "a repeated request revokes nothing");

    // An administrator whose answer is lost must still be able to ask again.
    let own = bound_token(0xad, Role::Admin, TokenBinding::User { user: ADMIN.user().unwrap(), replace: true });
    world.apply(ADMIN, own);
    assert_eq!(world.state.keys_of(ADMIN).count(), 1);
}

#[test]
fn a_successor_gets_the_work_so_far_but_runs_nothing_unseen() {
    let mut world = lab();
    for command in [job(1, "train"), schedule(), template(1)] {
        world.apply(ANA, command);
    }
    let transfer = |from, to| AccessCommand::TransferWork { from, to, extensions: Extensions::default() }.into();
    world.apply(ADMIN, transfer(ANA_ID, EVE_ID));
    world.now += 1;
    world.apply(ANA, job(2, "later"));
    assert_eq!((readers(&world, 1), readers(&world, 2)), (vec![ANA, EVE, ADMIN], vec![ANA, ADMIN]));
    assert_eq!(world.state.template_owner("release"), Some(EVE));
    world.apply(EVE, cancel(1));
    for again in [Command::RetryJob { job: JobId(10), of: JobId(1) }, start(1, None)] {
        assert_eq!(refusal(&world, EVE, &again), "it would run as ana; submit it yourself instead");
    }

    let resume =
        PauseSchedule { name: "nightly".to_owned(), paused: false, next: None, extensions: Extensions::default() };
    let resume = Command::PauseSchedule(resume);
    assert_eq!(refusal(&world, ADMIN, &resume), "name: expected a schedule that its new owner has resumed");
    let status =
        |world: &World| world.state.schedule("nightly").map(|it| (it.owner, it.paused.is_some(), it.is_transferred()));
    assert_eq!(status(&world), Some((EVE, true, true)));
    let definitions = world.state.definitions_hash();
    world.apply(EVE, resume);
    assert_ne!(world.state.definitions_hash(), definitions, "doctor must look again");
    assert_eq!(status(&world), Some((EVE, false, false)));

    world.apply(ADMIN, transfer(EVE_ID, BOB_ID));
    assert_eq!(readers(&world, 1), [ANA, BOB, ADMIN]);
    world.apply(BOB, schedule());
    assert_eq!(status(&world), Some((BOB, false, false)));
}

#[test]
fn one_member_is_added_or_dropped_and_the_others_stay() {
    let mut world = lab();
    let set = |team: &str, user, is_member| {
        AccessCommand::SetMember { team: team.to_owned(), user, is_member, extensions: Extensions::default() }.into()
    };
    world.apply(ANA, of_team("web", job(1, "build")));
    world.apply(ADMIN, set("web", EVE_ID, true));
    assert_eq!(outcome(&world, ADMIN, &set("web", EVE_ID, true)), Outcome::Unchanged);
    world.apply(ADMIN, set("web", BOB_ID, false));
    assert_eq!(readers(&world, 1), [ANA, EVE, ADMIN]);
    assert!(refusal(&world, ADMIN, &set("wbe", EVE_ID, true)).contains("team wbe"));
}

#[test]
fn the_largest_worker_of_a_team_can_be_loaded() {
    let (mut world, name) = (lab(), "t".repeat(63));
    world.apply(ADMIN, put_team(&name, &[]));
    world.apply(ADMIN, bound_token(0x77, Role::Agent, TokenBinding::Team(name.clone())));
    let Command::UseToken(used) = enrol(0x77) else { unreachable!() };
    world.apply(NODE, Command::UseToken(UseToken { role: Role::Agent, id: u128::MAX, ..used }));
    let info = AgentInfo {
        capacity: Capacity { slots: 1, ..Capacity::default() },
        labels: (0..64).map(|n| (format!("key-{n:04}"), "v".repeat(8))).collect(),
        version: "v".repeat(64),
        architecture: "a".repeat(32),
        kernel: "k".repeat(128),
        hostname: "h".repeat(253),
        boot_id: "b".repeat(64),
        provider: Some("p".repeat(64)),
    };
    let worker = WorkerId(u128::MAX);
    for session in 1..20 {
        let on = SessionRef { worker, session: SessionId(u128::MAX - session) };
        let open = OpenSession { on, previous: None, info: info.clone(), adopted: Vec::new(), dead: Vec::new() };
        world.apply(Caller::Agent(worker), Command::OpenSession(Box::new(open)));
    }
    let loaded = State::from_rows(world.state.rows()).unwrap();
    assert_eq!(loaded.worker(worker).unwrap().team(), Some(name));
}

fn capturing(mut command: Command) -> Command {
    if let Command::SubmitWithOptions(it) = &mut command {
        it.extensions = it.extensions.clone().with(SubmitWithOptions::CAPTURED, &());
    }
    of_team("web", command)
}

#[test]
fn a_captured_environment_stays_its_owners_in_tasks_retries_and_transfers() {
    for rights in [Rights::Shared, Rights::Owners, Rights::Private] {
        let mut world = lab_with(rights);
        world.apply(ANA, capturing(job(1, "train")));
        world.apply(BOB, cancel(1));
        world.apply(BOB, Command::RetryJob { job: JobId(2), of: JobId(1) });
        world.apply(ADMIN, start(1, None));
        world.apply(ANA, capturing(array(4, plain())));
        let one_task = Extensions::default().with(Command::ONE_TASK, &(1, String::new()));
        world.apply(BOB, Command::CancelTasks { array: JobId(4), extensions: one_task });
        world.apply(
            ADMIN,
            AccessCommand::TransferWork { from: ANA_ID, to: EVE_ID, extensions: Extensions::default() }.into(),
        );
        let task = world.state.task_job(JobId(4), 1).unwrap().id;
        for job in [JobId(1), JobId(2), JobId(101), JobId(4), task] {
            let allowed = [ANA, BOB, EVE, ADMIN].map(|user| world.state.may_use_env(user, job));
            assert_eq!(allowed, [true, false, false, false], "{job} under {rights:?}");
        }
        assert_eq!(invariants::check(&world.state), []);
    }
}

#[test]
fn only_the_owner_chooses_what_runs_with_a_captured_environment_and_where() {
    let mut world = lab_with(Rights::Shared);
    world.apply(ANA, capturing(submit(SubmitWithOptions { hold: true, ..submission(1, plain()) })));
    world.apply(ANA, capturing(submit(submission(2, plain()))));
    world.apply(ANA, cancel(2));
    let mut larger = plain();
    larger.resources.memory_mb = 1_024;
    let image = Extras { image: Some("other".to_owned()), ..Extras::default() };
    for job in [1, 2] {
        let mut placed = start(job, None);
        if let Command::StartJob(start) = &mut placed {
            start.constraints.push(Constraint {
                attribute: "hostname".into(),
                operator: "=".into(),
                value: "a".into(),
            });
        }
        let other_command = start(job, Some(JobSpec { body: Body::Inline(vec![2]), ..plain() }));
        let other_image = start(job, Some(JobSpec { extras: Some(Box::new(image.clone())), ..plain() }));
        for command in [placed, other_command, other_image] {
            assert_eq!(denial(&world, ANA, &command), None);
            for user in [BOB, ADMIN] {
                assert!(refusal(&world, user, &command).ends_with("its owner's environment"), "{command:?}");
            }
        }
        assert_eq!(denial(&world, BOB, &start(job, None)), None);
        assert_eq!(denial(&world, BOB, &start(job, Some(larger.clone()))), None);
    }
}

#[test]
fn a_revoked_users_jobs_wait_for_an_administrator() {
    let mut world = shared_team();
    for (user, command) in [(ANA, job(1, "train")), (ANA, array(4, plain())), (BOB, job(2, "other"))] {
        world.apply(user, command);
    }
    world.apply(ADMIN, Command::RevokeUser { user: ANA_ID, extensions: Extensions::default() });
    let held = |world: &World| [1, 4, 2].map(|id| world.state.hold(world.state.job(JobId(id)).unwrap()).is_some());
    assert_eq!(held(&world), [true, true, false]);
    assert!(refusal(&world, BOB, &start(1, None)).starts_with("ana is revoked, so only administrators may release"));
    world.apply(ADMIN, start(4, None));
    assert_eq!(held(&world), [true, false, false]);
    assert_eq!(invariants::check(&world.state), []);
}
