//! Lines about linked secrets and their sources.

use std::error::Error;

use hodei_state::{
    command::{Command, Envelope, LinkSecret},
    extensions::Extensions,
};

use super::{names, parse::Arguments};

type Parsed<T> = Result<T, Box<dyn Error>>;

/// The command that the line proposes; `None` if the line is about something else.
pub(super) fn envelope(arguments: &Arguments<'_>) -> Parsed<Option<Envelope>> {
    let (default_caller, command) = match arguments.line.name.as_str() {
        // link NAME ID SOURCE REFERENCE
        "link" => {
            let link = LinkSecret {
                name: arguments.word(0)?.to_string(),
                secret: names::secret(arguments.word(1)?)?,
                source: arguments.word(2)?.to_string(),
                reference: arguments.word(3)?.to_string(),
                users: None,
                extensions: Extensions::default(),
            };
            ("a1", Command::LinkSecret(Box::new(link)))
        }
        // source-failed J/N W/S
        "source-failed" => {
            let (attempt, by) = (arguments.attempt(arguments.word(0)?)?, names::session_ref(arguments.word(1)?)?);
            let extensions = Extensions::default().with(Command::SOURCE_ERROR, &"sealed".to_string());
            ("n1", Command::JobReturned { attempt, by, extensions })
        }
        _ => return super::files::envelope(arguments),
    };
    Ok(Some(Envelope { caller: names::caller(arguments.text("by").unwrap_or(default_caller))?, command }))
}
