//! `init`: creates the first node of a new cluster.

use std::{fs, slice, time::Duration};

use hodei_cli::{
    Global,
    client_file::{self, SetDefaultOutcome},
    exit::{CommandResult, Failure},
    output,
};
use hodei_server::{
    data_dir::Identity,
    startup::{app::Ready, prepare},
};

use super::serve::{self, Listen, Node};
use crate::args::NodeArgs;

/// Create a cluster with this node as its first member, and run the node.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node init --data-dir /var/lib/hodei --listen 0.0.0.0:50051\n\nIf the data directory is already prepared, the node just runs."
)]
pub struct Args {
    #[command(flatten)]
    node: NodeArgs,
    /// Exit after preparing the data directory
    #[arg(long)]
    prepare_only: bool,
}

impl Args {
    pub async fn run(self, _: &Global) -> CommandResult {
        let listen = if self.prepare_only { Listen::Never } else { Listen::Now };
        let Some(node) = self.node.open(&[], listen).await? else { return Ok(0) };

        let identity = match node.dir.identity()? {
            Some(identity) => identity,
            None => match create_cluster(&node).await {
                Ok(identity) => identity,
                Err(failure) => return node.abort(failure),
            },
        };

        if identity.founder.is_some() {
            set_default(&node).await;
        }
        serve::run_unless_prepare_only(node, identity, self.prepare_only, Ready::TakesJobs).await
    }
}

async fn create_cluster(node: &Node) -> Result<Identity, Failure> {
    node.save_settings()?;
    prepare::found_cluster(&node.dir)
}

/// Saves the administrator's identity as the user's default if there is none. If that fails, prints the environment
/// variables to use instead. A failure is normal for a service account, which has no home directory.
pub async fn set_default(node: &Node) {
    let admin = node.dir.join("admin");
    let identity = fs::canonicalize(&admin).unwrap_or(admin);
    let Ok(address) = node.advertised_address(&[], Duration::ZERO).await else { return };

    let reason = match client_file::set_default("", slice::from_ref(&address), &identity).await {
        SetDefaultOutcome::Set { .. } => return,
        SetDefaultOutcome::AlreadySet => "you already have a default cluster".to_owned(),
        SetDefaultOutcome::Failed(reason) => format!("no default cluster was saved: {reason}"),
    };
    output::note(format_args!(
        "commands need HODEI_SERVER={address} HODEI_IDENTITY={}, because {reason}",
        identity.display()
    ));
}
