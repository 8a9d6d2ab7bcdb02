//! `secret uses [NAME]`.

use hodei_api_types::json::{self, SecretUse};
use hodei_proto::v1::ListSecretUsesRequest;

use crate::{
    Global,
    commands::job::status::show::worker_cell,
    exit::CommandResult,
    output::{self, LimitFlag, ListForms, ListPrinter, Table},
    pages::Pages,
};

const PAGE_SIZE: u32 = 1_000;

/// List the attempts that were assigned with secrets, newest first, even if they could not start. The list outlasts the jobs.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node secret uses db/password --output json")]
pub struct Args {
    /// Only uses of this secret, even if it does not exist any more
    name: Option<String>,
    #[command(flatten)]
    limit: LimitFlag,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let header = ["TIME", "NAME", "VERSION", "JOB", "+JOB NAME?", "WORKER=HOST", "OWNER"];
        let forms = ListForms {
            plural: "uses",
            table: &|uses| Table::new(header, uses.iter().map(row)),
            json: |used| json::value(used),
            id: |used| used.job_id.clone(),
        };
        let mut list = ListPrinter::new(global.output, self.limit, forms);

        let name = self.name.unwrap_or_default();
        let limit = list.cutoff.page_size(PAGE_SIZE);
        let mut pages = Pages::new(&client, ListSecretUsesRequest { name, limit, page_token: String::new() });
        while list.wants_more()
            && let Some(page) = pages.next().await?
        {
            list.push(page.uses.iter().map(SecretUse::from).collect())?;
        }
        list.finish().map(|()| 0)
    }
}

fn row(used: &SecretUse) -> [String; 7] {
    [
        output::shown_time(used.at.as_ref()),
        used.name.clone(),
        used.version.to_string(),
        format!("{}/{}", output::short(&used.job_id), used.attempt),
        used.job_name.clone().unwrap_or_default(),
        worker_cell(used.hostname.as_deref().unwrap_or_default(), &used.worker_id),
        used.owner_name.as_ref().unwrap_or(&used.owner).clone(),
    ]
}
