//! `pool remove NAME`.

use hodei_proto::v1::{RemovePoolRequest, provider_management_service_client::ProviderManagementServiceClient};

use crate::{Global, commands::provider::state::done, exit::CommandResult, output};

/// Remove a pool. Its workers go when they are idle.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node pool remove builders")]
pub struct Args {
    /// The pool's name
    name: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global
            .client()?
            .write(|conn| {
                let request = conn.request(RemovePoolRequest { name: self.name.clone() });
                async move { ProviderManagementServiceClient::new(conn.channel).remove_pool(request).await }
            })
            .await?;
        output::warn(&answer.warnings);
        done(global, self.name, "is removed")
    }
}
