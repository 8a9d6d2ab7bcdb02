//! Readmits a quarantined node as a new member. Such a node has lost votes or entries that it had acknowledged.
//!
//! Its old id must never vote again. So the node asks the cluster for a new id, and shows its old certificate. From
//! then on the old id is void. The new one takes its place in the Raft membership once it has caught up. Without a
//! quorum the cluster cannot answer, and the node keeps retrying.
//!
//! A replacement can be interrupted at any point. `pki/replacement.toml` records its progress:
//!
//! 1. The key (`pki/replacement.key`) and a nonce are on disk before the request is sent. The same request is sent
//!    until it is answered, because only that gets the same id again.
//! 2. The answer is on disk before anything of the old node is changed.
//! 3. The old replica goes to `damaged/` for later inspection. Then key, certificate and identity are replaced, and the
//!    progress file is removed. The logs of jobs stay: the cluster knows that the new id holds the logs of the old one.

use std::{fs, io, path::Path, sync::Arc, time::Duration};

use hodei_client::{
    Client,
    enroll::certificate_error,
    failure::{Failure, code},
    net::tls,
    pki::{address_book::AddressBook, ca::SigningCa, subject::CertifiedIdentity},
};
use hodei_common::{base32, durable, pem::generate_key, request};
use hodei_proto::v1::{EnrollResponse, ReplaceRequest};
use hodei_state::{
    FEATURE_LEVEL,
    ids::{Caller, NodeId},
};
use rand::Rng as _;
use rcgen::KeyPair;
use rustls::ClientConfig;
use serde::{Deserialize, Serialize};

use crate::{
    data_dir::{DataDir, Identity},
    error,
    pki::credentials,
};

const KEY_FILE: &str = "pki/replacement.key";
const PROGRESS_FILE: &str = "pki/replacement.toml";
/// Holds the last damaged replica.
const DAMAGED: &str = "damaged";
/// The directories that make up a replica.
const REPLICA_DIRS: [&str; 4] = ["wal", "db", "snapshots", "payloads"];
/// The timeout of one request, including its attempts at all members.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Progress {
    /// The request's nonce, in base 32.
    nonce: String,
    /// Describes the data that the node has lost.
    why: String,
    /// Present once the cluster has answered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    answer: Option<Admission>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Admission {
    node_id: NodeId,
    certificate_pem: String,
    members: AddressBook,
}

/// Finishes a replacement that was interrupted after the cluster had answered.
pub fn resume(dir: &DataDir, identity: Identity) -> Result<Identity, Failure> {
    match dir.read_toml::<Progress>(PROGRESS_FILE)? {
        Some(Progress { answer: Some(answer), .. }) => adopt_new_identity(dir, &identity, &answer),
        _ => Ok(identity),
    }
}

