//! `template remove`.

use hodei_proto::v1::{RemoveTemplateRequest, template_service_client::TemplateServiceClient};

use crate::{Global, commands::provider::state::done, exit::CommandResult, output};

/// Remove a template with all of its versions. Pipelines that were started from it stay.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node template remove release")]
pub struct Args {
    /// Its name
    name: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global
            .client()?
            .write(|conn| {
                let request = conn.request(RemoveTemplateRequest { name: self.name.clone() });
                async move { TemplateServiceClient::new(conn.channel).remove_template(request).await }
            })
            .await?;
        output::warn(&answer.warnings);
        done(global, self.name, "is removed")
    }
}
