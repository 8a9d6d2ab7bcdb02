//! Follows the runs of a schedule to their end.
//!
//! A run is **open** from its submission until [`crate::command::SettleRuns`] copies its result into the schedule's
//! [`RunOutcomes`], where it outlives the job. An open run that drops out of the bounded history gets a row of its own
//! ([`OpenRun`]). Readers do not wait for that command: [`State::outcomes`] includes the open runs that have ended.
//! A retry of a run's job or pipeline opens the run again.

use std::{collections::BTreeMap, iter::successors};

use crate::format::extensions::Extensions;
use crate::model::{
    ids::{JobId, PipelineId, WallTime},
    job::Job,
    pipeline::{Pipeline, PipelineState},
    provider::name_key,
    schedule::{
        BLOCKED_SKIPS, Health, MAX_RUNS, NEWEST_RUN_LEVEL, OpenRun, Overlap, Run, RunEnd, RunOutcomes, RunResult,
        Schedule, TRACKING_LEVEL, run_id,
    },
    timeout::timeout_ms,
};
use crate::state::State;

/// Maximum number of an array's tasks, or of a pipeline's jobs, that one search reads.
const MAX_TASKS_SEARCHED: u32 = 10_000;
/// How far a chain of retries is followed back.
pub(in crate::state) const MAX_RETRIES_SEARCHED: usize = 1_000;

/// The due time of a run, which is the timestamp in its id.
pub(in crate::state) fn due_time(id: u128) -> WallTime {
    WallTime(u64::try_from(id >> 80).unwrap_or_default())
}

impl State {
    /// The past due time for which a user has started this run, if any.
    pub fn chosen_due_time(&self, schedule: &Schedule, run: Run) -> Option<WallTime> {
        let in_row = schedule.chosen_due_times().and_then(|times| times.get(&run.at).copied());
        in_row.or_else(|| self.open_runs.get(&(name_key(&schedule.name), run.at))?.chosen_due_time())
    }

    /// Stores the chosen due times of exactly those runs that the schedule's row refers to.
    pub(crate) fn refresh_due_times(&self, schedule: &mut Schedule) {
        let RunOutcomes { last_success, failure, .. } = schedule.settled_outcomes();
        let runs = schedule.runs.iter().copied().chain(last_success).chain(failure);
        let times: BTreeMap<_, _> =
            runs.filter_map(|run| Some((run.at, self.chosen_due_time(schedule, run)?))).collect();

        if times.is_empty() {
            schedule.extensions.remove(Schedule::CHOSEN_DUE_TIMES);
        } else {
            schedule.extensions.set(Schedule::CHOSEN_DUE_TIMES, &times);
        }
    }

    /// Whether `run` was due after `other`. Unless a user has chosen one of the due times, the order in the history
    /// takes precedence, because the times may have come from a clock that was ahead.
    fn is_due_later(&self, schedule: &Schedule, run: Run, other: Run) -> bool {
        let chosen = |run: Run| self.chosen_due_time(schedule, run);
        let compares_times = chosen(run).or(chosen(other)).is_some();
        let sort_key = |run: Run| {
            let due = compares_times.then(|| chosen(run).unwrap_or(run.at));
            (due, schedule.runs.iter().position(|known| known.at == run.at), run.at)
        };
        sort_key(run) > sort_key(other)
    }

    /// The started runs of a schedule whose results are not recorded yet, oldest first.
    fn open_runs(&self, schedule: &Schedule) -> Vec<Run> {
        let ends = schedule.settled_outcomes().ends;
        let recent = schedule.runs.iter().filter(|run| run.is_started() && !ends.contains_key(&run.at));
        self.older_open_runs(&schedule.name).chain(recent.copied()).collect()
    }

    /// The runs that have dropped out of a schedule's history before their results were recorded, oldest first.
    pub fn older_open_runs(&self, schedule: &str) -> impl DoubleEndedIterator<Item = Run> {
        let key = name_key(schedule);
        self.open_runs.range((key, WallTime(0))..=(key, WallTime(u64::MAX))).map(|(_, open)| open.run)
    }

    /// The runs of a schedule that have not ended, oldest first.
    pub fn live_runs(&self, schedule: &Schedule) -> Vec<Run> {
        let mut runs = self.open_runs(schedule);
        runs.retain(|run| self.run_end(&schedule.name, *run).is_none());
        runs
    }

    /// The runs of a schedule that have ended, but whose results are not recorded in its row yet, oldest first.
    pub fn unsettled_runs(&self, schedule: &Schedule) -> Vec<(Run, RunEnd)> {
        let ended = |run: Run| Some((run, self.run_end(&schedule.name, run)?));
        self.open_runs(schedule).into_iter().filter_map(ended).collect()
    }

