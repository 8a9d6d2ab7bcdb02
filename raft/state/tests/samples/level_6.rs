//! A sample of each command, field and row that level 6 adds. Once a release writes level 6, this history is frozen, and the
//! next level gets its own.

use hodei_state::{
    command::{
        AccessCommand, Command, CreatePipeline, Envelope, NodeHello, OpenSession, PutLimit, SchedulerChange,
        Submission, SubmitJob, SubmitWithOptions,
    },
    extensions::Extensions,
    ids::{AttemptRef, Caller, JobId, Millis, PipelineId, SessionId, UserId, WallTime},
    registry::{AgentInfo, Capacity, SessionRef},
    score::{Backfill, Choice, WeightsChange},
    spec::{Action, Body, Execution, JobSpec},
};

use super::{ADMIN, History, NEXT, NODE, level_3::submit};

/// The rolling hash after the whole history.
pub const HASH: &str = "26bb0ae68203307cc3e0bb0be753e307";

pub fn history() -> Vec<(u64, Envelope)> {
    let mut history = History { entries: Vec::new() };
    history.members();
    for node in 1..=2 {
        let address = format!("10.0.6.{node}:50051");
        let hello = NodeHello { node, address, start_counter: 9, version: "0.6.0".to_string(), feature_level: 6 };
        history.push(Caller::Node(node), Command::NodeHello(hello));
    }
    history.push(ADMIN, Command::SetFeatureLevel { level: 6 });
    history.workers();
    submit(&mut history, 0x600, None, Extensions::default().with(SubmitWithOptions::CAPTURED, &()));
    let step = Extensions::default().with(Command::STEP_TO, &Millis(1_700_000_600_000));
    history.push(NODE, Command::ReachTime { now: WallTime(1_700_000_600_000), extensions: step });
    let weights = WeightsChange { spread: Some(60), ..WeightsChange::default() };
    let change = SchedulerChange {
        weights,
        backfill: Some(Backfill::Timeouts),
        half_life_ms: Some(604_800_000),
        ..SchedulerChange::default()
    };
    history.push(ADMIN, change.into());
    charged_teams(&mut history);
    pool_on_request(&mut history);
    let limit = PutLimit {
        name: "user:*".to_string(),
        running: Some(Some(4)),
        weight: None,
        extensions: Extensions::default(),
    };
    history.push(ADMIN, Command::PutLimit(Box::new(limit)));
    exclusive(&mut history);
    rollbacks(&mut history);
    history.entries
}

fn charged_teams(history: &mut History) {
    let team = "web".to_string();
    let members = ADMIN.user().into_iter().collect();
    history
        .push(ADMIN, AccessCommand::PutTeam { name: team.clone(), members, extensions: Extensions::default() }.into());
    history.push(
        ADMIN,
        AccessCommand::SetDefaultTeam { user: UserId(9), team: Some(team.clone()), extensions: Extensions::default() }
            .into(),
    );
    let add = AccessCommand::SetMember {
        team: team.clone(),
        user: UserId(9),
        is_member: true,
        extensions: Extensions::default(),
    };
    history.push(ADMIN, add.into());
    submit(history, 0x610, None, Extensions::default().with(SubmitWithOptions::CHARGED_TEAM, &team));
    let extensions = Extensions::default().with(CreatePipeline::CHARGED_TEAM, &team);
    let name = "ci".to_string();
    let create = CreatePipeline {
        pipeline: PipelineId(0x620),
        name,
        description: None,
        idempotency_key: None,
        digest: [6; 32],
        extensions,
    };
    history.push(ADMIN, Command::CreatePipeline(Box::new(create)));
}

