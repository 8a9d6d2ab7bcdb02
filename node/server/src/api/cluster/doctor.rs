//! The findings of `doctor`, and a node's diagnostic report.

use hodei_proto::v1::{GetNodeReportRequest, GetNodeReportResponse, ListFindingsRequest, ListFindingsResponse};
use tonic::Status;

use super::Cluster;
use crate::{
    api::{Call, privacy::Findings},
    logging,
};

impl Cluster {
    /// Lists the findings as this node knows them. This needs no quorum.
    ///
    /// # Errors
    /// Never.
    pub async fn list_findings(&self, call: Call, _: ListFindingsRequest) -> Result<ListFindingsResponse, Status> {
        tokio::join!(self.ask_again(), self.this.doctor.inspect_definitions());
        let Findings(findings) = call.filter(&self.handle.view().state, Findings(self.this.doctor.findings()));
        Ok(ListFindingsResponse { findings, answered_by: self.myself.node })
    }

    /// The settings, the metrics and the newest log lines of this node.
    ///
    /// # Errors
    /// Never.
    pub async fn get_node_report(&self, _: Call, _: GetNodeReportRequest) -> Result<GetNodeReportResponse, Status> {
        Ok(GetNodeReportResponse {
            node_id: self.myself.node,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            settings: self.this.settings.clone(),
            log: logging::newest(),
            metrics: self.this.metrics.text().await.to_string(),
        })
    }
}
