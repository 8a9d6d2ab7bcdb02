//! A sample of each command, field and row that level 5 adds. Once a release writes level 5, this history is frozen, and the
//! next level gets its own.

use hodei_state::{
    access::{Rights, TokenBinding},
    array::task_id,
    command::{
        AccessCommand, Command, CreateKey, CreatePipeline, CreateToken, Envelope, JobFinished, NodeHello, OpenSession,
        OrderWorker, PutLimit, PutPool, PutProvider, PutSchedule, PutTemplate, RetentionCommand, StartPipeline,
        SubmitJob, SubmitWithOptions,
    },
    dependencies::{Dependencies, ancestors_barrier},
    extensions::Extensions,
    files::{BundleInfo, JobFiles, Output, StoredBundle},
    gang::Assignment,
    ids::{AttemptRef, Caller, JobId, KeyId, Millis, PipelineId, Role, SessionId, TokenId, UserId, WorkerId},
    job::{LogEnd, Reason, StartFailure},
    key::Scope,
    limit::Measure,
    provider::{Failure, Phase, Pool, ProvisionedWorker, Pull},
    registry::{AgentInfo, Capacity, SessionRef},
    retention::Shortage,
    schedule::{MissedRuns, Overlap, Timing},
    score::Choice,
    spec::{Body, JobSpec},
};

use super::{ADMIN, History, NODE, level_3::submit, use_token};

/// The rolling hash after the whole history.
pub const HASH: &str = "625f50391b77aa9fed206e36473b84b8";

const USER: UserId = UserId(9);
const SLOT: Capacity = Capacity { slots: 1, cpu_millis: 1_000, memory_mb: 1_024, storage_mb: 0, gpu: 0 };

pub fn history() -> Vec<(u64, Envelope)> {
    let mut history = History { entries: Vec::new() };
    history.members();
    for node in 1..=2 {
        let (address, version) = (format!("10.0.5.{node}:50051"), "0.5.0".to_string());
        let hello = NodeHello { node, address, start_counter: 9, version, feature_level: 5 };
        history.push(Caller::Node(node), Command::NodeHello(hello));
    }
    history.push(ADMIN, Command::SetFeatureLevel { level: 5 });
    history.workers();
    users(&mut history);
    api_keys(&mut history);
    team_workers(&mut history);
    team_work(&mut history);
    unfit(&mut history);
    warm(&mut history);
    usage(&mut history);
    gang(&mut history);
    brought_bundles(&mut history);
    retention(&mut history);
    shared_needs(&mut history);
    replaced_pipeline(&mut history);
    history.push(ADMIN, AccessCommand::SetRights { rights: Rights::Private, extensions: Extensions::default() }.into());
    history.entries
}

fn team() -> String {
    "web".to_string()
}

fn enrol(history: &mut History, token: u8, role: Role, binding: TokenBinding) {
    let create = CreateToken { token: TokenId(token.into()), role, secret: [token; 32], ttl_ms: 60_000, uses: 1 };
    history.push(
        ADMIN,
        AccessCommand::CreateBoundToken { token: create, binding, extensions: Extensions::default() }.into(),
    );
    history.push(NODE, Command::UseToken(use_token(token, role, token, token.into())));
}

fn shared_needs(history: &mut History) {
    let (pipeline, name) = (PipelineId(0x510), "matrices".to_string());
    let extensions = Extensions::default().with(CreatePipeline::PLANNED, &None).with(CreatePipeline::ANCESTRY, &());
    let create =
        CreatePipeline { pipeline, name, description: None, idempotency_key: None, digest: [5; 32], extensions };
    history.push(ADMIN, Command::CreatePipeline(Box::new(create)));
    for (job, jobs) in
        [(0x511, Vec::new()), (0x512, vec![JobId(0x511)]), (0x513, vec![ancestors_barrier(JobId(0x512))])]
    {
        let needs =
            Extensions::default().with(SubmitWithOptions::NEEDS, &Dependencies { jobs, ..Dependencies::default() });
        submit(history, job, Some(pipeline), needs);
    }
}

