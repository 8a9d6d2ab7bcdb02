//! `key revoke ID`.

use hodei_proto::v1::RevokeKeyRequest;
use hodei_state::ids::KeyId;

use super::list;
use crate::{
    Global,
    exit::CommandResult,
    output::{self, Format},
    typed_id,
};

/// Revoke an API key.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node key revoke prometheus")]
pub struct Args {
    /// Key id, at least its last four hex digits, or key name
    id: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let all = async { Ok(list::keys(&client).await?.into_iter().map(|key| (key.id, key.name)).collect()) };
        let id = typed_id::find_named::<KeyId>("key", &self.id, all).await?;
        client.write(&RevokeKeyRequest { id: id.clone() }).await?;
        if global.output != Format::Quiet {
            output::note(format_args!("key {id} is revoked"));
        }
        Ok(0)
    }
}
