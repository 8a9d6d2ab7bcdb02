//! `key revoke ID`.

use hodei_api_types::json::{ApiKey, RevokedKey};
use hodei_proto::v1::RevokeKeyRequest;
use hodei_state::ids::KeyId;

use super::list;
use crate::{
    Global,
    exit::CommandResult,
    output::{self, Format},
    typed_id,
};

/// Revoke an API key, and the keys that it has created.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node key revoke prometheus")]
pub struct Args {
    /// Key id, at least its last four hex digits, or key name
    id: String,
    /// Has no effect: descendants are always revoked
    #[arg(long, hide = true)]
    descendants: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let all = async { Ok(list::keys(&client).await?.into_iter().map(|key| (key.id, key.name)).collect()) };
        let id = typed_id::find_named::<KeyId>("key", &self.id, all).await?;

        let answer = client.write(&RevokeKeyRequest { id: id.clone(), descendants: true }).await?;
        let descendants: Vec<_> = answer.descendants.iter().map(ApiKey::from).collect();
        if global.output != Format::Quiet {
            output::note(format_args!("key {id} is revoked"));
            for ApiKey { id: child, name, state, .. } in &descendants {
                output::note(format_args!("its descendant {child} ({name}) is {state}"));
            }
        }

        if global.output == Format::Json {
            return output::print_value(Format::Json, "", RevokedKey { id, descendants }, "");
        }
        Ok(0)
    }
}
