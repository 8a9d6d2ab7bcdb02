//! A sample of each command and row that level 4 adds. Once a release writes level 4, this history is frozen, and the
//! next level gets its own.

use hodei_state::{
    access::Rights,
    array::{TaskNumbers, TaskSet},
    command::{
        AccessCommand, AddSecretsKey, Command, CreatePipeline, CreateToken, Envelope, FireSchedule, JobFinished,
        NodeHello, PauseSchedule, PutSchedule, PutSecret, PutTemplate, RemoveByName, Reseal, ScheduleFired, SettleRuns,
        StartPipeline, SubmitWithOptions, UsersChange,
    },
    condition::{Condition, Predicate},
    dependencies::Dependencies,
    extensions::Extensions,
    files::{BundleInfo, Input, JobFiles, Output},
    ids::{AttemptRef, Caller, JobId, Millis, PipelineId, Role, SecretId, TokenId, UserId, WallTime},
    job::{AttemptUsage, LogEnd, Reason, StartFailure},
    limit::QueueOptions,
    schedule::{DueDecision, MAX_RUNS, MissedRuns, Overlap, RunResult, Timing},
    score::Choice,
    secrets_key::{KeyLink, Sealed, SealedItem},
    spec::Body,
};

use super::{ADMIN, History, NODE, level_3::submit};

/// The rolling hash after the whole history.
pub const HASH: &str = "f63e287dfeb4df2594a3c06e522ac9e1";

pub fn history() -> Vec<(u64, Envelope)> {
    let mut history = History { entries: Vec::new() };
    history.members();
    history.raise_to_4();
    schedules(&mut history);
    pools(&mut history);
    let (name, file) = ("old".to_string(), Body::Inline(b"file".to_vec()));
    let put = PutTemplate { name: name.clone(), digest: [6; 32], file, extensions: Extensions::default() };
    history.push(ADMIN, Command::PutTemplate(Box::new(put)));
    history.push(ADMIN, Command::RemoveTemplate(RemoveByName { name, extensions: Extensions::default() }));
    history.push(NODE, Command::ReachTime { now: WallTime(5), extensions: Extensions::default() });
    history.workers();
    pipeline(&mut history);
    let attempt = history.place(70, super::full_spec(70));
    let usage = AttemptUsage { cpu_ms: 1_500, peak_memory_kib: 2_048, extensions: Extensions::default() };
    let finished = JobFinished {
        attempt,
        by: super::NEXT,
        reason: Reason::Exited { code: 0 },
        log: LogEnd::default(),
        part: None,
        values: [].into(),
        extensions: Extensions::default().with(JobFinished::USAGE, &usage),
    };
    history.push(NODE, Command::JobFinished(Box::new(finished)));
    files(&mut history);
    access(&mut history);
    secret_links(&mut history);
    cas(&mut history);
    secrets_keys(&mut history);
    history.entries
}

/// A rotation of the secrets key, and a resealing of each kind of item.
fn secrets_keys(history: &mut History) {
    let sealed = |key: u8| Sealed { key: [key; 8], bytes: vec![key; 60] };
    let add = AddSecretsKey {
        request: 0x5e4,
        link: KeyLink { new: sealed(8), old: sealed(9) },
        extensions: Extensions::default(),
    };
    history.push(ADMIN, Command::AddSecretsKey(Box::new(add)));
    for item in [SealedItem::Secret(SecretId(0x5e5)), SealedItem::CaKey(77)] {
        history.push(
            NODE,
            Command::Reseal(Box::new(Reseal { item, sealed: sealed(9), extensions: Extensions::default() })),
        );
    }
}

/// A second CA in use, the first one removed, and a signing request.
fn cas(history: &mut History) {
    use hodei_state::{
        ca::{CaRequest, CrossCertificate},
        command::{AddCa, CaChange},
    };
    let (key, extensions) = (|| Sealed { key: [3; 8], bytes: vec![4; 40] }, Extensions::default);
    let cross = CrossCertificate { signed_by: 1, certificate: vec![5; 3] };
    let add = AddCa {
        first: Some((vec![1; 3], key())),
        certificate: vec![2; 3],
        cross,
        key: key(),
        csr: None,
        issuers: vec![vec![7; 3]],
        extensions: extensions(),
    };
    for change in [
        CaChange::Add(add),
        CaChange::Use { ca: 2, extensions: extensions() },
        CaChange::Remove { ca: 1, force: true, extensions: extensions() },
        CaChange::Request(CaRequest { csr: "csr".to_string(), key: key(), extensions: extensions() }),
    ] {
        history.push(ADMIN, Command::ChangeCa(Box::new(change)));
    }
}

