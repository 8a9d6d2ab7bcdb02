//! A sample of each command, field and row that level 8 adds. Once a release writes level 8, this history is frozen, and the
//! next level gets its own.

mod arrays;
pub(super) mod checkpoints;
mod gpus;
pub mod histories;
mod marks;
mod parts;
mod repairs;
mod requests;
pub(super) mod services;
mod shares;

use hodei_state::{
    command::{Command, Envelope, NodeHello},
    ids::Caller,
};

use super::{ADMIN, History};

/// The rolling hash after the whole history.
pub const HASH: &str = "db4907611d1ae06efa8f1724b6e55fda";

pub fn history() -> Vec<(u64, Envelope)> {
    let mut history = History { entries: Vec::new() };
    history.members();
    for node in 1..=2 {
        let address = format!("10.0.8.{node}:50051");
        let hello = NodeHello { node, address, start_counter: 9, version: "0.8.0".to_string(), feature_level: 8 };
        history.push(Caller::Node(node), Command::NodeHello(hello));
    }
    history.push(ADMIN, Command::SetFeatureLevel { level: 8 });
    history.workers();

    arrays::add(&mut history);
    requests::add(&mut history);
    marks::add(&mut history);
    checkpoints::add(&mut history);
    histories::add(&mut history);
    services::add(&mut history);
    parts::add(&mut history);
    shares::add(&mut history);
    gpus::add(&mut history);
    repairs::add(&mut history);
    history.entries
}