    /// Whether `id` is the id that a schedule will give to one of its future runs.
    pub(crate) fn is_future_run(&self, id: u128) -> bool {
        let at = due_time(id);
        // A run's id contains its due time, which is a whole minute. This rules out nearly all ids without a search.
        if !at.0.is_multiple_of(60_000) {
            return false;
        }

        let is_ahead = |schedule: &Schedule| schedule.due != Some(at) && schedule.next.is_some_and(|next| next <= at);
        self.schedules()
            .any(|schedule| schedule.paused.is_none() && is_ahead(schedule) && run_id(&schedule.name, at) == id)
    }

    /// The id of the job or pipeline of a run, or of its newest retry.
    pub fn newest_of_run(&self, schedule: &str, run: Run) -> u128 {
        let id = run_id(schedule, run.at);
        if run.result != RunResult::Pipeline {
            return self.current_run(JobId(id)).0;
        }

        let has_started = |retry: &&Pipeline| retry.progress().is_some_and(|progress| progress.started);
        let retries =
            successors(self.pipeline(PipelineId(id)), |pipeline| self.retry_of_pipeline(pipeline).filter(has_started));
        retries.last().map_or(id, |newest| newest.id.0)
    }

    /// Clears the recorded result of a scheduled run when that run is retried. `retry` is the id of the new job or
    /// pipeline. Does nothing if the retried work is not in a schedule's history.
    pub(crate) fn reopen_run(&mut self, retry: u128) {
        let earlier = |id: &u128| match self.job(JobId(*id)) {
            Some(job) => job.retry_of.as_deref().map(|job| job.0),
            None => self.pipeline_progress(Some(PipelineId(*id)))?.retry_of.map(|pipeline| pipeline.0),
        };
        let first = successors(Some(retry), earlier).take(MAX_RETRIES_SEARCHED).last().unwrap_or(retry);

        let at = due_time(first);
        let of_run = |schedule: &&Schedule| run_id(&schedule.name, at) == first;
        let Some(mut schedule) = self.schedules().find(of_run).cloned() else { return };

        let mut outcomes = schedule.settled_outcomes();
        if outcomes.ends.remove(&at).is_some() {
            schedule.extensions.set(Schedule::SETTLED, &outcomes);
            self.write_schedule(schedule);
        }
    }

    /// If the pipeline is a run of a schedule with [`Overlap::Replace`], returns the newest run that supersedes it.
    pub fn replacing_run(&self, pipeline: &Pipeline) -> Option<PipelineId> {
        let earlier = |later: &&Pipeline| self.pipeline(later.progress()?.retry_of?);
        let oldest = successors(Some(pipeline), earlier).take(MAX_RETRIES_SEARCHED).last()?;
        let first = oldest.progress()?.retry_of.unwrap_or(oldest.id).0;

        let schedule = self.schedules().find(|schedule| run_id(&schedule.name, due_time(first)) == first)?;
        let runs = schedule.runs.iter().copied().filter(|run| run.result == RunResult::Pipeline);
        let newest_run =
            runs.reduce(|newest, run| if self.is_due_later(schedule, newest, run) { newest } else { run })?;
        let newest = run_id(&schedule.name, newest_run.at);
        (schedule.timing.overlap == Overlap::Replace && newest != first).then_some(PipelineId(newest))
    }

    /// The result of a run's job or pipeline; `None` if it has not ended.
    pub fn run_end(&self, schedule: &str, run: Run) -> Option<RunEnd> {
        let id = self.newest_of_run(schedule, run);
        if run.result != RunResult::Pipeline {
            return self.job(JobId(id)).map_or(Some(RunEnd::Unknown), |job| self.result_of_job(job));
        }

        let Some(pipeline) = self.pipeline(PipelineId(id)) else { return Some(RunEnd::Unknown) };
        let has_ended = !matches!(self.pipeline_state(pipeline), PipelineState::Created | PipelineState::Active);
        pipeline.all_jobs_ended().then(|| if has_ended { self.pipeline_result(pipeline) } else { RunEnd::Unknown })
    }

    /// The job or task that caused a run to fail, unless it was removed.
    pub fn failed_job(&self, schedule: &str, run: Run) -> Option<&Job> {
        self.failure_in(self.newest_of_run(schedule, run), run)
            .or_else(|| self.failure_in(run_id(schedule, run.at), run))
    }

    /// The job or task that has failed in the job or pipeline with this id.
    fn failure_in(&self, id: u128, run: Run) -> Option<&Job> {
        let has_failed = |job: &&Job| self.has_own_failure(job);
        let job = if run.result == RunResult::Pipeline {
            let pipeline = self.pipeline(PipelineId(id)).filter(|pipeline| pipeline.progress().is_some())?;
            self.pipeline_failure(pipeline)?
        } else {
            self.job(JobId(id)).filter(has_failed)?
        };

        let task = self.array(job.id).and_then(|array| {
            let mut positions = 0..array.tasks.all.min(MAX_TASKS_SEARCHED);
            positions.find_map(|position| self.task_job(job.id, array.number(position)?).filter(has_failed))
        });
        Some(task.unwrap_or(job))
    }