/// A linked secret, and an attempt that is given back because a source is down.
fn secret_links(history: &mut History) {
    let link = hodei_state::command::LinkSecret {
        secret: SecretId(0x5e9),
        name: "linked".to_string(),
        source: "vault".to_string(),
        reference: "kv/data/db#password".to_string(),
        users: None,
        extensions: Extensions::default(),
    };
    history.push(ADMIN, Command::LinkSecret(Box::new(link)));
    submit(history, 110, None, Extensions::default());
    let (job, by) = (JobId(110), super::NEXT);
    let fence =
        history.push(NODE, Command::Assign { job, attempt: 1, on: by, heartbeat: 77, choice: Choice::default() });
    let extensions = Extensions::default().with(Command::SOURCE_ERROR, &"sealed".to_string());
    history.push(NODE, Command::JobReturned { attempt: AttemptRef { job, attempt: 1, fence }, by, extensions });
}
/// Jobs and a schedule with files, each way in which such a job ends, a retried pipeline, and the mark of the archive.
fn files(history: &mut History) {
    let extensions = Extensions::default;
    let info = BundleInfo { digest: [7; 32], size: 900, unpacked: 3 << 20, files: 12 };
    history.push(NODE, Command::AddBundle { info, holders: vec![1], extensions: Extensions::default() });
    history.push(
        NODE,
        Command::PlaceBundles { node: 2, added: vec![info.digest], lost: vec![[8; 32]], extensions: extensions() },
    );
    let schedule = history.entries.iter().find_map(|(_, envelope)| match &envelope.command {
        Command::PutSchedule(put) => Some(PutSchedule { name: "files".to_string(), ..*put.clone() }),
        _ => None,
    });
    let with_bundles = Extensions::default().with(PutSchedule::BUNDLES, &vec![info.digest]);
    history.push(ADMIN, Command::PutSchedule(Box::new(PutSchedule { extensions: with_bundles, ..schedule.unwrap() })));
    let outputs = vec![Output { path: "dist/*".to_string(), optional: true }];
    let files = JobFiles { bundles: vec![info.digest], inputs: Vec::new(), outputs };
    let reasons = [
        Some(Reason::Exited { code: 0 }),
        Some(Reason::OutputsMissing { code: 0, message: "nothing matches".to_string() }),
        Some(Reason::CouldNotStart { cause: StartFailure::NoInput, message: "it is gone".to_string() }),
        None,
    ];
    for (job, reason) in (80..).zip(reasons) {
        submit(history, job, None, Extensions::default().with(SubmitWithOptions::FILES, &files));
        let (job, by) = (JobId(job), super::NEXT);
        let fence =
            history.push(NODE, Command::Assign { job, attempt: 1, on: by, heartbeat: 77, choice: Choice::default() });
        let attempt = AttemptRef { job, attempt: 1, fence };
        history.push(NODE, Command::ProcessEnded { attempt, by, extensions: extensions() });
        if let Some(reason) = reason {
            let extensions = Extensions::default().with(JobFinished::OUTPUTS, &info.digest);
            let finished =
                JobFinished { attempt, by, reason, log: LogEnd::default(), part: None, values: [].into(), extensions };
            history.push(NODE, Command::JobFinished(Box::new(finished)));
        }
    }
    let inputs = vec![Input { job: JobId(80), path: "*.deb".to_string(), to: "debs".to_string(), optional: true }];
    let files = JobFiles { inputs, ..files };
    for (id, retry_of) in [(90, None), (92, Some(PipelineId(90)))] {
        let extensions =
            Extensions::default().with(CreatePipeline::PLANNED, &retry_of).with(CreatePipeline::ANCESTRY, &());
        let (pipeline, name) = (PipelineId(id), "ci".to_string());
        let create =
            CreatePipeline { pipeline, name, description: None, idempotency_key: None, digest: [5; 32], extensions };
        history.push(ADMIN, Command::CreatePipeline(Box::new(create)));
        let extensions = Extensions::default()
            .with(SubmitWithOptions::NEEDS, &Dependencies::default())
            .with(SubmitWithOptions::FILES, &files);
        submit(history, id + 1, Some(pipeline), extensions);
    }
    history
        .push(NODE, Command::MarkArchived { place: 0xa2c, through: (Millis(9), JobId(70)), extensions: extensions() });
    history.push(NODE, Command::RemoveJobs { jobs: vec![JobId(80)] });
    history.push(NODE, Command::RemoveFiles { extensions: extensions() });
}

