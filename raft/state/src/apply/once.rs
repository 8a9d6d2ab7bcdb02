//! Applies an unsafe command at most once ([`crate::request`]).

use super::{Context, Result};
use crate::command::{Command, Once, fields::PinSelector};
use crate::format::extensions::Extensions;
use crate::model::outcome::{Outcome, Refusal};
use crate::state::State;

impl State {
    pub(super) fn apply_once(&mut self, context: Context, once: &Once) -> Result {
        if once.command.is_repeatable() {
            return Err(Refusal::Invalid { field: "command".to_owned(), expected: "an unsafe command".to_owned() });
        }

        // A repeat needs no rights: it changes nothing, and its first try may have given those rights away.
        if let Some(earlier) = self.request_outcome(context.caller, once.id)
            && !crate::armed!("bug::no-deduplication")
        {
            return Ok(earlier.clone());
        }

        let outcome = self.dispatch(context, &once.command)?;
        let claims_key = matches!(&once.command, Command::PinSelector { extensions, .. } if extensions.has(Command::IDEMPOTENCY_KEY));
        self.put_request_outcome(context.caller, once.id, outcome.clone(), claims_key);
        Ok(outcome)
    }

    pub(super) fn pin_selector(
        &self,
        context: Context,
        selector: &str,
        extensions: &Extensions<PinSelector>,
    ) -> Result {
        if let Some(key) = extensions.get(Command::IDEMPOTENCY_KEY)? {
            self.check_key_unused(context.caller, &key)?;
        }
        Ok(Outcome::Pinned { selector: selector.to_owned() })
    }
}
