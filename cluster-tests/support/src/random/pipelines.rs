//! Random commands about pipelines, held jobs and API keys.

use hodei_state::{
    State,
    array::{Entries, PREPARED_TASKS_LEVEL, TaskNumbers, TaskSet, task_id},
    command::{
        AddEntries, Command, CreateKey, CreatePipeline, StartJob, StartPipeline, SubmitJob, SubmitWithOptions,
        UpdateJob,
    },
    dependencies::{Dependencies, RunWhen, ancestors_barrier},
    extensions::Extensions,
    gang::Assignment,
    ids::{Caller, JobId, KeyId, PipelineId, UserId},
    key::Scope,
    registry::Worker,
    score::Choice,
    spec::Body,
};

use super::{ADMIN, Dice};

pub(super) fn on_terms(
    job: SubmitJob,
    pipeline: Option<PipelineId>,
    extensions: Extensions<SubmitWithOptions>,
) -> Command {
    Command::SubmitWithOptions(Box::new(SubmitWithOptions {
        job,
        pipeline,
        description: None,
        hold: false,
        extensions,
    }))
}

impl Dice {
    /// Makes some jobs exclusive.
    pub(super) fn exclusive(&self) -> Extensions<SubmitWithOptions> {
        if self.x % 5 < 2 {
            Extensions::default().with(SubmitWithOptions::EXCLUSIVE, &())
        } else {
            Extensions::default()
        }
    }

    /// A command about arrays and gangs.
    pub(super) fn tasks(&self, state: &State, job: JobId) -> (Caller, Command) {
        let node = Caller::Node(1);
        let array = state.arrays().nth(usize::from(self.a % 3)).map_or(job, |array| array.job);
        let gang = state.arrays().filter(|array| array.is_gang()).nth(usize::from(self.a % 2)).map(|array| array.job);
        match self.c % 8 {
            0 if self.x % 4 == 1 => {
                let Command::SubmitJob(submitted) = self.submit(job) else { unreachable!("it is a submission") };
                (ADMIN, on_terms(*submitted, None, self.exclusive().with(SubmitWithOptions::MACHINES, &2)))
            }
            5 if let Some(gang) = gang => {
                let assign = |worker: &Worker| Assignment {
                    session: worker.session_ref(),
                    heartbeat: 1,
                    choice: Choice::default(),
                };
                let members = state.workers().skip(usize::from(self.b % 2)).take(2).map(assign).collect();
                let round = state.round(gang).next().map_or(1, |attempt| attempt.id.attempt + 1);
                (node, Command::StartRound { gang, round, members, extensions: Extensions::default() })
            }
            0 => {
                let Command::SubmitJob(submitted) = self.submit(job) else { unreachable!("it is a submission") };
                let numbers = vec![TaskNumbers { first: u32::from(self.a), step: 3, count: 1 + u32::from(self.a % 9) }];
                let (max_parallel, max_fails) = (u32::from(self.a % 4), u32::from(self.a % 3));
                let tasks = TaskSet { numbers, max_parallel, max_fails, has_entries: self.b.is_multiple_of(3) };
                let mut extensions = self.exclusive().with(SubmitWithOptions::TASKS, &tasks);
                if self.x.is_multiple_of(3) {
                    extensions = extensions.with(SubmitWithOptions::RESUMES, &array);
                }
                (ADMIN, on_terms(*submitted, None, extensions))
            }
            1 => {
                let first = state.array(array).and_then(|array| array.entries).unwrap_or_default().count;
                let count = 1 + u32::from(self.b % 5);
                let body = Body::Inline(vec![0; count as usize]);
                let entries = Entries { first, count, body, extensions: Extensions::default() };
                (ADMIN, Command::AddEntries(Box::new(AddEntries { array, entries })))
            }
            2..=5 => {
                let (on, choice, ahead) = (self.session(state), Choice::default(), self.a.is_multiple_of(4));
                (node, Command::StartTask { array, on, heartbeat: 1, choice, ahead, extensions: Extensions::default() })
            }
            6 if self.b.is_multiple_of(2) => {
                let number = state.array(array).and_then(|array| array.number(u32::from(self.b % 5))).unwrap_or(1);
                (
                    ADMIN,
                    Command::CancelTasks {
                        array,
                        extensions: Extensions::default().with(Command::ONE_TASK, &(number, "no".into())),
                    },
                )
            }
            6 => (node, Command::CancelTasks { array, extensions: Extensions::default() }),
            _ => (ADMIN, Command::RetryJob { job: JobId(40 + u128::from(self.a % 20)), of: array }),
        }
    }

    /// A command that prepares one task of an array, or names it.
    fn single_task(&self, state: &State, job: JobId) -> Command {
        let open = state.arrays().find(|array| state.job(array.job).is_some_and(|job| !job.state.is_terminal()));
        let array = open.map_or(job, |array| array.job);
        let number = open.and_then(|array| array.number(u32::from(self.a) % array.tasks.all.min(3))).unwrap_or(1);
        let task = task_id(array, number);
        let extensions = Extensions::default;
        if state.job(task).is_none() {
            return Command::PrepareTask { array, number, extensions: extensions() };
        }

        match self.x % 4 {
            0 => Command::HoldJob { job: task, extensions: extensions() },
            1 => Command::StartJob(Box::new(StartJob {
                job: task,
                request: JobId(20 + u128::from(self.c % 20)),
                rerun_if_ended: false,
                spec: None,
                constraints: Vec::new(),
                extensions: Extensions::default(),
            })),
            2 => {
                let timeout_ms = Some(Some(60_000 + u64::from(self.c)));
                Command::UpdateJob(Box::new(UpdateJob { job: task, timeout_ms, ..UpdateJob::default() }))
            }
            _ => {
                let Command::SubmitJob(submitted) = self.submit(job) else { unreachable!("it is a submission") };
                let needs = Dependencies { jobs: vec![task], ..Dependencies::default() };
                on_terms(*submitted, None, Extensions::default().with(SubmitWithOptions::NEEDS, &needs))
            }
        }
    }

