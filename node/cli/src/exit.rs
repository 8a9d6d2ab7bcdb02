//! How a command ends: its exit code, and the message of a failure on stderr.

use futures::future::LocalBoxFuture;
use hodei_api_types::json;
pub use hodei_client::failure::{CommandResult, Failure, code};

use super::output::{self, Format};

/// A running command. Boxing keeps each command's code and state in its own module. A plain `async fn` would be
/// compiled into the crate and the future that await it.
pub type CommandFuture<'a> = LocalBoxFuture<'a, CommandResult>;

/// Prints a failure on stderr, as text or as one JSON object.
pub fn print_failure(failure: &Failure, format: Format) {
    if format == Format::Json {
        let Failure { code, message, field, .. } = failure.clone();
        return output::note(json::value(json::Error { code, message, field }));
    }
    output::note_lines(format_args!("error: {failure}"));
}
