//! `cluster upgrade finalize`.

use hodei_api_types::{error, json::FeatureLevel};
use hodei_proto::v1::{FinalizeUpgradeRequest, cluster_service_client::ClusterServiceClient};
use tonic::{Code, Status};

use crate::{Global, exit::CommandResult, output};

/// Enable the new release's features; a downgrade is impossible afterwards.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "All nodes must run the new release. Without this command, the upgrade is finalized seven days after the last node was upgraded, unless users would lose a worker or an API key: `cluster status` names those.\n\nExample:\n  hodei-node cluster upgrade finalize"
)]
pub struct Args {}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global
            .client()?
            .write_with(|conn| {
                let request = conn.request(FinalizeUpgradeRequest {});
                async move { ClusterServiceClient::new(conn.channel).finalize_upgrade(request).await.map_err(explain) }
            })
            .await?;

        output::warn(&answer.losses);
        let level = FeatureLevel::from(&answer);
        let text = format!("the upgrade is finalized: the cluster has feature level {}", level.feature_level);
        output::print_value(global.output, &text, &level, &level.feature_level.to_string())
    }
}

/// Explains the error of a node whose release lacks this RPC. Such a node blocks the finalization.
fn explain(status: Status) -> Status {
    match status.code() {
        Code::Unimplemented => error::failed_precondition(
            "the upgrade cannot be finalized yet, because the contacted node runs an older release: upgrade it first",
        ),
        _ => status,
    }
}