/// A pipeline that holds a limit, with a condition and the retry of an array; a cancelled task; a deferred job.
fn pipeline(history: &mut History) {
    let numbers = vec![TaskNumbers { first: 1, step: 1, count: 2 }];
    let tasks = TaskSet { numbers, max_parallel: 0, max_fails: 0, has_entries: false };
    let array = || Extensions::default().with(SubmitWithOptions::TASKS, &tasks);
    submit(history, 40, None, array());
    for task in 1..=2_u32 {
        let extensions = Extensions::default().with(Command::ONE_TASK, &(task, "bad input".into()));
        history.push(ADMIN, Command::CancelTasks { array: JobId(40), extensions });
    }
    let (pipeline, extensions) =
        (PipelineId(50), Extensions::default().with(CreatePipeline::PLANNED, &None::<PipelineId>));
    let extensions = extensions.with(CreatePipeline::ANCESTRY, &()).with(CreatePipeline::LIMITS, &vec!["etl".into()]);
    let extensions = extensions.with(CreatePipeline::JOB_LIMITS, &vec!["db".into()]);
    let name = "etl".to_string();
    let create =
        CreatePipeline { pipeline, name, description: None, idempotency_key: None, digest: [5; 32], extensions };
    history.push(ADMIN, Command::CreatePipeline(Box::new(create)));
    let first =
        array().with(SubmitWithOptions::NEEDS, &Dependencies::default()).with(SubmitWithOptions::RESUMES, &JobId(40));
    submit(history, 51, Some(pipeline), first);
    let value = |test| Condition::Value { job: Some(JobId(51)), key: "n".to_string(), default: None, test };
    let order = [Predicate::Less(1), Predicate::AtMost(2), Predicate::Greater(3), Predicate::AtLeast(4)].map(value);
    let equality = [Predicate::Equal("a".to_string()), Predicate::NotEqual("b".to_string())].map(value);
    let condition = Condition::Any(vec![Condition::All(order.into()), Condition::All(equality.into())]);
    let needs = Extensions::default()
        .with(SubmitWithOptions::NEEDS, &Dependencies { jobs: vec![JobId(51)], ..Dependencies::default() });
    submit(history, 52, Some(pipeline), needs.with(SubmitWithOptions::CONDITION, &condition));
    let start =
        StartPipeline { pipeline, jobs: 2, file: Body::Inline(b"file".to_vec()), extensions: Extensions::default() };
    history.push(ADMIN, Command::StartPipeline(Box::new(start)));
    let queuing = QueueOptions { start_at: Some(WallTime(6)), start_within_ms: Some(7), ..QueueOptions::default() };
    submit(history, 60, None, Extensions::default().with(SubmitWithOptions::QUEUING, &queuing));
}

impl History {
    fn raise_to_4(&mut self) {
        for node in 1..=2 {
            let hello = NodeHello {
                node,
                address: format!("10.0.4.{node}:50051"),
                start_counter: 9,
                version: "0.4.0".to_string(),
                feature_level: 4,
            };
            self.push(Caller::Node(node), Command::NodeHello(hello));
        }
        self.push(ADMIN, Command::SetFeatureLevel { level: 4 });
    }
}

/// A paused schedule with an expectation, a run that made up for others, and an open run beyond its history.
fn schedules(history: &mut History) {
    let name = || "backup".to_string();
    let put = PutSchedule {
        name: name(),
        timing: Timing {
            cron: "30 2 * * *".to_string(),
            timezone: "UTC".to_string(),
            missed: MissedRuns::Latest,
            overlap: Overlap::Allow,
        },
        next: Some(WallTime(100)),
        work: Body::Inline(b"work".to_vec()),
        extensions: Extensions::default()
            .with(PutSchedule::NOW, &WallTime(5))
            .with(PutSchedule::EXPECT_SUCCESS_WITHIN, &7_u64),
    };
    history.push(ADMIN, Command::PutSchedule(Box::new(put.clone())));
    let fired = |at: u64| {
        let (at, result) = (WallTime(at), RunResult::Job);
        Command::ScheduleFired(Box::new(ScheduleFired {
            name: name(),
            at,
            result,
            problem: None,
            extensions: Extensions::default(),
        }))
    };
    // The first run drops out of the history while it is open.
    history.push(NODE, fired(1));
    let (due, next) = (DueDecision::Run(WallTime(200)), Some(WallTime(300)));
    for at in 2..=MAX_RUNS as u64 {
        history.push(NODE, fired(at));
    }
    history.push(
        NODE,
        Command::FireSchedule(Box::new(FireSchedule {
            name: name(),
            at: WallTime(100),
            due,
            next,
            extensions: Extensions::default(),
        })),
    );
    history.push(NODE, fired(200));
    // Another schedule has a settled run.
    let report = || "report".to_string();
    history.push(ADMIN, Command::PutSchedule(Box::new(PutSchedule { name: report(), ..put })));
    let run = ScheduleFired {
        name: report(),
        at: WallTime(1),
        result: RunResult::Pipeline,
        problem: None,
        extensions: Extensions::default(),
    };
    history.push(NODE, Command::ScheduleFired(Box::new(run)));
    history.push(
        NODE,
        Command::SettleRuns(SettleRuns { name: report(), now: WallTime(201), extensions: Extensions::default() }),
    );
    let extensions = Extensions::default().with(PauseSchedule::NOW, &WallTime(500));
    history.push(ADMIN, Command::PauseSchedule(PauseSchedule { name: name(), paused: true, next: None, extensions }));
}

