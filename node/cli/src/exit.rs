//! How a command ends: its exit code, and the message of a failure on stderr.

use futures::future::LocalBoxFuture;
use hodei_api_types::json;
pub use hodei_client::failure::{CommandResult, Failure, code};

use super::output::{self, Format};

/// A running command. An `async fn` is compiled into the crate and the future that await it; the box keeps each command's code
/// and state in its own module.
pub type CommandFuture<'a> = LocalBoxFuture<'a, CommandResult>;

/// Prints a failure on stderr: as text for people, or as one JSON object for programs.
pub fn tell(failure: &Failure, format: Format) {
    if format == Format::Json {
        let Failure { code, message, field, .. } = failure.clone();
        return output::note(json::value(json::Error { code, message, field }));
    }
    output::note(format_args!("error: {failure}"));
}
