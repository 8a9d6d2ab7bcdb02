//! `cluster set`.

use hodei_api_types::json;
use hodei_proto::v1::SetRightsRequest;
use hodei_state::access::Rights;

use crate::{Global, exit::CommandResult, output};

/// Change the settings of the cluster.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node cluster set --rights owners")]
pub struct Args {
    /// private: only a job's owner, its team and administrators read or change it. owners: every user may read it
    #[arg(long, value_name = "RIGHTS", value_parser = parse_rights)]
    rights: Rights,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let rights = self.rights.as_str();
        let answer = global.client()?.write(&SetRightsRequest { rights: rights.to_owned() }).await?;
        output::warn(&answer.warnings);

        let text = if self.rights == Rights::Private {
            "rights: private; only their owners, their teams and administrators read the content of jobs, pipelines and schedules"
        } else {
            "rights: owners; users may read all jobs, pipelines, schedules and templates, but change only their own"
        };
        output::print_value(
            global.output,
            text,
            json::Rights { rights: rights.to_owned(), warnings: answer.warnings },
            rights,
        )
    }
}

fn parse_rights(text: &str) -> Result<Rights, String> {
    text.parse().map_err(|expected| format!("expected {expected}"))
}
