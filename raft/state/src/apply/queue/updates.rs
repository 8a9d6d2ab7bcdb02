//! Changes a job that has not ended. All checks come first, so a refused update changes nothing.
//!
//! Tasks copy their array's spec when they start, so an array's update reaches only unstarted tasks, including prepared
//! ones. A gang and its members change together. The gateway passes a new timeout on to a running attempt.

use std::iter::successors;

use crate::{
    apply::{Context, Result, attempts::scheduling::out_of_date},
    command::{Clearance, SetPriority, UpdateJob, validate},
    format::{extensions::Extensions, invalid::check},
    model::{
        array::{Array, TaskUpdate, task_id},
        events::Event,
        gpu_fraction,
        ids::{AttemptRef, JobId},
        job::{Attempt, Job},
        limit::groups_of,
        outcome::{Outcome, Refusal},
        pipeline::JobOptions,
        progress::MAX_PROGRESS_BYTES,
        timeout::{UPDATE_LEVEL, duration_text},
    },
    state::{State, index::allowed_ms},
};

/// How many earlier runs of an array are searched for the update of a task.
const MAX_RUNS_SEARCHED: usize = 100;

impl State {
    pub(in crate::apply) fn apply_update(&mut self, context: Context, update: &UpdateJob) -> Result {
        let id = self.gang_of(update.job).unwrap_or(update.job);
        let job = self.known_job(id)?;
        if job.state.is_terminal() {
            return Err(Refusal::AlreadyTerminal { job: id, state: job.state });
        }

        // Only values that differ are checked, so a repeated command succeeds.
        let old = self.spec(id).ok_or(Refusal::UnknownJob { job: id })?;
        let new = update.applied_to(old.clone());
        validate::spec(&new)?;
        let old_fraction = self.gpu_fraction(id);
        let new_fraction = update.new_gpu_fraction(old_fraction);
        if new_fraction.is_some() {
            gpu_fraction::check_spec(&new, self.machines(id), self.is_exclusive(id))?;
        }

        let changes_resources = new.resources != old.resources || new_fraction != old_fraction;
        let is_running = self.live_attempts_of(id).next().is_some();
        check(!(changes_resources && is_running), "resources", "no change, because the job is running")?;

        let changes_timeout = update.timeout_ms.is_some_and(|timeout_ms| timeout_ms != self.timeout_ms(id));
        if changes_timeout {
            self.check_new_timeout(job, new.timeout_ms, update.clearance)?;
        }
        let changed_array = self.array_with_max_parallel(id, update.max_parallel)?;
        let progress = checked_progress(update)?;

        let mut outcome = Outcome::Unchanged;
        if let Some(priority) = update.priority {
            let set = SetPriority { job: id, priority, extensions: Extensions::default() };
            outcome = self.set_priority(context, &set)?;
        }
        // Progress emits no event, because frequent reports would displace all other events.
        if let Some(text) = progress.filter(|text| text != self.reported_progress(id).unwrap_or_default()) {
            self.set_progress(id, text);
            outcome = Outcome::Done;
        }
        if !changes_resources && !changes_timeout && changed_array.is_none() {
            return Ok(outcome);
        }

        let mut tasks: Vec<_> = self.gang_members(id).map(|member| member.id).collect();
        if changes_resources || changes_timeout {
            tasks.extend(self.prepared_tasks(id));
        }
        for affected in tasks.into_iter().chain([id]) {
            self.write_update(affected, update);
        }
        if let Some(array) = changed_array {
            self.update_array(array);
        }
        self.emit(&Event::JobUpdated { job: id, by: context.caller });
        Ok(Outcome::Done)
    }

    fn check_new_timeout(&self, job: &Job, timeout_ms: Option<u64>, clearance: Clearance) -> Result<()> {
        if clearance != Clearance::Administrator {
            let groups = groups_of(job.owner, self.job_options(job.id));
            self.check_max_timeout(groups, Some(timeout_ms.unwrap_or(u64::MAX)))?;
        }
        for attempt in self.live_attempts_of(job.id) {
            self.check_attempt_timeout(attempt, timeout_ms)?;
        }

        if clearance == Clearance::Unchecked && self.is_extension(job.id, timeout_ms) {
            return Err(out_of_date("the job has just started or changed; repeat the update"));
        }
        Ok(())
    }

    /// Checks that a live attempt can get this timeout.
    fn check_attempt_timeout(&self, attempt: &Attempt, timeout_ms: Option<u64>) -> Result<()> {
        let id = attempt.id.job;
        check(self.accepts_new_timeout(attempt), "timeout", "no change, because an older agent started the job")?;

        // Once the old timeout has passed, the watchdog is stopping the job, and the leader may declare it overdue.
        let started_at = attempt.started_at.unwrap_or(self.stamp());
        let elapsed_ms = self.stamp().0.saturating_sub(started_at.0);
        let setup_ms = self.job_options(id).and_then(JobOptions::setup_timeout).unwrap_or(0);
        let has_timed_out = self.timeout_ms(id).is_some_and(|old_ms| old_ms.saturating_add(setup_ms) <= elapsed_ms);
        check(!has_timed_out, "timeout", "no change, because the job has already reached its timeout")?;

        let Some(timeout_ms) = timeout_ms else { return Ok(()) };
        let in_seconds = |ms: u64| duration_text(ms - ms % 1_000);
        let expected = format!("more than the {} that the attempt has already run", in_seconds(elapsed_ms));
        check(timeout_ms > elapsed_ms, "timeout", &expected)?;

        if let Some(max_ms) = self.worker(attempt.worker).and_then(|worker| worker.time_left_ms(started_at)) {
            let expected = format!("at most {}, because the job's worker ends then", in_seconds(max_ms));
            check(timeout_ms <= max_ms, "timeout", &expected)?;
        }
        Ok(())
    }

