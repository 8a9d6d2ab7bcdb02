//! A run of a pipeline file, either the first run or a retry, and the commands that create it.
//!
//! A retry has the same plan as the first run, minus the jobs whose results it [inherits](super::retry). The values of
//! those jobs are substituted into the plan, and inputs from them refer to the earlier run.

use std::collections::{BTreeMap, BTreeSet};

use hodei_proto::v1::{JobSpec, JobValues, PipelineSource};
use hodei_state::{
    State, agent,
    checkpoint::Resume,
    command::{CreatePipeline, Submission},
    dependencies::{
        self, ANCESTRY_LEVEL, Dependencies, ROLLBACK_LEVEL, RollbackTargets, SHARED_DEPENDENCIES_LEVEL,
        ancestors_barrier, planned_job_id,
    },
    extensions::Extensions,
    ids::{JobId, PipelineId},
    job::{Job, JobState, Reason},
    pipeline::Pipeline,
};

use super::{
    MAX_TOTAL_DEPENDENCIES, Plan, PlannedJob, RunWhen, TOO_MANY_DEPENDENCIES, Version,
    file::field_error,
    graph,
    repair::{KeptWork, Repair},
    retry::{self, JobHistory, Verdict},
    undo,
};
use crate::{
    convert::{files, from_proto::FieldError, limits::stored_name, notifications::notify_on},
    jobfile::{Constraint, JobFileError},
};

#[derive(Clone, Debug)]
pub struct Run {
    /// The jobs that run.
    pub plan: Plan,
    /// The file, parameters and retry state that are stored with the pipeline.
    pub source: PipelineSource,
    /// The names of the cleanup jobs, such as those with `if: failure`, that ran in the previous run but have no
    /// `undoes` key. The retry cannot know which work they have reverted.
    pub handlers_without_undoes: Vec<String>,
    pub kept: KeptWork,
    /// Whether the run is a retry with another file or other uploads than the previous run.
    pub is_changed: bool,
    /// The checkpoint from which each job of a retry resumes.
    pub resume: Resume,
    /// Whether a rollback runs only if a job that it undoes may have started, and retries use [`retry::verdicts`]. Has
    /// no effect below the feature level [`ROLLBACK_LEVEL`].
    has_rollback_rules: bool,
    /// The names of all jobs of the complete plan. The positions in `undoes` index this list.
    all_names: Vec<String>,
    retry_of: Option<PipelineId>,
    /// The arrays that are resumed, by name, each with the earlier array whose successful tasks it inherits.
    resumes: BTreeMap<String, JobId>,
    /// The jobs of earlier runs whose results this run inherits, by name.
    inherited: BTreeMap<String, JobId>,
}

impl Run {
    /// Creates a run from a complete plan, without the jobs that `source` marks as done. A first run has no such jobs.
    ///
    /// # Errors
    /// There are too many dependencies, or the source's `notify` is invalid.
    pub fn new(mut plan: Plan, source: PipelineSource) -> Result<Self, JobFileError> {
        let all_names = plan.jobs.iter().map(|job| job.name.clone()).collect();
        // In a retry, remove the jobs that are done, and substitute the values that they wrote into the other jobs.
        if source.done.iter().any(|bits| *bits != 0) {
            bypass_done_jobs(&mut plan.jobs, &source)?;
            let mut done_values = BTreeMap::new();
            for (at, job) in plan.jobs.iter().enumerate() {
                if has_bit(&source.done, at) {
                    let values = source.values.get(&job.name).map(|stored| stored.values.clone());
                    done_values.insert(job.name.clone(), values.unwrap_or_default());
                }
            }
            plan = plan.without_done(&done_values);
        }

        // Apply the labels, notification, environment, pool and uploads of this run.
        plan.labels.extend(source.labels.clone());
        plan.notify = notify_on(&source.notify)?.or(plan.notify);
        // A job that uses values has its variables expanded when it is sent, which must leave these as they are.
        let escaped_env: BTreeMap<String, String> =
            source.env.iter().map(|(name, value)| (name.clone(), value.replace("${", "$${"))).collect();
        for job in &mut plan.jobs {
            add_env(&mut job.spec, if job.uses_values { &escaped_env } else { &source.env });
            if !source.pool.is_empty() {
                confine_to_pool(&mut job.spec, &source.pool);
            }
            if job.when != RunWhen::Never {
                files::add_bundles(&mut job.spec, &source.bundles);
            }
            // Drop the concurrency limits that the pipeline itself occupies. Otherwise the job could wait for its own
            // pipeline to end.
            job.spec.limits.retain(|limit| !plan.limits.contains(&stored_name(limit)));
        }

        Ok(Self {
            has_rollback_rules: plan.version == Version::Second,
            all_names,
            plan,
            source,
            handlers_without_undoes: Vec::new(),
            kept: KeptWork::default(),
            is_changed: false,
            resume: Resume::Newest,
            retry_of: None,
            resumes: BTreeMap::new(),
            inherited: BTreeMap::new(),
        })
    }

