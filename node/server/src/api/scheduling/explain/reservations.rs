//! Asks whether a waiting job has reserved what a running job holds. Only the leader knows, so unlike an explanation,
//! this fails without the leader's answer.

use hodei_proto::v1::{FindReservationRequest, peer_service_client::PeerServiceClient};
use hodei_raft::Leadership;
use hodei_scheduler::reserving_job;
use hodei_state::ids::JobId;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};

use super::Explainer;
use crate::error;

impl Explainer {
    /// The waiting job that has reserved a worker or a limit of `running`.
    pub(in crate::api) async fn reserving_job(&self, running: JobId, by: Instant) -> Result<Option<JobId>, Status> {
        let leadership = *self.handle.leadership().borrow();
        let Leadership::Following { leader: Some(leader) } = leadership else {
            return self.reserving_job_as_leader(running, by).await;
        };

        let mut peer = PeerServiceClient::new(self.dialer.channel(leader).ok_or_else(no_answer)?);
        let request = FindReservationRequest { job_id: running.to_string() };
        match timeout(self.leader_timeout(by), peer.find_reservation(request)).await {
            Ok(Ok(answer)) => Ok(answer.into_inner().waiting_job_id.parse().ok()),
            Ok(Err(status)) if status.code() == Code::Unimplemented => {
                Err(error::failed_precondition("the leader runs an earlier release: finish the upgrade first"))
            }
            _ => Err(no_answer()),
        }
    }

    pub(in crate::api) async fn reserving_job_as_leader(
        &self,
        running: JobId,
        by: Instant,
    ) -> Result<Option<JobId>, Status> {
        let view = self.handle.read(by).await.map_err(error::read)?;
        let (memory, now) = self.leader.memory().await.ok_or_else(no_answer)?;
        super::compute(move || reserving_job(&view.state, &memory, now, running)).await
    }
}

fn no_answer() -> Status {
    error::unavailable("cannot ask the leader about reservations")
}
