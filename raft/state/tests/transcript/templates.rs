//! Lines about templates.

use std::{error::Error, fmt::Write as _};

use hodei_state::{
    State,
    command::{Command, Envelope, PutTemplate, RemoveByName},
    extensions::Extensions,
    spec::Body,
};

use super::{names, parse::Arguments};

type Parsed<T> = Result<T, Box<dyn Error>>;

/// The command that the line proposes; `None` if the line is about something else.
pub(super) fn envelope(arguments: &Arguments<'_>) -> Parsed<Option<Envelope>> {
    let name = || arguments.word(0).map(str::to_string);
    let (default_caller, command) = match arguments.line.name.as_str() {
        "template" => {
            let digest = [arguments.number("digest", 1)?; 32];
            let file = Body::Inline(b"file".to_vec());
            (
                "u1",
                Command::PutTemplate(Box::new(PutTemplate {
                    name: name()?,
                    digest,
                    file,
                    extensions: Extensions::default(),
                })),
            )
        }
        "remove-template" => {
            ("u1", Command::RemoveTemplate(RemoveByName { name: name()?, extensions: Extensions::default() }))
        }
        _ => return super::notifications::envelope(arguments),
    };
    let caller = names::caller(arguments.text("by").unwrap_or(default_caller))?;
    Ok(Some(Envelope { caller, command }))
}

pub(super) fn show(state: &State) -> Option<String> {
    let mut shown = String::new();
    for template in state.templates() {
        let versions = state.template_versions(&template.name);
        let versions: Vec<_> = versions.map(|version| version.version.to_string()).collect();
        writeln!(shown, "{}: {}", template.name, versions.join(" ")).ok()?;
    }
    Some(names::shorten(&shown))
}
