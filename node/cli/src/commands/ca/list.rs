//! `ca list`.

use hodei_api_types::json::Ca;
use hodei_proto::v1::ListCasRequest;

use crate::{Global, exit::CommandResult, output};

/// The number of hex digits shown of a certificate's hash, enough to distinguish the CAs.
const SHOWN_DIGITS: usize = 16;

/// List the CAs, oldest first. A retired CA was in use, and is still trusted.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node ca list")]
pub struct Args {}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let cas: Vec<_> = global.client()?.read(&ListCasRequest {}).await?.cas.into_iter().map(Ca::from).collect();
        let table = output::table(["CA", "STATE", "SINCE", "EXPIRES", "SHA-256", "SIGNED BY"], cas.iter().map(row));
        let numbers: Vec<_> = cas.iter().map(|ca| ca.number.to_string()).collect();
        output::print_value(global.output, &table, &cas, &numbers.join("\n"))
    }
}

fn row(ca: &Ca) -> [String; 6] {
    [
        ca.number.to_string(),
        ca.state.replace('_', " "),
        output::shown_time(ca.changed_at.as_ref()),
        output::shown_time(ca.expires_at.as_ref()),
        ca.sha256.chars().take(SHOWN_DIGITS).collect(),
        if ca.issuer == ca.subject { "itself".to_owned() } else { ca.issuer.clone() },
    ]
}
