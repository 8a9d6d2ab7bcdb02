//! Reports the shares. Only the leader knows the exact recent usage; another node estimates it from the daily totals.

use hodei_api_types::convert;
use hodei_proto::v1::{GetSharesRequest, GetSharesResponse, peer_service_client::PeerServiceClient};
use hodei_raft::{Leadership, View};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::Explainer;
use crate::{describe, error};

impl Explainer {
    /// The shares of all queues, teams and users.
    pub async fn shares(&self, by: Instant) -> Result<GetSharesResponse, Status> {
        let view = self.handle.read(by).await.map_err(error::read)?;
        let leadership = *self.handle.leadership().borrow();
        if let Leadership::Following { leader: Some(leader) } = leadership
            && let Some(channel) = self.dialer.channel(leader)
        {
            match timeout(self.leader_timeout(by), PeerServiceClient::new(channel).shares(GetSharesRequest {})).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) => tracing::debug!(leader, %status, "the leader returned no shares"),
                Err(_) => tracing::debug!(leader, "the leader does not answer"),
            }
        }

        self.compute_shares(view).await
    }

    /// Returns the shares to a follower.
    ///
    /// # Errors
    /// This node does not lead.
    pub async fn shares_for_peer(&self, by: Instant) -> Result<GetSharesResponse, Status> {
        self.check_leading()?;
        let view = self.handle.read(by).await.map_err(error::read)?;
        self.compute_shares(view).await
    }

    async fn compute_shares(&self, view: View) -> Result<GetSharesResponse, Status> {
        let (memory, now) = self.leader_memory(&view).await;
        super::compute(move || {
            let queues = hodei_scheduler::shares(&view.state, memory.as_ref(), now);
            convert::shares::response(&view.state, describe::position(view.position), queues.as_deref())
        })
        .await
    }
}
