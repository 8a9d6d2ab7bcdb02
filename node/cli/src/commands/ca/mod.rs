//! `ca …`: the cluster's certificate authorities, and their rotation.

mod activate;
mod add;
mod export;
mod list;
mod remove;

use clap::Subcommand;
use hodei_api_types::json::Ca;
use hodei_proto::v1;

use crate::{
    Global,
    exit::{CommandFuture, CommandResult},
    output,
};

/// Rotate the cluster's certificate authority (CA).
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Nodes, agents and hodei-node follow a rotation by themselves. Other programs need the exported file before `ca use`.\n\nExample:\n  hodei-node ca add\n  hodei-node ca export > ca.pem\n  hodei-node ca use 2"
)]
pub enum Command {
    /// Add a CA that is not in use yet
    Add(add::Args),
    /// Switch the cluster to a CA: nodes present and issue its certificates
    Use(activate::Args),
    /// Remove a CA whose key was stolen
    Remove(remove::Args),
    /// Print the certificates of the trusted CAs
    Export(export::Args),
    /// List the CAs
    List(list::Args),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Add(args) => Box::pin(args.run(global)),
            Self::Use(args) => Box::pin(args.run(global)),
            Self::Remove(args) => Box::pin(args.run(global)),
            Self::Export(args) => Box::pin(args.run(global)),
            Self::List(args) => Box::pin(args.run(global)),
        }
    }
}

/// Prints what a command did to a CA, such as `CA 2 is in use`.
fn print_changed(global: &Global, ca: Option<v1::Ca>, change: &str) -> CommandResult {
    let ca = Ca::from(ca.unwrap_or_default());
    output::print_value(global.output, &format!("CA {} {change}", ca.number), &ca, &ca.number.to_string())
}