fn replaced_pipeline(history: &mut History) {
    for id in [0x520, 0x530] {
        let (pipeline, name) = (PipelineId(id), "ci".to_string());
        let extensions =
            (Extensions::default().with(CreatePipeline::PLANNED, &None).with(CreatePipeline::ANCESTRY, &()))
                .with(CreatePipeline::LABELS, &[("branch".to_string(), "main".to_string())].into())
                .with(CreatePipeline::REPLACE, &"app/main".to_string());
        let create =
            CreatePipeline { pipeline, name, description: None, idempotency_key: None, digest: [5; 32], extensions };
        history.push(ADMIN, Command::CreatePipeline(Box::new(create)));
        submit(
            history,
            id + 1,
            Some(pipeline),
            Extensions::default().with(SubmitWithOptions::NEEDS, &Dependencies::default()),
        );
        let start = StartPipeline {
            pipeline,
            jobs: 1,
            file: Body::Inline(b"file".to_vec()),
            extensions: Extensions::default(),
        };
        history.push(ADMIN, Command::StartPipeline(Box::new(start)));
    }
    history.push(
        NODE,
        Command::SettleDependencies {
            extensions: Extensions::default().with(Command::ADMIT, &vec![PipelineId(0x530)]),
        },
    );
}

fn users(history: &mut History) {
    for name in [team(), "gone".to_string()] {
        history.push(
            ADMIN,
            AccessCommand::PutTeam { name, members: vec![USER], extensions: Extensions::default() }.into(),
        );
    }
    history
        .push(ADMIN, AccessCommand::RemoveTeam { name: "gone".to_string(), extensions: Extensions::default() }.into());
    let account = Some("ana".to_string());
    history.push(ADMIN, AccessCommand::SetAccount { user: USER, account, extensions: Extensions::default() }.into());
    enrol(history, 0x51, Role::User, TokenBinding::User { user: USER, replace: true });
}

fn api_keys(history: &mut History) {
    for (key, extensions) in [(1, Extensions::default()), (2, Extensions::default().with(CreateKey::PARENT, &KeyId(1)))]
    {
        let (secret, name) = ([key; 32], "ci".to_string());
        let create = CreateKey { key: KeyId(key.into()), secret, name, scope: Scope::User, ttl_ms: 60_000, extensions };
        history.push(ADMIN, Command::CreateKey(Box::new(create)));
    }
    history.push(
        ADMIN,
        Command::RevokeKey { key: KeyId(1), extensions: Extensions::default().with(Command::DESCENDANTS, &()) },
    );
}

fn team_workers(history: &mut History) {
    enrol(history, 0x52, Role::Agent, TokenBinding::Team(team()));
    let on = SessionRef { worker: WorkerId(0x52), session: SessionId(1) };
    let info = AgentInfo { capacity: SLOT, ..AgentInfo::default() };
    let open = OpenSession { on, previous: None, info, adopted: Vec::new(), dead: Vec::new() };
    history.push(Caller::Agent(on.worker), Command::OpenSession(Box::new(open)));

    let put = PutProvider {
        name: team(),
        kind: "custom".to_string(),
        settings: [].into(),
        node: None,
        extensions: Extensions::default(),
    };
    history.push(ADMIN, Command::PutProvider(Box::new(put)));
    let put = PutPool {
        name: team(),
        providers: vec![team()],
        image: None,
        allowed_images: Vec::new(),
        size: SLOT,
        labels: [].into(),
        max: 1,
        warm: 0,
        idle_ms: 0,
        jobs_per_worker: 0,
        pull: Pull::Missing,
        extensions: Extensions::default().with(Pool::TEAM, &team()).with(Pool::MAX_AGE, &3_600_000),
    };
    let relabelled = PutPool { labels: [("stage".to_string(), "test".to_string())].into(), ..put.clone() };
    history.push(ADMIN, Command::PutPool(Box::new(put)));
    let (worker, secret, extensions) = (WorkerId(0xc5), [0xc5; 32], Extensions::default());
    let want =
        OrderWorker { worker, secret, pool: team(), number: 1, provider: team(), image: None, size: SLOT, extensions };
    history.push(NODE, Command::OrderWorker(Box::new(want)));
    history.push(ADMIN, Command::PutPool(Box::new(relabelled)));
    unfit_machine(history, worker);
}

fn unfit_machine(history: &mut History, worker: WorkerId) {
    let extensions = Extensions::default().with(Command::DESCRIPTION, &(false, false));
    history.push(NODE, Command::ProviderHealth { provider: team(), failed: None, extensions });
    let extensions = Extensions::default().with(ProvisionedWorker::ENDS_IN, &900_000);
    history.push(NODE, Command::WorkerProgress { worker, phase: Phase::Started, engine_id: None, extensions });
    let phase = Phase::Failed { failure: Failure::StartTimeout, message: "evicted".to_string() };
    history.push(NODE, Command::WorkerProgress { worker, phase, engine_id: None, extensions: Extensions::default() });
    let failed = Some((Failure::NotAllowed, "expired".to_string()));
    let extensions = Extensions::default().with(Command::ORDERED_AT, &Millis(1));
    history.push(NODE, Command::ProviderHealth { provider: team(), failed, extensions });
}

