//! Decides the leader's next step for a schedule. The leader's loop and the model test execute the steps.

use hodei_state::{
    State,
    command::{Command, FireSchedule, ScheduleFired, SettleRuns},
    extensions::Extensions,
    ids::{JobId, PipelineId, WallTime},
    pipeline::{Pipeline, PipelineState},
    schedule::{DueDecision, MissedRuns, Overlap, Run, RunResult, Schedule, TRACKING_LEVEL, run_id},
};

/// A run counts as missed if it cannot start within this time.
const MAX_START_DELAY_MS: u64 = 60_000;

/// The times at which a schedule is due.
pub trait Calendar {
    /// The first time after `at`.
    fn after(&self, at: WallTime) -> Option<WallTime>;
    /// The last time after `since`, up to and including `until`.
    fn last(&self, since: WallTime, until: WallTime) -> Option<WallTime>;
}

/// What to do about a schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScheduleStep {
    Propose(Command),
    /// Submit the run for this time, or complete its submission, and propose [`ScheduleFired`].
    Submit(WallTime),
    /// Cancel these runs, which the due run replaces.
    Cancel(Vec<Run>),
    /// Nothing to do until this time, until the schedule changes, or until one of its live runs ends.
    Wait(Option<WallTime>),
}

/// Decides what to do about a schedule. `now` is the wall clock of a majority.
pub fn step(state: &State, schedule: &Schedule, calendar: &impl Calendar, now: WallTime) -> ScheduleStep {
    if state.feature_level() >= TRACKING_LEVEL && !state.unsettled_runs(schedule).is_empty() {
        let settle = SettleRuns { name: schedule.name.clone(), now, extensions: Extensions::default() };
        return ScheduleStep::Propose(Command::SettleRuns(settle));
    }

    match (schedule.due, schedule.next) {
        (Some(due), _) => start(state, schedule, due),
        (None, Some(next)) if schedule.paused.is_none() => advance(schedule, calendar, next, now),
        (None, _) => ScheduleStep::Wait(None),
    }
}

/// Applies the overlap policy to a run that is due.
fn start(state: &State, schedule: &Schedule, at: WallTime) -> ScheduleStep {
    let id = run_id(&schedule.name, at);
    let has_begun = state.job(JobId(id)).is_some() || state.pipeline(PipelineId(id)).is_some();
    let mut live = state.live_runs(schedule);
    if has_begun || live.is_empty() || schedule.timing.overlap == Overlap::Allow {
        return ScheduleStep::Submit(at);
    }

    if schedule.timing.overlap == Overlap::Skip || schedule.paused.is_some() {
        let fired = ScheduleFired {
            name: schedule.name.clone(),
            at,
            result: RunResult::Overlapped,
            problem: None,
            extensions: Extensions::default(),
        };
        return ScheduleStep::Propose(Command::ScheduleFired(Box::new(fired)));
    }

    // The due run replaces the live runs: cancel them, and wait until they have ended.
    live.retain(|run| !is_cancelled(state, state.newest_of_run(&schedule.name, *run)));
    if live.is_empty() { ScheduleStep::Wait(None) } else { ScheduleStep::Cancel(live) }
}

/// Whether a run is cancelled, or will be after its deployment.
fn is_cancelled(state: &State, run: u128) -> bool {
    let is_ending =
        |pipeline: &Pipeline| pipeline.state == PipelineState::Cancelled || pipeline.deferred_replacement().is_some();
    state.job(JobId(run)).is_some_and(|job| job.cancel.is_some())
        || state.pipeline(PipelineId(run)).is_some_and(is_ending)
}

/// Decides whether the run at `next` is still ahead, due or missed, and advances the schedule accordingly.
fn advance(schedule: &Schedule, calendar: &impl Calendar, next: WallTime, now: WallTime) -> ScheduleStep {
    let following = calendar.after(now);
    // Only times after `since` can be due. Ignore a `since` in the future: it comes from a clock that was ahead.
    let since = if schedule.since > now { WallTime(0) } else { schedule.since };

    let due = if next > now {
        if following == Some(next) || following.is_none() {
            return ScheduleStep::Wait(Some(next));
        }
        // The calendar has another next time, so `next` was computed by a clock that was ahead.
        DueDecision::Moved
    } else if now.0 - next.0 <= MAX_START_DELAY_MS && next > since && calendar.last(next, now).is_none() {
        // The run is on time, and no later run has become due.
        DueDecision::Run(next)
    } else {
        // Of the times that have passed, only the latest may still run. Fall back to `next` explicitly, because an
        // update of the schedule may have removed that time from the calendar.
        let last = calendar.last(since.max(next), now).or(Some(next).filter(|next| *next > since));
        let is_wanted =
            |last: &WallTime| schedule.timing.missed == MissedRuns::Latest || now.0 - last.0 <= MAX_START_DELAY_MS;
        let is_new = |last: &WallTime| matches!(schedule.run(*last), None | Some(RunResult::Missed));
        last.filter(is_wanted).filter(is_new).map_or(DueDecision::Missed, DueDecision::Run)
    };

    let name = schedule.name.clone();
    let extensions = Extensions::default();
    ScheduleStep::Propose(Command::FireSchedule(Box::new(FireSchedule {
        name,
        at: next,
        due,
        next: following,
        extensions,
    })))
}
