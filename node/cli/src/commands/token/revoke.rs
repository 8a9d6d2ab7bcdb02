//! `token revoke ID`.

use hodei_proto::v1::RevokeTokenRequest;
use hodei_state::ids::TokenId;

use super::list;
use crate::{
    Global,
    exit::CommandResult,
    output::{self, Format},
    typed_id,
};

/// Revoke a token.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node token revoke 0c1d2e3f")]
pub struct Args {
    /// The token's id, or at least four of its last digits
    id: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let all = async { Ok(list::tokens(&client).await?.into_iter().map(|token| token.id).collect()) };
        let id = typed_id::find::<TokenId>("token", &self.id, all).await?;
        client.write(&RevokeTokenRequest { id: id.clone() }).await?;
        if global.output != Format::Quiet {
            output::note(format_args!("token {id} is revoked"));
        }
        Ok(0)
    }
}
