//! `ClusterService`: enrollment, tokens, certificates, users, teams, members and status, with a module for each topic.

mod backups;
mod doctor;
mod enroll;
pub(crate) mod renew;
mod reserve;
mod sole_copies;
mod status;
mod teams;
mod tokens;
mod users;

use std::sync::Arc;

use hodei_api_types::clock;
use hodei_proto::v1::{FinalizeUpgradeRequest, FinalizeUpgradeResponse, Position};
use hodei_raft::Handle;
use hodei_state::{
    command::Command,
    ids::Caller,
    outcome::{Outcome, Refusal},
};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{Call, storage::log_census::LogCensus};
use crate::{
    backup::Backups,
    doctor::Doctor,
    error,
    members::{
        peers::{Peers, hello::LocalNode},
        upgrade::Finalizer,
    },
    metrics::Metrics,
    pki::{ca_tracker::CaTracker, credentials::Credentials},
    secrets::KeyRing,
};

/// Bounds concurrent enrollments, because `Enroll` needs no client certificate.
const MAX_CONCURRENT_ENROLLMENTS: usize = 32;

/// The components of this node that the handlers use.
pub struct NodeParts {
    pub backups: Arc<Backups>,
    pub census: LogCensus,
    pub doctor: Arc<Doctor>,
    pub metrics: Arc<Metrics>,
    /// The configuration, as TOML.
    pub settings: String,
}

/// Enrolls nodes, agents and users, and manages the cluster's membership.
pub struct Cluster {
    myself: Arc<LocalNode>,
    handle: Handle,
    peers: Arc<Peers>,
    ca_tracker: CaTracker,
    key_ring: Arc<KeyRing>,
    enrollments: Semaphore,
    /// Serializes member removals from their checks to their commit, so each one sees the result of the previous one.
    removal: Semaphore,
    finalizer: Finalizer,
    parts: NodeParts,
    /// Cancelled once the cluster's bootstrap is complete.
    founded: CancellationToken,
}

impl Cluster {
    /// Creates the service. The node's identity, Raft handle and peers are taken from `finalizer`.
    pub fn new(
        finalizer: Finalizer,
        credentials: &Credentials,
        ca_tracker: CaTracker,
        parts: NodeParts,
        founded: CancellationToken,
    ) -> Self {
        let enrollments = Semaphore::new(MAX_CONCURRENT_ENROLLMENTS);
        let removal = Semaphore::new(1);
        let key_ring = credentials.key_ring.clone();
        let Finalizer { myself, handle, peers, .. } = finalizer.clone();
        Self { myself, handle, peers, ca_tracker, key_ring, enrollments, removal, finalizer, parts, founded }
    }

    /// Why this node cannot commit jobs at present, as far as it knows. `None` if it can.
    pub fn unready_reason(&self) -> Option<&'static str> {
        if self.peers.warnings.has_certificate_expired(clock::unix_seconds()) {
            // Hodei's own programs accept a node whose certificate has expired; other gRPC clients refuse it.
            return Some("the node's certificate has expired");
        }

        let raft = self.handle.status();
        if raft.unhealthy == Some(hodei_raft::Unhealthy::DiskHangs) {
            return Some("the node's disk hangs");
        }

        let leader = self.peers.leader(&raft);
        let founded = self.handle.view().state.cluster().is_some();
        (leader.is_none() || !founded).then_some("no quorum")
    }

    /// Raises the feature level after all nodes have been upgraded.
    ///
    /// # Errors
    /// A node still runs an older version, or there is no quorum.
    pub async fn finalize_upgrade(
        &self,
        call: Call,
        _: FinalizeUpgradeRequest,
    ) -> Result<FinalizeUpgradeResponse, Status> {
        self.probe_members().await;
        let losses = self.finalizer.pending().map_or_default(|upgrade| upgrade.losses);
        let feature_level = self.finalizer.finalize(call.deadline).await?;
        Ok(FinalizeUpgradeResponse { feature_level, losses })
    }

    /// Commits a command, and turns a refusal into an error.
    async fn commit(&self, call: Call, command: Command) -> Result<(Outcome, Position), Status> {
        match call.propose(&self.handle, command).await? {
            // An enrollment is proposed with this node as its caller. The client may not know which node it
            // reached, so "node N is revoked" would only confuse it.
            (Outcome::Refused(Refusal::CallerRevoked { caller: Caller::Node(node) }), _)
                if node == self.myself.node =>
            {
                Err(error::unavailable("this node was removed from the cluster; ask another one"))
            }
            (Outcome::Refused(refusal), _) => Err(error::refusal(&refusal)),
            done => Ok(done),
        }
    }
}
