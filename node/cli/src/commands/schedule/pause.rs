//! `schedule pause` and `schedule resume`.

use hodei_proto::v1::PauseScheduleRequest;

use crate::{Global, exit::CommandResult, output};

/// Pause a schedule: it starts nothing until it is resumed.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node schedule pause backup")]
pub struct Pause {
    /// The schedule's name
    name: String,
}

/// Resume a paused schedule. Runs that were due during the pause are skipped.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node schedule resume backup")]
pub struct Resume {
    /// The schedule's name
    name: String,
}

impl Pause {
    pub async fn run(self, global: &Global) -> CommandResult {
        set(global, self.name, true).await
    }
}

impl Resume {
    pub async fn run(self, global: &Global) -> CommandResult {
        set(global, self.name, false).await
    }
}

async fn set(global: &Global, name: String, paused: bool) -> CommandResult {
    global.client()?.write(&PauseScheduleRequest { name: name.clone(), paused }).await?;
    output::print_done(global.output, &name, if paused { "is paused" } else { "is resumed" })
}
