//! Converts limits, schedules and templates, and what a submission says of its place in the queue.

use hodei_proto::v1;
use hodei_state::{
    State,
    command::PutLimit,
    ids::{JobId, Millis, WallTime},
    limit::{Group, Limit, Queuing},
    more::More,
    pipeline::Terms,
    schedule::{MissedRuns, Overlap, Run, RunEnd, RunResult, Schedule, run_id},
    start_time::DEFERRED,
    template::TemplateVersion,
};

use super::{
    attended,
    from_proto::{Bad, optional},
    to_proto::{identity, ms, optional_ms, reason, wall_ms},
};

/// The most live runs that a schedule shows.
const MAX_LIVE_RUNS: usize = 1_000;

/// What a spec may use that earlier releases would ignore.
pub const FEATURES: [&str; 4] = ["queue", "limits", "start_time", "attended"];

/// Which of [`FEATURES`] a spec uses.
#[must_use]
pub fn features(spec: &v1::JobSpec) -> Vec<String> {
    let has_start = spec.start_at_ms != 0 || spec.start_within_ms.is_some();
    let used = [!spec.queue.is_empty(), !spec.limits.is_empty(), has_start, spec.attended.is_some()];
    let used = FEATURES.into_iter().zip(used).filter(|(_, used)| *used);
    used.map(|(feature, _)| feature.to_owned()).collect()
}

/// What a spec says of its place in the queue; `None` if nothing.
///
/// # Errors
/// The first field that is wrong.
pub fn queuing(spec: &v1::JobSpec) -> Result<Option<Queuing>, Bad> {
    let start_at = u64::try_from(spec.start_at_ms).map_err(|_| Bad::new("start_at", "a time after 1970"))?;
    let queuing = Queuing {
        queue: optional(spec.queue.clone()),
        limits: spec.limits.clone(),
        start_at: (start_at > 0).then_some(WallTime(start_at)),
        start_within_ms: spec.start_within_ms,
    };
    queuing.check()?;
    Ok(Some(queuing).filter(|queuing| *queuing != Queuing::default()))
}

/// Adds to a converted job what it was submitted with.
pub fn add_queuing(wire: &mut v1::Job, terms: &Terms, submitted_at: Millis) {
    wire.start_by_ms = optional_ms(terms.start_by);
    let start_at = terms.start_at.map(|at| Millis(at.0));
    if wire.not_before_ms == ms(DEFERRED) {
        wire.not_before_ms = optional_ms(start_at);
        wire.start_by_ms = optional_ms(start_at.zip(terms.start_within()).map(|(at, within)| at.plus(within)));
    }
    let Some(spec) = &mut wire.spec else { return };
    spec.queue = terms.queue.clone().unwrap_or_default();
    spec.limits.clone_from(&terms.limits);
    spec.start_at_ms = optional_ms(start_at);
    let from = start_at.map_or(submitted_at, |at| at.max(submitted_at));
    spec.start_within_ms = terms.start_within().or(terms.start_by.map(|by| by.0.saturating_sub(from.0)));
    spec.attended = terms.attended().as_ref().map(attended::to_wire);
}

/// Checks that a new spec of a submitted job leaves its place in the queue as it is. It may say nothing of it.
///
/// # Errors
/// The first field that says something else.
pub fn check_kept(new: &v1::JobSpec, terms: Option<&Terms>, submitted_at: Millis) -> Result<(), Bad> {
    let mut job = v1::Job { spec: Some(v1::JobSpec::default()), ..v1::Job::default() };
    if let Some(terms) = terms {
        add_queuing(&mut job, terms, submitted_at);
    }
    let old = job.spec.unwrap_or_default();
    let same = [
        ("spec.queue", new.queue.is_empty() || new.queue == old.queue),
        ("spec.limits", new.limits.is_empty() || new.limits == old.limits),
        ("spec.start_at", new.start_at_ms == 0 || new.start_at_ms == old.start_at_ms),
        ("spec.start_within", new.start_within_ms.is_none() || new.start_within_ms == old.start_within_ms),
        ("spec.attended", new.attended.is_none() || new.attended == old.attended),
    ];
    match same.into_iter().find(|(_, same)| !same) {
        Some((field, _)) => Err(Bad::new(field, "as before, because the job was submitted with it")),
        None => Ok(()),
    }
}

/// The command that sets a limit.
#[must_use]
pub fn put_limit(request: v1::PutLimitRequest) -> PutLimit {
    use v1::put_limit_request::Most;
    let running = request.most.map(|most| match most {
        Most::Running(most) => Some(most),
        Most::Unlimited(_) => None,
    });
    PutLimit { name: request.name, running, weight: request.weight, more: More::default() }
}

/// Converts a limit.
#[must_use]
pub fn limit(state: &State, limit: &Limit) -> v1::Limit {
    let now = Group::of_limit(&limit.name).map_or(0, |group| state.running_in(group));
    v1::Limit { name: limit.name.clone(), running: limit.running, weight: limit.weight, now }
}

/// What happens to missed runs.
///
/// # Errors
/// The text is none of the choices.
pub fn missed(text: &str) -> Result<MissedRuns, Bad> {
    match text {
        "" | "latest" => Ok(MissedRuns::Latest),
        "none" => Ok(MissedRuns::Never),
        _ => Err(Bad::new("missed", "latest or none")),
    }
}