    /// The results of a schedule's runs, including results that are not recorded in its row yet.
    pub fn outcomes(&self, schedule: &Schedule) -> RunOutcomes {
        let mut outcomes = schedule.settled_outcomes();
        for (run, end) in self.unsettled_runs(schedule) {
            if schedule.run(run.at).is_some() {
                outcomes.ends.insert(run.at, end);
            }

            // A run that ends late must not override the result of a newer run.
            let is_newer =
                |other: &Run| self.feature_level() >= NEWEST_RUN_LEVEL && self.is_due_later(schedule, *other, run);
            let newer_success = outcomes.last_success.filter(is_newer);
            let newer_failure = outcomes.failure.filter(is_newer);
            match end {
                RunEnd::Succeeded => {
                    outcomes.last_success = newer_success.or(Some(run));
                    outcomes.failure = newer_failure;
                }
                RunEnd::Failed if newer_success.or(newer_failure).is_none() => outcomes.failure = Some(run),
                RunEnd::Failed | RunEnd::Cancelled | RunEnd::Unknown => {}
            }
        }
        outcomes
    }

    /// Whether a schedule needs attention at this wall-clock time.
    pub fn schedule_health(&self, schedule: &Schedule, now: WallTime) -> Health {
        if self.keeps_pause(schedule) {
            Health::Paused
        } else if self.is_revoked(schedule.owner) {
            Health::OwnerRevoked
        } else if schedule.problem.is_some() {
            Health::Refused
        } else if let Some(run) = self.outcomes(schedule).failure {
            Health::Failed(run)
        } else if schedule.expectation().is_some_and(|expected| expected.since.plus(expected.within_ms) < now) {
            Health::Overdue
        } else {
            self.blocking_run(schedule).map_or(Health::Ok, Health::Blocked)
        }
    }

    /// The live run without a timeout behind which the schedule has skipped its newest runs.
    fn blocking_run(&self, schedule: &Schedule) -> Option<Run> {
        // A manual run also starts beside a live one, so it does not interrupt the row of skipped runs.
        let due = schedule.runs.iter().rev().filter(|run| run.at.0.is_multiple_of(60_000));
        let mut skipped =
            due.filter(|run| run.result != RunResult::Missed).take_while(|run| run.result == RunResult::Overlapped);
        let first_skipped = skipped.nth(BLOCKED_SKIPS - 1)?;

        self.live_runs(schedule)
            .into_iter()
            .find(|run| run.at < first_skipped.at && self.lacks_timeout(&schedule.name, *run))
    }

    /// Whether a run has an unfinished job without a timeout.
    fn lacks_timeout(&self, schedule: &str, run: Run) -> bool {
        let is_unbounded = |job: &Job| {
            !job.state.is_terminal()
                && self.spec(job.id).is_some_and(|spec| timeout_ms(&spec, self.job_options(job.id)).is_none())
        };

        let id = self.newest_of_run(schedule, run);
        if run.result == RunResult::Pipeline {
            self.pipeline_jobs(PipelineId(id), None).take(MAX_TASKS_SEARCHED as usize).any(is_unbounded)
        } else {
            self.job(JobId(id)).is_some_and(is_unbounded)
        }
    }

    /// Whether a schedule is paused and stays paused when it is updated. An update lifts a pause that was caused only
    /// by revoking the owner or by transferring the schedule.
    pub fn keeps_pause(&self, schedule: &Schedule) -> bool {
        let has_lost_owner = || self.is_revoked(schedule.owner) || schedule.is_transferred();
        schedule.paused.is_some() && (schedule.is_paused_on_request() || !has_lost_owner())
    }

    /// Adds a run to the history, and drops the oldest one if the history is full.
    pub(crate) fn add_run_to_history(&mut self, schedule: &mut Schedule, run: Run) {
        let key = name_key(&schedule.name);
        if schedule.run(run.at).is_none() && !self.open_runs.contains(&(key, run.at)) {
            schedule.runs.push(run);
        }

        if schedule.runs.len() <= MAX_RUNS {
            return;
        }
        let oldest = schedule.runs.remove(0);
        if self.feature_level() < TRACKING_LEVEL {
            return;
        }

        // If the dropped run was started and has no recorded result yet, keep tracking it in a row of its own.
        let mut outcomes = schedule.settled_outcomes();
        outcomes.missed_since.remove(&oldest.at);
        let has_result = outcomes.ends.remove(&oldest.at).is_some();
        if oldest.is_started() && !has_result {
            let open = OpenRun { run: oldest, extensions: Extensions::default() }
                .with(OpenRun::CHOSEN_DUE_TIME, &self.chosen_due_time(schedule, oldest));
            self.open_runs.put((key, oldest.at), open, &mut self.dirty);
        }
        schedule.extensions.set(Schedule::SETTLED, &outcomes);
        self.refresh_due_times(schedule);
    }

    pub(crate) fn delete_open_run(&mut self, schedule: &str, at: WallTime) {
        let key = (name_key(schedule), at);
        if self.open_runs.contains(&key) {
            self.open_runs.remove(&key, &mut self.dirty);
        }
    }
}
