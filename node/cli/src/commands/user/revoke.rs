//! `user revoke ID`.

use hodei_api_types::convert::users::id_digits;
use hodei_proto::v1::{Identity, RevokeUserRequest};

use crate::{
    Global,
    client::Client,
    exit::{CommandResult, Failure},
    local_admin::users,
    output::{self, Format, role},
};

/// Permanently revoke a user or an administrator.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Running jobs continue. Waiting jobs are held until an administrator releases or cancels them. Schedules\npause, and tokens that the user created become invalid.\n\nExample:\n  hodei-node user revoke ana"
)]
pub struct Args {
    /// The user's name or id, or at least four of the id's last digits
    id: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let resolved = resolve_suffix(&client, &self.id).await?;
        let id = resolved.as_ref().map_or(&self.id, |identity| &identity.id).clone();
        let answer = client.write(&RevokeUserRequest { id }).await?;

        output::warn(&answer.warnings);
        if global.output != Format::Quiet {
            let identity =
                answer.user.or(resolved).map_or(self.id, |user| format!("{} {}", role(user.role()), user.id));
            output::note(format_args!("{identity} is revoked"));
        }
        Ok(0)
    }
}

/// Resolves an id suffix to a user, because releases without user names accept only full ids. Returns `None` if the
/// node should resolve the argument itself.
async fn resolve_suffix(client: &Client, typed: &str) -> Result<Option<Identity>, Failure> {
    let Some(digits) = id_digits(typed) else { return Ok(None) };
    let mut all: Vec<_> = users(client).await?.into_iter().filter_map(|user| user.identity).collect();
    if all.iter().any(|identity| !identity.name.is_empty()) {
        return Ok(None);
    }

    all.retain(|identity| identity.id.replace('-', "").ends_with(&digits));
    if all.len() > 1 {
        let ids: Vec<_> = all.iter().map(|identity| identity.id.as_str()).collect();
        return Err(Failure::other(format!("{typed} matches several users: {}", ids.join(", "))));
    }
    all.pop()
        .map(Some)
        .ok_or_else(|| Failure::other(format!("no user or administrator has an id that ends in {typed}")))
}
