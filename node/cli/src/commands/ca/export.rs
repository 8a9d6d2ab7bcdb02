//! `ca export`.

use hodei_api_types::json::Ca;
use hodei_proto::v1::{CaState, ListCasRequest};

use crate::{Global, exit::CommandResult, output};

/// Print the certificates of all CAs that are not removed, as PEM, for Prometheus, Vault, browsers and other clients.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node ca export > ca.pem")]
pub struct Args {}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let mut cas = global.client()?.read(&ListCasRequest {}).await?.cas;
        cas.retain(|ca| ca.state() != CaState::Removed);
        // Some programs read only the first certificate.
        cas.sort_by_key(|ca| ca.state() != CaState::InUse);

        let pem: String = cas.iter().map(|ca| ca.certificate_pem.as_str()).collect();
        let cas: Vec<_> = cas.into_iter().map(Ca::from).collect();
        output::print_value(global.output, pem.trim_end(), cas, pem.trim_end())
    }
}
