//! Opens a node's replica of the state.

use std::{sync::Arc, time::Duration};

use hodei_client::{failure::Failure, pki::address_book::AddressBook};
use hodei_raft::{FoundingId, Handle};
use tokio::sync::watch;

use super::platform::StartReplica;
use crate::{
    config::{self, Config},
    data_dir::{DataDir, Identity},
    members::peers::Peers,
    pki::credentials::{Credentials, SECRETS_KEY},
    startup::{log_owner, recovery, replacement},
};

pub(super) struct OpenReplica {
    pub(super) identity: Identity,
    pub(super) credentials: Credentials,
    /// The TLS configuration with which peers are dialled.
    pub(super) client_tls: watch::Sender<Arc<rustls::ClientConfig>>,
    pub(super) peers: Arc<Peers>,
    pub(super) handle: Handle,
}

/// Opens the replica. If it has lost votes or entries that it had acknowledged, the node asks the cluster for a new id,
/// waits for the answer as long as it takes, and then opens an empty replica under that id.
pub(super) async fn open_or_replace(
    config: &Config,
    dir: &DataDir,
    identity: Identity,
    advertise: &str,
    start: &StartReplica,
) -> Result<OpenReplica, Failure> {
    recovery::resume(dir)?;
    let mut identity = replacement::resume(dir, identity)?;
    let mut was_replaced = false;

    loop {
        let credentials = Credentials::load(dir, &identity, Some(advertise))?;
        let tls = credentials.client_config();
        let tls = Arc::new(tls.map_err(|error| Failure::other(format!("{}: {error}", dir.path().display())))?);
        let client_tls = watch::Sender::new(tls.clone());
        let founding = credentials.key_ring.founding();

        // Replace the replica at most once per start: if a fresh replica also loses data, replacing it again will not
        // help. A founder whose cluster has not committed its first command has no other node to ask for a new id.
        let may_replace = !was_replaced && identity.founder.is_none();

        let opened = open(&config.raft, dir, &mut identity, founding, client_tls.subscribe(), start).await;
        let reason = match opened {
            Ok((peers, handle)) => {
                let has_keys = handle.inspect(|state| credentials.key_ring.has_keys_for(state));
                if !has_keys {
                    let path = dir.join(SECRETS_KEY);
                    return Err(Failure::other(format!("{} is not this cluster's secrets key", path.display())));
                }
                return Ok(OpenReplica { identity, credentials, client_tls, peers, handle });
            }
            Err(OpenError::Lost(reason)) if may_replace => reason,
            Err(OpenError::Lost(reason)) => return Err(Failure::other(reason)),
            Err(OpenError::Failed(failure)) => return Err(failure),
        };

        identity = replacement::obtain_new_identity(dir, &identity, tls, &config.peers, advertise, &reason).await?;
        was_replaced = true;
    }
}

#[derive(Debug)]
pub(crate) enum OpenError {
    /// Votes or entries that the replica had acknowledged are missing. It must not vote again under this id.
    Lost(String),
    /// Another error; nothing is known to be lost.
    Failed(Failure),
}

impl From<Failure> for OpenError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

/// Opens the replica, unless votes or entries that it had acknowledged are missing.
pub(crate) async fn open(
    timing: &config::Raft,
    dir: &DataDir,
    identity: &mut Identity,
    founding: FoundingId,
    tls: watch::Receiver<Arc<rustls::ClientConfig>>,
    start: &StartReplica,
) -> Result<(Arc<Peers>, Handle), OpenError> {
    log_owner::check(dir, identity).map_err(OpenError::Lost)?;

    let book = dir.read_toml::<AddressBook>("peers.toml")?.unwrap_or_default();
    let peers = Arc::new(Peers::new(identity.node_id, tls, book, 2 * Duration::from_millis(timing.election_max_ms)));
    // Stay silent until it is known that no other process has this node's identity.
    peers.hold_back();

    let mut raft = hodei_raft::Config::new(identity.node_id, identity.cluster_id, dir.path().to_owned());
    raft.founding = founding;
    // A node that has served must not begin a new log: it would vote without knowing its earlier votes.
    raft.storage.log.wal.must_exist = identity.log_begun;
    crate::doctor::memory::fit_caches(&mut raft.storage);
    raft.timing.heartbeat = Duration::from_millis(timing.heartbeat_ms);
    raft.timing.election_min = Duration::from_millis(timing.election_min_ms);
    raft.timing.election_max = Duration::from_millis(timing.election_max_ms);

    let handle = match start(raft, peers.clone()).await {
        Ok(handle) => handle,
        Err(error) if error.is_data_loss() => return Err(OpenError::Lost(error.to_string())),
        Err(error) => return Err(OpenError::Failed(Failure::other(error.to_string()))),
    };

    // Write the new start counter to disk before any Hello carries it. Otherwise the next start could use the same
    // number, and the others would ignore its address.
    let committed_counter =
        handle.inspect(|state| state.member(identity.node_id).map_or(0, |member| member.start_counter));
    identity.count_start(committed_counter);
    dir.write_identity(identity)?;
    log_owner::record(dir, identity)?;
    Ok((peers, handle))
}
