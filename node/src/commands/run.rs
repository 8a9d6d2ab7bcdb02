//! `run`: starts a node from a prepared data directory.

use std::path::PathBuf;

use hodei_cli::{
    Global,
    exit::{CommandResult, Failure},
};
use hodei_server::startup::{app::Ready, bootstrap};

use super::serve::{self, Listen};
use crate::args::NodeArgs;

/// Start a node again after `init` or `join` (to run a job, use `job run`).
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node run --config /etc/hodei/node.toml\n\nThe node prints `ready` when it accepts connections, with or without a quorum."
)]
pub struct Args {
    #[command(flatten)]
    node: NodeArgs,
    /// Addresses of other members, if all their addresses have changed
    #[arg(long, env = "HODEI_PEER", value_delimiter = ',', value_name = "A[,A]")]
    peer: Vec<String>,
    /// The `nodes` directory from `bootstrap`. A node with an unprepared data directory uses it to create or join the cluster
    #[arg(long, env = "HODEI_BOOTSTRAP", value_name = "DIR")]
    bootstrap: Option<PathBuf>,
}

impl Args {
    pub async fn run(self, _: &Global) -> CommandResult {
        // A node with bootstrap files runs unattended from its first start, so it waits if its address is unavailable.
        let listen = if self.bootstrap.is_some() { Listen::WhenAvailable } else { Listen::Now };
        let opened = tokio::select! {
            opened = self.node.open(&self.peer, listen) => opened?,
            () = serve::sigterm_as_pid_1() => return Ok(0),
        };
        let Some(node) = opened else { return Ok(0) };

        match (node.dir.identity()?, &self.bootstrap) {
            (Some(identity), _) => serve::run(node, identity, Ready::Accepts).await,
            (None, Some(files)) => {
                let entered = tokio::select! {
                    entered = bootstrap::found_or_join(&node, files) => entered,
                    () = serve::sigterm_as_pid_1() => return Ok(0),
                };
                match entered {
                    Ok(identity) => serve::run(node, identity, Ready::Accepts).await,
                    Err(refused) => node.abort(refused),
                }
            }
            (None, None) => {
                let reason = format!(
                    "{} is not the data directory of a node: prepare it with `init` or `join`",
                    node.dir.path().display()
                );
                node.abort(Failure::bad_input(reason))
            }
        }
    }
}
