//! `completion SHELL`.

use clap::CommandFactory as _;
use clap_complete::Shell;
use hodei_cli::{Cli, exit::CommandResult, output};

use crate::Command;

/// Print a shell completion script.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  source <(hodei-node completion bash)")]
pub struct Args {
    /// The shell to complete for
    shell: Shell,
}

impl Args {
    pub fn run(self) -> CommandResult {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut Cli::<Command>::command(), "hodei-node", &mut script);
        output::line(String::from_utf8_lossy(&script).trim_end())?;
        Ok(0)
    }
}
