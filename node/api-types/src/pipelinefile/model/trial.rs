//! One pipeline file with its retries, in the core and in the reference.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
};

use hodei_proto::v1::PipelineSource;
use hodei_state::{
    State,
    array::task_id,
    command::Command,
    dependencies::planned_job_id,
    extensions::Extensions,
    ids::{AttemptRef, JobId, PipelineId},
    job::JobState,
    mark::Mark,
    template::Edition,
};

use super::{
    cluster::{ADMIN, Cluster},
    generate::Random,
    reference::{If, Job, Reference, Status},
};
use crate::pipelinefile::{Plan, Repair, Run, parse_stored};

pub type Checked = Result<(), String>;
/// What the jobs that have run have made, by position and task: a hash of all that their ancestors had made.
pub type Made = BTreeMap<usize, BTreeMap<u32, u64>>;

pub fn agree<T: PartialEq + Debug>(what: &str, product: &T, reference: &T) -> Checked {
    if product == reference { Ok(()) } else { Err(format!("{what}: {product:?}, but by the rules {reference:?}")) }
}

/// What a job makes of the results of its ancestors.
fn work_hash(seen: &Made, is_success: bool, is_cancelled: bool) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((seen, is_success, is_cancelled))
}

pub struct Trial {
    pub file: String,
    pub reference: Reference,
    /// The first run, and its retries.
    pub runs: Vec<PipelineId>,
    pub run: Run,
    /// Whether jobs fail and are cancelled in this run.
    pub has_faults: bool,
    plan: Plan,
    first: Reference,
    /// The job of the newest run for each name.
    newest: BTreeMap<String, JobId>,
    made: Made,
    /// The jobs that have run when they were last decided.
    have_run: BTreeSet<usize>,
}

impl Trial {
    pub fn new(file: String, reference: Reference, replace: &str) -> Self {
        let plan =
            parse_stored(&file, &BTreeMap::new(), Edition::Release8).unwrap_or_else(|bad| panic!("{bad}\n{file}"));
        let source = PipelineSource { replace: replace.to_owned(), ..PipelineSource::default() };
        let (run, (runs, newest, made, have_run)) = (Run::new(plan.clone(), source).unwrap(), Default::default());
        Self { file, first: reference.clone(), reference, runs, run, has_faults: true, plan, newest, made, have_run }
    }

    /// The same file before its first run, which has no faults.
    pub fn afresh(&self) -> Self {
        Self { has_faults: false, ..Self::new(self.file.clone(), self.first.clone(), "") }
    }

    pub fn id(&self) -> PipelineId {
        self.runs[self.runs.len() - 1]
    }

    fn job_id(&self, at: usize) -> JobId {
        planned_job_id(self.id(), &self.reference.jobs[at].name)
    }

    pub fn waits(&self, state: &State) -> bool {
        state.pipeline(self.id()).unwrap().waits_for_limits()
    }

    pub fn is_open(&self) -> bool {
        self.reference.jobs.iter().any(Job::is_open)
    }

    pub fn running(&self) -> impl Iterator<Item = (usize, &Job)> {
        self.reference.jobs.iter().enumerate().filter(|(_, job)| job.status == Status::Running)
    }

    pub fn results(&self) -> Made {
        self.have_run.iter().map(|at| (*at, self.made.get(at).cloned().unwrap_or_default())).collect()
    }

    /// Inputs must name the newest run of their job.
    pub fn submit(&mut self, cluster: &mut Cluster, id: PipelineId) -> Checked {
        self.runs.push(id);
        cluster.submit(id, &self.run);
        self.newest.extend(self.run.plan.jobs.iter().map(|job| (job.name.clone(), planned_job_id(id, &job.name))));
        self.have_run.retain(|at| cluster.state.job(planned_job_id(id, &self.reference.jobs[*at].name)).is_none());
        self.run.plan.jobs.iter().try_for_each(|job| {
            let stored = cluster.state.job_files(self.newest[&job.name]).unwrap_or_default().inputs;
            let named = job.spec.files.iter().flat_map(|files| &files.inputs).map(|input| self.newest[&input.job_id]);
            let stored: Vec<_> = stored.iter().map(|input| input.job).collect();
            agree(&format!("the inputs of {}", job.name), &stored, &named.collect())
        })
    }

    /// Prepares the retry of the ended run. Returns whether it has jobs.
    pub fn retry(&mut self, state: &State) -> Result<bool, String> {
        agree("the pipeline", &state.pipeline_state(state.pipeline(self.id()).unwrap()), &self.reference.result())?;
        self.reference = self.reference.retry();
        self.run = Run::retry(state, self.id(), self.plan.clone(), self.run.source.clone(), Repair::default()).unwrap();
        agree("work is left", &!self.run.plan.jobs.is_empty(), &self.is_open()).map(|()| self.is_open())
    }

