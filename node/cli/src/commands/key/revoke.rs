//! `key revoke ID`.

use hodei_api_types::json::{ApiKey, RevokedKey};
use hodei_proto::v1::RevokeKeyRequest;
use hodei_state::ids::KeyId;

use super::list;
use crate::{
    Global,
    exit::{CommandResult, Failure},
    output::{self, Format},
    typed_id,
};

/// Revoke an API key, and name the keys that it has created.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node key revoke prometheus\n  hodei-node key revoke leaked --descendants")]
pub struct Args {
    /// Key id, at least its last four hex digits, or key name
    id: String,
    /// Also revoke all keys that were created with this key, directly or indirectly
    #[arg(long)]
    descendants: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let all = async { Ok(list::keys(&client).await?.into_iter().map(|key| (key.id, key.name)).collect()) };
        let id = typed_id::find_named::<KeyId>("key", &self.id, all).await?;

        let answer = client.write(&RevokeKeyRequest { id: id.clone(), descendants: self.descendants }).await?;
        if self.descendants && !answer.descendants_revoked {
            return Err(Failure::other(format!(
                "key {id} is revoked, but this node's release does not know a key's descendants: check `key list`"
            )));
        }

        let descendants: Vec<_> = answer.descendants.iter().map(ApiKey::from).collect();
        if global.output != Format::Quiet {
            output::note(format_args!("key {id} is revoked"));
        }
        for ApiKey { id: child, name, state, .. } in &descendants {
            if *state == "valid" {
                output::note(format_args!(
                    "warning: its descendant {child} ({name}) is still valid; --descendants revokes it"
                ));
            } else if global.output != Format::Quiet {
                output::note(format_args!("its descendant {child} ({name}) is {state}"));
            }
        }

        if global.output == Format::Json {
            return output::print_value(Format::Json, "", RevokedKey { id, descendants }, "");
        }
        Ok(0)
    }
}
