//! The wait reasons that job lists show.

use std::time::Duration;

use hodei_api_types::summary;
use hodei_proto::v1::{WaitsRequest, WaitsResponse, peer_service_client::PeerServiceClient};
use hodei_raft::{Leadership, View};
use hodei_scheduler::waits::waits;
use tokio::time::timeout;
use tonic::Status;

use super::Explainer;

/// Shorter than the timeout for an explanation, because a list is still useful without the leader's answer.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

impl Explainer {
    /// Why these jobs wait. If `stale`, no other node is asked.
    pub(in crate::api) async fn waits(&self, view: &View, request: WaitsRequest, stale: bool) -> WaitsResponse {
        if request.job_ids.is_empty() {
            return WaitsResponse::default();
        }

        let leadership = *self.handle.leadership().borrow();
        if !stale
            && let Leadership::Following { leader: Some(leader) } = leadership
            && let Some(channel) = self.dialer.channel(leader)
            && let Ok(Ok(answer)) =
                timeout(LEADER_TIMEOUT, PeerServiceClient::new(channel).waits(request.clone())).await
        {
            return answer.into_inner();
        }

        self.local_waits(view.clone(), request).await.unwrap_or_default()
    }

    /// Answers a request that a follower has forwarded.
    ///
    /// # Errors
    /// This node does not lead.
    pub async fn waits_for_peer(&self, request: WaitsRequest) -> Result<WaitsResponse, Status> {
        self.check_leading()?;
        self.local_waits(self.handle.view(), request).await
    }

    async fn local_waits(&self, view: View, request: WaitsRequest) -> Result<WaitsResponse, Status> {
        let (memory, now) = self.leader_memory(&view).await;
        super::compute(move || {
            let jobs: Vec<_> = request.job_ids.iter().filter_map(|id| id.parse().ok()).collect();
            let found = waits(&view.state, memory.as_ref(), now, &jobs);
            let waits =
                found.iter().map(|(job, wait)| (job.to_string(), summary::describe_wait(&view.state, wait))).collect();
            WaitsResponse { waits }
        })
        .await
    }
}
