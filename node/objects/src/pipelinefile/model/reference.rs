//! The rules of `docs/pipelines.md` as an interpreter. It knows nothing of needs, rows and commands.

use std::collections::BTreeSet;

use hodei_state::{job::JobState, pipeline::PipelineState};

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum If {
    Success,
    Failure,
    Always,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Status {
    Waiting,
    Running,
    Ended(JobState),
    /// It had succeeded before this retry.
    Done,
}

#[derive(Clone, Debug)]
pub struct Job {
    pub name: String,
    /// Earlier positions.
    pub parents: Vec<usize>,
    pub when: If,
    pub is_switched_off: bool,
    /// It runs only if this job has written its value.
    pub reads: Option<usize>,
    pub allow_failure: bool,
    /// The tasks that have not succeeded, and all tasks. Both are empty if it is no array.
    pub tasks: (BTreeSet<u32>, BTreeSet<u32>),
    pub status: Status,
    pub has_run: bool,
    pub is_cancelled: bool,
    pub has_written: bool,
}

#[derive(Debug)]
pub struct Reference {
    pub jobs: Vec<Job>,
    pub is_cancelled: bool,
}

impl Job {
    pub fn is_open(&self) -> bool {
        matches!(self.status, Status::Waiting | Status::Running)
    }

    pub fn has_failed(&self) -> bool {
        let is_excused = self.allow_failure && self.has_run;
        matches!(self.status, Status::Ended(state) if state != JobState::Succeeded) && !is_excused
    }

    pub fn cancel(&mut self) {
        self.is_cancelled = self.is_open();
        if self.status == Status::Waiting {
            self.status = Status::Ended(JobState::Cancelled);
        }
    }

    pub fn exit(&mut self, is_success: bool) {
        self.status = Status::Ended(match (self.is_cancelled, is_success) {
            (true, _) => JobState::Cancelled,
            (false, true) => JobState::Succeeded,
            (false, false) => JobState::Failed,
        });
    }
}

impl Reference {
    fn any_ancestor(&self, at: usize, is: &impl Fn(usize) -> bool) -> bool {
        self.jobs[at].parents.iter().any(|parent| is(*parent) || self.any_ancestor(*parent, is))
    }

    /// A failure passes through every job that did not run.
    fn sees_failure(&self, at: usize) -> bool {
        let passes = |at: usize| self.jobs[at].has_failed() || (!self.jobs[at].has_run && self.sees_failure(at));
        self.jobs[at].parents.iter().any(|parent| passes(*parent))
    }

    /// Skips what does not run, and returns what may start. A job is decided when all of its ancestors have ended.
    pub fn runnable(&mut self) -> Vec<usize> {
        let mut runnable = Vec::new();
        for at in 0..self.jobs.len() {
            let job = &self.jobs[at];
            if job.status != Status::Waiting || self.any_ancestor(at, &|it| self.jobs[it].is_open()) {
                continue;
            }
            let failure = self.sees_failure(at);
            let is_wanted = job.when == If::Always || failure == (job.when == If::Failure);
            if is_wanted && !job.is_switched_off && job.reads.is_none_or(|it| self.jobs[it].has_written) {
                runnable.push(at);
            } else {
                self.jobs[at].status = Status::Ended(if failure { JobState::Cancelled } else { JobState::Succeeded });
            }
        }
        runnable
    }

    /// What has ended stays as it ended, and `always` jobs are spared.
    pub fn cancel(&mut self) {
        self.is_cancelled |= self.jobs.iter().any(Job::is_open);
        self.jobs.iter_mut().filter(|job| job.when != If::Always).for_each(Job::cancel);
    }

    pub fn result(&self) -> PipelineState {
        match (self.is_cancelled, self.jobs.iter().any(Job::has_failed)) {
            (true, _) => PipelineState::Cancelled,
            (false, true) => PipelineState::Failed,
            (false, false) => PipelineState::Succeeded,
        }
    }

    /// The same as the first run, minus the work that succeeded.
    pub fn retry(&self) -> Self {
        let has_succeeded =
            |at: usize| matches!(self.jobs[at].status, Status::Done | Status::Ended(JobState::Succeeded));
        let jobs = self.jobs.iter().cloned().enumerate().map(|(at, mut job)| {
            let follows = self.any_ancestor(at, &|it| !has_succeeded(it));
            let is_handler = follows && job.when != If::Success;
            let is_work = job.has_run || job.status == Status::Done;
            let is_done = has_succeeded(at) && !is_handler && (is_work || !follows);
            if is_handler {
                job.tasks.0 = job.tasks.1.clone();
            }
            let status = if is_done { Status::Done } else { Status::Waiting };
            Job { status, has_run: false, is_cancelled: false, has_written: is_done && job.has_written, ..job }
        });
        Self { jobs: jobs.collect(), is_cancelled: false }
    }
}
