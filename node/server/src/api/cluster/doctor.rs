//! The findings of `doctor`, test alerts, and a node's diagnostic report.

use std::time::Duration;

use futures::future::join_all;
use hodei_proto::v1::{
    AlertDelivery, DeliverTestAlertRequest, GetNodeReportRequest, GetNodeReportResponse, ListFindingsRequest,
    ListFindingsResponse, TestAlertsRequest, TestAlertsResponse, cluster_service_client::ClusterServiceClient,
};
use hodei_state::ids::NodeId;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::Cluster;
use crate::{
    api::{Call, request::privacy::Findings, storage::log_census::member_ids},
    hook::COMMAND_TIMEOUT,
    logging,
};

const TEST_ALERT_TIMEOUT: Duration = COMMAND_TIMEOUT.saturating_add(Duration::from_secs(5));

impl Cluster {
    /// Lists the findings as this node knows them. This needs no quorum.
    pub async fn list_findings(&self, call: Call, _: ListFindingsRequest) -> Result<ListFindingsResponse, Status> {
        tokio::join!(self.probe_members(), self.parts.doctor.inspect_definitions());
        let Findings(findings) = call.redact(&self.handle.view().state, Findings(self.parts.doctor.findings()));
        Ok(ListFindingsResponse { findings, answered_by: self.myself.node })
    }

    /// Runs the alert command on every member, because any of them may become the leader. This needs no quorum.
    pub async fn test_alerts(&self, _: Call, _: TestAlertsRequest) -> Result<TestAlertsResponse, Status> {
        self.probe_members().await;
        let members = self.handle.inspect(member_ids);
        let nodes = join_all(members.into_iter().map(|node| self.test_alert_on(node))).await;
        Ok(TestAlertsResponse { nodes })
    }

    async fn test_alert_on(&self, node: NodeId) -> AlertDelivery {
        if node == self.myself.node {
            return self.parts.doctor.test_alert().await;
        }

        let failed = |error: &str| AlertDelivery { node_id: node, delivered: false, error: error.to_owned() };
        let Some(channel) = self.peers.channel_to(node).filter(|_| self.peers.is_alive(node)) else {
            return failed("the node does not answer");
        };

        let mut client = ClusterServiceClient::new(channel);
        match timeout(TEST_ALERT_TIMEOUT, client.deliver_test_alert(DeliverTestAlertRequest {})).await {
            Ok(Ok(delivery)) => delivery.into_inner(),
            // An older node may answer an unknown RPC with `PermissionDenied`.
            Ok(Err(status)) if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) => {
                failed("the node runs an earlier release, which has no test alerts")
            }
            Ok(Err(_)) | Err(_) => failed("the node does not answer"),
        }
    }

    /// Runs this node's alert command, on behalf of the node that handles `TestAlerts`.
    pub async fn deliver_test_alert(&self, _: Call, _: DeliverTestAlertRequest) -> Result<AlertDelivery, Status> {
        Ok(self.parts.doctor.test_alert().await)
    }

    /// The settings, the metrics and the newest log lines of this node.
    pub async fn get_node_report(&self, _: Call, _: GetNodeReportRequest) -> Result<GetNodeReportResponse, Status> {
        Ok(GetNodeReportResponse {
            node_id: self.myself.node,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            settings: self.parts.settings.clone(),
            log: logging::recent_lines(),
            metrics: self.parts.metrics.text().await.to_string(),
        })
    }
}
