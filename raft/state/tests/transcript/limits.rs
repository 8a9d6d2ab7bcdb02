//! Lines about limits.

use std::{error::Error, fmt::Write as _};

use hodei_state::{
    State,
    command::{Command, Envelope, PutLimit, RemoveByName},
    limit::Group,
    more::More,
};

use super::{names, parse::Arguments};

type Parsed<T> = Result<T, Box<dyn Error>>;

/// The command that the line proposes; `None` if the line is about something else.
pub(super) fn envelope(arguments: &Arguments<'_>) -> Parsed<Option<Envelope>> {
    let name = || arguments.word(0).map(str::to_string);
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
        "remove-limit" => ("a1", Command::RemoveLimit(RemoveByName { name: name()?, more: More::default() })),
        _ => return super::secrets_keys::envelope(arguments),
    };
    let caller = names::caller(arguments.text("by").unwrap_or(default_caller))?;
    Ok(Some(Envelope { caller, command }))
}

pub(super) fn show(state: &State) -> Option<String> {
    let mut shown = String::new();
    let mut limits: Vec<_> = state.limits().collect();
    limits.sort_by(|a, b| a.name.cmp(&b.name));
    for limit in limits {
        let running = Group::of_limit(&limit.name).map_or(0, |group| state.running_in(group));
        writeln!(shown, "{}: {running} of {:?} run, weight {:?}", limit.name, limit.running, limit.weight).ok()?;
    }
    Some(names::shorten(&shown))
}
