//! Tells the auth layer what the state knows about callers.

use hodei_raft::Handle;
use hodei_state::ids::{Caller, ClusterId, KeyId};
use tokio::time::Instant;
use tonic::Status;

use crate::{
    error,
    pki::{ca_tracker::CaTracker, verify::Chain},
    ports::{
        auth::{CallerStatus, Registry},
        keys::{self, KeyIdentity},
    },
};

pub struct StateRegistry {
    cluster: ClusterId,
    handle: Handle,
    ca_tracker: CaTracker,
}

impl StateRegistry {
    pub fn new(cluster: ClusterId, handle: Handle, ca_tracker: CaTracker) -> Self {
        Self { cluster, handle, ca_tracker }
    }
}

impl Registry for StateRegistry {
    fn cluster(&self) -> ClusterId {
        self.cluster
    }

    fn caller_status(&self, caller: Caller) -> CallerStatus {
        let caller_status = self.handle.inspect(|state| match (state.identity(caller), caller) {
            (None, _) => CallerStatus::Unknown,
            (Some(_), _) if !state.is_revoked(caller) => CallerStatus::Active,
            // A removed node may still vote while it leaves. A replaced node may not, because it has lost what it had
            // promised to Raft.
            (Some(_), Caller::Node(node)) if state.member(node).is_some_and(|member| member.replaced_by.is_none()) => {
                CallerStatus::Leaving
            }
            (Some(_), _) => CallerStatus::Revoked,
        });

        match (caller_status, caller) {
            (CallerStatus::Leaving, Caller::Node(node)) if !self.handle.status().has_member(node) => {
                CallerStatus::Revoked
            }
            (caller_status, _) => caller_status,
        }
    }

    fn has_key(&self, caller: Caller, key: [u8; 32]) -> bool {
        self.handle.inspect(|state| state.has_key(caller, &key))
    }

    fn is_key_replaced(&self, key: [u8; 32]) -> bool {
        self.handle.inspect(|state| state.is_key_replaced(&key))
    }

    fn view_losses(&self, caller: Caller) -> u64 {
        self.handle.inspect(|state| state.access_losses(caller))
    }

    fn vouches_for(&self, chain: &Chain) -> bool {
        chain
            .split_first()
            .is_some_and(|(leaf, intermediates)| self.ca_tracker.current().vouches_for(leaf, intermediates))
    }

    fn servers(&self) -> String {
        self.handle.inspect(|state| {
            let members = state.members().filter(|member| member.removed_at.is_none());
            members.map(|member| member.address.as_str()).collect::<Vec<_>>().join(",")
        })
    }

    async fn refresh(&self, deadline: Instant) -> Result<(), Status> {
        self.handle.read(deadline).await.map_err(error::read)?;
        // A founder has a quorum before its first command is committed. Until then, the state knows no caller.
        if self.handle.inspect(|state| state.cluster().is_none()) {
            return Err(error::unavailable("the cluster is not founded yet"));
        }
        Ok(())
    }

    async fn authenticate(&self, key: &str, deadline: Instant) -> Result<KeyIdentity, Status> {
        keys::authenticate(&self.handle, key, deadline).await.map_err(Status::from)
    }

    fn check_key(&self, key: KeyId) -> Result<(), Status> {
        keys::check(&self.handle, key).map_err(|refusal| error::unauthenticated(refusal.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use hodei_raft::Dialer;
    use hodei_state::ids::NodeId;
    use tonic::{Code, transport::Channel};

    use super::*;
    use crate::{data_dir::DataDir, pki::credentials::Credentials, startup::prepare};
    use hodei_test_support::fixture::{ADMIN, founding};

    struct Alone;

    impl Dialer for Alone {
        fn channel(&self, _: NodeId) -> Option<Channel> {
            None
        }
    }

    #[tokio::test]
    async fn nobody_is_refused_for_good_before_the_cluster_is_founded() {
        let dir = tempfile::tempdir().unwrap();
        let config = hodei_raft::Config::new(1, ClusterId(1), dir.path().to_owned());
        let handle = hodei_raft::start(config, Arc::new(Alone)).await.unwrap();
        handle.initialize().await.unwrap();
        let files = DataDir::open(&dir.path().join("files")).unwrap();
        let credentials = Credentials::load(&files, &prepare::found_cluster(&files).unwrap(), None).unwrap();
        let known = StateRegistry::new(ClusterId(1), handle.clone(), CaTracker::new(handle.clone(), &credentials));
        let soon = || Instant::now() + Duration::from_secs(20);
        let early = known.refresh(soon()).await.unwrap_err();
        assert_eq!(early.code(), Code::Unavailable, "{early}");
        for envelope in founding() {
            handle.propose(envelope, soon()).await.unwrap();
        }
        known.refresh(soon()).await.unwrap();
        assert_eq!(known.caller_status(Caller::Admin(ADMIN)), CallerStatus::Active);
    }
}
