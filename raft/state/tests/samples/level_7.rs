//! A sample of each command, field and row that level 7 adds. This history is frozen.

mod borrowing;
mod checkpoints;
mod images;
mod maintenance;
mod prices;
mod quick_failures;
mod repairs;
mod updates;

use hodei_state::{
    command::{AccessCommand, Command, CreatePipeline, Envelope, NodeHello, SubmitWithOptions},
    extensions::Extensions,
    ids::{Caller, JobId, PipelineId, UserId},
    notification::{DeliveryResult, NotifyOn},
};

use super::{ADMIN, History, NODE, level_3::submit};

/// The rolling hash after the whole history.
pub const HASH: &str = "cbc314740e698d3ce4a15a67af652c03";

pub fn history() -> Vec<(u64, Envelope)> {
    let mut history = History { entries: Vec::new() };
    history.members();
    for node in 1..=2 {
        let address = format!("10.0.7.{node}:50051");
        let hello = NodeHello { node, address, start_counter: 9, version: "0.7.0".to_string(), feature_level: 7 };
        history.push(Caller::Node(node), Command::NodeHello(hello));
    }
    history.push(ADMIN, Command::SetFeatureLevel { level: 7 });
    history.workers();
    notifications(&mut history);
    checkpoints::add(&mut history);
    borrowing::add(&mut history);
    repairs::add(&mut history);
    quick_failures::add(&mut history);
    updates::add(&mut history);
    maintenance::add(&mut history);
    prices::add(&mut history);
    images::add(&mut history);
    history.entries
}

/// One notification is delivered, one is dropped, and one waits.
fn notifications(history: &mut History) {
    let email = Some("ana@example.org".to_string());
    history.push(ADMIN, AccessCommand::SetEmail { user: UserId(9), email, extensions: Extensions::default() }.into());

    for job in 0x7e0..0x7e3 {
        submit(history, job, None, Extensions::default().with(SubmitWithOptions::NOTIFY, &NotifyOn::Failure));
        history.push(ADMIN, Command::CancelJob { job: JobId(job), reason: String::new() });
    }
    for (number, result) in [(1, DeliveryResult::Delivered), (2, DeliveryResult::Dropped)] {
        history.push(NODE, Command::RemoveNotification { number, result, extensions: Extensions::default() });
    }

    let create = CreatePipeline {
        pipeline: PipelineId(0x7f0),
        name: "ci".to_string(),
        description: None,
        idempotency_key: None,
        digest: [7; 32],
        extensions: Extensions::default()
            .with(CreatePipeline::PLANNED, &None)
            .with(CreatePipeline::NOTIFY, &NotifyOn::Always),
    };
    history.push(ADMIN, Command::CreatePipeline(Box::new(create)));
}
