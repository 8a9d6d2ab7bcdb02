//! `key create`.

use std::time::Duration;

use hodei_api_types::{convert::keys, json::CreatedKey};
use hodei_common::api_key::ApiKey;
use hodei_proto::v1::CreateKeyRequest;
use hodei_state::key::Scope;
use uuid::Uuid;

use crate::{
    Global, duration,
    exit::CommandResult,
    output::{self, Format},
};

/// Create an API key. It is printed only once, on stdout.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Revoking the owner also revokes the key. The key never has more permissions than its owner.\n\nExample:\n  hodei-node key create --name ci --scope user --ttl 30d > ci.key    # as a plain user\n  hodei-node key create --name ops --scope admin > ops.key"
)]
pub struct Args {
    /// Name of the key
    #[arg(long)]
    name: String,
    /// Permissions of the key: read, user (a plain user's jobs) or admin (everything)
    #[arg(long, value_name = "S")]
    scope: Scope,
    /// How long the key is valid
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = duration)]
    ttl: Duration,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let key = ApiKey::random();
        let message = CreateKeyRequest {
            id: Uuid::now_v7().to_string(),
            name: self.name,
            scope: keys::scope(self.scope).into(),
            ttl_ms: u64::try_from(self.ttl.as_millis()).unwrap_or(u64::MAX),
            secret_sha256: key.hash().to_vec(),
        };
        let answer = global.client()?.write(&message).await?;

        let created = CreatedKey {
            id: answer.id,
            key: key.reveal(),
            name: message.name,
            scope: self.scope.as_str(),
            expires_at: hodei_api_types::json::time(answer.expires_at_ms),
        };
        if global.output == Format::Table {
            let expires = output::shown_time(created.expires_at.as_ref());
            output::note(format_args!("key {}, for scope {}, until {expires}", created.id, created.scope));
        }
        output::print_value(global.output, &created.key, &created, &created.key)
    }
}
