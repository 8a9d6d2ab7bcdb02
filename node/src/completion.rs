//! `completion SHELL`.

use clap::CommandFactory as _;
use clap_complete::Shell;
use hodei_cli::{Cli, exit::CommandResult, output};

use crate::Command;

const EXAMPLES: &str = "Example:
  source <(hodei-node completion bash)     in ~/.bashrc
  source <(hodei-node completion zsh)      in ~/.zshrc, after compinit
  hodei-node completion fish | source      in ~/.config/fish/config.fish";

/// Print a shell completion script.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The shell to complete for
    shell: Shell,
}

impl Args {
    pub fn run(self) -> CommandResult {
        let script = match self.shell {
            // If the program's name has a hyphen, clap's script completes only the first word (clap-rs/clap#6421). So
            // generate it with an underscore, and fix the name in the lines that register the completion function.
            Shell::Bash => generate(Shell::Bash, "hodei_node").replace(" hodei_node\n", " hodei-node\n"),
            shell => generate(shell, "hodei-node"),
        };
        output::line(script.trim_end())?;
        Ok(0)
    }
}

fn generate(shell: Shell, program: &str) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::<Command>::command(), program, &mut script);
    String::from_utf8_lossy(&script).into_owned()
}
