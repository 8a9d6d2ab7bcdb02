//! `secret remove NAME`.

use hodei_objects::json::RemovedSecret;
use hodei_proto::v1::{RemoveSecretRequest, secret_service_client::SecretServiceClient};
use serde::Serialize;

use crate::{
    Global,
    exit::CommandResult,
    output::{self, Output},
};

/// Remove a secret. A job that names it and has not started yet fails; one that runs keeps what it has.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node secret remove db/password")]
pub struct Args {
    /// The secret's name
    name: String,
}

impl Output for RemovedSecret {
    fn table(&self) -> String {
        format!("secret {} is removed", self.name)
    }

    fn json(&self) -> impl Serialize {
        self
    }

    fn quiet(&self) -> String {
        self.name.clone()
    }
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let answer = client
            .write(|conn| {
                let request = conn.request(RemoveSecretRequest { name: self.name.clone() });
                async move { SecretServiceClient::new(conn.channel).remove_secret(request).await }
            })
            .await?;
        output::warn(&answer.warnings);
        output::print(global.output, &RemovedSecret::new(self.name))?;
        Ok(0)
    }
}
