//! [`Cluster`]: a state whose arrays take bundles and leave outputs, for tests of files and of their removal.

use hodei_scheduler::{Retention, retention};
use hodei_state::{
    FEATURE_LEVEL, State,
    array::{TaskNumbers, TaskSet},
    command::{Command, Envelope, JobFinished, SubmitJob, SubmitWithOptions},
    extensions::Extensions,
    files::{BundleInfo, Digest, Input, JobFiles, Output, StoredBundle},
    ids::{Caller, JobId, Millis, SessionId, WorkerId},
    job::{LogEnd, Reason},
    outcome::Outcome,
    registry::SessionRef,
    score::Choice,
    spec::{Body, JobSpec},
};

use crate::random::{self, ADMIN};

pub const NODE: Caller = Caller::Node(1);
const ON: SessionRef = SessionRef { worker: WorkerId(1), session: SessionId(1) };

pub struct Cluster {
    pub state: State,
    index: u64,
    pub now: Millis,
}

pub fn digest(number: u32) -> Digest {
    let mut digest = [0; 32];
    digest[..4].copy_from_slice(&number.to_be_bytes());
    digest
}

fn stored(digest: Digest) -> StoredBundle {
    StoredBundle { info: BundleInfo { digest, size: 5, unpacked: 10, files: 1 }, holders: vec![1] }
}

pub fn files(bundles: Vec<Digest>, from: Option<JobId>) -> JobFiles {
    let inputs = from.map(|job| Input { job, ..Input::default() }).into_iter().collect();
    JobFiles { bundles, inputs, outputs: vec![Output { path: "out".to_string(), optional: false }] }
}

impl Default for Cluster {
    fn default() -> Self {
        Self::new()
    }
}

impl Cluster {
    pub fn new() -> Self {
        let mut cluster = Self { state: State::new(), index: 0, now: Millis(1_000_000) };
        for Envelope { caller, mut command } in random::setup() {
            if let Command::Init(init) = &mut command {
                init.feature_level = FEATURE_LEVEL;
            }
            cluster.apply(caller, command);
        }
        cluster
    }

    pub fn apply(&mut self, caller: Caller, command: Command) -> Outcome {
        self.index += 1;
        self.state.take_changes();
        self.state.apply(self.index, 0, self.now, &Envelope { caller, command })
    }

    pub fn upload(&mut self, digest: Digest) {
        let StoredBundle { info, holders } = stored(digest);
        assert_eq!(
            self.apply(NODE, Command::AddBundle { info, holders, extensions: Extensions::default() }),
            Outcome::Done
        );
    }

    /// Submits an array of tasks that are numbered from 0.
    pub fn submit(&mut self, job: JobId, count: u32, files: &JobFiles) -> Outcome {
        self.submit_with(job, count, files, None)
    }

    pub fn submit_with(&mut self, job: JobId, count: u32, files: &JobFiles, brought: Option<Digest>) -> Outcome {
        let spec = JobSpec { lost_after_ms: 5_000, body: Body::Inline(vec![1]), ..JobSpec::default() };
        let tasks = TaskSet { numbers: vec![TaskNumbers { first: 0, step: 1, count }], ..TaskSet::default() };
        let extensions =
            Extensions::default().with(SubmitWithOptions::TASKS, &tasks).with(SubmitWithOptions::FILES, files);
        let job = SubmitJob { job, digest: [0; 32], idempotency_key: None, spec };
        let submission = SubmitWithOptions { job, pipeline: None, description: None, hold: false, extensions };
        let command = Command::SubmitWithOptions(Box::new(submission));
        self.apply(ADMIN, brought.into_iter().fold(command, |command, digest| command.with_bundle(&stored(digest))))
    }

    /// Runs an array to its end. `task` says of each number what it leaves, and whether it succeeds. The outputs of odd
    /// numbers come with their results, which are repeated.
    pub fn run(&mut self, array: JobId, mut task: impl FnMut(u32) -> (Digest, bool)) {
        let start = Command::StartTask {
            array,
            on: ON,
            heartbeat: 1,
            choice: Choice::default(),
            ahead: false,
            extensions: Extensions::default(),
        };
        while let Outcome::Assigned { attempt } = self.apply(NODE, start.clone()) {
            let number = self.state.task(attempt.job).unwrap().1;
            let (digest, succeeds) = task(number);
            let (reason, extensions) = (
                Reason::Exited { code: i32::from(!succeeds) },
                Extensions::default().with(JobFinished::OUTPUTS, &digest),
            );
            let finished = JobFinished {
                attempt,
                by: ON,
                reason,
                log: LogEnd::default(),
                part: None,
                values: [].into(),
                extensions,
            };
            let mut result = Command::JobFinished(Box::new(finished));
            if number.is_multiple_of(2) {
                self.upload(digest);
            } else {
                result = result.with_bundle(&stored(digest));
            }
            assert_eq!(self.apply(NODE, result.clone()), Outcome::Done);
            assert_eq!(self.apply(NODE, result), Outcome::Unchanged);
        }
        assert!(self.state.job(array).unwrap().state.is_terminal());
    }

    pub fn remove(&mut self, job: JobId) {
        while self.apply(NODE, Command::RemoveJobs { jobs: vec![job] }) != Outcome::Unchanged {}
    }

    /// Proposes the next removal of files. Returns how many rows it has changed.
    pub fn sweep_once(&mut self) -> Option<usize> {
        let command =
            retention(&self.state, self.now, Retention { age_ms: u64::MAX, count: u64::MAX, awaits_archive: false })?;
        assert_eq!(self.apply(NODE, command), Outcome::Done);
        Some(self.state.take_changes().keys.len())
    }

    pub fn outputs(&self, job: JobId) -> Vec<(u32, JobId, Digest)> {
        self.state.outputs(job, None).map(|output| (output.task.unwrap(), output.owner, output.bundle.digest)).collect()
    }
}

/// Three ended arrays, each with two outputs of five bytes, and a millisecond apart.
pub fn three_arrays() -> Cluster {
    let mut cluster = Cluster::new();
    for job in 1..=3 {
        cluster.submit(JobId(job.into()), 2, &files(Vec::new(), None));
        cluster.run(JobId(job.into()), |task| (digest(job * 10 + task), true));
        cluster.now = cluster.now.plus(1);
    }
    cluster
}
