//! Lines about secrets keys. The id of a key is a number; `secret` seals with 8.

use std::error::Error;

use hodei_state::{
    State,
    command::{AddSecretsKey, Command, Envelope, Reseal},
    extensions::Extensions,
    secrets_key::{KeyLink, Sealed, SealedItem},
};

use super::{names, parse::Arguments};

type Parsed<T> = Result<T, Box<dyn Error>>;

/// The command that the line proposes; `None` if the line is about something else.
pub(super) fn envelope(arguments: &Arguments<'_>) -> Parsed<Option<Envelope>> {
    let extensions = Extensions::default();
    let sealed = |at| -> Parsed<_> {
        Ok(Sealed { key: [arguments.word(at)?.parse()?; 8], bytes: vec![7; arguments.number("len", 30)?] })
    };
    let (default_caller, command) = match arguments.line.name.as_str() {
        // rotate-key OLD NEW request=N [len=BYTES]
        "rotate-key" => {
            let (request, link) = (arguments.number("request", 0)?, KeyLink { new: sealed(0)?, old: sealed(1)? });
            ("a1", Command::AddSecretsKey(Box::new(AddSecretsKey { request, link, extensions })))
        }
        // reseal VERSION KEY [len=BYTES]
        "reseal" => {
            let item = SealedItem::Secret(names::secret(arguments.word(0)?)?);
            ("n1", Command::Reseal(Box::new(Reseal { item, sealed: sealed(1)?, extensions })))
        }
        _ => return super::schedules::envelope(arguments),
    };
    let caller = names::caller(arguments.text("by").unwrap_or(default_caller))?;
    Ok(Some(Envelope { caller, command }))
}

pub(super) fn show(state: &State) -> String {
    let keys = state
        .secrets_keys()
        .map(|key| format!("key {} is {}, by {}\n", key.number, key.link.new_id()[0], key.added_by));
    let stale = state.stale_seals().map(|item| format!("stale: {item:?}\n"));
    names::shorten(&keys.chain(stale).collect::<String>())
}
