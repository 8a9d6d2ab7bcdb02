//! Who may give which command: as its object's owner, as another user, and as an administrator.

mod confinement;
mod keys;
mod names;
mod secrets;
mod teams;

use std::collections::BTreeSet;

use hodei_state::{
    FEATURE_LEVEL,
    access::{CONFINEMENT_LEVEL, OwnedObject, Rights},
    array::{TaskNumbers, TaskSet},
    command::{
        AccessCommand, Command, CreatePipeline, CreateToken, Envelope, MarkJob, PauseSchedule, PutLimit, PutSchedule,
        PutTemplate, RemoveByName, RetentionCommand, SetPriority, StartJob, StartPipeline, SubmitJob,
        SubmitWithOptions, UseToken,
    },
    extensions::Extensions,
    ids::{Caller, JobId, Millis, PipelineId, Role, TokenId, UserId},
    mark::Mark,
    outcome::{Outcome, Refusal},
    registry::Capacity,
    schedule::{MissedRuns, Overlap, Timing},
    spec::{Body, JobSpec, defaults},
    template::MAX_VERSIONS,
};

use crate::{
    samples,
    world::{ADMIN, NODE, World},
};

const ANA_ID: UserId = UserId(0xa0);
const ANA: Caller = Caller::User(ANA_ID);
const BOB_ID: UserId = UserId(0xb0);
const BOB: Caller = Caller::User(BOB_ID);

/// The commands that every user may give, because they change nothing of another user.
const FOR_USERS: &str = "AddEntries CreateKey RevokeKey SubmitJob";
/// The commands that administrators may give, and users may not.
const FOR_ADMINS: &str = "Access AddSecretsKey ChangeCa ConfigureScheduler CreateToken DrainWorker LinkSecret PutPool PutProvider
    PutSecret RemoveFiles RemoveJobs RemoveNode RemovePipelines RemovePool RemoveProvider RemoveSecret RemoveWorker RevokeUser
    RevokeToken SetFeatureLevel SetProviderState UndrainWorker";

/// A cluster with a worker, and with the users `ana` and `bob`.
fn team() -> World {
    team_at(FEATURE_LEVEL)
}

/// Like [`team`], with shared rights, and so at the last level that knows them.
fn shared_team() -> World {
    team_at(CONFINEMENT_LEVEL - 1)
}

fn team_at(level: u32) -> World {
    let mut world = World::at_level(level, [Capacity { slots: 4, ..Capacity::default() }]);
    for (token, name) in [(0xa0, "ana"), (0xb0, "bob")] {
        world.apply(ADMIN, invite(token, name));
        world.apply(NODE, enrol(token));
    }
    world
}

fn invite(token: u8, name: &str) -> Command {
    let token =
        CreateToken { token: TokenId(token.into()), role: Role::User, secret: [token; 32], ttl_ms: 1_000, uses: 1 };
    AccessCommand::CreateNamedToken { token, name: name.to_owned(), extensions: Extensions::default() }.into()
}

fn enrol(token: u8) -> Command {
    let (secret, nonce, address, version) = ([token; 32], [token; 16], String::new(), String::new());
    Command::UseToken(UseToken {
        secret,
        role: Role::User,
        nonce,
        key: secret,
        id: 0x999,
        address,
        version,
        feature_level: 1,
    })
}

fn set_rights(rights: Rights) -> Command {
    AccessCommand::SetRights { rights, extensions: Extensions::default() }.into()
}

/// The outcome of a command on a copy of the state. A refused command must change nothing.
fn outcome(world: &World, caller: Caller, command: &Command) -> Outcome {
    let mut state = world.state.clone();
    let outcome = state.apply(1_000_000, 0, Millis(0), &Envelope { caller, command: command.clone() });
    assert!(!matches!(outcome, Outcome::Refused(_)) || state.hash() == world.state.hash(), "{command:?}");
    outcome
}

