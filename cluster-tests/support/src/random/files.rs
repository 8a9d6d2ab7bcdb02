//! Random commands about bundles, the files of jobs and the archive.

use hodei_state::{
    State,
    array::{TaskNumbers, TaskSet},
    command::{Command, CreatePipeline, JobFinished, PartsCommand, PutSchedule, SubmitWithOptions},
    dependencies::Dependencies,
    extensions::Extensions,
    files::{BundleInfo, Digest, Input, JobFiles, Output},
    ids::{Caller, JobId, Millis, PipelineId, UserId},
    job::{LogEnd, Reason, StartFailure},
    parts::PARTS_LEVEL,
};

use super::{ADMIN, Dice, pipelines::on_terms};

fn digest(of: u8) -> Digest {
    [of % 4; 32]
}

impl Dice {
    pub(super) fn files(&self, state: &State, job: JobId) -> (Caller, Command) {
        let extensions = Extensions::default();
        let holder = u64::from(1 + self.c % 3);
        let attempt = state.all_live_attempts().nth(usize::from(self.a % 2)).map_or_default(|attempt| attempt.id);
        let by = self.owner(state, attempt);
        let command = match self.b % 16 {
            1 if state.feature_level() >= PARTS_LEVEL => {
                Command::Parts(Box::new(self.parts(holder, (attempt.job, attempt.attempt))))
            }
            0 | 1 => {
                let info =
                    BundleInfo { digest: digest(self.a), size: 9, unpacked: u64::from(self.a % 4) << 19, files: 2 };
                Command::AddBundle {
                    info,
                    holders: [1, holder][..usize::from(self.c % 3)].to_vec(),
                    extensions: Extensions::default(),
                }
            }
            2 => Command::PlaceBundles {
                node: holder,
                added: vec![digest(self.a)],
                lost: vec![digest(self.c)],
                extensions,
            },
            3 => Command::RemoveFiles { extensions },
            4 => Command::ProcessEnded { attempt, by, extensions },
            5 => Command::MarkArchived {
                place: u64::from(self.c % 3),
                through: (Millis(self.number(1_050_000)), job),
                extensions,
            },
            6..=8 => {
                let message = "é".repeat(usize::from(self.c) * 4);
                let reason = match self.a % 8 {
                    0 => Reason::OutputsMissing { code: 0, message },
                    1 => Reason::CouldNotStart { cause: StartFailure::NoInput, message },
                    code => Reason::Exited { code: i32::from(code % 2) },
                };
                let extensions = Extensions::default().with(JobFinished::OUTPUTS, &digest(self.c));
                let (log, part, values) = (LogEnd::default(), None, [].into());
                Command::JobFinished(Box::new(JobFinished { attempt, by, reason, log, part, values, extensions }))
            }
            9 => Command::RemovePipelines { pipelines: vec![self.run()], extensions },
            10 => return (ADMIN, self.retried_run()),
            11 => {
                let (caller, mut command) = Self { b: 11, ..self.clone() }.queueing(job);
                if let Command::PutSchedule(put) = &mut command {
                    put.extensions = Extensions::default().with(PutSchedule::BUNDLES, &vec![digest(self.c)]);
                }
                return (caller, command);
            }
            _ => return (ADMIN, self.with_files(state, job)),
        };
        (Caller::Node(1), command)
    }

    /// A command about the parts 4 and 5. Their bundle has the name of one that others upload whole.
    fn parts(&self, holder: u64, attempt: (JobId, u32)) -> PartsCommand {
        let part = [4 + self.c % 2; 32];
        let owner = UserId(u128::from(self.c > 240));
        let extensions = Extensions::default();
        match self.a % 6 {
            0..=2 => {
                let attempt = (self.a > 128).then_some(attempt);
                PartsCommand::Store { digest: part, size: 9, holders: vec![holder], owner, attempt, extensions }
            }
            3 | 4 => {
                let info = BundleInfo { digest: digest(2 + self.c % 2), size: 18, unpacked: 11 << 30, files: 2 };
                PartsCommand::Join { info, parts: vec![part; 2], owner, uploader: None, extensions }
            }
            _ => PartsCommand::Release { parts: vec![part], extensions },
        }
    }

    fn run(&self) -> PipelineId {
        PipelineId(4 + u128::from(self.c % 3))
    }

    fn retried_run(&self) -> Command {
        let retry_of = self.a.is_multiple_of(2).then(|| PipelineId(4 + u128::from(self.a % 3)));
        let extensions =
            Extensions::default().with(CreatePipeline::PLANNED, &retry_of).with(CreatePipeline::ANCESTRY, &());
        let (name, description, idempotency_key) = ("release".to_string(), None, None);
        Command::CreatePipeline(Box::new(CreatePipeline {
            pipeline: self.run(),
            name,
            description,
            idempotency_key,
            digest: [1; 32],
            extensions,
        }))
    }

    fn with_files(&self, state: &State, job: JobId) -> Command {
        let Command::SubmitJob(mut submitted) = self.submit(job) else { unreachable!("it is a submission") };
        submitted.spec.name = Some(format!("job {}", self.a % 3));
        let has_outputs = |job: &JobId| {
            state.job_files(*job).is_some_and(|files| !files.outputs.is_empty()) || state.output_totals(*job).is_some()
        };
        let earlier = (1..=12).map(JobId).filter(has_outputs).nth(usize::from(self.c % 3));
        let files = JobFiles {
            bundles: vec![digest(self.c); usize::from(self.x.is_multiple_of(3)) * 2],
            inputs: earlier.map(|job| Input { job, ..Input::default() }).into_iter().collect(),
            outputs: vec![Output { path: "out".to_string(), optional: false }],
        };
        let needs = Dependencies {
            jobs: earlier.filter(|_| self.x.is_multiple_of(5)).into_iter().collect(),
            ..Dependencies::default()
        };
        let mut extensions =
            Extensions::default().with(SubmitWithOptions::FILES, &files).with(SubmitWithOptions::NEEDS, &needs);
        if self.b % 16 == 12 {
            let tasks = TaskSet { numbers: vec![TaskNumbers { first: 0, step: 1, count: 2 }], ..TaskSet::default() };
            extensions = extensions
                .with(SubmitWithOptions::TASKS, &tasks)
                .with(SubmitWithOptions::RESUMES, &earlier.unwrap_or(job));
        }
        on_terms(*submitted, self.x.is_multiple_of(4).then(|| self.run()), extensions)
    }
}
