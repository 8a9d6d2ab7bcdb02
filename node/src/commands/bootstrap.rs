//! `bootstrap`: prepares a cluster before any of its nodes runs.

use std::{path::PathBuf, time::Duration};

use hodei_cli::{duration, exit::CommandResult, output};
use hodei_server::startup::bootstrap;

/// Generate the files for starting all nodes of a new cluster at once.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node bootstrap --dir cluster\n\nThen start every node with the files in cluster/nodes and the same list of nodes:\n  hodei-node run --bootstrap cluster/nodes --peer a:50051,b:50051,c:50051 --advertise a:50051\n\nagents/token is for `hodei-agent --token @FILE`, and admin/ is the identity of the first administrator. If the files\nalready exist, nothing is changed."
)]
pub struct Args {
    /// Directory for the files
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// How long the files stay valid for forming the cluster and enrolling nodes and agents
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration)]
    ttl: Duration,
}

impl Args {
    pub fn run(self) -> CommandResult {
        let dir = self.dir.display();
        if bootstrap::create_files(&self.dir, self.ttl)? {
            let ttl = output::duration_text(self.ttl);
            output::note(format_args!("created the bootstrap files in {dir}: start the nodes within {ttl}"));
        } else {
            output::note(format_args!("{dir} already contains bootstrap files; nothing was changed"));
        }
        Ok(0)
    }
}
