//! `cluster set`.

use hodei_api_types::json;
use hodei_proto::v1::SetRightsRequest;
use hodei_state::access::Rights;

use crate::{Global, exit::CommandResult, output};

/// Change the settings of the cluster.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node cluster set --rights private")]
pub struct Args {
    /// Who may change a job, pipeline, schedule or template: shared (every user) or owners (its owner and administrators).
    /// private is like owners, and in addition only the owner, the team and administrators read commands, output and files
    #[arg(long, value_name = "RIGHTS")]
    rights: Rights,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let rights = self.rights.as_str();
        let answer = global.client()?.write(&SetRightsRequest { rights: rights.to_owned() }).await?;
        output::warn(&answer.warnings);

        let text = match self.rights {
            Rights::Shared => {
                "rights: shared; every user may change the jobs, pipelines, schedules and templates of others"
            }
            Rights::Private => {
                "rights: private; only their owners, their teams and administrators read the content of jobs, pipelines and schedules"
            }
            Rights::Owners => {
                "rights: owners; users may change only their own jobs, pipelines, schedules and templates"
            }
        };
        output::print_value(
            global.output,
            text,
            json::Rights { rights: rights.to_owned(), warnings: answer.warnings },
            rights,
        )
    }
}
