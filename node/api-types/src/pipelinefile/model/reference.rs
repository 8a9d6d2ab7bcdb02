//! The rules of `docs/reference/pipelines.md` as an interpreter. It knows nothing of needs, rows and commands.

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
    /// Those of them that it names, without `*`.
    pub direct: Vec<usize>,
    /// Those of them that are in `depends_on`.
    pub depends_on: Vec<usize>,
    pub limits: Vec<&'static str>,
    pub when: If,
    pub is_switched_off: bool,
    /// It runs only if this job has written its value.
    pub reads: Option<usize>,
    /// Whether it writes its value when it succeeds.
    pub writes: bool,
    pub allow_failure: bool,
    pub undoes: Vec<usize>,
    /// The tasks that have not succeeded, and all tasks. Both are empty if it is no array.
    pub tasks: (BTreeSet<u32>, BTreeSet<u32>),
    pub status: Status,
    pub has_run: bool,
    pub is_cancelled: bool,
    pub has_written: bool,
    pub is_spared: bool,
    /// It is a rollback that a cancel spares only for the sake of a later step.
    pub deployment_stays: bool,
    pub earlier: Earlier,
}

/// What is left of a job from earlier runs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Earlier {
    /// It has run, and no job has undone it with success.
    pub has_effect: bool,
    /// It is done, but a job has undone it.
    pub is_undone: bool,
    /// It has counted as done although it had failed, so other results may rest on that failure.
    pub has_failed: bool,
}

#[derive(Clone, Debug)]
pub struct Reference {
    pub is_second_version: bool,
    pub has_rollback_rules: bool,
    pub protects_deployments: bool,
    pub jobs: Vec<Job>,
    pub is_cancelled: bool,
    /// A replacement waits for a deployment.
    pub is_replaced: bool,
}

impl Job {
    fn has_succeeded(&self) -> bool {
        matches!(self.status, Status::Done | Status::Ended(JobState::Succeeded))
    }

    fn has_effect(&self) -> bool {
        self.has_run || self.earlier.has_effect
    }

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

