//! Creates one backup.

use std::{fs, path::Path, sync::Arc, time::Duration};

use hodei_object_store::{
    Store,
    sealed::{Recipients, SealedWriter},
};
use hodei_raft::StateCopy;
use hodei_state::ids::Millis;
use tokio::sync::oneshot;

use super::{Backups, due, manifest::Manifest, names::BackupName};
use crate::{
    config::backup::BackupConfig,
    data_dir::{BACKUP_STAGING_DIR, DataDir},
    pki::credentials::SECRETS_KEY,
};

/// The directory in which a backup is assembled.
pub const WORK_DIR: &str = BACKUP_STAGING_DIR;
/// How long a quorum may take to confirm the state.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

impl Backups {
    /// Starts a backup, and replies with its name, size and URL. The backup continues if the receiver is dropped.
    #[must_use]
    pub fn create_now(self: &Arc<Self>) -> oneshot::Receiver<Result<(BackupName, u64, String), String>> {
        let (reply, receiver) = oneshot::channel();
        let this = self.clone();
        self.background.spawn(async move {
            let creating = async {
                let config = this.configured()?;
                let (name, bytes) = this.create(config).await?;
                let address = format!("{}/{name}", config.place.to.trim_end_matches('/'));
                Ok((name, bytes, address))
            };
            let created = this.background.stop_token().run_until_cancelled(creating).await;
            let _ = reply.send(created.unwrap_or_else(|| Err("the node is stopping".to_owned())));
        });
        receiver
    }

    /// Creates a backup and deletes expired backups. Returns the new backup's name and size.
    pub(super) async fn create(&self, config: &BackupConfig) -> Result<(BackupName, u64), String> {
        let _one_at_a_time = self.creating.lock().await;
        let read = self.handle.read(self.handle.deadline(READ_TIMEOUT)).await.map_err(|error| error.to_string())?;
        let recovered_at = read.state.cluster().ok_or("the cluster is not founded yet")?.recovered_at;
        let store = self.store(config).await?;
        if self.is_replaced(&store, recovered_at.unwrap_or_default()).await? {
            return Err("this cluster was restored elsewhere, and makes no more backups".to_owned());
        }

        let work = self.dir.join(WORK_DIR);
        let created = self.create_in(&work, config, &store).await;
        // If this fails, leftovers are removed before the next backup or at the next start.
        let _ = hodei_raft::os::run_at_low_priority(move || remove_gradually(&work)).await;
        let (name, bytes) = created?;

        let names: Vec<_> = self.names(&store).await?.into_iter().map(|(name, _)| name).collect();
        if !names.contains(&name) {
            return Err(format!("the store accepted the backup {name}, but does not list it"));
        }
        tracing::info!(%name, bytes, "created a backup");

        let mut delete_error = None;
        for old in due::expired(&names, name.taken_at, config.keep) {
            if let Err(error) = store.delete(&old.to_string()).await {
                delete_error = Some(error.to_string());
                break;
            }
        }

        let mut status = self.status.lock();
        status.newest = Some(name.taken_at);
        status.failure = None;
        status.delete_error = delete_error;
        Ok((name, bytes))
    }

    /// Copies the state into `work`, encrypts the copy, uploads it and verifies the upload.
    async fn create_in(&self, work: &Path, config: &BackupConfig, store: &Store) -> Result<(BackupName, u64), String> {
        let failed = |error: std::io::Error| format!("cannot write the backup to {}: {error}", work.display());
        let snapshot_path = work.join("state.snap");
        let sealed_path = work.join("sealed");
        super::remove_unfinished(&self.dir);
        fs::create_dir(work).map_err(failed)?;

        let taken_at = self.now().await;
        // Read the CA before copying the state. A restored node starts with the CA in its files and catches up with
        // the state, so the files must not be newer than the state.
        let ca = self.cas.current();
        let state_copy = self.handle.copy_to(snapshot_path.clone()).await.map_err(failed)?;
        let manifest = Manifest::of(&state_copy.state, taken_at).ok_or("the cluster is not founded yet")?;
        let cluster = self.cluster.to_string();
        let recovered_at = Millis(manifest.recovered_at_ms);
        let name = BackupName { recovered_at, taken_at: Millis(taken_at.0 / 1_000 * 1_000), cluster };

        let dir = self.dir.clone();
        let recipients = config.recipients.clone();
        let into = sealed_path.clone();
        let sealing = hodei_raft::os::run_at_low_priority(move || {
            let recipients = Recipients::parse(&recipients)?;
            let keys = [("pki/ca.pem", ca.bundle_pem()), ("pki/ca.key", ca.key_pem())];
            seal(&into, &recipients, &manifest, &snapshot_path, &state_copy, &dir, &keys)
        });
        sealing.await.map_err(|error| error.to_string())??;

        hodei_state::failpoint!("backup::before-upload");
        let object = name.to_string();
        let sent = store.put_file(&object, &sealed_path).await.map_err(|error| error.to_string())?;
        if let Err(reason) = store.read_back(&object, sent).await {
            // Try to delete the object, so that it is not mistaken for a valid backup.
            let _ = store.delete(&object).await;
            return Err(format!("the new backup cannot be read back: {reason}"));
        }
        Ok((name, sent.bytes))
    }
}

/// Removes a directory with large files. Each file is truncated in steps, because freeing all of its blocks at once
/// would stall the fsyncs of the WAL.
fn remove_gradually(work: &Path) -> std::io::Result<()> {
    const STEP_BYTES: u64 = 2 << 20;
    for entry in fs::read_dir(work)? {
        let file = fs::File::options().write(true).open(entry?.path())?;
        let steps = file.metadata()?.len().div_ceil(STEP_BYTES);
        for remaining in (1..steps).rev() {
            file.set_len(remaining * STEP_BYTES)?;
        }
    }
    fs::remove_dir_all(work)
}

/// Writes the manifest, the keys and the copied state into one encrypted file.
fn seal(
    into: &Path,
    recipients: &Recipients,
    manifest: &Manifest,
    snapshot_path: &Path,
    state_copy: &StateCopy,
    dir: &DataDir,
    keys: &[(&str, &str)],
) -> Result<(), String> {
    let secrets = dir.read(SECRETS_KEY).map_err(|failure| failure.to_string())?.unwrap_or_default();
    let write = || -> std::io::Result<()> {
        let mut sealing = SealedWriter::create(into, recipients)?;
        sealing.add("backup.toml", manifest.text().as_bytes())?;
        for (name, content) in keys {
            sealing.add(name, content.as_bytes())?;
        }
        sealing.add(SECRETS_KEY, secrets.as_bytes())?;
        sealing.add_file("state.snap", snapshot_path)?;
        for payload in &state_copy.payloads {
            let name = payload.file_name().unwrap_or_default().to_string_lossy();
            sealing.add_file(&format!("payloads/{name}"), payload)?;
        }
        sealing.finish()
    };
    write().map_err(|error| format!("cannot write the backup to {}: {error}", into.display()))
}
