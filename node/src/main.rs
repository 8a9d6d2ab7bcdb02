//! `hodei-node`: a node of a Hodei cluster, and the command line for users and operators.

mod args;
mod commands;
mod completion;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use clap::Subcommand;
use hodei_cli::{
    Cli, Global,
    exit::{self, CommandFuture, Failure},
    output::Format,
};

/// mimalloc, because glibc's allocator took a tenth of a node's processor time under load, partly in thousands of
/// mprotect(2) calls a second.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// All commands.
#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Node(commands::Command),
    #[command(flatten)]
    Cluster(hodei_cli::Command),
    /// Print a shell completion script
    Completion(completion::Args),
}

impl Command {
    fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Node(command) => command.run(global),
            Self::Cluster(command) => command.run(global),
            Self::Completion(args) => Box::pin(async move { args.run() }),
        }
    }
}

fn main() -> ExitCode {
    let cli = Cli::<Command>::read();
    hodei_client::install_crypto();
    let format = cli.global.output;

    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return report_failure(&Failure::other(format!("cannot start the runtime: {error}")), format),
    };

    match runtime.block_on(cli.command.run(&cli.global)) {
        Ok(code) => ExitCode::from(code),
        Err(failure) => report_failure(&failure, format),
    }
}

fn report_failure(failure: &Failure, format: Format) -> ExitCode {
    exit::print_failure(failure, format);
    ExitCode::from(failure.exit)
}