    /// Creates a retry that reruns all jobs. Like a first run, it does not roll back the effects of earlier runs.
    pub fn retry_all(state: &State, of: PipelineId, plan: Plan, source: PipelineSource) -> Result<Self, JobFileError> {
        let source = PipelineSource {
            done: Vec::new(),
            values: BTreeMap::new(),
            started: Vec::new(),
            torn_down: Vec::new(),
            ..source
        };
        Ok(Self::new(plan, source)?.into_retry_of(state, of))
    }

    /// Creates a retry of the finished pipeline `of`, which reruns some jobs and inherits the results of the others.
    /// `plan` has all jobs of the file in `source`. If `of` is itself a retry, it has inherited results too.
    ///
    /// # Errors
    /// `repair` names an unknown job, or as for [`Run::new`].
    pub fn retry(
        state: &State,
        of: PipelineId,
        plan: Plan,
        mut source: PipelineSource,
        repair: Repair<'_>,
    ) -> Result<Self, JobFileError> {
        let has_rollback_rules = state.pipeline(of).is_some_and(Pipeline::has_rollback_rules);
        let mut inherited: BTreeMap<_, _> = state.inherited_outputs(of).map(|(job, name)| (name, job)).collect();

        // For each position in the plan, find the job in the previous run. If that run omitted the job, its latest id
        // is the one that was inherited from an earlier run.
        let previous_job =
            |at: usize| state.job(planned_job_id(of, &plan.jobs[at].name)).filter(|_| !has_bit(&source.done, at));
        let previous_jobs: Vec<_> = (0..plan.jobs.len()).map(previous_job).collect();
        let latest = |at: usize| {
            previous_jobs[at].map(|previous| previous.id).or_else(|| inherited.get(&plan.jobs[at].name).copied())
        };
        let latest_ids: Vec<_> = (0..plan.jobs.len()).map(latest).collect();

        // Decide which jobs run again.
        let history_at =
            |at: usize| job_history(state, &source, at, previous_jobs[at], latest_ids[at], has_rollback_rules);
        let history: Vec<_> = (0..plan.jobs.len()).map(history_at).collect();
        let chosen = repair.chosen(&plan.jobs)?;

        // A changed file cannot take back what the handlers of the previous file have undone, so both have a say.
        let mut verdicts: Vec<_> =
            chosen.iter().map(|is_chosen| if *is_chosen { Verdict::Repeat } else { Verdict::Keep }).collect();
        for plan in repair.previous_plan.into_iter().chain([&plan]) {
            verdicts = if has_rollback_rules {
                retry::verdicts(&plan.jobs, &history, &verdicts)
            } else {
                retry::legacy_verdicts(plan, &history, &verdicts)
            };
        }

        repair.repeat_approvals(&plan.jobs, &mut verdicts, |at| latest_run(state, of, &plan.jobs[at].name));

        let uses_values = uses_values(&plan);
        if uses_values && repair.previous_plan.is_some() {
            add_earlier_values(state, of, &mut source);
        }

        // Apply the verdicts. `resumes` collects the arrays that keep their successful tasks.
        let mut resumes = BTreeMap::new();
        for (at, job) in plan.jobs.iter().enumerate() {
            let previous = previous_jobs[at].map(|previous| previous.id);
            if verdicts[at] == Verdict::Keep {
                // Inherit the job and its values, unless the previous run has inherited them already.
                if let Some(previous) = previous {
                    if uses_values && let Some(values) = state.values(previous) {
                        source.values.insert(job.name.clone(), JobValues { values: values.clone() });
                    }
                    inherited.insert(job.name.clone(), previous);
                }
                continue;
            }

            // The job runs again.
            source.values.remove(&job.name);
            inherited.remove(&job.name);
            if verdicts[at] == Verdict::Resume
                && let Some(latest) = latest_ids[at]
                && state.array(latest).is_some_and(|array| !array.is_gang())
            {
                resumes.insert(job.name.clone(), latest);
            }
        }

        // Record three bitmaps for this retry and later ones: the jobs that are kept (`done`), the kept jobs whose
        // effects were undone (`torn_down`), and the jobs with effects that a rollback can still undo (`started`).
        source.done = bits(history.len(), |at| verdicts[at] == Verdict::Keep);
        if has_rollback_rules {
            let is_undone = retry::undone(&plan.jobs, &history);
            let has_open_effects = retry::open_effects(&plan.jobs, &history, &chosen);
            source.torn_down = bits(history.len(), |at| is_undone[at] && verdicts[at] == Verdict::Keep);
            source.started = bits(history.len(), |at| has_open_effects[at]);
        }

        // An undeclared rollback matters only if the retry relies on earlier work.
        let is_kept_work =
            |at: usize| verdicts[at] == Verdict::Keep && (history[at].has_run || history[at].has_succeeded);
        let handlers_without_undoes = if !resumes.is_empty() || (0..history.len()).any(is_kept_work) {
            find_handlers_without_undoes(&plan.jobs, &history, has_rollback_rules)
        } else {
            Vec::new()
        };

        Ok(Self {
            handlers_without_undoes,
            kept: KeptWork::new(&plan.jobs, &history, &verdicts, repair),
            resumes,
            inherited,
            ..Self::new(plan, source)?.into_retry_of(state, of)
        })
    }

