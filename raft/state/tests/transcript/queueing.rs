//! Lines about a job's queue, priority and start time.

use std::error::Error;

use hodei_state::{
    command::{Command, Envelope, SetPriority, SubmitWithOptions},
    extensions::Extensions,
    ids::WallTime,
    limit::QueueOptions,
};

use super::{names, parse::Arguments, schedules::time};

type Parsed<T> = Result<T, Box<dyn Error>>;

/// The command that the line proposes; `None` if the line is about something else.
pub(super) fn envelope(arguments: &Arguments<'_>) -> Parsed<Option<Envelope>> {
    let (default_caller, command) = match arguments.line.name.as_str() {
        "reach-time" => {
            ("n1", Command::ReachTime { now: WallTime(arguments.word(0)?.parse()?), extensions: Extensions::default() })
        }
        "update" => ("u1", super::updates::update(arguments)?),
        "mark" => ("u1", super::updates::mark(arguments)?),
        "limit-timeouts" => ("a1", super::updates::limit_timeouts(arguments)?),
        "priority" => {
            let (job, priority) = (names::job(arguments.word(0)?)?, arguments.word(1)?.parse()?);
            ("u1", Command::SetPriority(SetPriority { job, priority, extensions: Extensions::default() }))
        }
        _ => return super::secret_links::envelope(arguments),
    };
    let caller = names::caller(arguments.text("by").unwrap_or(default_caller))?;
    Ok(Some(Envelope { caller, command }))
}

/// [queue=NAME] [limit=NAME]… [start-at=MS] [start-within=MS]
pub(super) fn queuing(
    arguments: &Arguments<'_>,
    extensions: Extensions<SubmitWithOptions>,
) -> Parsed<Extensions<SubmitWithOptions>> {
    let queuing = QueueOptions {
        queue: arguments.text("queue").map(str::to_string),
        limits: arguments.all("limit").map(str::to_string).collect(),
        start_at: time(arguments, "start-at")?.map(|at| WallTime(at.0)),
        start_within_ms: arguments.text("start-within").map(str::parse).transpose()?,
    };
    Ok(if queuing == QueueOptions::default() {
        extensions
    } else {
        extensions.with(SubmitWithOptions::QUEUING, &queuing)
    })
}
