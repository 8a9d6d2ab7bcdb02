//! `secret list`.

use hodei_objects::json::Secret;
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
        if secrets.iter().any(|secret| secret.source.is_some()) {
            let header = ["NAME", "VERSION", "PUT", "BY", "FOR", "LINK"];
            return output::print_list(global.output, &secrets, header, row_with_link, |secret| &secret.name);
        }
        output::print_list(global.output, &secrets, ["NAME", "VERSION", "PUT", "BY", "FOR"], row, |secret| &secret.name)
    }
}

fn row(secret: &Secret) -> [String; 5] {
    let put_at = secret.put_at.clone().unwrap_or_default();
    let put_by = secret.put_by_name.as_ref().unwrap_or(&secret.put_by).clone();
    [secret.name.clone(), secret.version.to_string(), put_at, put_by, super::allow::users_text(secret.users.as_deref())]
}

fn row_with_link(secret: &Secret) -> [String; 6] {
    let [name, version, put_at, put_by, users] = row(secret);
    let link = secret
        .source
        .as_ref()
        .zip(secret.reference.as_ref())
        .map(|(source, reference)| format!("{source} {reference}"));
    [name, version, put_at, put_by, users, link.unwrap_or_default()]
}
