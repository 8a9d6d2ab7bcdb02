//! `user revoke ID`.

use hodei_proto::v1::RevokeUserRequest;
use hodei_state::ids::UserId;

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
    after_help = "The user's jobs keep running. Tokens that the user created become invalid.\n\nExample:\n  hodei-node user revoke 0c1d2e3f"
)]
pub struct Args {
    /// The user's id, or at least four of its last digits
    id: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let (of, id) = find(&client, &self.id).await?;
        let answer = client.write(&RevokeUserRequest { id: id.clone() }).await?;
        output::warn(&answer.warnings);
        if global.output != Format::Quiet {
            output::note(format_args!("{of} {id} is revoked"));
        }
        Ok(0)
    }
}

/// The role and the full id for what a user typed.
async fn find(client: &Client, typed: &str) -> Result<(&'static str, String), Failure> {
    let wanted = typed.to_ascii_lowercase().replace('-', "");
    if typed.parse::<UserId>().is_err() && (wanted.len() < 4 || !wanted.bytes().all(|digit| digit.is_ascii_hexdigit()))
    {
        return Err(Failure::bad_input(format!("{typed:?}: expected a user's id, or at least its last four digits")));
    }
    let all = users(client).await?.into_iter().filter_map(|user| user.identity);
    let mut fitting: Vec<_> = all.map(|who| (role(who.role()), who.id)).collect();
    fitting.retain(|(_, id)| id.replace('-', "").ends_with(&wanted));
    match fitting.as_slice() {
        [one] => Ok(one.clone()),
        [] => Err(Failure::other(format!("no user or administrator has an id that ends in {typed}"))),
        many => {
            let ids: Vec<_> = many.iter().map(|(_, id)| id.as_str()).collect();
            Err(Failure::other(format!("{typed} matches several users: {}", ids.join(", "))))
        }
    }
}
