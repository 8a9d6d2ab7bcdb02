//! `cluster test-alert`.

use std::time::Duration;

use hodei_api_types::json::TestAlert;
use hodei_proto::v1::{StatusRequest, TestAlertsRequest};

use crate::{
    Global,
    exit::{CommandResult, code},
    output,
};

/// Longer than the nodes wait for their alert commands.
const TEST_TIMEOUT: Duration = Duration::from_secs(45);

/// Send a test alert from every node.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node cluster test-alert\n\nEach node runs its alert command once. Exits with 1 unless all of them deliver."
)]
pub struct Args {}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        // Find a reachable node with the usual timeout first, so that an unreachable cluster fails quickly.
        let client = global.client()?;
        client.read(&StatusRequest {}).await?;
        let test = TestAlert::from(&client.with_min_timeout(TEST_TIMEOUT).write_once(&TestAlertsRequest {}).await?);

        let rows = test.nodes.iter().map(|node| {
            let delivered = if node.delivered { "yes" } else { "no" };
            [node.node.to_string(), delivered.to_owned(), output::printable(node.error.as_deref().unwrap_or("-"))]
        });
        let table = output::table(["NODE", "DELIVERED", "ERROR"], rows);
        let failed: Vec<_> =
            test.nodes.iter().filter(|node| !node.delivered).map(|node| node.node.to_string()).collect();
        output::print_value(global.output, &table, &test, &failed.join("\n"))?;
        Ok(if test.delivered { 0 } else { code::FAILURE })
    }
}