    /// The array's changed row; `None` if it stays as it is.
    fn array_with_max_parallel(&self, id: JobId, max_parallel: Option<u32>) -> Result<Option<Array>> {
        let Some(max_parallel) = max_parallel else { return Ok(None) };
        let array = self.array(id).filter(|array| !array.is_gang());
        check(array.is_some(), "max_parallel", "no value, because the job is not an array")?;

        let changed = array.filter(|array| array.max_parallel != max_parallel);
        Ok(changed.map(|array| Array { max_parallel, ..array.clone() }))
    }

    /// Stores the new timeout and resources of one job.
    pub(in crate::apply) fn write_update(&mut self, id: JobId, update: &UpdateJob) {
        let Some(spec) = self.specs.get(&id).map(|spec| update.applied_to(spec)) else { return };
        let mut options = self.options_or_default(id).with(JobOptions::UPDATED, &());
        if update.timeout_ms.is_some() {
            options.extensions.remove(JobOptions::DEFAULT_TIMEOUT);
        }
        if options.is_task() && options.gang().is_none() {
            let earlier = options.task_update().unwrap_or_default();
            let merged = TaskUpdate {
                timeout_ms: update.timeout_ms.or(earlier.timeout_ms),
                cpu_millis: update.cpu_millis.or(earlier.cpu_millis),
                memory_mb: update.memory_mb.or(earlier.memory_mb),
                gpu: update.gpu.or(earlier.gpu),
                gpu_fraction: update.new_gpu_fraction(earlier.gpu_fraction),
            };
            options.extensions.set(JobOptions::TASK_UPDATE, &merged);
        }
        if update.gpu.is_some() {
            options.extensions.remove(JobOptions::GPU_FRACTION);
            options = options.with(JobOptions::GPU_FRACTION, &update.gpu_fraction);
        }

        if let Some(attempt) = self.job(id).and_then(|job| self.attempt(id, job.attempt)).cloned() {
            self.indexes.set_allowed_ms(&attempt, allowed_ms(&spec, Some(&options)));
        }
        self.update_job_options(options, Some(&spec));
    }

    /// Gives a new task the values that a user has set for the same task in an earlier run of its array.
    pub(in crate::apply) fn inherit_task_update(&mut self, array: JobId, number: u32) {
        if let Some(update) = self.earlier_task_update(array, number) {
            self.write_update(task_id(array, number), &update);
        }
    }

    fn earlier_task_update(&self, array: JobId, number: u32) -> Option<UpdateJob> {
        let previous_run = |run: &JobId| self.job(*run)?.retry_of.as_deref().copied();
        let mut runs = successors(previous_run(&array), previous_run).take(MAX_RUNS_SEARCHED);
        let (run, options) = runs.find_map(|run| Some((run, self.job_options(task_id(run, number))?)))?;
        let earlier = options.task_update()?;

        // A value that the whole array has got since, as by `job retry --timeout`, takes precedence.
        let old = self.spec(run)?;
        let new = self.spec(array)?;
        let owner = self.job(array)?.owner;
        let is_allowed = |timeout_ms: &Option<u64>| {
            let groups = groups_of(owner, self.job_options(array));
            self.check_max_timeout(groups, Some(timeout_ms.unwrap_or(u64::MAX))).is_ok()
        };
        let keeps_gpus = new.resources.gpu == old.resources.gpu
            && self.gpu_fraction(array) == self.gpu_fraction(run)
            && !(new.preemptible && earlier.gpu_fraction.is_some());

        let update = UpdateJob {
            timeout_ms: earlier.timeout_ms.filter(|_| new.timeout_ms == old.timeout_ms).filter(is_allowed),
            cpu_millis: earlier.cpu_millis.filter(|_| new.resources.cpu_millis == old.resources.cpu_millis),
            memory_mb: earlier.memory_mb.filter(|_| new.resources.memory_mb == old.resources.memory_mb),
            gpu: earlier.gpu.filter(|_| keeps_gpus),
            gpu_fraction: earlier.gpu_fraction.filter(|_| keeps_gpus),
            ..UpdateJob::default()
        };
        (update != UpdateJob::default()).then_some(update)
    }

    /// Records which of the attempts that a new session adopts accept a new timeout. This must precede the change of
    /// the worker's row, which has the version of the previous agent.
    pub(in crate::apply) fn record_updatable(&mut self, adopted: &[AttemptRef]) {
        if self.feature_level() < UPDATE_LEVEL {
            return;
        }

        for id in adopted {
            if self.known_attempt(*id).is_ok_and(|attempt| attempt.is_live() && self.accepts_new_timeout(attempt)) {
                let options = self.options_or_default(id.job).with(JobOptions::UPDATABLE_ATTEMPT, &id.attempt);
                self.update_job_options(options, None);
            }
        }
    }
}

/// The progress that an update sets, if any.
fn checked_progress(update: &UpdateJob) -> Result<Option<String>> {
    let Some(text) = update.extensions.get(UpdateJob::PROGRESS)? else { return Ok(None) };
    check(text.len() <= MAX_PROGRESS_BYTES, "progress", "at most 256 bytes")?;
    check(!text.contains(char::is_control), "progress", "one line without control characters")?;
    Ok(Some(text))
}