    /// A command about jobs that need others.
    pub(super) fn waiting(&self, job: JobId, pipeline: PipelineId) -> (Caller, Command) {
        let other = |at: u8| JobId(1 + u128::from(at % 12));
        match self.b % 8 {
            0 => {
                let mut extensions = Extensions::default().with(CreatePipeline::PLANNED, &None::<PipelineId>);
                if !self.a.is_multiple_of(3) {
                    extensions = extensions.with(CreatePipeline::ANCESTRY, &());
                }
                if self.a % 3 == 1 {
                    extensions = extensions.with(CreatePipeline::LIMITS, &vec!["a".into()]);
                }
                let create = CreatePipeline {
                    pipeline,
                    name: "release".to_string(),
                    description: None,
                    idempotency_key: None,
                    digest: [1; 32],
                    extensions,
                };
                (ADMIN, Command::CreatePipeline(Box::new(create)))
            }
            1 => {
                let start = StartPipeline {
                    pipeline,
                    jobs: u32::from(self.a % 4),
                    file: Body::Inline(vec![1]),
                    extensions: Extensions::default(),
                };
                (ADMIN, Command::StartPipeline(Box::new(start)))
            }
            2 => (Caller::Node(1), Command::SettleDependencies { extensions: Extensions::default() }),
            _ => {
                let Command::SubmitJob(submitted) = self.submit(job) else { unreachable!("it is a submission") };
                let mut jobs = vec![other(self.a), other(self.c)];
                if self.x.is_multiple_of(3) {
                    jobs = vec![ancestors_barrier(other(self.x.to_le_bytes()[1]))];
                }
                jobs.sort_unstable();
                jobs.dedup();
                jobs.truncate(usize::from(self.b % 3));
                let needs = Dependencies {
                    jobs,
                    after_rest: self.c.is_multiple_of(4),
                    when: [RunWhen::Success, RunWhen::Failure, RunWhen::Always, RunWhen::Never]
                        [usize::from(self.c % 4)],
                    comparisons: Vec::new(),
                    allow_failure: self.a.is_multiple_of(5),
                    uses_values: false,
                };
                let extensions = Extensions::default().with(SubmitWithOptions::NEEDS, &needs);
                (ADMIN, on_terms(*submitted, self.x.is_multiple_of(2).then_some(pipeline), extensions))
            }
        }
    }

    pub(super) fn grouping(&self, state: &State) -> (Caller, Command) {
        let extensions = Extensions::default;
        let job = JobId(1 + u128::from(self.a % 12));
        let pipeline = PipelineId(1 + u128::from(self.c % 3));
        let command = match self.b % 16 {
            0..=1 => Command::CreatePipeline(Box::new(CreatePipeline {
                pipeline,
                name: "nightly".repeat(usize::from(self.a % 22)),
                description: None,
                idempotency_key: self.a.is_multiple_of(3).then(|| "key".to_string()),
                digest: [self.a % 2; 32],
                extensions: Extensions::default(),
            })),
            2..=6 => {
                let Command::SubmitJob(submitted) = self.submit(job) else { unreachable!("it is a submission") };
                Command::SubmitWithOptions(Box::new(SubmitWithOptions {
                    job: *submitted,
                    pipeline: (!self.x.is_multiple_of(3)).then_some(pipeline),
                    description: self.x.is_multiple_of(5).then(|| "why".to_string()),
                    hold: self.x.is_multiple_of(2),
                    extensions: Extensions::default(),
                }))
            }
            8 if state.feature_level() >= PREPARED_TASKS_LEVEL => self.single_task(state, job),
            7 | 8 => {
                // Mostly a pending job.
                let waits = state.pending().next().map_or(job, |job| job.id);
                Command::HoldJob { job: if self.x.is_multiple_of(4) { job } else { waits }, extensions: extensions() }
            }
            9..=11 => {
                let Command::SubmitJob(submitted) = self.submit(job) else { unreachable!("it is a submission") };
                Command::StartJob(Box::new(StartJob {
                    job,
                    request: JobId(20 + u128::from(self.c % 20)),
                    rerun_if_ended: self.x.is_multiple_of(2),
                    spec: self.x.is_multiple_of(3).then_some(submitted.spec),
                    constraints: Vec::new(),
                    extensions: Extensions::default(),
                }))
            }
            12 if self.a.is_multiple_of(4) => {
                Command::CancelPipeline { pipeline, reason: "no more".to_string(), extensions: Extensions::default() }
            }
            13 if self.x.is_multiple_of(2) => return self.waiting(job, PipelineId(4 + u128::from(self.c % 2))),
            13 => return self.tasks(state, job),
            12 => Command::RemovePipelines { pipelines: vec![pipeline, PipelineId(7)], extensions: extensions() },
            14 => Command::CreateKey(Box::new(CreateKey {
                key: KeyId(u128::from(self.a % 5)),
                secret: [self.a % 5; 32],
                name: "ci".to_string(),
                scope: [Scope::Read, Scope::User, Scope::Admin][usize::from(self.c % 3)],
                ttl_ms: self.number(5_000),
                extensions: Extensions::default(),
            })),
            _ => Command::RevokeKey { key: KeyId(u128::from(self.a % 5)), extensions: Extensions::default() },
        };
        let caller = if self.x.is_multiple_of(11) { Caller::User(UserId(u128::from(self.c % 9))) } else { ADMIN };
        (if matches!(command, Command::RemovePipelines { .. }) { Caller::Node(1) } else { caller }, command)
    }
}
