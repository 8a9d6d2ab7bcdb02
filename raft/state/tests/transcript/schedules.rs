//! Lines about schedules.

use std::{error::Error, fmt::Write as _};

use hodei_state::{
    State,
    command::{Command, Envelope, FireSchedule, PauseSchedule, PutSchedule, RemoveByName, ScheduleFired},
    extensions::Extensions,
    ids::WallTime,
    schedule::{DueDecision, MissedRuns, Overlap, RunResult, Timing},
    spec::Body,
};

use super::{names, parse::Arguments};

type Parsed<T> = Result<T, Box<dyn Error>>;

/// The command that the line proposes; `None` if the line is about something else.
pub(super) fn envelope(arguments: &Arguments<'_>) -> Parsed<Option<Envelope>> {
    let name = || arguments.word(0).map(str::to_string);
    let (default_caller, command) = match arguments.line.name.as_str() {
        "put-schedule" => ("u1", put_schedule(arguments)?),
        "remove-schedule" => {
            ("u1", Command::RemoveSchedule(RemoveByName { name: name()?, extensions: Extensions::default() }))
        }
        line @ ("pause" | "resume") => {
            let (paused, next) = (line == "pause", time(arguments, "next")?);
            (
                "u1",
                Command::PauseSchedule(PauseSchedule {
                    name: name()?,
                    paused,
                    next,
                    extensions: Extensions::default(),
                }),
            )
        }
        "fire" => ("n1", fire(arguments)?),
        "fired" => ("n1", fired(arguments)?),
        _ => return super::cas::envelope(arguments),
    };
    let caller = names::caller(arguments.text("by").unwrap_or(default_caller))?;
    Ok(Some(Envelope { caller, command }))
}

pub(super) fn time(arguments: &Arguments<'_>, key: &str) -> Parsed<Option<WallTime>> {
    Ok(arguments.text(key).map(str::parse).transpose()?.map(WallTime))
}

/// put-schedule NAME next=MS [missed=never] [overlap=replace|allow] [send=B]…
fn put_schedule(arguments: &Arguments<'_>) -> Parsed<Command> {
    let bundles = super::files::digests(arguments, "send")?;
    Ok(Command::PutSchedule(Box::new(PutSchedule {
        name: arguments.word(0)?.to_string(),
        timing: Timing {
            cron: "30 2 * * *".to_string(),
            timezone: "UTC".to_string(),
            missed: if arguments.text("missed") == Some("never") { MissedRuns::Never } else { MissedRuns::Latest },
            overlap: match arguments.text("overlap") {
                Some("replace") => Overlap::Replace,
                Some("allow") => Overlap::Allow,
                _ => Overlap::Skip,
            },
        },
        next: time(arguments, "next")?,
        work: Body::Inline(b"work".to_vec()),
        extensions: if bundles.is_empty() {
            Extensions::default()
        } else {
            Extensions::default().with(PutSchedule::BUNDLES, &bundles)
        },
    })))
}

/// fire NAME at=MS next=MS [run=MS|missed|moved]
fn fire(arguments: &Arguments<'_>) -> Parsed<Command> {
    let at = time(arguments, "at")?.ok_or("expected at=MS")?;
    let due = match arguments.text("run") {
        Some("missed") => DueDecision::Missed,
        Some("moved") => DueDecision::Moved,
        Some(run) => DueDecision::Run(WallTime(run.parse()?)),
        None => DueDecision::Run(at),
    };
    let (name, next) = (arguments.word(0)?.to_string(), time(arguments, "next")?);
    Ok(Command::FireSchedule(Box::new(FireSchedule { name, at, due, next, extensions: Extensions::default() })))
}

/// fired NAME at=MS result=job|pipeline|overlapped|refused [problem=TEXT]
fn fired(arguments: &Arguments<'_>) -> Parsed<Command> {
    let result = match arguments.text("result") {
        Some("pipeline") => RunResult::Pipeline,
        Some("overlapped") => RunResult::Overlapped,
        Some("refused") => RunResult::Refused,
        _ => RunResult::Job,
    };
    Ok(Command::ScheduleFired(Box::new(ScheduleFired {
        name: arguments.word(0)?.to_string(),
        at: time(arguments, "at")?.ok_or("expected at=MS")?,
        result,
        problem: arguments.text("problem").map(str::to_string),
        extensions: Extensions::default(),
    })))
}

pub(super) fn show(state: &State) -> Option<String> {
    let mut shown = String::new();
    for schedule in state.schedules() {
        let time = |at: Option<WallTime>| at.map_or("never".to_string(), |at| at.0.to_string());
        let (next, due) = (time(schedule.next), time(schedule.due));
        write!(shown, "{} of {}: next {next}, due {due}", schedule.name, schedule.owner).ok()?;
        schedule.paused.iter().for_each(|by| shown.push_str(&format!(", paused by {by}")));
        schedule.problem.iter().for_each(|problem| shown.push_str(&format!(", {problem}")));
        for run in &schedule.runs {
            write!(shown, "\n  {} {:?}", run.at.0, run.result).ok()?;
        }
        shown.push('\n');
    }
    Some(names::shorten(&shown))
}
