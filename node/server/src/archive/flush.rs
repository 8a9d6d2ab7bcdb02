//! Makes the leader archive ended jobs now, because a removal waits for them.
//!
//! A flush is also a barrier: when it returns, every batch that began before the flush has finished.

use std::{sync::Arc, time::Duration};

use hodei_proto::v1::{FlushArchiveRequest, FlushArchiveResponse, peer_service_client::PeerServiceClient};
use hodei_raft::{Dialer, Handle, Leadership};
use tokio::{
    sync::watch,
    time::{Instant, timeout, timeout_at},
};
use tonic::Status;

use super::Archive;
use crate::error;

/// How long a `fail_fast` flush waits for the next batch if the archive is already failing.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);

/// Numbers the flush requests to this node's archiver. A batch serves all requests that arrived before it started.
#[derive(Default)]
pub(super) struct Flushes {
    requested: watch::Sender<u64>,
    served: watch::Sender<u64>,
}

impl Flushes {
    /// The number of the newest flush request, or `None` if all requests have been served.
    pub fn pending(&self) -> Option<u64> {
        let requested = *self.requested.borrow();
        (requested > *self.served.borrow()).then_some(requested)
    }

    pub fn mark_served(&self, number: u64) {
        self.served.send_replace(number);
    }

    /// Sleeps for `duration`, or until a flush is pending.
    pub async fn sleep(&self, duration: Duration) {
        let served = *self.served.borrow();
        let _ = timeout(duration, self.requested.subscribe().wait_for(|requested| *requested > served)).await;
    }

    /// Requests a flush, and waits until it is served.
    async fn request(&self) {
        self.requested.send_modify(|requested| *requested += 1);
        let number = *self.requested.borrow();
        let _ = self.served.subscribe().wait_for(|served| *served >= number).await;
    }
}

/// Reaches the leader's archiver from any node. Cheap to clone.
#[derive(Clone)]
pub struct Flusher {
    pub handle: Handle,
    pub dialer: Arc<dyn Dialer>,
    pub archive: Option<Archive>,
}

impl Flusher {
    /// Asks the leader to write one batch, and waits for it.
    ///
    /// # Errors
    /// No leader has finished it in time. `Unimplemented`: the leader runs a release before 0.7.0.
    pub async fn flush(&self, request: FlushArchiveRequest, deadline: Instant) -> Result<FlushArchiveResponse, Status> {
        let leadership = *self.handle.leadership().borrow();
        let Leadership::Following { leader: Some(leader) } = leadership else {
            return self.flush_here(request, deadline).await;
        };

        let channel = self.dialer.channel(leader).ok_or_else(|| error::unavailable("cannot reach the leader"))?;
        let mut request = tonic::Request::new(request);
        request.set_timeout(deadline.saturating_duration_since(Instant::now()));

        let mut client = PeerServiceClient::new(channel);
        let response = timeout_at(deadline, client.flush_archive(request)).await.map_err(|_| timed_out())?;
        Ok(response?.into_inner())
    }

    /// The leader's part of [`Flusher::flush`].
    ///
    /// # Errors
    /// This node does not lead, or the batch takes too long.
    pub async fn flush_here(
        &self,
        request: FlushArchiveRequest,
        deadline: Instant,
    ) -> Result<FlushArchiveResponse, Status> {
        if !matches!(*self.handle.leadership().borrow(), Leadership::Leading { .. }) {
            return Err(error::unavailable("this node is not the leader"));
        }
        let Some(archive) = &self.archive else {
            return Ok(FlushArchiveResponse { error: Some("the leader has no [archive] table".to_owned()) });
        };

        let flush = archive.0.flushes.request();
        if request.fail_fast && archive.status().failure.is_some() {
            // Leave the caller time to continue without the archive.
            let time_left = deadline.saturating_duration_since(Instant::now());
            let _ = timeout(RECOVERY_TIMEOUT.min(time_left / 2), flush).await;
        } else {
            timeout_at(deadline, flush).await.map_err(|_| timed_out())?;
        }
        Ok(FlushArchiveResponse { error: archive.status().failure.map(|(reason, _)| reason) })
    }
}

fn timed_out() -> Status {
    error::unavailable("timed out waiting for the archive")
}