fn team_work(history: &mut History) {
    submit(history, 0x500, None, Extensions::default().with(SubmitWithOptions::TEAM, &team()));
    let (pipeline, extensions) = (PipelineId(0x501), Extensions::default().with(CreatePipeline::TEAM, &team()));
    let create = CreatePipeline {
        pipeline,
        name: team(),
        description: None,
        idempotency_key: None,
        digest: [5; 32],
        extensions,
    };
    history.push(ADMIN, Command::CreatePipeline(Box::new(create)));
    let (file, extensions) = (
        Body::Inline(b"file".to_vec()),
        Extensions::default().with(PutTemplate::TEAM, &team()).with(PutTemplate::CURRENT_DIALECT, &()),
    );
    history.push(
        ADMIN,
        Command::PutTemplate(Box::new(PutTemplate { name: team(), digest: [5; 32], file: file.clone(), extensions })),
    );
    let (cron, timezone) = ("0 2 * * *".to_string(), "UTC".to_string());
    let timing = Timing { cron, timezone, missed: MissedRuns::Latest, overlap: Overlap::Skip };
    let extensions = Extensions::default().with(PutSchedule::TEAM, &team()).with(PutSchedule::CURRENT_DIALECT, &());
    history.push(
        ADMIN,
        Command::PutSchedule(Box::new(PutSchedule { name: team(), timing, next: None, work: file, extensions })),
    );
    let info = BundleInfo { digest: [5; 32], size: 100, unpacked: 1_000, files: 2 };
    history.push(
        NODE,
        Command::AddBundle { info, holders: vec![1], extensions: Extensions::default().with(Command::UPLOADER, &USER) },
    );
    history.push(
        ADMIN,
        AccessCommand::TransferWork { from: UserId(0xad), to: USER, extensions: Extensions::default() }.into(),
    );
}

/// A worker declines a job, and no other can start it.
fn unfit(history: &mut History) {
    let attempt = history.place(0x502, super::full_spec(50));
    let reason = Reason::CouldNotStart { cause: StartFailure::NoDirectory, message: "/home/ana".to_string() };
    let (log, extensions) = (LogEnd::default(), Extensions::default().with(JobFinished::UNFIT, &()));
    let finished = JobFinished { attempt, by: super::NEXT, reason, log, part: None, values: [].into(), extensions };
    history.push(NODE, Command::JobFinished(Box::new(finished)));
    let extensions = Extensions::default().with(Command::ALL_UNFIT, &());
    history.push(NODE, Command::FailJobs { jobs: vec![attempt.job], message: String::new(), extensions });
}

/// A job's upload comes with its submission, and its outputs with its result.
fn brought_bundles(history: &mut History) {
    let stored = |byte| StoredBundle {
        info: BundleInfo { digest: [byte; 32], size: 200, unpacked: 9, files: 1 },
        holders: vec![1, 2],
    };
    let outputs = vec![Output { path: "out".to_string(), optional: false }];
    let files = JobFiles { bundles: vec![[6; 32]], inputs: Vec::new(), outputs };
    let (job, by) = (JobId(0x5b0), super::NEXT);
    submit(
        history,
        job.0,
        None,
        Extensions::default().with(SubmitWithOptions::FILES, &files).with(SubmitWithOptions::BUNDLE, &stored(6)),
    );
    let fence =
        history.push(NODE, Command::Assign { job, attempt: 1, on: by, heartbeat: 77, choice: Choice::default() });
    let (attempt, reason) = (AttemptRef { job, attempt: 1, fence }, Reason::Exited { code: 0 });
    let extensions = Extensions::default().with(JobFinished::OUTPUTS, &[7; 32]).with(JobFinished::BUNDLE, &stored(7));
    let finished =
        JobFinished { attempt, by, reason, log: LogEnd::default(), part: None, values: [].into(), extensions };
    history.push(NODE, Command::JobFinished(Box::new(finished)));
}