/// Why a caller lacks the right to give a command, if so.
fn denial(world: &World, caller: Caller, command: &Command) -> Option<String> {
    match outcome(world, caller, command) {
        Outcome::Refused(refusal @ (Refusal::NotAllowed { .. } | Refusal::Forbidden { .. })) => {
            Some(refusal.to_string())
        }
        _ => None,
    }
}

fn kind(command: &Command) -> String {
    format!("{command:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}

fn plain() -> JobSpec {
    JobSpec { lost_after_ms: defaults::LOST_AFTER_MS, body: Body::Inline(vec![1]), ..JobSpec::default() }
}

fn submission(job: u128, spec: JobSpec) -> SubmitWithOptions {
    let job = SubmitJob { job: JobId(job), digest: [0; 32], idempotency_key: None, spec };
    SubmitWithOptions { job, pipeline: None, description: None, hold: false, extensions: Extensions::default() }
}

fn submit(submission: SubmitWithOptions) -> Command {
    Command::SubmitWithOptions(Box::new(submission))
}

fn array(job: u128, spec: JobSpec) -> Command {
    let numbers = vec![TaskNumbers { first: 1, step: 1, count: 2 }];
    let tasks = TaskSet { numbers, max_parallel: 0, max_fails: 0, has_entries: false };
    submit(SubmitWithOptions {
        extensions: Extensions::default().with(SubmitWithOptions::TASKS, &tasks),
        ..submission(job, spec)
    })
}

fn cancel(job: u128) -> Command {
    Command::CancelJob { job: JobId(job), reason: String::new() }
}

fn start(job: u128, spec: Option<JobSpec>) -> Command {
    let (job, request) = (JobId(job), JobId(job + 100));
    Command::StartJob(Box::new(StartJob {
        job,
        request,
        rerun_if_ended: true,
        spec,
        constraints: Vec::new(),
        extensions: Extensions::default(),
    }))
}

fn pipeline(id: u128, extensions: Extensions<CreatePipeline>) -> Command {
    let (pipeline, name) = (PipelineId(id), "ci".to_owned());
    Command::CreatePipeline(Box::new(CreatePipeline {
        pipeline,
        name,
        description: None,
        idempotency_key: None,
        digest: [0; 32],
        extensions,
    }))
}

fn schedule() -> Command {
    let (cron, timezone) = ("0 * * * *".to_owned(), "UTC".to_owned());
    let timing = Timing { cron, timezone, missed: MissedRuns::Latest, overlap: Overlap::Skip };
    let put = PutSchedule {
        name: "nightly".to_owned(),
        timing,
        next: None,
        work: Body::Inline(vec![1]),
        extensions: Extensions::default(),
    };
    Command::PutSchedule(Box::new(put))
}

fn template(content: u8) -> Command {
    let (name, file) = ("release".to_owned(), Body::Inline(vec![content]));
    Command::PutTemplate(Box::new(PutTemplate { name, digest: [content; 32], file, extensions: Extensions::default() }))
}

fn limit(name: &str) -> Command {
    Command::PutLimit(Box::new(PutLimit {
        name: name.to_owned(),
        running: Some(Some(2)),
        weight: None,
        extensions: Extensions::default(),
    }))
}

fn mark(job: u128) -> Command {
    let mark =
        MarkJob { job: JobId(job), mark: Mark::Failed, reason: String::new(), extensions: Extensions::default() };
    Command::MarkJob(Box::new(mark))
}

fn named(name: &str) -> RemoveByName {
    RemoveByName { name: name.to_owned(), extensions: Extensions::default() }
}

/// Gives `ana` an object of each kind, and returns the commands that change them.
fn changes_of_anas_objects(world: &mut World) -> Vec<Command> {
    let planned = |retry_of: Option<PipelineId>| Extensions::default().with(CreatePipeline::PLANNED, &retry_of);
    let held = submit(SubmitWithOptions { hold: true, ..submission(1, plain()) });
    let [waiting, ended] = [2, 3].map(|job| submit(submission(job, plain())));
    let pipelines = [pipeline(5, Extensions::default()), pipeline(6, planned(None))];
    for command in
        [held, waiting, ended, cancel(3), array(4, plain()), schedule(), template(1)].into_iter().chain(pipelines)
    {
        world.apply(ANA, command);
    }
    let (file, name) = (Body::Inline(vec![1]), "nightly".to_owned());
    vec![
        start(1, None),
        mark(2),
        cancel(2),
        Command::HoldJob { job: JobId(2), extensions: Extensions::default() },
        Command::SetPriority(SetPriority { job: JobId(2), priority: 1, extensions: Extensions::default() }),
        Command::RetryJob { job: JobId(30), of: JobId(3) },
        start(3, None),
        cancel(4),
        Command::CancelTasks {
            array: JobId(4),
            extensions: Extensions::default().with(Command::ONE_TASK, &(1, String::new())),
        },
        submit(SubmitWithOptions { pipeline: Some(PipelineId(5)), ..submission(50, plain()) }),
        Command::CancelPipeline { pipeline: PipelineId(5), reason: String::new(), extensions: Extensions::default() },
        Command::StartPipeline(Box::new(StartPipeline {
            pipeline: PipelineId(6),
            jobs: 0,
            file,
            extensions: Extensions::default(),
        })),
        pipeline(60, planned(Some(PipelineId(6)))),
        schedule(),
        Command::PauseSchedule(PauseSchedule { name, paused: true, next: None, extensions: Extensions::default() }),
        Command::RemoveSchedule(named("nightly")),
        template(2),
        Command::RemoveTemplate(named("release")),
    ]
}

#[test]
fn every_command_is_tried_as_owner_as_another_user_and_as_administrator() {
    let mut world = shared_team();
    let changes = changes_of_anas_objects(&mut world);
    world.apply(BOB, limit("deploy"));
    let limits = [limit("deploy"), Command::RemoveLimit(named("deploy"))];
    let assert_done = |world: &World, caller: Caller, command: &Command| {
        let outcome = outcome(world, caller, command);
        assert!(!matches!(outcome, Outcome::Refused(_)), "{caller}: {command:?}: {outcome:?}");
    };
    for command in changes.iter().chain(&limits) {
        for caller in [ANA, BOB, ADMIN] {
            assert_done(&world, caller, command);
        }
    }
    assert!(denial(&world, ANA, &limit("queue:ci")).is_some());

    world.apply(ADMIN, set_rights(Rights::Owners));
    for command in &changes {
        assert_done(&world, ANA, command);
        assert_done(&world, ADMIN, command);
        assert!(denial(&world, BOB, command).is_some_and(|why| why.ends_with(" belongs to ana")), "{command:?}");
    }
    for command in &limits {
        assert_done(&world, ADMIN, command);
        assert!([ANA, BOB].iter().all(|user| denial(&world, *user, command).is_some()), "{command:?}");
    }

    // The samples have every kind of command, so a new kind that people may give has to be listed here.
    let histories =
        [samples::history(), samples::level_2::history(), samples::level_3::history(), samples::level_4::history()];
    let all = histories.into_iter().flatten().map(|(_, envelope)| envelope.command).chain([mark(2)]);
    let all: Vec<_> = all.filter(|command| !matches!(command, Command::Init(_))).collect();
    let allowed = |caller| {
        all.iter().filter(|command| denial(&world, caller, command).is_none()).map(kind).collect::<BTreeSet<_>>()
    };
    let words = |list: &str| list.split_whitespace().map(str::to_owned).collect::<BTreeSet<_>>();
    let mut of_users = words(FOR_USERS);
    of_users.extend(changes.iter().map(kind));
    assert_eq!(&allowed(BOB) - &of_users, BTreeSet::new());
    of_users.extend(limits.iter().map(kind));
    assert_eq!(allowed(ADMIN), &of_users | &words(FOR_ADMINS));
}

#[test]
fn only_its_owner_and_administrators_remove_work_even_with_shared_rights() {
    let mut world = shared_team();
    changes_of_anas_objects(&mut world);
    let job = RetentionCommand::RemoveJob { job: JobId(3), extensions: Extensions::default() };
    for removal in
        [job, RetentionCommand::RemovePipeline { pipeline: PipelineId(5), extensions: Extensions::default() }]
    {
        let denied = [ANA, BOB, ADMIN].map(|caller| denial(&world, caller, &removal.clone().into()).is_some());
        assert_eq!(denied, [false, true, false], "{removal:?}");
    }
    let configure = RetentionCommand::Configure { age_ms: None, count: Some(1), extensions: Extensions::default() };
    assert!(denial(&world, ANA, &configure.into()).is_some());
}

#[test]
fn the_owner_of_a_pipeline_continues_from_the_retry_of_an_administrator() {
    let mut world = team();
    world.apply(ADMIN, set_rights(Rights::Owners));
    let run =
        |id, of: Option<u128>| pipeline(id, Extensions::default().with(CreatePipeline::PLANNED, &of.map(PipelineId)));
    for (caller, command) in [(ANA, run(1, None)), (ADMIN, run(2, Some(1))), (ADMIN, run(3, Some(2)))] {
        world.apply(caller, command);
    }
    assert!(matches!(outcome(&world, ANA, &run(4, Some(3))), Outcome::PipelineCreated { .. }));
    assert!(denial(&world, BOB, &run(4, Some(3))).is_some());
    let cancel =
        Command::CancelPipeline { pipeline: PipelineId(3), reason: String::new(), extensions: Extensions::default() };
    assert!(denial(&world, ANA, &cancel).is_some());
}

#[test]
fn idempotency_keys_and_terminals_are_private_with_any_rights() {
    let mut world = team();
    for (user, job) in [(ANA, 1), (BOB, 2)] {
        let keyed = SubmitJob { idempotency_key: Some("nightly".to_owned()), ..submission(job, plain()).job };
        let submitted = world.apply(user, Command::SubmitJob(Box::new(keyed)));
        assert_eq!(submitted, Outcome::Submitted { job: JobId(job), existing: false });
    }
    assert!(world.state.check_owner(ANA, OwnedObject::Terminal(JobId(1))).is_ok());
    assert!(world.state.check_owner(BOB, OwnedObject::Terminal(JobId(1))).is_err());
}

#[test]
fn a_template_keeps_its_owner_until_it_is_removed() {
    let mut world = shared_team();
    world.apply(ANA, template(0));
    for content in 1..=u8::try_from(MAX_VERSIONS).unwrap() {
        world.apply(BOB, template(content));
    }
    assert_eq!(world.state.template_owner("release"), Some(ANA));
    world.apply(ANA, Command::RemoveTemplate(named("release")));
    world.apply(ADMIN, set_rights(Rights::Owners));
    world.apply(BOB, template(1));
    assert_eq!(world.state.template_owner("release"), Some(BOB));
}

#[test]
fn with_owners_rights_a_schedule_follows_only_its_owner_and_administrators() {
    let mut world = shared_team();
    for (user, command) in [(ANA, template(1)), (ANA, schedule()), (BOB, template(2))] {
        world.now += 1;
        world.apply(user, command);
    }
    let followed = |world: &World, pinned: Option<u32>| {
        let schedule = world.state.schedule("nightly").unwrap();
        world.state.scheduled_version(schedule, "release", pinned).map(|version| version.version)
    };
    assert_eq!(followed(&world, None), Some(2));
    world.apply(ADMIN, set_rights(Rights::Owners));
    assert_eq!(followed(&world, None), Some(1));
    world.apply(ANA, schedule());
    assert_eq!(followed(&world, Some(2)), Some(2), "the owner has chosen this version");
    world.apply(ANA, template(2));
    assert_eq!(followed(&world, None), Some(3), "the owner adopts the file by putting it again");
    world.apply(ADMIN, template(4));
    assert_eq!(followed(&world, None), Some(4));
}