    /// Marks the run as a retry of the pipeline `of`. It treats rollbacks the same way as that pipeline, and holds each
    /// job whose latest run has ended on hold.
    fn into_retry_of(mut self, state: &State, of: PipelineId) -> Self {
        for job in &mut self.plan.jobs {
            job.is_held |= latest_run(state, of, &job.name).is_some_and(|latest| state.has_ended_on_hold(latest));
        }

        let has_rollback_rules = state.pipeline(of).is_some_and(Pipeline::has_rollback_rules);
        Self { retry_of: Some(of), has_rollback_rules, ..self }
    }

    /// The jobs and arrays of earlier runs whose results this run inherits.
    pub fn inherited_jobs(&self) -> impl Iterator<Item = JobId> {
        self.inherited.values().chain(self.resumes.values()).copied()
    }

    /// The command that creates the pipeline in a cluster of this feature level.
    pub fn create_command(
        &self,
        pipeline: PipelineId,
        key: Option<String>,
        digest: [u8; 32],
        level: u32,
    ) -> CreatePipeline {
        let Plan { name, description, labels, limits, .. } = &self.plan;
        let mut extensions = Extensions::default().with(CreatePipeline::PLANNED, &self.retry_of);
        if level >= ANCESTRY_LEVEL {
            extensions = extensions.with(CreatePipeline::ANCESTRY, &());
        }
        if self.has_rollback_rules && level >= ROLLBACK_LEVEL {
            extensions = extensions.with(CreatePipeline::ROLLBACK_RULES, &());
        }
        if !limits.is_empty() {
            extensions = extensions
                .with(CreatePipeline::LIMITS, limits)
                .with(CreatePipeline::JOB_LIMITS, &self.plan.job_limits());
        }
        if !labels.is_empty() {
            extensions = extensions.with(CreatePipeline::LABELS, labels);
        }
        if let Some(on) = &self.plan.notify {
            extensions = extensions.with(CreatePipeline::NOTIFY, on);
        }
        if self.is_changed {
            extensions = extensions.with(CreatePipeline::CHANGED, &());
        }
        if !self.source.replace.is_empty() {
            extensions = extensions.with(CreatePipeline::REPLACE, &self.source.replace);
        }

        let description = Some(description.clone()).filter(|text| !text.is_empty());
        CreatePipeline { pipeline, name: name.clone(), description, idempotency_key: key, digest, extensions }
    }

