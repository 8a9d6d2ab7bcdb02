//! Which node the log in `wal/` belongs to.
//!
//! Neither the segments nor the high-water mark name the node that wrote them. If `wal/` is a mount, it can hold a
//! different log after a restart: another machine's, or the one that this node had before it was replaced. Such a log
//! opens without an error, and the node would vote without knowing its own earlier votes. Two files prevent that:
//!
//! - `wal/owner.toml` names the owner of the log beside it.
//! - `log-owner.toml` in the data directory says that this node's log has such a file. If neither file exists, an
//!   earlier version wrote the log, and the log is taken as this node's.
//!
//! Versions that do not know these files ignore them.

use hodei_client::failure::Failure;
use hodei_common::durable;
use hodei_raft::wal::{Quarantine, mark};
use hodei_state::ids::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

use crate::data_dir::{DataDir, Identity};

/// The file beside the write-ahead log that names the log's owner.
const OWNER_FILE: &str = "wal/owner.toml";
/// The file that records that [`OWNER_FILE`] must exist. It is outside of `wal/`, which may be on another disk.
const RECORD_FILE: &str = "log-owner.toml";

/// The content of `wal/owner.toml`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Owner {
    cluster_id: String,
    node_id: NodeId,
}

/// The content of `log-owner.toml`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct OwnerRecord {
    #[serde(flatten)]
    owner: Owner,
    /// The node's start counter when this file was written. If `identity.toml` has a higher one, a release that ignores
    /// these files has run since, and may have replaced the log.
    #[serde(default)]
    start_counter: u64,
}

impl Owner {
    fn new(cluster: ClusterId, node_id: NodeId) -> Self {
        Self { cluster_id: cluster.to_string(), node_id }
    }
}

/// Checks that a log in `wal/`, if there is one, is this node's.
///
/// # Errors
/// The log may belong to another node, so this node must not vote. The message begins with the error code.
pub fn check(dir: &DataDir, identity: &Identity) -> Result<(), String> {
    let log = dir.join("wal");
    if !log.join(mark::FILE).exists() {
        // There is no log. If there should be one, opening the replica reports that.
        return Ok(());
    }

    let me = Owner::new(identity.cluster_id, identity.node_id);
    let refuse = |reason: String| Err(format!("{}: {reason}", Quarantine::Contradiction.code()));
    match dir.read_toml::<Owner>(OWNER_FILE) {
        Ok(Some(owner)) if owner == me => Ok(()),
        Ok(Some(Owner { cluster_id, node_id })) => refuse(format!(
            "{} is the log of node {node_id} of cluster {cluster_id}, and this is node {}",
            log.display(),
            me.node_id
        )),
        Ok(None) => {
            let record = dir.read_toml::<OwnerRecord>(RECORD_FILE);
            if record.is_ok_and(|record| may_lack_owner_file(record.as_ref(), &me, identity)) {
                return Ok(());
            }
            refuse(format!("{} is missing: the log may be another node's", dir.join(OWNER_FILE).display()))
        }
        Err(failure) => refuse(format!("{failure}: the log may be another node's")),
    }
}

/// Whether a log without an owner file may be this node's. That is so if this node has never recorded writing the file,
/// or if a release that ignores the file has run since.
fn may_lack_owner_file(record: Option<&OwnerRecord>, me: &Owner, identity: &Identity) -> bool {
    record.is_none_or(|record| record.owner != *me || record.start_counter < identity.start_counter)
}

/// Records that the log in `wal/` is this node's. Call this after [`check`] has passed and this start is counted.
pub fn record(dir: &DataDir, identity: &Identity) -> Result<(), Failure> {
    let me = Owner::new(identity.cluster_id, identity.node_id);
    // Write the log's own file first, because the other file says that it exists.
    if !dir.read_toml(OWNER_FILE).is_ok_and(|record| record.as_ref() == Some(&me)) {
        dir.write_toml(OWNER_FILE, &me)?;
    }
    dir.write_toml(RECORD_FILE, &OwnerRecord { owner: me, start_counter: identity.start_counter })
}

/// Allows a log without an owner file, because a new log is about to take its place.
pub fn forget(dir: &DataDir) -> Result<(), Failure> {
    durable::remove(&dir.join(RECORD_FILE)).map_err(|error| dir.not_writable(&error))
}