    fn next_run(self, is_done: bool) -> Self {
        let status = if is_done { Status::Done } else { Status::Waiting };
        let has_written = is_done && self.has_written;
        Self {
            status,
            has_run: false,
            is_cancelled: false,
            is_spared: false,
            deployment_stays: false,
            has_written,
            ..self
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
    pub fn any_ancestor(&self, at: usize, is: &impl Fn(usize) -> bool) -> bool {
        self.jobs[at].parents.iter().any(|parent| is(*parent) || self.any_ancestor(*parent, is))
    }

    /// In version 2, the `failure` handlers that a job continues.
    fn continued(&self, at: usize) -> Option<Vec<usize>> {
        let job = &self.jobs[at];
        let parents = if job.depends_on.is_empty() { &job.parents } else { &job.depends_on };
        let of = |&it: &usize| if self.jobs[it].when == If::Failure { Some(vec![it]) } else { self.continued(it) };
        let may_continue = self.is_second_version && job.when == If::Success && !parents.is_empty();
        Some(parents.iter().map(of).collect::<Option<Vec<_>>>().filter(|_| may_continue)?.concat())
    }

    /// A failure passes through every job that did not run. In version 2, it stops only at a job that continues a
    /// handler.
    fn sees_failure(&self, at: usize) -> bool {
        if self.is_second_version && self.continued(at).is_none() {
            return self.any_ancestor(at, &|it| self.jobs[it].has_failed());
        }
        let stops = |job: &Job| job.has_run || job.status == Status::Ended(JobState::Succeeded);
        let passes = |at: usize| self.jobs[at].has_failed() || (!stops(&self.jobs[at]) && self.sees_failure(at));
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
            let is_triggered = self.protects_deployments && job.is_spared && job.when == If::Failure;
            let is_wanted = job.when == If::Always || is_triggered || failure == (job.when == If::Failure);
            let is_wanted =
                is_wanted && self.continued(at).is_none_or(|all| all.iter().any(|it| self.jobs[*it].has_run));
            if is_wanted && !job.is_switched_off && job.reads.is_none_or(|it| self.jobs[it].has_written) {
                if self.is_rollback(at) && !self.has_work_to_undo(at) {
                    self.jobs[at].status = Status::Ended(JobState::Succeeded);
                } else {
                    runnable.push(at);
                }
            } else {
                self.jobs[at].status = Status::Ended(if failure { JobState::Cancelled } else { JobState::Succeeded });
            }
        }
        runnable
    }

    /// What has ended stays as it ended. Unless it is `all`, `always` jobs are spared, and so are the handlers around a
    /// rollback.
    pub fn cancel(&mut self, all: bool) {
        if !self.is_cancelled && self.has_rollback_rules {
            self.spare_rollbacks();
        }
        self.is_cancelled |= self.jobs.iter().any(Job::is_open);
        self.jobs.iter_mut().filter(|job| all || !(job.when == If::Always || job.is_spared)).for_each(Job::cancel);
    }

    fn handles_failure(&self, at: usize) -> bool {
        self.jobs[at].when == If::Failure || self.continued(at).is_some()
    }

    fn is_rollback(&self, at: usize) -> bool {
        self.has_rollback_rules && self.handles_failure(at) && !self.jobs[at].undoes.is_empty()
    }

    fn has_work_to_undo(&self, at: usize) -> bool {
        !self.jobs[at].deployment_stays && self.jobs[at].undoes.iter().any(|undone| self.jobs[*undone].has_effect())
    }

    /// Whether a job is a `failure` handler below a failure, or continues one.
    fn is_due(&self, at: usize) -> bool {
        let job = &self.jobs[at];
        let is_below_failure = job.when == If::Failure && self.any_ancestor(at, &|it| self.jobs[it].has_failed());
        let continues = self.continued(at).is_some_and(|handlers| handlers.into_iter().any(|it| self.is_due(it)));
        !job.is_switched_off && job.status != Status::Done && (is_below_failure || continues)
    }

    /// Cancels for the sake of a later run.
    pub fn replace(&mut self, all: bool) {
        self.spare_due_handlers();
        self.cancel(all);
    }

    /// The jobs that a rollback could still undo.
    fn targets(&self, at: usize) -> impl Iterator<Item = &Job> {
        let is_armed =
            self.protects_deployments && self.is_rollback(at) && self.may_run(at) && !self.jobs[at].is_cancelled;
        let targets = self.jobs[at].undoes.iter().filter(move |target| is_armed && self.is_enabled(**target));
        targets.map(|target| &self.jobs[*target]).filter(|job| job.when == If::Success)
    }

    fn may_run(&self, at: usize) -> bool {
        self.jobs[at].is_open() && self.is_enabled(at)
    }

    fn is_enabled(&self, at: usize) -> bool {
        let has_handler = self.continued(at).is_none_or(|handlers| handlers.iter().any(|it| self.is_enabled(*it)));
        !self.jobs[at].is_switched_off && has_handler
    }

    /// Whether a deployment runs, or has started and its rollback still has an open ancestor.
    pub fn is_deploying(&self) -> bool {
        let is_undecided = |at: usize| self.any_ancestor(at, &|it| self.jobs[it].is_open());
        (0..self.jobs.len()).any(|at| self.targets(at).any(|job| job.has_run && (job.is_open() || is_undecided(at))))
    }

    /// Lets a replacement that has waited for a deployment take effect.
    pub fn resume_replacement(&mut self) {
        if !self.is_replaced || self.is_cancelled {
            return;
        }
        self.runnable();
        self.is_replaced = self.is_deploying();
        if !self.is_replaced && !self.is_handling_failure() {
            self.replace(false);
        }
    }

    /// Whether `step` is `handler`, or continues it through a chain of steps.
    fn follows(&self, step: usize, handler: usize) -> bool {
        let through = |parent: &usize| self.follows(*parent, handler);
        let continues = || self.continued(step).is_some() && self.jobs[step].parents.iter().any(through);
        self.handles_failure(step) && self.is_enabled(step) && (step == handler || continues())
    }

    /// A cancel spares the rollbacks of the deployments that it interrupts, their steps, and what these continue.
    fn spare_rollbacks(&mut self) {
        let all = 0..self.jobs.len();
        let is_interrupted = |at: &usize| self.targets(*at).any(Job::is_open) && self.has_work_to_undo(*at);
        let rollbacks: Vec<_> = all.clone().filter(is_interrupted).collect();
        if !rollbacks.is_empty() || self.is_handling_failure() {
            self.spare_due_handlers();
        }

        let steps: Vec<_> = all.clone().filter(|at| rollbacks.iter().any(|it| self.follows(*at, *it))).collect();
        for at in all {
            if self.jobs[at].is_open() && !self.jobs[at].is_spared && steps.iter().any(|it| self.follows(*it, at)) {
                self.jobs[at].is_spared = true;
                self.jobs[at].deployment_stays = !rollbacks.iter().any(|it| self.follows(*it, at));
            }
        }
    }

    fn spare_due_handlers(&mut self) {
        for at in 0..self.jobs.len() {
            self.jobs[at].is_spared = self.has_rollback_rules && self.is_due(at);
        }
    }

    /// A replacement waits for a rollback that is due, and for the jobs that continue it. Before level 6, it waits for
    /// any failure handler.
    pub fn is_handling_failure(&self) -> bool {
        if self.has_rollback_rules {
            let rolls_back =
                |at: usize| self.is_rollback(at) && !self.jobs[at].is_switched_off && self.has_work_to_undo(at);
            let mut due = (0..self.jobs.len()).filter(|at| self.jobs[*at].is_open() && self.is_due(*at));
            return due.any(|at| rolls_back(at) || self.continued(at).unwrap_or_default().into_iter().any(rolls_back));
        }
        let has_failed = |at: &usize| self.jobs[*at].has_run && self.jobs[*at].has_failed();
        let is_handler = |job: &Job| job.when == If::Failure && !job.is_switched_off;
        let is_due = |at: usize| is_handler(&self.jobs[at]) && self.jobs[at].parents.iter().any(has_failed);
        let is_decided = |at: usize| is_due(at) || !self.any_ancestor(at, &|it| self.jobs[it].is_open());
        (0..self.jobs.len())
            .filter(|at| self.jobs[*at].is_open() && is_decided(*at) && self.jobs.iter().any(Job::has_failed))
            .any(|at| self.jobs[at].when == If::Failure || self.continued(at).is_some())
    }

    pub fn result(&self) -> PipelineState {
        match (self.is_cancelled, self.jobs.iter().any(Job::has_failed)) {
            (true, _) => PipelineState::Cancelled,
            (false, true) => PipelineState::Failed,
            (false, false) => PipelineState::Succeeded,
        }
    }

    /// What the jobs that have run say that they undo. After a success, that is as it should be.
    fn undone(&self) -> BTreeSet<usize> {
        let is_success = self.jobs.iter().all(Job::has_succeeded);
        self.jobs.iter().filter(|job| job.has_run && !is_success).flat_map(|job| job.undoes.clone()).collect()
    }

    fn descends(&self, at: usize, from: usize) -> bool {
        self.any_ancestor(at, &|it| it == from)
    }

    fn undoers(&self, of: usize) -> impl Iterator<Item = usize> {
        (0..self.jobs.len()).filter(move |at| self.jobs[*at].undoes.contains(&of))
    }

    fn is_undone(&self, at: usize) -> bool {
        let job = &self.jobs[at];
        job.earlier.is_undone || (job.has_effect() && self.undoers(at).any(|it| self.jobs[it].has_run))
    }

    fn is_rolled_back(&self, at: usize) -> bool {
        self.is_undone(at) && self.undoers(at).any(|it| self.jobs[it].has_run && self.handles_failure(it))
    }

    /// An allowed failure is done once a descendant, or one of its tasks, has run with success.
    fn is_done(&self, at: usize) -> bool {
        let has_made_something = |job: &Job| {
            let was_made = job.status == Status::Done && (job.earlier.has_effect || job.earlier.is_undone);
            let has_tasks = job.status != Status::Done && job.tasks.0.len() < job.tasks.1.len();
            (job.has_succeeded() && job.has_run) || was_made || has_tasks
        };
        let is_built_on = (0..self.jobs.len()).any(|it| self.descends(it, at) && has_made_something(&self.jobs[it]));
        self.jobs[at].has_succeeded() || (!self.jobs[at].has_failed() && is_built_on)
    }

    /// Whether a job needs one that a teardown undoes: the teardown waits for it, or it depends on that job beside the
    /// teardown.
    fn needs_setup(&self, at: usize, setup: usize) -> bool {
        let teardowns = || self.undoers(setup).filter(|it| !self.handles_failure(*it));
        let is_beside = self.jobs[at].direct.contains(&setup) && !teardowns().any(|it| self.descends(at, it));
        let is_awaited = self.descends(at, setup) && teardowns().any(|it| self.descends(it, at));
        (is_beside || is_awaited) && teardowns().all(|it| it != at)
    }

    /// The jobs that run again, and those of them whose tasks all do.
    fn repeated(&self) -> (BTreeSet<usize>, BTreeSet<usize>) {
        let all = || 0..self.jobs.len();
        let is_stale = |at: &usize| {
            let job = &self.jobs[*at];
            let is_result = job.has_run || job.status == Status::Ended(JobState::Succeeded);
            self.is_rolled_back(*at)
                || self.any_ancestor(*at, &|it| self.is_rolled_back(it) || (is_result && !self.is_done(it)))
        };
        let mut whole: BTreeSet<_> = all().filter(is_stale).collect();
        loop {
            let again: BTreeSet<_> = all().filter(|at| whole.contains(at) || !self.is_done(*at)).collect();
            let follows = |at: &usize| {
                let job = &self.jobs[*at];
                let is_handler = job.when == If::Always || (self.handles_failure(*at) && !job.is_switched_off);
                let is_needed = again.contains(at) || again.iter().any(|work| self.needs_setup(*work, *at));
                (is_handler && self.any_ancestor(*at, &|it| again.contains(&it)))
                    || job.undoes.iter().any(|it| again.contains(it))
                    || (self.is_undone(*at) && is_needed)
            };
            let Some(next) = all().filter(|at| !whole.contains(at)).find(follows) else { return (again, whole) };
            whole.insert(next);
        }
    }

    /// The same as the first run, minus the work that stays.
    pub fn retry(&self) -> Self {
        if !self.has_rollback_rules {
            return self.earlier_retry();
        }
        let (again, whole) = self.repeated();
        let jobs = self.jobs.iter().cloned().enumerate().map(|(at, mut job)| {
            let is_done = !again.contains(&at);
            let is_gone = self.undoers(at).any(|it| self.jobs[it].has_run && self.jobs[it].has_succeeded());
            job.earlier = Earlier {
                has_effect: job.has_effect() && !is_gone,
                is_undone: is_done && self.is_undone(at),
                has_failed: job.earlier.has_failed || (self.is_done(at) && !job.has_succeeded()),
            };
            if whole.contains(&at) {
                job.tasks.0 = job.tasks.1.clone();
            }
            job.next_run(is_done)
        });
        Self { jobs: jobs.collect(), is_cancelled: false, is_replaced: false, ..*self }
    }

    /// Before level 6, all descendants of a job that runs again do so, too.
    fn earlier_retry(&self) -> Self {
        let undone = self.undone();
        let has_succeeded = |at: usize| self.jobs[at].has_succeeded() && !undone.contains(&at);
        let jobs = self.jobs.iter().cloned().enumerate().map(|(at, mut job)| {
            let follows = self.any_ancestor(at, &|it| !has_succeeded(it));
            let is_stale = undone.contains(&at) || (follows && (self.is_second_version || job.when != If::Success));
            let is_work = job.has_run || job.status == Status::Done;
            let is_done = has_succeeded(at) && !is_stale && (is_work || !follows);
            if is_stale {
                job.tasks.0 = job.tasks.1.clone();
            }
            job.next_run(is_done)
        });
        Self { jobs: jobs.collect(), is_cancelled: false, is_replaced: false, ..*self }
    }
}
