//! `template put`.

use std::path::PathBuf;

use hodei_objects::{json::PutTemplate, pipelinefile};
use hodei_proto::v1::{PutTemplateRequest, template_service_client::TemplateServiceClient};
use serde::Serialize;

use crate::{
    Global,
    commands::job::options::{bad_file, read_text},
    exit::CommandResult,
    output::{self, Output},
};

/// Add a version of a template, unless the newest one has the same text.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node template put release -f release.toml")]
pub struct Args {
    /// Its name
    name: String,
    /// A pipeline file in TOML, YAML or JSON; `-` reads standard input
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
}

impl Output for PutTemplate {
    fn table(&self) -> String {
        let again = if self.existing { " (it had this text already)" } else { "" };
        format!("{}@{}{again}", self.name, self.version)
    }

    fn json(&self) -> impl Serialize {
        self
    }

    fn quiet(&self) -> String {
        format!("{}@{}", self.name, self.version)
    }
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (file, name) = read_text(&self.file, "pipeline")?;
        pipelinefile::params(&file).map_err(|bad| bad_file(&bad, format!("{name}: {bad}")))?;
        let message = PutTemplateRequest { name: self.name.clone(), file };
        let answer = global
            .client()?
            .write(|conn| {
                let request = conn.request(message.clone());
                async move { TemplateServiceClient::new(conn.channel).put_template(request).await }
            })
            .await?;
        let put = PutTemplate {
            name: self.name,
            version: answer.version,
            existing: answer.existing,
            warnings: answer.warnings,
        };
        output::warn(&put.warnings);
        output::print(global.output, &put)?;
        Ok(0)
    }
}