/// A user with a name, an administrator with two, each change of a secret's users, and both kinds of rights.
fn access(history: &mut History) {
    let (extensions, name) = (Extensions::default, || "team/key".to_string());
    let token = CreateToken { token: TokenId(0xa7a), role: Role::User, secret: [0xa7; 32], ttl_ms: 60_000, uses: 1 };
    let mut commands =
        vec![AccessCommand::CreateNamedToken { token, name: "Ana".to_string(), extensions: extensions() }];
    let rename =
        |name: &str| AccessCommand::RenameUser { user: UserId(0xad), name: name.to_string(), extensions: extensions() };
    commands.extend(["root", "ops"].map(rename));
    let (put, users) =
        (PutSecret { secret: SecretId(0xa7b), name: name(), key: [1; 8], sealed: vec![9; 40] }, || vec![UserId(0xa7a)]);
    commands.push(AccessCommand::PutRestrictedSecret { put, users: users(), extensions: extensions() });
    let changes =
        [UsersChange::Deny(users()), UsersChange::Allow(users()), UsersChange::Everybody, UsersChange::Only(users())];
    commands.extend(changes.map(|change| AccessCommand::SetSecretUsers {
        name: name(),
        change,
        extensions: extensions(),
    }));
    commands.extend(
        [Rights::Owners, Rights::Shared].map(|rights| AccessCommand::SetRights { rights, extensions: extensions() }),
    );
    for command in commands {
        history.push(ADMIN, command.into());
    }
}

/// A pool of machines with a shape, and a worker that waits in its provider's queue.
fn pools(history: &mut History) {
    use hodei_state::{
        command::{OrderWorker, PutPool, PutProvider},
        ids::WorkerId,
        provider::{Phase, Pool, ProvisionedWorker, Pull},
        registry::Capacity,
    };

    let (name, worker) = (|| "cloud".to_string(), WorkerId(0xc4));
    let put = PutProvider {
        name: name(),
        kind: "custom".to_string(),
        settings: [].into(),
        node: None,
        extensions: Extensions::default(),
    };
    history.push(ADMIN, Command::PutProvider(Box::new(put)));
    let size = Capacity { slots: 8, cpu_millis: 8_000, memory_mb: 16_384, storage_mb: 1_024, gpu: 0 };
    let extensions = Extensions::default().with(Pool::START_WITHIN, &60_000_u64).with(Pool::FIXED_SIZE, &true);
    let put = PutPool {
        name: name(),
        providers: vec![name()],
        image: None,
        allowed_images: Vec::new(),
        size,
        labels: [].into(),
        max: 1,
        warm: 0,
        idle_ms: 0,
        jobs_per_worker: 0,
        pull: Pull::Missing,
        extensions: extensions.with(Pool::ARCHITECTURE, &"aarch64".to_string()),
    };
    history.push(ADMIN, Command::PutPool(Box::new(put)));
    let want = OrderWorker {
        worker,
        secret: [0xc4; 32],
        pool: name(),
        number: 1,
        provider: name(),
        image: None,
        size,
        extensions: Extensions::default(),
    };
    history.push(NODE, Command::OrderWorker(Box::new(want)));
    let extensions = Extensions::default().with(ProvisionedWorker::MESSAGE, &"queued".to_string());
    history.push(
        NODE,
        Command::WorkerProgress { worker, phase: Phase::Created, engine_id: Some("7".to_string()), extensions },
    );
}
