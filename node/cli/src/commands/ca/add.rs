//! `ca add`.

use std::path::{Path, PathBuf};

use hodei_api_types::json::{AddedCa, CaRequest};
use hodei_client::bounded;
use hodei_proto::v1::{AddCaRequest, RequestCaRequest};

use crate::{
    Global,
    exit::{CommandResult, Failure},
    output,
};

const MAX_CHAIN_BYTES: u64 = 64 << 10;

/// Add a CA that is not in use yet: one that the cluster creates, or an intermediate CA that your company's CA signs.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node ca add\n  hodei-node ca add --request > ca.csr\n  hodei-node ca add --signed chain.pem\n\nA repeated command prints the same CA or request, unless the secrets key was rotated in between."
)]
pub struct Args {
    /// Print a certificate signing request for an intermediate CA; its key stays in the cluster
    #[arg(long, conflicts_with = "signed")]
    request: bool,
    /// File with the certificate for that request and its chain, as PEM; - for stdin
    #[arg(long, value_name = "FILE")]
    signed: Option<PathBuf>,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        if self.request {
            let request = CaRequest { csr_pem: global.client()?.write(&RequestCaRequest {}).await?.csr_pem };
            let text = request.csr_pem.trim_end();
            return output::print_value(global.output, text, &request, text);
        }

        let signed_pem = self.signed.as_deref().map(read_chain).transpose()?;
        let added = AddedCa::from(global.client()?.write(&AddCaRequest { signed_pem }).await?);

        let number = added.ca.number;
        if added.ca.state == "unused" {
            output::note(format!(
                "next: give `hodei-node ca export` to other programs, then `hodei-node ca use {number}`"
            ));
        }
        let text = format!("CA {number} {}", if added.existing { "exists already" } else { "is added" });
        output::print_value(global.output, &text, &added, &number.to_string())
    }
}

fn read_chain(path: &Path) -> Result<String, Failure> {
    let invalid = |reason: &dyn std::fmt::Display| Failure::bad_input(format!("--signed {}: {reason}", path.display()));
    let bytes = bounded::read_file_or_stdin(path, MAX_CHAIN_BYTES).map_err(|error| invalid(&error))?;
    let text = String::from_utf8_lossy(&bytes);

    if !text.contains("-----BEGIN CERTIFICATE-----") {
        return Err(invalid(&"expected certificates as PEM, at most 64 KiB"));
    }
    if text.contains("PRIVATE KEY-----") {
        return Err(invalid(&"the file has a private key; nothing was sent. Give only the certificates"));
    }
    Ok(text.into_owned())
}
