//! `secret link NAME SOURCE REFERENCE`.

use hodei_api_types::json::PutSecret;
use hodei_proto::v1::{LinkSecretRequest, SecretLink};
use hodei_state::{secret_link, validate};
use uuid::Uuid;

use crate::{
    Global,
    exit::{CommandResult, Failure},
    output,
};

/// Link a secret to a secret source, such as Vault. Its value is read when an attempt starts, and is never stored.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node secret link db/password vault 'kv/data/db#password'\n\nThe link replaces a stored value or an earlier link. If the link is known to fail, it replaces a working secret only with --force."
)]
pub struct Args {
    /// 1 to 128 letters, digits, _, ., - or /
    name: String,
    /// The name of an executable in /etc/hodei/secret-sources on the nodes
    source: String,
    /// The secret's location in the source; for Vault: PATH#KEY
    reference: String,
    /// Also allow this user or team:NAME; may be repeated. A new secret is for the administrators, and an existing one keeps its users
    #[arg(long = "for", value_name = "USER")]
    users: Vec<String>,
    /// Allow all users
    #[arg(long, conflicts_with = "users")]
    everybody: bool,
    /// Replace a value or a link that works, even if this link is known to fail
    #[arg(long)]
    force: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let Self { name, source, reference, users, everybody, force } = self;
        let valid = validate::secret_name(&name, "NAME").and_then(|()| secret_link::validate(&source, &reference));
        valid.map_err(|error| Failure::bad_input(error.to_string()))?;

        let text = format!("secret {name} is linked to {reference} in {source}");
        let link = Some(SecretLink { source, reference });
        let request = LinkSecretRequest { id: Uuid::now_v7().to_string(), name: name.clone(), link, users, force };
        let client = global.client()?;
        let answer = client.write(&request).await?;
        if everybody {
            super::allow::allow_everybody(&client, &name).await?;
        }

        output::warn(&answer.warnings);
        output::print_value(
            global.output,
            &text,
            &PutSecret { name, version: answer.version },
            &answer.version.to_string(),
        )
    }
}