/// Asks the members for a new id, for as long as it takes, and switches the data directory to that id. `why` describes
/// the lost data, and `address` is this node's advertised address.
///
/// # Errors
/// The members refuse, no member is known, or the directory cannot be written.
pub async fn obtain_new_identity(
    dir: &DataDir,
    identity: &Identity,
    tls: Arc<ClientConfig>,
    seeds: &[String],
    address: &str,
    why: &str,
) -> Result<Identity, Failure> {
    let book = dir.read_toml::<AddressBook>("peers.toml")?.unwrap_or_default();
    let members = book.entries().map(|(_, address, _)| address.to_owned());
    let addresses: Vec<_> = members.chain(seeds.iter().cloned()).collect();
    if addresses.is_empty() {
        return Err(Failure::other(format!("{why}; no other member is known that could readmit this node")));
    }

    let (key, mut progress) = begin_or_resume(dir, why)?;
    let mut identity = identity.clone();
    let mut replace_request = ReplaceRequest {
        nonce: base32::decode::<16>(&progress.nonce).ok_or_else(|| damaged(dir))?.to_vec(),
        csr_der: request::create(&key).map_err(certificate_error)?,
        address: address.to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        feature_level: identity.level,
    };

    tracing::error!(node = identity.node_id, why, "quarantined: asking the cluster for a new id");
    let client = Client::new(addresses, tls, REQUEST_TIMEOUT);
    let answer = loop {
        match client.write(&replace_request).await {
            Ok(answer) => break answer,
            Err(failure) if [code::UNREACHABLE, code::UNKNOWN].contains(&failure.exit) => {
                tracing::warn!(why = failure.message, "quarantined: no quorum answers yet; waiting");
            }
            // The data directory was restored from a backup that is older than the cluster's last upgrade. Retry with
            // the next feature level.
            Err(failure) if failure.code == error::code::FEATURE_LEVEL && identity.level < FEATURE_LEVEL => {
                identity.level += 1;
                dir.write_identity(&identity)?;
                replace_request.feature_level = identity.level;
                continue;
            }
            Err(failure) => {
                let message = format!("{why}; the cluster refuses to readmit this node: {failure}");
                return Err(Failure { message, ..failure });
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    };

    // Store the CA in use. The new replica knows no member's key, so only that CA can vouch for the other nodes.
    let ca = SigningCa::load(&answer.ca_bundle_pem, &answer.ca_key_pem);
    let ca = ca.map_err(|error| Failure::other(format!("invalid response from the cluster: {error}")))?;
    let admission = check_response(&identity, &key, &answer)?;
    credentials::write_ca(dir, &ca)?;

    // Persist the answer before anything of the old node is changed.
    progress.answer = Some(admission.clone());
    dir.write_toml(PROGRESS_FILE, &progress)?;
    adopt_new_identity(dir, &identity, &admission)
}

/// Deletes the files of a replacement in progress.
pub fn forget(dir: &DataDir) -> Result<(), Failure> {
    // Remove the progress file first, so that it never exists without its key.
    for name in [PROGRESS_FILE, KEY_FILE] {
        durable::remove(&dir.join(name)).map_err(|error| dir.not_writable(&error))?;
    }
    Ok(())
}

/// Resumes an earlier request, or generates a new key and nonce. The key is written first, so that the progress file
/// never exists without it.
fn begin_or_resume(dir: &DataDir, why: &str) -> Result<(KeyPair, Progress), Failure> {
    if let (Some(progress), Some(pem)) = (dir.read_toml::<Progress>(PROGRESS_FILE)?, dir.read(KEY_FILE)?) {
        return Ok((KeyPair::from_pem(&pem).map_err(certificate_error)?, progress));
    }

    let key = generate_key().map_err(certificate_error)?;
    let mut nonce = [0; 16];
    rand::rng().fill_bytes(&mut nonce);
    let progress = Progress { nonce: base32::encode(&nonce), why: why.to_owned(), answer: None };

    dir.write(KEY_FILE, key.serialize_pem().as_bytes(), durable::SECRET)?;
    dir.write_toml(PROGRESS_FILE, &progress)?;
    Ok((key, progress))
}

/// Checks that the response is for this node's new key, and returns the parts to persist.
fn check_response(identity: &Identity, key: &KeyPair, answer: &EnrollResponse) -> Result<Admission, Failure> {
    let invalid = |why: &str| Failure::other(format!("invalid response from the cluster: {why}"));
    let chain = tls::certificates("certificate", answer.certificate_pem.as_bytes());
    let chain = chain.map_err(|error| invalid(&error.to_string()))?;
    let certified = CertifiedIdentity::read(&chain[0]).map_err(|error| invalid(&error.to_string()))?;

    match certified.subject.caller {
        Caller::Node(node_id)
            if certified.subject.cluster == identity.cluster_id && certified.key == request::key_hash(key) =>
        {
            let members = AddressBook::of(&answer.members, node_id);
            Ok(Admission { node_id, certificate_pem: answer.certificate_pem.clone(), members })
        }
        _ => Err(invalid("the certificate is not for this node's new key")),
    }
}

/// Switches the data directory to the new id. An earlier process may have done some of the steps already.
fn adopt_new_identity(dir: &DataDir, old: &Identity, answer: &Admission) -> Result<Identity, Failure> {
    let identity = Identity {
        node_id: answer.node_id,
        start_counter: 0,
        log_begun: false,
        founder: None,
        cluster_id: old.cluster_id,
        level: old.level,
    };

    // If `identity.toml` already has the new id, only the cleanup is left.
    if old.node_id != answer.node_id {
        let key = read_new_key(dir, answer)?;
        move_to_damaged(dir, &REPLICA_DIRS).map_err(|error| dir.not_writable(&error))?;
        dir.write("pki/node.key", key.as_bytes(), durable::SECRET)?;
        dir.write("pki/node.pem", answer.certificate_pem.as_bytes(), durable::PUBLIC)?;
        dir.write_toml("peers.toml", &answer.members)?;
        dir.write_identity(&identity)?;
        tracing::warn!(old = old.node_id, new = identity.node_id, "continuing under a new node id");
    }

    forget(dir)?;
    Ok(if old.node_id == answer.node_id { old.clone() } else { identity })
}

/// Reads the key that the new certificate is for. This is checked before anything of the old node is changed.
fn read_new_key(dir: &DataDir, answer: &Admission) -> Result<String, Failure> {
    let pem =
        dir.read(KEY_FILE)?.ok_or_else(|| Failure::other(format!("{} is missing", dir.join(KEY_FILE).display())))?;
    let key = KeyPair::from_pem(&pem).map_err(certificate_error)?;
    let chain = tls::certificates("certificate", answer.certificate_pem.as_bytes()).map_err(|_| damaged(dir))?;
    let certified = CertifiedIdentity::read(&chain[0]).map_err(|_| damaged(dir))?;

    if certified.key != request::key_hash(&key) {
        let progress = dir.join(PROGRESS_FILE);
        let key = dir.join(KEY_FILE);
        return Err(Failure::other(format!(
            "{} does not match the certificate in {}; restore the right key, or empty the data directory and join again",
            key.display(),
            progress.display()
        )));
    }
    Ok(pem)
}

/// Moves directories of the replica to `damaged/`, where they overwrite earlier ones of the same name.
pub fn move_to_damaged(dir: &DataDir, parts: &[&str]) -> io::Result<()> {
    let damaged_dir = dir.join(DAMAGED);
    durable::create_directory(&damaged_dir)?;

    for part in parts {
        let from = dir.join(part);
        let to = damaged_dir.join(part);
        if !from.exists() {
            continue;
        }

        if to.exists() {
            fs::remove_dir_all(&to)?;
        }
        match fs::rename(&from, &to) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => empty_mount_point(&from)?,
            renamed => renamed?,
        }
    }

    durable::sync_directory(&damaged_dir)?;
    durable::sync_directory(Path::new(dir.path()))
}

/// Empties a mount point, which cannot be renamed. Its files go to a directory `damaged/` on the same file system.
fn empty_mount_point(mount: &Path) -> io::Result<()> {
    let names = fs::read_dir(mount)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    let names: Vec<_> = names.into_iter().filter(|name| name != DAMAGED && name != "lost+found").collect();
    if names.is_empty() {
        // An earlier process has emptied it.
        return Ok(());
    }

    let damaged_dir = mount.join(DAMAGED);
    if damaged_dir.exists() {
        fs::remove_dir_all(&damaged_dir)?;
    }
    fs::create_dir(&damaged_dir)?;
    for name in names {
        fs::rename(mount.join(&name), damaged_dir.join(&name))?;
    }

    durable::sync_directory(&damaged_dir)?;
    durable::sync_directory(mount)
}

fn damaged(dir: &DataDir) -> Failure {
    Failure::other(format!("{} is damaged", dir.join(PROGRESS_FILE).display()))
}

/// What the tests of damaged files need to see.
#[cfg(test)]
pub mod tests {
    use super::*;

    /// Checks what an interrupted replacement has left, and leaves it as it is.
    pub fn check_left(dir: &DataDir) -> Result<(), Failure> {
        match dir.read_toml::<Progress>(PROGRESS_FILE)?.and_then(|progress| progress.answer) {
            Some(answer) => read_new_key(dir, &answer).map(drop),
            None => Ok(()),
        }
    }

    #[test]
    fn a_mount_point_is_emptied_once() {
        let mount = tempfile::tempdir().unwrap();
        let segment = mount.path().join("1.wal");
        let damaged_dir = mount.path().join(DAMAGED);
        fs::create_dir(mount.path().join("lost+found")).unwrap();
        for content in ["old", "new"] {
            fs::write(&segment, content).unwrap();
            // An interrupted replacement does it again.
            empty_mount_point(mount.path()).unwrap();
            empty_mount_point(mount.path()).unwrap();
            assert!(!segment.exists());
            assert_eq!(fs::read_to_string(damaged_dir.join("1.wal")).unwrap(), content);
        }
        assert!(mount.path().join("lost+found").exists());
    }
}
