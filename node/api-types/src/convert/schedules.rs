//! Converts schedules and their runs.

use hodei_proto::v1;
use hodei_state::{
    State,
    ids::{JobId, WallTime},
    schedule::{MissedRuns, Overlap, Run, RunEnd, RunResult, Schedule, run_id},
};

use super::{
    from_proto::FieldError,
    to_proto::{ms, named_identity, reason, wall_ms},
};
use crate::{reason::reason_text, text::time};

/// The maximum number of live runs that are listed for a schedule.
const MAX_LIVE_RUNS: usize = 1_000;

/// Parses the policy for missed runs.
pub fn missed_policy(text: &str) -> Result<MissedRuns, FieldError> {
    match text {
        "" | "latest" => Ok(MissedRuns::Latest),
        "none" => Ok(MissedRuns::Never),
        _ => Err(FieldError::new("missed", "latest or none")),
    }
}

/// Parses the policy for a run that is due while the previous run is still live.
pub fn overlap_policy(text: &str) -> Result<Overlap, FieldError> {
    match text {
        "" | "skip" => Ok(Overlap::Skip),
        "replace" => Ok(Overlap::Replace),
        "allow" => Ok(Overlap::Allow),
        _ => Err(FieldError::new("overlap", "skip, replace or allow")),
    }
}

/// Converts a schedule, except its `work`: the file or template that it runs.
pub fn schedule(state: &State, schedule: &Schedule, now: WallTime) -> v1::Schedule {
    let name = &schedule.name;
    let outcomes = state.outcomes(schedule);
    let convert_run = |run: Run, end: Option<RunEnd>| v1::ScheduleRun {
        id: if run.is_started() { JobId(state.newest_of_run(name, run)).to_string() } else { String::new() },
        missed_since_ms: wall_ms(outcomes.missed_since.get(&run.at).copied()),
        due_ms: wall_ms(state.chosen_due_time(schedule, run)),
        ..self::run(name, run, end)
    };

    v1::Schedule {
        name: schedule.name.clone(),
        cron: schedule.timing.cron.clone(),
        timezone: schedule.timing.timezone.clone(),
        missed: if schedule.timing.missed == MissedRuns::Latest { "latest" } else { "none" }.to_owned(),
        overlap: match schedule.timing.overlap {
            Overlap::Skip => "skip",
            Overlap::Replace => "replace",
            Overlap::Allow => "allow",
        }
        .to_owned(),
        owner: Some(named_identity(state, &schedule.owner)),
        put_at_ms: ms(schedule.put_at),
        next_at_ms: wall_ms(schedule.next.filter(|_| schedule.paused.is_none())),
        paused: schedule.paused.is_some(),
        runs: schedule.runs.iter().rev().map(|run| convert_run(*run, outcomes.ends.get(&run.at).copied())).collect(),
        problem: schedule.problem.clone().unwrap_or_default(),
        work: None,
        health: state.schedule_health(schedule, now).name().to_owned(),
        failure: outcomes.failure.map_or_default(|run| failure(state, name, run)),
        last_success: outcomes.last_success.map(|run| convert_run(run, Some(RunEnd::Succeeded))),
        live_runs: state
            .live_runs(schedule)
            .into_iter()
            .rev()
            .take(MAX_LIVE_RUNS)
            .map(|run| convert_run(run, None))
            .collect(),
        expect_success_within_ms: schedule.expectation().map_or(0, |expected| expected.within_ms),
        warnings: Vec::new(),
        team: schedule.team().unwrap_or_default(),
        redacted: false,
    }
}

/// Why a run failed, in one line.
pub fn failure(state: &State, schedule: &str, run: Run) -> String {
    let chosen = state.schedule(schedule).and_then(|schedule| state.chosen_due_time(schedule, run));
    let due = time(wall_ms(chosen.unwrap_or(run.at))).unwrap_or_default();
    let Some(job) = state.failed_job(schedule, run) else {
        let is_kept = state.run_end(schedule, run) == Some(RunEnd::Failed);
        return format!(
            "the run of {due}: {}",
            if is_kept { "a job was cancelled or skipped" } else { "its jobs were deleted" }
        );
    };

    let name = state.spec(job.id).and_then(|spec| spec.name).unwrap_or_else(|| job.id.to_string());
    // This line goes into alerts, so it must not contain the job's own message.
    let end = job.reason.as_deref().map(|end| v1::Reason { message: String::new(), ..reason(end) });
    let cause = end.as_ref().map_or_default(reason_text);
    format!("job {name} in the run of {due}: {cause}")
}

/// Converts a run of a schedule, including a missed or skipped one. `end` is `None` unless the run has ended.
pub fn run(schedule: &str, Run { at, result }: Run, end: Option<RunEnd>) -> v1::ScheduleRun {
    let (name, has_id) = match result {
        RunResult::Job => ("job", true),
        RunResult::Pipeline => ("pipeline", true),
        RunResult::Missed => ("missed", false),
        RunResult::Overlapped => ("overlapped", false),
        RunResult::Refused => ("refused", false),
    };

    let id = JobId(run_id(schedule, at));
    let outcome = match end {
        None => "live",
        Some(RunEnd::Succeeded) => "succeeded",
        Some(RunEnd::Failed) => "failed",
        Some(RunEnd::Cancelled) => "cancelled",
        Some(RunEnd::Unknown) => "unknown",
    };

    let (id, outcome) = if has_id { (id.to_string(), outcome.to_owned()) } else { Default::default() };
    v1::ScheduleRun { at_ms: wall_ms(at), result: name.to_owned(), id, outcome, missed_since_ms: 0, due_ms: 0 }
}