    /// Notes which jobs have `started`, and compares all jobs with the reference.
    pub fn compare(&mut self, state: &State, started: &[AttemptRef]) -> Checked {
        let waits = self.waits(state);
        let runnable = if waits { Vec::new() } else { self.reference.runnable() };
        for at in 0..self.reference.jobs.len() {
            let id = self.job_id(at);
            let job = &mut self.reference.jobs[at];
            let has_started = |id| started.iter().any(|attempt| attempt.job == id);
            let tasks: BTreeSet<_> = job.tasks.1.iter().copied().filter(|it| has_started(task_id(id, *it))).collect();
            let starts = has_started(id) || !tasks.is_empty();
            let is_queued = state.pending().any(|queued| queued.id == id);
            agree(&format!("{} may start", job.name), &(starts || is_queued), &runnable.contains(&at))?;
            if starts {
                agree(&format!("the tasks of {}", job.name), &tasks, &job.tasks.0)?;
                (job.status, job.has_run) = (Status::Running, true);
                self.have_run.insert(at);
            }
            let status = state.job(id).map_or(Status::Done, |row| match row.state {
                ended if ended.is_terminal() => Status::Ended(ended),
                _ if row.attempt > 0 || row.started_at.is_some() => Status::Running,
                _ => Status::Waiting,
            });
            agree(&job.name, &status, &job.status)?;
        }
        Ok(())
    }

    /// No `success` job runs below a failure that is not allowed, except behind a `failure` handler that has succeeded.
    pub fn check_no_failure_is_passed(&self, state: &State) -> Checked {
        let jobs = &self.reference.jobs;
        let state_of = |at| state.job(self.job_id(at)).map(|row| row.state);
        let has_failed = |at| state_of(at) == Some(JobState::Failed) && !jobs[at].allow_failure;
        let has_handled = |at: usize| jobs[at].when == If::Failure && self.have_run.contains(&at) && !has_failed(at);
        let mut below = self.running().filter(|(at, job)| {
            job.when == If::Success
                && self.reference.any_ancestor(*at, &has_failed)
                && !self.reference.any_ancestor(*at, &has_handled)
        });
        below.next().map_or(Ok(()), |(_, job)| Err(format!("{} runs below a failure", job.name)))
    }

    fn results_of_ancestors(&self, at: usize) -> Made {
        let mut results = self.results();
        results.retain(|other, _| self.reference.any_ancestor(at, &|it| it == *other));
        results
    }

    pub fn exit(&mut self, cluster: &mut Cluster, at: usize, random: &mut Random) {
        let seen = self.results_of_ancestors(at);
        let id = self.job_id(at);
        let job = &mut self.reference.jobs[at];
        let made = self.made.entry(at).or_default();
        let has_faults = self.has_faults;
        let is_cancelled = job.is_cancelled;
        let mut make = |task, fails_one_in| {
            let is_success = !(has_faults && random.one_in(fails_one_in));
            made.insert(task, work_hash(&seen, is_success, is_cancelled));
            is_success
        };
        if job.tasks.1.is_empty() {
            let is_success = make(0, 3);
            job.has_written = if is_success { job.writes } else { random.one_in(2) };
            cluster.exit(id, is_success, job.has_written);
            return job.exit(is_success);
        }
        job.tasks.0.retain(|number| {
            let is_success = make(*number, 4);
            cluster.exit(task_id(id, *number), is_success, false);
            is_cancelled || !is_success
        });
        job.exit(job.tasks.0.is_empty());
    }

    /// Marks a queued job as succeeded, if there is one. By the rules, that equals a run that writes no values.
    pub fn mark_job(&mut self, cluster: &mut Cluster, random: &mut Random) {
        let is_markable = |at: &usize| {
            let job = &self.reference.jobs[*at];
            let is_queued = cluster.state.pending().any(|queued| queued.id == self.job_id(*at));
            is_queued && job.status == Status::Waiting && job.tasks.1.is_empty() && !job.writes
        };
        let markable: Vec<_> = (0..self.reference.jobs.len()).filter(is_markable).collect();
        let Some(&at) = markable.get(random.below(markable.len().max(1))) else { return };

        let seen = self.results_of_ancestors(at);
        self.made.entry(at).or_default().insert(0, work_hash(&seen, true, false));
        self.have_run.insert(at);
        self.reference.jobs[at].has_run = true;
        self.reference.jobs[at].exit(true);
        self.reference.resume_replacement();
        cluster.mark(self.job_id(at), Mark::Succeeded);
    }

    pub fn cancel_job(&mut self, cluster: &mut Cluster, random: &mut Random) {
        let at = random.below(self.reference.jobs.len());
        // A replacement notices a cancelled rollback only when the job that it has chosen to await ends.
        let is_unpredictable = self.reference.is_replaced && !self.reference.jobs[at].undoes.is_empty();
        if self.reference.jobs[at].is_open() && !self.waits(&cluster.state) && !is_unpredictable {
            self.reference.jobs[at].cancel();
            self.reference.resume_replacement();
            cluster.apply(ADMIN, Command::CancelJob { job: self.job_id(at), reason: String::new() });
        }
    }

    pub fn cancel(&mut self, cluster: &mut Cluster) {
        self.reference.cancel(self.waits(&cluster.state));
        let cancel =
            Command::CancelPipeline { pipeline: self.id(), reason: String::new(), extensions: Extensions::default() };
        cluster.apply(ADMIN, cancel);
    }
}
