//! Lines about updates and marks of jobs, and about timeouts.

use std::{error::Error, str::FromStr};

use hodei_scheduler::{LeaderMemory, reserving_job};
use hodei_state::{
    Now, State,
    command::{Clearance, Command, MarkJob, PutLimit, UpdateJob},
    extensions::Extensions,
    mark::Mark,
};

use super::{names, parse::Arguments};

type Parsed<T> = Result<T, Box<dyn Error>>;

/// update J [timeout=MS|none] [priority=N] [cpu=N] [memory=N] [gpu=N [hundredths=N]] [parallel=N] [clearance=unchecked|admin]
/// [progress=TEXT]
pub(super) fn update(arguments: &Arguments<'_>) -> Parsed<Command> {
    let mut extensions = Extensions::default();
    if let Some(text) = free_text(arguments, "progress")? {
        extensions = extensions.with(UpdateJob::PROGRESS, &text);
    }

    Ok(Command::UpdateJob(Box::new(UpdateJob {
        job: names::job(arguments.word(0)?)?,
        timeout_ms: arguments.text("timeout").map(timeout).transpose()?,
        priority: optional(arguments, "priority")?,
        cpu_millis: optional(arguments, "cpu")?,
        memory_mb: optional(arguments, "memory")?,
        gpu: optional(arguments, "gpu")?,
        gpu_fraction: optional::<u32>(arguments, "hundredths")?.map(TryInto::try_into).transpose()?,
        max_parallel: optional(arguments, "parallel")?,
        clearance: match arguments.text("clearance") {
            Some("unchecked") => Clearance::Unchecked,
            Some("admin") => Clearance::Administrator,
            _ => Clearance::Unreserved,
        },
        extensions,
    })))
}

/// mark J succeeded|failed [reason=TEXT]
pub(super) fn mark(arguments: &Arguments<'_>) -> Parsed<Command> {
    let mark = match arguments.word(1)? {
        "succeeded" => Mark::Succeeded,
        "failed" => Mark::Failed,
        other => return Err(format!("unknown mark {other}").into()),
    };
    let job = names::job(arguments.word(0)?)?;
    let reason = free_text(arguments, "reason")?.unwrap_or_default();
    Ok(Command::MarkJob(Box::new(MarkJob { job, mark, reason, extensions: Extensions::default() })))
}

/// The value of `KEY=TEXT`, repeated as often as `times=N` says.
fn free_text(arguments: &Arguments<'_>, key: &str) -> Parsed<Option<String>> {
    let times = arguments.number("times", 1)?;
    Ok(arguments.text(key).map(|text| text.repeat(times)))
}

/// limit-timeouts NAME [default=MS|none] [max=MS|none]
pub(super) fn limit_timeouts(arguments: &Arguments<'_>) -> Parsed<Command> {
    let name = arguments.word(0)?.to_owned();
    let mut put = PutLimit { name, running: None, weight: None, extensions: Extensions::default() };
    for (key, field) in [("default", PutLimit::DEFAULT_TIMEOUT), ("max", PutLimit::MAX_TIMEOUT)] {
        if let Some(text) = arguments.text(key) {
            put.extensions = put.extensions.with(field, &timeout(text)?);
        }
    }
    Ok(Command::PutLimit(Box::new(put)))
}

/// settings J: the values that an update can change.
pub(super) fn settings(state: &State, arguments: &Arguments<'_>) -> Parsed<String> {
    let job = names::job(arguments.word(0)?)?;
    let spec = state.spec(job).ok_or("no such job")?;
    Ok(format!("timeout {:?}, priority {}, cpu {}", state.timeout_ms(job), spec.priority, spec.resources.cpu_millis))
}

/// reserved-by J: the waiting job that keeps users from extending J.
pub(super) fn reserved_by(state: &State, memory: &LeaderMemory, now: Now, arguments: &Arguments<'_>) -> Parsed<String> {
    let waiting = reserving_job(state, memory, now, names::job(arguments.word(0)?)?);
    Ok(waiting.map_or("nobody".to_owned(), |job| names::shorten(&job.to_string())))
}

fn optional<T: FromStr<Err: Error + 'static>>(arguments: &Arguments<'_>, key: &str) -> Parsed<Option<T>> {
    Ok(arguments.text(key).map(str::parse).transpose()?)
}

fn timeout(text: &str) -> Parsed<Option<u64>> {
    Ok((text != "none").then(|| text.parse()).transpose()?)
}
