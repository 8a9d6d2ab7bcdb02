//! Recognizes the runs of frequent schedules that tell nothing new.
//!
//! A run is a **repeat** if its schedule's next run was due within 15 minutes, and has ended with the same result. So
//! of each streak of equal results, only the last run is no repeat:
//!
//! ```text
//! 12:00 succeeded   repeat
//! 12:01 succeeded
//! 12:02 failed      repeat
//! 12:03 failed
//! 12:04 running
//! ```
//!
//! Lists can hide repeats, and retention removes them first. Manual runs and retries are never repeats. Nothing is
//! stored, because the id of the next run follows from the schedule's name and a due time. `apply` does not use this
//! module.
//!
//! A stream of events cannot wait for the next run, so events are judged by the previous one. If that has succeeded,
//! a run's start and success are **routine**. Above, that leaves the events of 12:00, the failure of 12:02, and all
//! later events.

use std::collections::BTreeMap;

use super::{runs::due_time, schedules::MINUTE_MS};
use crate::model::{
    events::Event,
    ids::{Caller, JobId, PipelineId, WallTime},
    job::JobState,
    schedule::{Run, RunEnd, RunResult, run_id},
};
use crate::state::State;

/// The longest time between a repeat and the next run.
const MAX_GAP_MINUTES: u64 = 15;

impl State {
    /// Whether the job is a repeat, or belongs to a pipeline that is one.
    pub fn is_repeat_job(&self, job: JobId) -> bool {
        self.is_repeat(self.enclosing_run(job))
    }

    /// Whether the job or pipeline with this id is a repeat.
    pub fn is_repeat(&self, id: u128) -> bool {
        self.schedule_of_repeat(id).is_some()
    }

    /// Whether the job or pipeline with this id is a repeat that its schedule no longer refers to.
    pub fn is_old_repeat(&self, id: u128) -> bool {
        let Some(name) = self.schedule_of_repeat(id) else { return false };

        let at = due_time(id);
        let is_in_history = self.schedule(&name).is_some_and(|schedule| schedule.run(at).is_some());
        let is_open = self.older_open_runs(&name).any(|run| run.at == at);
        !is_in_history && !is_open
    }

    /// A predicate that tells whether an event is routine. It examines each run only once.
    pub fn routine_predicate(&self) -> impl FnMut(&Event) -> bool + '_ {
        let mut verdicts = BTreeMap::new();
        move |event: &Event| {
            // Once retention is at its limit, each run causes a removal.
            if matches!(event, Event::JobsRemoved { by: Caller::Node(_), .. }) {
                return true;
            }

            let run = self.run_progressing_in(event).filter(|id| due_time(*id).0.is_multiple_of(MINUTE_MS));
            run.is_some_and(|id| *verdicts.entry(id).or_insert_with(|| self.is_routine_run(id)))
        }
    }

    /// The id of the job or pipeline whose start or success the event reports.
    fn run_progressing_in(&self, event: &Event) -> Option<u128> {
        match event {
            Event::JobSubmitted { job, .. }
            | Event::JobScheduled { job, .. }
            | Event::JobStarted { job, .. }
            | Event::SecretUsed { job, .. }
            | Event::JobEnded { job, state: JobState::Succeeded, .. } => Some(self.enclosing_run(*job)),
            Event::PipelineCreated { pipeline, .. }
            | Event::PipelineStarted { pipeline }
            | Event::PipelineEnded { pipeline, result: RunEnd::Succeeded } => Some(pipeline.0),
            Event::ScheduleRan { name, at, result: RunResult::Job | RunResult::Pipeline } => Some(run_id(name, *at)),
            _ => None,
        }
    }

    /// Whether the run with this id, whose timestamp is a cron time, closely follows a successful run.
    fn is_routine_run(&self, id: u128) -> bool {
        if self.job(JobId(id)).is_none() && self.pipeline(PipelineId(id)).is_none() {
            // Retention removes repeats long before their events.
            return true;
        }

        // A new pipeline has no jobs yet, so its schedule is then found by the id alone.
        let job = self.pipeline_jobs(PipelineId(id), None).next().map_or(JobId(id), |job| job.id);
        let Some(name) = self.schedule_of_due_run(id, job) else { return false };

        let at = due_time(id);
        let earlier_times = (1..=MAX_GAP_MINUTES).filter_map(|minutes| at.0.checked_sub(minutes * MINUTE_MS));
        let previous = earlier_times.map(WallTime).find_map(|earlier| self.existing_run(&name, earlier));
        previous.is_some_and(|previous| self.run_end(&name, previous) == Some(RunEnd::Succeeded))
    }

    /// The id of the job's pipeline, or else of its array, or else its own.
    fn enclosing_run(&self, job: JobId) -> u128 {
        let job = self.task(job).map_or(job, |(array, _)| array);
        let pipeline = self.job_options(job).and_then(|options| options.pipeline);
        pipeline.map_or(job.0, |pipeline| pipeline.0)
    }

    /// The name of the schedule, if the job or pipeline with this id is a repeat.
    fn schedule_of_repeat(&self, id: u128) -> Option<String> {
        // This rules out nearly all other ids without reading a row.
        let at = due_time(id);
        if !at.0.is_multiple_of(MINUTE_MS) {
            return None;
        }

        let job = self.job(JobId(id)).or_else(|| self.pipeline_jobs(PipelineId(id), None).next())?;
        let name = self.schedule_of_due_run(id, job.id)?;
        let end = self.run_end(&name, self.existing_run(&name, at)?)?;

        let next = (1..=MAX_GAP_MINUTES).find_map(|minutes| self.existing_run(&name, at.plus(minutes * MINUTE_MS)))?;
        let next_end = self.run_end(&name, next)?;
        (next_end == end).then_some(name)
    }

    /// The schedule's run for a due time, if its job or pipeline exists.
    fn existing_run(&self, schedule: &str, at: WallTime) -> Option<Run> {
        let id = run_id(schedule, at);
        if self.job(JobId(id)).is_some() {
            return Some(Run { at, result: RunResult::Job });
        }
        self.pipeline(PipelineId(id)).map(|_| Run { at, result: RunResult::Pipeline })
    }
}
