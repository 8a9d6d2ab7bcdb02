//! `template put`.

use std::path::PathBuf;

use hodei_api_types::{json::PutTemplate, pipelinefile};
use hodei_proto::v1::{GetTemplateRequest, PutTemplateRequest};

use crate::{
    Global,
    commands::{
        job::submission::{
            file::{bad_file, check_pipeline_level, read_text},
            file_hint::Content,
        },
        team::flag::TeamFlag,
    },
    exit::CommandResult,
    output,
};

const JOB_AS_TEMPLATE: &str = "expected a pipeline file, but this is a job file; move its keys below `jobs.NAME`";

/// Add a version of a template, unless the newest one has the same text.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node template put release -f release.toml")]
pub struct Args {
    /// The template's name
    name: String,
    /// A pipeline file in TOML, YAML or JSON; `-` reads stdin
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    team: TeamFlag,
}

impl Args {
    pub async fn run(mut self, global: &Global) -> CommandResult {
        let (file, name) = read_text(&self.file, "pipeline")?;
        if let Err(error) = pipelinefile::params(&file) {
            let error = error.with_suggestion();
            let is_job = Content::of(&file) == Some(Content::Job);
            let problem = if is_job { JOB_AS_TEMPLATE.to_owned() } else { error.to_string() };
            return Err(bad_file(&error, format!("{name}: {problem}")));
        }

        let client = global.client()?;
        check_pipeline_level(&client, &file).await?;
        if self.team.resolve(None).is_some()
            && client.read(&GetTemplateRequest { name: self.name.clone() }).await.is_ok()
        {
            // The team of a template never changes.
            self.team.ignore_variable(None);
        }
        let team = self.team.resolve_existing(&client, None).await?;
        let message = PutTemplateRequest { name: self.name.clone(), file, team };
        let answer = client.write(&message).await?;

        let put = PutTemplate {
            name: self.name,
            version: answer.version,
            existing: answer.existing,
            warnings: answer.warnings,
        };
        output::warn(&put.warnings);
        let version = format!("{}@{}", put.name, put.version);
        let suffix = if put.existing { " (unchanged)" } else { "" };
        output::print_value(global.output, &format!("{version}{suffix}"), &put, &version)
    }
}