    /// The submissions of the jobs, for a cluster of this feature level.
    pub fn submissions(&self, pipeline: PipelineId, level: u32) -> Result<Vec<Submission>, FieldError> {
        let uses_values = uses_values(&self.plan);
        let ids: Vec<_> = self.plan.jobs.iter().map(|job| planned_job_id(pipeline, &job.name)).collect();
        let id_at = |at: u32| ids.get(at as usize).copied().unwrap_or_default();
        let id_by_name =
            |name: &str| self.inherited.get(name).copied().unwrap_or_else(|| planned_job_id(pipeline, name));
        let can_store_undo_lists = undo::are_lists_small(&self.plan.jobs);
        let has_rollback_rules = self.has_rollback_rules && level >= ROLLBACK_LEVEL;

        let mut first_by_dependencies = BTreeMap::new();
        let mut submissions = Vec::with_capacity(ids.len());
        for (job, &id) in self.plan.jobs.iter().zip(&ids) {
            let mut submission = job
                .submission(id, &id_at, &id_by_name)
                .map_err(|error| FieldError::new(format!("jobs.{}.{}", job.name, error.field), error.expected))?;
            if uses_values {
                agent::require(&mut submission.job.spec.extras.get_or_insert_default().constraints, agent::VALUES);
            }

            // Each stored dependency takes a row. To save rows, a job with the same dependencies as an earlier job
            // refers to that job's list.
            let mut dependencies = dependencies_of(job, id_at);
            let first = *first_by_dependencies.entry((&job.dependencies, job.after_rest)).or_insert(id);
            if first != id && level >= SHARED_DEPENDENCIES_LEVEL {
                share_dependencies(&mut dependencies.jobs, first, &submission);
            }

            let resumes = self.resumes.get(&job.name).copied().filter(|_| level >= ANCESTRY_LEVEL);
            let undoes = if has_rollback_rules { self.undoes(pipeline, job, can_store_undo_lists) } else { None };
            let retry_of = self.retry_of.filter(|_| submission.checkpoint.is_some());
            submissions.push(Submission {
                resume_from: retry_of.map(|of| (planned_job_id(of, &job.name), self.resume)),
                pipeline: Some(pipeline),
                dependencies: Some(dependencies),
                undoes,
                resumes,
                ..submission
            });
        }
        Ok(submissions)
    }

    /// The jobs that a rollback undoes, so that the core can skip it if none of them has started. `None` unless `job`
    /// handles a failure and has `undoes`. If the list is too long to store, the rollback is never skipped that way.
    fn undoes(&self, pipeline: PipelineId, job: &PlannedJob, can_store_list: bool) -> Option<RollbackTargets> {
        if !job.handles_failure() || job.undone().next().is_none() {
            return None;
        }
        if !can_store_list {
            return Some(RollbackTargets { jobs: Vec::new(), has_earlier_work: true });
        }

        let in_this_run = job.undone().filter(|at| !has_bit(&self.source.done, *at));
        Some(RollbackTargets {
            jobs: in_this_run.map(|at| planned_job_id(pipeline, &self.all_names[at])).collect(),
            has_earlier_work: job.undone().any(|at| has_bit(&self.source.started, at)),
        })
    }
}

