//! `user revoke ID`.

use hodei_proto::v1::RevokeUserRequest;

use crate::{
    Global,
    exit::CommandResult,
    output::{self, Format, role},
};

/// Permanently revoke a user or an administrator.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The user's jobs keep running. Tokens that the user created become invalid.\n\nExample:\n  hodei-node user revoke ana"
)]
pub struct Args {
    /// The user's name or id, or at least four of the id's last digits
    id: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global.client()?.write(&RevokeUserRequest { id: self.id.clone() }).await?;
        output::warn(&answer.warnings);
        if global.output != Format::Quiet {
            let who = answer.user.map_or(self.id, |user| format!("{} {}", role(user.role()), user.id));
            output::note(format_args!("{who} is revoked"));
        }
        Ok(0)
    }
}
