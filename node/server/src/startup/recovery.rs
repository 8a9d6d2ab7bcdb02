//! Recovers a cluster from one node's data, after a majority of the members was lost for good.
//!
//! No majority is left to confirm which entries were committed, so an operator must accept a possible loss
//! (`hodei-node recover --accept-data-loss`). The new replica is first written to `recovering/`, and then marked as
//! complete. Only after that do its parts replace the old ones, which go to `damaged/`. If this is interrupted, the
//! next start of the node, or of `recover`, finishes it. A new replica that is not complete is thrown away.

use std::{
    fs::{self, File},
    io,
    path::Path,
    sync::Arc,
};

use async_recursion::async_recursion as boxed;
use hodei_client::{
    failure::Failure,
    net::connector::{self, ConnectError},
    pki::address_book::AddressBook,
};
use hodei_common::{blocking::spawn_blocking, durable};
use hodei_raft::{SalvagedReplica, StorageConfig};
use hodei_state::ids::NodeId;
use rustls::ClientConfig;

use crate::{
    backup,
    data_dir::{DataDir, Identity},
    startup::{log_owner, replacement},
};

/// Where the new replica is written.
pub const RECOVERING: &str = "recovering";
/// A marker file that exists once the whole new replica is on disk.
pub const COMPLETE: &str = "recovering/complete";
/// The directories that are replaced. `db/` is only moved away, and later rebuilt from the snapshot. The new replica
/// has `payloads/` only if it comes from a backup.
const PARTS: [&str; 4] = ["db", "payloads", "wal", "snapshots"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OtherMember {
    pub node: NodeId,
    /// The member's last known address.
    pub address: String,
}

/// Reads what is left of this node's replica.
///
/// # Errors
/// The disk cannot be read, or nothing is left of the state.
#[boxed]
pub async fn salvage(dir: &DataDir) -> Result<SalvagedReplica, Failure> {
    let path = dir.path().to_owned();
    let read = spawn_blocking(move || SalvagedReplica::read(&path, &StorageConfig::default())).await;
    read.map_err(|error| Failure::other(error.to_string()))?.map_err(|error| Failure::other(error.to_string()))
}

/// The other members, with their last known addresses.
///
/// # Errors
/// `peers.toml` cannot be read.
pub fn other_members(dir: &DataDir, salvaged: &SalvagedReplica, me: NodeId) -> Result<Vec<OtherMember>, Failure> {
    let book = dir.read_toml::<AddressBook>("peers.toml")?.unwrap_or_default();
    let present = salvaged.state().members().filter(|member| member.id != me && member.removed_at.is_none());
    let other =
        |id: NodeId, address: &str| OtherMember { node: id, address: book.address(id).unwrap_or(address).to_owned() };
    Ok(present.map(|member| other(member.id, &member.address)).collect())
}

/// The members that still answer. If there are any, the cluster still exists, and a recovery would split it in two.
#[boxed]
pub async fn live_members(others: &[OtherMember], tls: &Arc<ClientConfig>) -> Vec<OtherMember> {
    let probes = others.iter().map(|other| async move {
        // Accept the certificate of any node, because the node at that address may have another id by now.
        let answer = connector::connect(&other.address, hodei_common::verify::ANY_NODE, tls.clone()).await;
        // A node that refuses this node's certificate is alive as well.
        matches!(answer, Ok(_) | Err(ConnectError::Identity(_))).then(|| other.clone())
    });
    futures::future::join_all(probes).await.into_iter().flatten().collect()
}

/// Rewrites the data directory so that this node is the cluster's only member.
///
/// # Errors
/// The state does not allow this member to continue, or the disk cannot be written.
#[boxed]
pub async fn become_only_member(dir: &DataDir, identity: &Identity, salvaged: SalvagedReplica) -> Result<(), Failure> {
    let staging_dir = dir.join(RECOVERING);
    let me = identity.node_id;
    let wall = backup::now();
    discard(dir)?;
    let written = spawn_blocking(move || salvaged.write(&staging_dir, me, wall)).await;
    written.map_err(|error| Failure::other(error.to_string()))?.map_err(|error| Failure::other(error.to_string()))?;

    // No other member is left to send Hellos to, or to ask for a new id.
    replacement::forget(dir)?;
    log_owner::forget(dir)?;
    dir.write_toml("peers.toml", &AddressBook::default())?;

    dir.write(COMPLETE, b"", durable::PUBLIC)?;
    resume(dir)
}

/// Finishes an interrupted recovery if the new replica is complete. Otherwise throws the new replica away.
pub fn resume(dir: &DataDir) -> Result<(), Failure> {
    if dir.join(COMPLETE).exists() {
        install(dir).map_err(|error| dir.not_writable(&error))?;
        tracing::warn!("recovered: this node continues as the only member, with its local data");
    }
    discard(dir)
}

fn install(dir: &DataDir) -> io::Result<()> {
    for part in PARTS {
        let new = dir.join(RECOVERING).join(part);
        let replaced = new.exists();
        if replaced || part == "db" {
            replacement::move_to_damaged(dir, &[part])?;
        }
        if replaced {
            put_in_place(&new, &dir.join(part))?;
            durable::sync_directory(Path::new(dir.path()))?;
        }
    }
    Ok(())
}

/// Moves the directory `new` to `part`. If `part` still exists, it is an emptied mount point that a rename cannot
/// replace, so the files are copied into it.
fn put_in_place(new: &Path, part: &Path) -> io::Result<()> {
    if !part.exists() {
        return fs::rename(new, part);
    }

    for entry in fs::read_dir(new)? {
        let entry = entry?;
        let copy = part.join(entry.file_name());
        fs::copy(entry.path(), &copy)?;
        File::open(copy)?.sync_all()?;
    }
    durable::sync_directory(part)?;

    // Remove the source last, so that an interrupted copy can be repeated.
    fs::remove_dir_all(new)
}

/// Deletes the files of an unfinished recovery.
pub fn discard(dir: &DataDir) -> Result<(), Failure> {
    match fs::remove_dir_all(dir.join(RECOVERING)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(dir.not_writable(&error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_files_come_into_a_mount_point_that_was_emptied() {
        let root = tempfile::tempdir().unwrap();
        let new = root.path().join("new");
        let part = root.path().join("wal");
        for there in [false, true] {
            fs::create_dir(&new).unwrap();
            fs::write(new.join("mark"), "new").unwrap();
            put_in_place(&new, &part).unwrap();
            assert_eq!(fs::read_to_string(part.join("mark")).unwrap(), "new");
            assert!(!new.exists());
            if !there {
                fs::write(part.join("mark"), "half a copy").unwrap();
                fs::create_dir(part.join("damaged")).unwrap();
            }
        }
        assert!(part.join("damaged").exists());
    }
}