/// The job of this name in the pipeline `of`. If that run has kept the job's result, the job of an earlier run.
fn latest_run<'a>(state: &'a State, of: PipelineId, name: &str) -> Option<&'a Job> {
    state.runs_until(state.pipeline(of)?).find_map(|run| state.job(planned_job_id(run.id, name)))
}

/// The names of the handlers that ran and may have undone something, but have no `undoes` key.
fn find_handlers_without_undoes(jobs: &[PlannedJob], history: &[JobHistory], has_rollback_rules: bool) -> Vec<String> {
    let lacks_undoes = |job: &PlannedJob| {
        let may_undo = job.when == RunWhen::Always || job.is_handler_step;
        job.undoes.is_none() && (job.when == RunWhen::Failure || (may_undo && !has_rollback_rules))
    };
    let handlers = jobs.iter().zip(history).filter(|(job, history)| history.has_run && lacks_undoes(job));
    handlers.map(|(job, _)| job.name.clone()).collect()
}

/// The history of the job at position `at`. `previous` is its instance in the previous run, if any. `latest` is its
/// latest instance in any run.
fn job_history(
    state: &State,
    source: &PipelineSource,
    at: usize,
    previous: Option<&Job>,
    latest: Option<JobId>,
    has_rollback_rules: bool,
) -> JobHistory {
    let was_inherited = has_bit(&source.done, at);
    let has_run = previous.is_some_and(|previous| {
        if has_rollback_rules { state.may_have_started(previous) } else { previous.started_at.is_some() }
    });
    let array = previous.and_then(|previous| state.array(previous.id)).filter(|array| !array.is_gang());

    // `outputs_to_recreate` covers only successful jobs. With rollback rules, a retry can also keep a failed job that
    // has `allow_failure`, so the outputs of every job must be checked.
    let has_lost_outputs = |job| {
        if state.outputs_to_recreate(job).next().is_some() {
            return true;
        }
        let must_check_all = has_rollback_rules && state.has_lost_bundles();
        must_check_all && state.outputs(job, None).any(|output| state.is_bundle_lost(&output.bundle.digest))
    };

    JobHistory {
        was_inherited,
        has_succeeded: was_inherited || previous.is_some_and(|previous| previous.state == JobState::Succeeded),
        was_skipped: previous
            .is_some_and(|previous| matches!(previous.reason.as_deref(), Some(Reason::Skipped { .. }))),
        is_allowed_failure: previous.is_some_and(|previous| state.is_allowed_failure(previous)),
        has_succeeded_tasks: array.is_some_and(|array| array.tasks.succeeded > 0),
        reusable_tasks: latest.map_or(0, |job| reusable_tasks(state, job)),
        has_lost_outputs: latest.is_some_and(has_lost_outputs),
        has_run,
        has_effect: has_run || has_bit(&source.started, at),
        was_torn_down: has_bit(&source.torn_down, at),
    }
}

/// The number of an array's tasks that have succeeded and still have their outputs. It is 0 if that holds for all tasks,
/// because such an array starts over if it runs again.
fn reusable_tasks(state: &State, job: JobId) -> u32 {
    let Some(array) = state.array(job).filter(|array| !array.is_gang()) else { return 0 };
    let lost = u32::try_from(state.outputs_to_recreate(job).count()).unwrap_or(u32::MAX);
    let reusable = array.tasks.succeeded.saturating_sub(lost);
    if reusable < array.tasks.all { reusable } else { 0 }
}

/// Adds the values of the jobs that the pipeline `of` has inherited. Its source lacks them if its file used no values.
fn add_earlier_values(state: &State, of: PipelineId, source: &mut PipelineSource) {
    let Some(pipeline) = state.pipeline(of) else { return };
    for job in state.jobs_before_retry(pipeline) {
        if let Some((name, values)) = state.spec(job.id).and_then(|spec| spec.name).zip(state.values(job.id)) {
            source.values.entry(name).or_insert_with(|| JobValues { values: values.clone() });
        }
    }
}