/// A warm job with a set-up, and the two results that only a job's socket and its own decline give.
fn warm(history: &mut History) {
    let extensions = Extensions::default()
        .with(SubmitWithOptions::WARM, &"model".to_string())
        .with(SubmitWithOptions::SETUP_TIMEOUT, &60_000);
    submit(history, 0x5a0, None, extensions);
    let declined = Reason::CouldNotStart { cause: StartFailure::Declined, message: "no numpy".to_string() };
    for (job, reason, field) in
        [(0x5a1, Reason::OutOfMemory, JobFinished::RETRY_COLD), (0x5a2, declined, JobFinished::UNFIT)]
    {
        let attempt = history.place(job, super::full_spec(50));
        let (log, extensions) = (LogEnd::default(), Extensions::default().with(field, &()));
        let finished = JobFinished { attempt, by: super::NEXT, reason, log, part: None, values: [].into(), extensions };
        history.push(NODE, Command::JobFinished(Box::new(finished)));
    }
}

/// A gang whose rank 0 fails, which stops rank 1. Its worker then loses its stream.
fn gang(history: &mut History) {
    let (gang, second) = (JobId(0x5c0), SessionRef { worker: WorkerId(0x52), session: SessionId(1) });
    history.push(NODE, Command::AttachWorker { worker: second, stream: 1, gateway: 1 });
    let spec = JobSpec { lost_after_ms: 5_000, body: Body::Inline(vec![1]), ..JobSpec::default() };
    let job = SubmitJob { job: gang, digest: [6; 32], idempotency_key: None, spec };
    let extensions = Extensions::default().with(SubmitWithOptions::MACHINES, &2).with(SubmitWithOptions::TEAM, &team());
    let submit = SubmitWithOptions { job, pipeline: None, description: None, hold: false, extensions };
    history.push(ADMIN, Command::SubmitWithOptions(Box::new(submit)));
    let members =
        [super::NEXT, second].map(|on| Assignment { session: on, heartbeat: 77, choice: Choice::default() }).into();
    let fence = history.push(NODE, Command::StartRound { gang, round: 1, members, extensions: Extensions::default() });
    let (attempt, reason) = (AttemptRef { job: task_id(gang, 0), attempt: 1, fence }, Reason::Exited { code: 1 });
    history.push(NODE, Command::JobResult { attempt, by: super::NEXT, reason, log: LogEnd::default(), part: None });
    history.push(NODE, Command::DetachWorker { worker: second, stream: 1 });
}

fn usage(history: &mut History) {
    let bounds = [(Measure::Gpus, Some(4)), (Measure::Memory, Some(65_536)), (Measure::Cpu, None)].into();
    let extensions = Extensions::default().with(PutLimit::RESOURCES, &bounds);
    let put = PutLimit { name: "queue:gpu".to_string(), running: None, weight: None, extensions };
    history.push(ADMIN, Command::PutLimit(Box::new(put)));
    let (attempt, by) = (history.place(0x5b0, super::full_spec(52)), super::NEXT);
    history.push(NODE, Command::JobStarted { attempt, by, part: None });
    let (reason, extensions) = (Reason::Exited { code: 0 }, Extensions::default().with(JobFinished::RAN_MS, &2));
    let finished =
        JobFinished { attempt, by, reason, log: LogEnd::default(), part: None, values: [].into(), extensions };
    history.push(NODE, Command::JobFinished(Box::new(finished)));
}

fn retention(history: &mut History) {
    let extensions = Extensions::default;
    history.push(
        ADMIN,
        RetentionCommand::Configure { age_ms: Some(3_600_000), count: Some(500), extensions: extensions() }.into(),
    );
    for of in [Shortage::Memory, Shortage::Space] {
        history.push(NODE, RetentionCommand::NoteShortage { of, extensions: extensions() }.into());
    }
    let job = JobId(0x503);
    history.push(
        ADMIN,
        Command::SubmitJob(Box::new(SubmitJob {
            job,
            digest: [3; 32],
            idempotency_key: None,
            spec: super::full_spec(51),
        })),
    );
    history.push(ADMIN, Command::CancelJob { job, reason: String::new() });
    history.push(ADMIN, RetentionCommand::RemoveJob { job, extensions: extensions() }.into());
    let pipeline = PipelineId(0x504);
    let create = CreatePipeline {
        pipeline,
        name: "gone".to_string(),
        description: None,
        idempotency_key: None,
        digest: [4; 32],
        extensions: Extensions::default(),
    };
    history.push(ADMIN, Command::CreatePipeline(Box::new(create)));
    history.push(ADMIN, RetentionCommand::RemovePipeline { pipeline, extensions: extensions() }.into());
}
