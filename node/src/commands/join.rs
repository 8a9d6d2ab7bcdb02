//! `join`: adds a node to a cluster.

use std::time::Duration;

use hodei_cli::{
    Global,
    exit::{CommandResult, Failure},
};
use hodei_client::{enroll::EnrollmentError, pki::node_files::save_address};
use hodei_common::token::Token;
use hodei_server::{
    data_dir::Identity,
    startup::{app::Ready, prepare},
};

use super::serve::{self, Listen, Node};
use crate::args::NodeArgs;

/// Add this machine to a cluster as a node, and run the node.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node join 10.0.0.1:50051 --token \"$(cat token)\"\n\nIf the data directory is already prepared, the node just runs and ignores the token."
)]
pub struct Args {
    /// Nodes of the cluster, as comma-separated HOST:PORT
    #[arg(value_name = "ADDR[,ADDR]", value_delimiter = ',', required = true)]
    addresses: Vec<String>,
    /// Token from `hodei-node token create --role node`
    #[arg(long, value_name = "T", env = "HODEI_TOKEN", hide_env_values = true)]
    token: String,
    #[command(flatten)]
    node: NodeArgs,
    /// Exit after preparing the data directory
    #[arg(long)]
    prepare_only: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let token = self.token.parse::<Token>().map_err(|error| Failure::bad_input(format!("--token: {error}")));
        let addresses: Vec<_> =
            self.addresses.iter().map(|address| hodei_client::with_default_port(address)).collect::<Result<_, _>>()?;

        // The given addresses also serve as the first peers from which this node learns the other members.
        let listen = if self.prepare_only { Listen::Never } else { Listen::Now };
        let Some(node) = self.node.open(&addresses, listen).await? else { return Ok(0) };

        let identity = match node.dir.identity()? {
            Some(identity) => {
                // The node has already joined. A malformed token is ignored, but one for another cluster is an error.
                if let Ok(token) = &token {
                    prepare::check_token(&node.dir, token)?;
                }
                identity
            }
            None => {
                let token = match token {
                    Ok(token) => token,
                    Err(failure) => return node.abort(failure),
                };
                match join(&node, &addresses, &token, global.request_timeout).await {
                    Ok(identity) => identity,
                    Err(refused) => return node.abort(refused),
                }
            }
        };

        serve::run_unless_prepare_only(node, identity, self.prepare_only, Ready::TakesJobs).await
    }
}

/// Enrolls a new node with the cluster at `addresses`.
async fn join(
    node: &Node,
    addresses: &[String],
    token: &Token,
    timeout: Duration,
) -> Result<Identity, EnrollmentError> {
    let advertise = node.advertised_address(addresses, timeout).await.map_err(|failure| {
        // An earlier enrollment may have succeeded although its response was lost. A retry then needs its files.
        EnrollmentError { failure, keep_files: prepare::has_begun_joining(&node.dir) }
    })?;

    node.save_settings()?;
    // The first start keeps this address. It must not choose by the members' advertised addresses, which may be wrong.
    save_address(&node.dir, &advertise)?;
    prepare::join(&node.dir, addresses, token, &advertise, timeout).await
}
