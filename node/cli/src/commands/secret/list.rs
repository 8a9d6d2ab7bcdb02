//! `secret list`.

use hodei_api_types::json::Secret;
use hodei_proto::v1::ListSecretsRequest;

use crate::{Global, exit::CommandResult, output};

/// List secrets; their values are never shown.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node secret list")]
pub struct Args {}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let answer = client.read(&ListSecretsRequest {}).await?;
        let secrets: Vec<_> = answer.secrets.iter().map(Secret::from).collect();
        let is_any_restricted = secrets.iter().any(|secret| secret.users.is_some());
        let header = ["NAME", "VERSION", "PUT", "BY", "FOR?", "LINK?"];
        output::print_list(
            global.output,
            &secrets,
            header,
            |secret| row(secret, is_any_restricted),
            |secret| &secret.name,
        )
    }
}

fn row(secret: &Secret, shows_users: bool) -> [String; 6] {
    let link = secret.source.as_ref().zip(secret.reference.as_ref());
    [
        secret.name.clone(),
        secret.version.to_string(),
        output::shown_time(secret.put_at.as_ref()),
        secret.put_by_name.as_ref().unwrap_or(&secret.put_by).clone(),
        if shows_users { super::allow::users_text(secret.users.as_deref()) } else { String::new() },
        link.map_or_default(|(source, reference)| format!("{source} {reference}")),
    ]
}
