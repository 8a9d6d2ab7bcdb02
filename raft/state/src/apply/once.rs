//! Applies an unsafe command at most once ([`crate::request`]).

use super::{Context, Result};
use crate::command::Once;
use crate::model::outcome::Refusal;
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
        self.put_request_outcome(context.caller, once.id, outcome.clone());
        Ok(outcome)
    }
}
