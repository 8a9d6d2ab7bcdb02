//! Lines about limits, priorities, schedules and templates.

use std::{error::Error, fmt::Write as _};

use hodei_state::{
    State,
    command::{
        Command, Envelope, Fire, Fired, Named, PauseSchedule, PutLimit, PutSchedule, PutTemplate, SetPriority,
        SubmitOnTerms,
    },
    ids::WallTime,
    limit::{Group, Queuing},
    more::More,
    schedule::{Due, MissedRuns, Overlap, RunResult},
    spec::Body,
};

use super::{names, parse::Arguments};

type Parsed<T> = Result<T, Box<dyn Error>>;

/// The command that the line proposes; `None` if the line is about something else.
pub(super) fn envelope(arguments: &Arguments<'_>) -> Parsed<Option<Envelope>> {
    let name = || arguments.word(0).map(str::to_string);
    let named = || Ok::<_, Box<dyn Error>>(Named { name: name()?, more: More::default() });
    let (default_caller, command) = match arguments.line.name.as_str() {
        "limit" => {
            let running = arguments.text("running").map(|running| match running {
                "any" => Ok(None),
                number => number.parse().map(Some),
            });
            let weight = arguments.text("weight").map(str::parse).transpose()?;
            let put = PutLimit { name: name()?, running: running.transpose()?, weight, more: More::default() };
            ("a1", Command::PutLimit(Box::new(put)))
        }
        "remove-limit" => ("a1", Command::RemoveLimit(named()?)),
        "reach-time" => {
            ("n1", Command::ReachTime { now: WallTime(arguments.word(0)?.parse()?), more: More::default() })
        }
        "priority" => {
            let (job, priority) = (names::job(arguments.word(0)?)?, arguments.word(1)?.parse()?);
            ("u1", Command::SetPriority(SetPriority { job, priority, more: More::default() }))
        }
        "put-schedule" => ("u1", put_schedule(arguments)?),
        "remove-schedule" => ("u1", Command::RemoveSchedule(named()?)),
        line @ ("pause" | "resume") => {
            let (paused, next) = (line == "pause", time(arguments, "next")?);
            ("u1", Command::PauseSchedule(PauseSchedule { name: name()?, paused, next, more: More::default() }))
        }
        "fire" => ("n1", fire(arguments)?),
        "fired" => ("n1", fired(arguments)?),
        "template" => {
            let digest = [arguments.number("digest", 1)?; 32];
            let file = Body::Inline(b"file".to_vec());
            ("u1", Command::PutTemplate(Box::new(PutTemplate { name: name()?, digest, file, more: More::default() })))
        }
        "remove-template" => ("u1", Command::RemoveTemplate(named()?)),
        _ => return super::providers::envelope(arguments),
    };
    let caller = names::caller(arguments.text("by").unwrap_or(default_caller))?;
    Ok(Some(Envelope { caller, command }))
}

fn time(arguments: &Arguments<'_>, key: &str) -> Parsed<Option<WallTime>> {
    Ok(arguments.text(key).map(str::parse).transpose()?.map(WallTime))
}

/// put-schedule NAME next=MS [missed=never] [overlap=replace|allow]
fn put_schedule(arguments: &Arguments<'_>) -> Parsed<Command> {
    Ok(Command::PutSchedule(Box::new(PutSchedule {
        name: arguments.word(0)?.to_string(),
        cron: "30 2 * * *".to_string(),
        timezone: "UTC".to_string(),
        missed: if arguments.text("missed") == Some("never") { MissedRuns::Never } else { MissedRuns::Latest },
        overlap: match arguments.text("overlap") {
            Some("replace") => Overlap::Replace,
            Some("allow") => Overlap::Allow,
            _ => Overlap::Skip,
        },
        next: time(arguments, "next")?,
        work: Body::Inline(b"work".to_vec()),
        more: More::default(),
    })))
}

/// fire NAME at=MS next=MS [run=MS|missed|moved]
fn fire(arguments: &Arguments<'_>) -> Parsed<Command> {
    let at = time(arguments, "at")?.ok_or("expected at=MS")?;
    let due = match arguments.text("run") {
        Some("missed") => Due::Missed,
        Some("moved") => Due::Moved,
        Some(run) => Due::Run(WallTime(run.parse()?)),
        None => Due::Run(at),
    };
    let (name, next) = (arguments.word(0)?.to_string(), time(arguments, "next")?);
    Ok(Command::Fire(Box::new(Fire { name, at, due, next, more: More::default() })))
}

/// fired NAME at=MS result=job|pipeline|overlapped|refused [problem=TEXT]
fn fired(arguments: &Arguments<'_>) -> Parsed<Command> {
    let result = match arguments.text("result") {
        Some("pipeline") => RunResult::Pipeline,
        Some("overlapped") => RunResult::Overlapped,
        Some("refused") => RunResult::Refused,
        _ => RunResult::Job,
    };
    Ok(Command::Fired(Box::new(Fired {
        name: arguments.word(0)?.to_string(),
        at: time(arguments, "at")?.ok_or("expected at=MS")?,
        result,
        problem: arguments.text("problem").map(str::to_string),
        more: More::default(),
    })))
}

/// [queue=NAME] [limit=NAME]… [start-at=MS] [start-within=MS]
pub(super) fn queuing(arguments: &Arguments<'_>, more: More<6>) -> Parsed<More<6>> {
    let queuing = Queuing {
        queue: arguments.text("queue").map(str::to_string),
        limits: arguments.all("limit").map(str::to_string).collect(),
        start_at: time(arguments, "start-at")?.map(|at| WallTime(at.0)),
        start_within_ms: arguments.text("start-within").map(str::parse).transpose()?,
    };
    Ok(if queuing == Queuing::default() { more } else { more.with(SubmitOnTerms::QUEUING, &queuing) })
}

/// What a transcript shows of limits, schedules and templates.
pub(super) fn query(state: &State, name: &str) -> Option<String> {
    let mut shown = String::new();
    match name {
        "limits" => {
            let mut limits: Vec<_> = state.limits().collect();
            limits.sort_by(|a, b| a.name.cmp(&b.name));
            for limit in limits {
                let running = Group::of_limit(&limit.name).map_or(0, |group| state.running_in(group));
                writeln!(shown, "{}: {running} of {:?} run, weight {:?}", limit.name, limit.running, limit.weight)
                    .ok()?;
            }
        }
        "schedules" => {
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
        }
        "templates" => {
            for template in state.templates() {
                let versions = state.template_versions(&template.name);
                let versions: Vec<_> = versions.map(|version| version.version.to_string()).collect();
                writeln!(shown, "{}: {}", template.name, versions.join(" ")).ok()?;
            }
        }
        _ => return None,
    }
    Some(names::shorten(&shown))
}