/// What happens if the last run has not ended.
///
/// # Errors
/// The text is none of the choices.
pub fn overlap(text: &str) -> Result<Overlap, Bad> {
    match text {
        "" | "skip" => Ok(Overlap::Skip),
        "replace" => Ok(Overlap::Replace),
        "allow" => Ok(Overlap::Allow),
        _ => Err(Bad::new("overlap", "skip, replace or allow")),
    }
}

/// Converts a schedule, without what it starts.
#[must_use]
pub fn schedule(state: &State, schedule: &Schedule, now: WallTime) -> v1::Schedule {
    let (name, outcomes) = (&schedule.name, state.outcomes(schedule));
    let shown = |run: Run, end: Option<RunEnd>| v1::ScheduleRun {
        id: if run.is_started() { JobId(state.newest_of_run(name, run)).to_string() } else { String::new() },
        missed_since_ms: wall_ms(outcomes.missed_since.get(&run.at).copied()),
        ..self::run(name, run, end)
    };
    v1::Schedule {
        name: schedule.name.clone(),
        cron: schedule.cron.clone(),
        timezone: schedule.timezone.clone(),
        missed: if schedule.missed == MissedRuns::Latest { "latest" } else { "none" }.to_owned(),
        overlap: match schedule.overlap {
            Overlap::Skip => "skip",
            Overlap::Replace => "replace",
            Overlap::Allow => "allow",
        }
        .to_owned(),
        owner: Some(identity(&schedule.owner)),
        put_at_ms: ms(schedule.put_at),
        next_at_ms: wall_ms(schedule.next.filter(|_| schedule.paused.is_none())),
        paused: schedule.paused.is_some(),
        runs: schedule.runs.iter().rev().map(|run| shown(*run, outcomes.ends.get(&run.at).copied())).collect(),
        problem: schedule.problem.clone().unwrap_or_default(),
        work: None,
        health: state.schedule_health(schedule, now).name().to_owned(),
        failure: outcomes.failure.map(|run| failure(state, name, run)).unwrap_or_default(),
        last_success: outcomes.last_success.map(|run| shown(run, Some(RunEnd::Succeeded))),
        live_runs: state
            .live_runs(schedule)
            .into_iter()
            .rev()
            .take(MAX_LIVE_RUNS)
            .map(|run| shown(run, None))
            .collect(),
        expect_success_within_ms: schedule.expectation().map_or(0, |expected| expected.within_ms),
        warnings: Vec::new(),
    }
}

/// Why a run failed, in one line.
#[must_use]
pub fn failure(state: &State, schedule: &str, run: Run) -> String {
    let due = crate::json::time(wall_ms(run.at)).unwrap_or_default();
    let Some(job) = state.failed_job(schedule, run) else {
        let is_kept = state.run_end(schedule, run) == Some(RunEnd::Failed);
        return format!(
            "the run of {due}: {}",
            if is_kept { "a job was cancelled or skipped" } else { "its jobs are removed" }
        );
    };
    let name = state.spec(job.id).and_then(|spec| spec.name).unwrap_or_else(|| job.id.to_string());
    let why = job.reason.as_deref().and_then(|why| crate::json::in_short(&reason(why))).unwrap_or_default();
    format!("job {name} in the run of {due}: {why}")
}

/// Converts what became of a time at which a schedule was due. `end` is `None` unless its run has ended.
#[must_use]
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
    v1::ScheduleRun { at_ms: wall_ms(at), result: name.to_owned(), id, outcome, missed_since_ms: 0 }
}

/// Converts a version of a template.
#[must_use]
pub fn template(name: &str, version: &TemplateVersion) -> v1::Template {
    let TemplateVersion { version, by, at, .. } = version;
    v1::Template { name: name.to_owned(), version: *version, by: Some(identity(by)), at_ms: ms(*at) }
}

/// A template's name, and the version if the text names one.
///
/// # Errors
/// The version is no number.
pub fn template_and_version(text: &str) -> Result<(&str, Option<u32>), Bad> {
    let Some((name, version)) = text.split_once('@') else { return Ok((text, None)) };
    let version = version.parse().map_err(|_| Bad::new("template", "NAME or NAME@VERSION, such as release@3"))?;
    Ok((name, Some(version)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_spec_keeps_the_place_in_the_queue() {
        let (submitted, start_by) = (Millis(1_000), Some(Millis(61_000)));
        let terms = Terms { queue: Some("ci".into()), limits: vec!["deploy".into()], start_by, ..Terms::default() };
        let check = |spec: v1::JobSpec| check_kept(&spec, Some(&terms), submitted).map_err(|bad| bad.to_string());
        let same = v1::JobSpec {
            queue: "ci".into(),
            limits: vec!["deploy".into()],
            start_within_ms: Some(60_000),
            ..v1::JobSpec::default()
        };
        assert_eq!((check(same.clone()), check(v1::JobSpec::default())), (Ok(()), Ok(())));
        let refused = check(v1::JobSpec { limits: vec!["other".into()], ..same }).unwrap_err();
        assert!(refused.starts_with("spec.limits"), "{refused}");
        assert!(check_kept(&v1::JobSpec { queue: "ci".into(), ..v1::JobSpec::default() }, None, submitted).is_err());
    }
}
