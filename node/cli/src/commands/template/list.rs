//! `template list`.

use hodei_api_types::json::Template;
use hodei_proto::v1::ListTemplatesRequest;

use crate::{Global, exit::CommandResult, output};

/// The names of the forge bridge's records begin with this.
const RECORD_PREFIX: &str = ".forge.";

/// List the newest version of each template.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node template list")]
pub struct Args {
    /// Also list the templates in which the forge bridge keeps its record
    #[arg(long)]
    all: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global.client()?.read(&ListTemplatesRequest {}).await?;
        let listed = answer.templates.iter().filter(|template| self.all || !template.name.starts_with(RECORD_PREFIX));
        let templates: Vec<_> = listed.map(Template::from).collect();
        output::print_list(global.output, &templates, ["NAME", "VERSION", "SINCE", "BY", "TEAM?"], row, |template| {
            &template.name
        })
    }
}

fn row(template: &Template) -> [String; 5] {
    let Template { name, version, by, by_name, at, team } = template;
    [
        name.clone(),
        version.to_string(),
        at.clone().unwrap_or_default(),
        by_name.clone().or(by.clone()).unwrap_or_default(),
        team.clone().unwrap_or_default(),
    ]
}
