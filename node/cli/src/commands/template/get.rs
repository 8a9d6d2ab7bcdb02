//! `template get`.

use hodei_api_types::json::TemplateFile;
use hodei_proto::v1::GetTemplateRequest;
use serde::Serialize;

use crate::{
    Global,
    exit::CommandResult,
    output::{self, Output},
};

/// Show a template with its parameters and versions.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "With --output quiet, only its file is printed.\n\nExample:\n  hodei-node template get release\n  hodei-node template get release@3 --output quiet > release.toml"
)]
pub struct Args {
    /// The template's name, or NAME@VERSION
    name: String,
}

impl Output for TemplateFile {
    fn table(&self) -> String {
        let version = &self.template;
        let mut text = format!(
            "name       {}\nversion    {} of {}\nsince      {}\nby         {}",
            version.name,
            version.version,
            self.versions.iter().map(|version| version.version.to_string()).collect::<Vec<_>>().join(" "),
            output::shown_time(version.at.as_ref()),
            version.by_name.clone().or(version.by.clone()).unwrap_or_default(),
        );
        text.extend(version.team.as_ref().map(|team| format!("\nteam       {team}")));

        if !self.params.is_empty() {
            let rows = self.params.iter().map(|param| {
                let allowed = if param.one_of.is_empty() { param.kind.clone() } else { param.one_of.join(", ") };
                let default = param.default.clone().unwrap_or_else(|| "(required)".to_owned());
                [param.name.clone(), allowed, default, param.description.clone().unwrap_or_default()]
            });
            text += &format!("\n\n{}", output::table(["PARAMETER", "VALUES", "DEFAULT", "ABOUT"], rows));
        }
        text
    }

    fn json(&self) -> impl Serialize {
        self
    }

    fn quiet(&self) -> String {
        self.file.trim_end().to_owned()
    }
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global.client()?.read(&GetTemplateRequest { name: self.name.clone() }).await?;
        output::print(global.output, &TemplateFile::from(&answer))?;
        Ok(0)
    }
}