/// An exclusive attempt, whose worker returns with another size.
fn exclusive(history: &mut History) {
    let job = JobId(0x630);
    let spec = JobSpec { lost_after_ms: 120_000, body: Body::Inline(vec![1]), ..JobSpec::default() };
    let submitted = SubmitJob { job, digest: [6; 32], idempotency_key: None, spec };
    history.push(ADMIN, Submission { job: submitted, is_exclusive: true, ..Submission::default() }.into_command());
    let fence =
        history.push(NODE, Command::Assign { job, attempt: 1, on: NEXT, heartbeat: 1, choice: Choice::default() });
    let open = OpenSession {
        on: SessionRef { session: SessionId(0x631), ..NEXT },
        previous: Some(NEXT.session),
        info: AgentInfo { capacity: Capacity { slots: 32, ..Capacity::default() }, ..AgentInfo::default() },
        adopted: vec![AttemptRef { job, attempt: 1, fence }],
        dead: Vec::new(),
    };
    history.push(Caller::Agent(NEXT.worker), Command::OpenSession(Box::new(open)));
}

/// A pipeline that is replaced while its rollback is due and has nothing to undo.
fn rollbacks(history: &mut History) {
    use hodei_state::{
        command::StartPipeline,
        dependencies::{Dependencies, RollbackTargets, RunWhen},
    };

    let pipeline = PipelineId(0x680);
    let extensions = Extensions::default().with(CreatePipeline::PLANNED, &None).with(CreatePipeline::ANCESTRY, &());
    let extensions = extensions.with(CreatePipeline::ROLLBACK_RULES, &());
    let name = "release".to_string();
    let create =
        CreatePipeline { pipeline, name, description: None, idempotency_key: None, digest: [6; 32], extensions };
    history.push(ADMIN, Command::CreatePipeline(Box::new(create)));
    let [test, deploy, rollback] = [0x681, 0x682, 0x683].map(JobId);
    let handler = Dependencies { jobs: vec![test, deploy], when: RunWhen::Failure, ..Dependencies::default() };
    let undoes = RollbackTargets { jobs: vec![deploy], has_earlier_work: false };
    for (job, needs, undoes) in [
        (test, Dependencies::default(), None),
        (deploy, Dependencies::default(), None),
        (rollback, handler, Some(undoes)),
    ] {
        let spec = JobSpec { lost_after_ms: 120_000, body: Body::Inline(vec![1]), ..JobSpec::default() };
        let job = SubmitJob { job, digest: [6; 32], idempotency_key: None, spec };
        let submission =
            Submission { job, pipeline: Some(pipeline), dependencies: Some(needs), undoes, ..Submission::default() };
        history.push(ADMIN, submission.into_command());
    }
    let start = StartPipeline { pipeline, jobs: 3, file: Body::Inline(vec![1]), extensions: Extensions::default() };
    history.push(ADMIN, Command::StartPipeline(Box::new(start)));
    history.push(ADMIN, Command::CancelJob { job: test, reason: String::new() });
    let extensions = Extensions::default().with(Command::AS_REPLACED, &());
    history.push(ADMIN, Command::CancelPipeline { pipeline, reason: String::new(), extensions });
}

fn pool_on_request(history: &mut History) {
    use hodei_state::{
        command::{PutPool, PutProvider},
        provider::{Pool, Pull},
    };

    let name = || "lambda".to_string();
    let kind = "custom".to_string();
    let provider =
        PutProvider { name: name(), kind, settings: [].into(), node: None, extensions: Extensions::default() };
    history.push(ADMIN, Command::PutProvider(Box::new(provider)));
    let pool = PutPool {
        name: name(),
        providers: vec![name()],
        image: None,
        allowed_images: Vec::new(),
        size: Capacity { slots: 1, ..Capacity::default() },
        labels: [].into(),
        max: 1,
        warm: 0,
        idle_ms: 0,
        jobs_per_worker: 0,
        pull: Pull::Missing,
        extensions: Extensions::default().with(Pool::ON_REQUEST, &()),
    };
    history.push(ADMIN, Command::PutPool(Box::new(pool)));
}

pub fn executions() -> Vec<(&'static str, Execution)> {
    let execution = Execution {
        action: Action::Exec { cmd: "train".to_string(), args: Vec::new() },
        env: [("RATE", "0.5"), ("TOKEN", "mine")].map(|(name, value)| (name.to_string(), value.to_string())).into(),
        working_directory: None,
        captured: ["TOKEN".to_string()].into(),
    };
    vec![("captured", execution)]
}