/// Adds the variables that a spec does not set itself.
pub fn add_env(spec: &mut JobSpec, env: &BTreeMap<String, String>) {
    for (name, value) in env {
        spec.env.entry(name.clone()).or_insert_with(|| value.clone());
    }
}

/// Keeps a job that has no constraint on its pool out of all other pools. A job in a container runs in `pool`, and any
/// other job on a worker that belongs to no pool.
fn confine_to_pool(spec: &mut JobSpec, pool: &str) {
    let in_pool = Constraint::pool(pool.to_owned());
    if spec.constraints.iter().any(|own| own.attribute == in_pool.attribute) {
        return;
    }

    let has_container = !spec.image.is_empty() || !spec.services.is_empty();
    let constraint = if has_container {
        in_pool
    } else {
        Constraint { operator: "not_exists".to_owned(), value: String::new(), ..in_pool }
    };
    spec.constraints.push(constraint.into_proto());
}

/// Reads a bitmap that is indexed by position in the complete plan.
fn has_bit(bits: &[u8], at: usize) -> bool {
    bits.get(at / 8).is_some_and(|bits| bits & (1 << (at % 8)) != 0)
}

fn bits(jobs: usize, is_set: impl Fn(usize) -> bool) -> Vec<u8> {
    let mut bits = vec![0; jobs.div_ceil(8)];
    for at in (0..jobs).filter(|at| is_set(*at)) {
        bits[at / 8] |= 1 << (at % 8);
    }
    bits
}

/// Replaces each dependency on a completed job by that job's own dependencies. This preserves the order of the other
/// jobs when the completed ones are removed.
fn bypass_done_jobs(jobs: &mut [PlannedJob], source: &PipelineSource) -> Result<(), JobFileError> {
    let mut dependency_count = 0;
    for at in graph::order(jobs) {
        let mut dependencies = BTreeSet::new();
        for parent in &jobs[at].dependencies {
            if has_bit(&source.done, *parent as usize) {
                dependencies.extend(&jobs[*parent as usize].dependencies);
            } else {
                dependencies.insert(*parent);
            }
        }

        dependency_count += dependencies.len();
        if dependency_count > MAX_TOTAL_DEPENDENCIES {
            return Err(field_error("jobs", TOO_MANY_DEPENDENCIES));
        }
        jobs[at].dependencies = dependencies.into_iter().collect();
    }
    Ok(())
}

/// Whether any job of the plan refers to the values of another job.
fn uses_values(plan: &Plan) -> bool {
    plan.jobs.iter().any(PlannedJob::reads_values)
}

/// Replaces a job's dependencies by a single pseudo job id that stands for the dependencies of `first`, which must be
/// the same. Jobs that provide inputs remain direct dependencies. Does nothing unless the list gets shorter.
fn share_dependencies(dependencies: &mut Vec<JobId>, first: JobId, submission: &Submission) {
    let inputs = submission.files.iter().flat_map(|files| &files.inputs).map(|input| input.job);
    let shared: BTreeSet<_> =
        inputs.filter(|job| dependencies.binary_search(job).is_ok()).chain([ancestors_barrier(first)]).collect();
    if shared.len() < dependencies.len() {
        *dependencies = shared.into_iter().collect();
    }
}

fn dependencies_of(job: &PlannedJob, id: impl Fn(u32) -> JobId) -> Dependencies {
    let mut jobs: Vec<_> = job.dependencies.iter().map(|at| id(*at)).collect();
    jobs.sort_unstable();
    let comparisons = job.comparisons.iter().map(|comparison| dependencies::Comparison {
        job: id(comparison.job),
        key: comparison.key.clone(),
        default: comparison.default.clone(),
        is_equal: comparison.is_equal,
        operand: comparison.operand.clone(),
    });

    Dependencies {
        jobs,
        after_rest: job.after_rest,
        when: job.when,
        comparisons: comparisons.collect(),
        allow_failure: job.allow_failure,
        uses_values: job.uses_values,
    }
}
