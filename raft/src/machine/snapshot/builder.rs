//! Builds a snapshot while the state machine runs.
//!
//! A [`Builder`] has a clone of the state, which is cheap because the tables are persistent maps. It waits until the
//! log is durable up to that state and until all payloads of the state are durable. Then it writes the file on a
//! blocking thread and renames it to its final name. An error stops the replica, so on a full disk it waits for space.

use std::{fs, io, path::PathBuf, sync::Arc};

use openraft::{
    RaftSnapshotBuilder,
    alias::{SnapshotMetaOf, SnapshotOf},
};

use super::{
    super::{
        LogDurable,
        replica::{Replica, ReplicatedState},
        unused_payloads::StatePin,
        write_behind::WriteBehindHandle,
    },
    SnapshotFile, Snapshots, write,
};
use crate::{
    os::{DISK_FULL_RETRY_DELAY, blocking, is_disk_full},
    types::TypeConfig,
};

/// Builds a snapshot of the state as of the creation of the builder.
pub(crate) struct Builder {
    pub(crate) replicated: ReplicatedState,
    /// Keeps the state's payload files from being deleted until the finished snapshot refers to them.
    #[expect(dead_code, reason = "held until the snapshot is built")]
    pub(crate) pin: StatePin,
    pub(crate) replica: Arc<Replica>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) stage: WriteBehindHandle,
    pub(crate) log: LogDurable,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, SnapshotFile>> {
        let applied = self.replicated.applied;
        if let Some(applied) = applied
            && self.snapshots.current_id() < Some(applied)
        {
            self.log.through(applied).await?;
        }

        let file = self.write().await?;
        hodei_state::failpoint!("snapshot::after-build");
        self.replica.snapshot_taken(file.len);
        self.stage.collect_garbage();

        let meta = SnapshotMetaOf::<TypeConfig> {
            last_log_id: applied,
            last_membership: (*self.replicated.membership).clone(),
        };
        Ok(SnapshotOf::<TypeConfig, _> { meta, snapshot: file })
    }
}

impl Builder {
    async fn write(&self) -> io::Result<SnapshotFile> {
        let temporary = loop {
            match self.write_temporary().await {
                Err(error) if is_disk_full(&error) && !self.snapshots.is_closed() => {
                    tokio::time::sleep(DISK_FULL_RETRY_DELAY).await;
                }
                written => break written?,
            }
        };

        let applied = self.replicated.applied;
        let snapshots = self.snapshots.clone();
        blocking(move || {
            hodei_state::failpoint!("snapshot::before-rename");
            snapshots.adopt(&temporary, applied)
        })
        .await?
    }

    async fn write_temporary(&self) -> io::Result<PathBuf> {
        self.stage.payloads_durable().await?;
        let replicated = self.replicated.clone();
        let path = self.snapshots.path_of(self.replicated.applied).with_extension("tmp");

        blocking(move || {
            hodei_state::failpoint!("snapshot::before-write");
            let written = write(&path, &replicated, hodei_state::payload_digests(&replicated.state).collect());
            if written.is_err() {
                // Remove the partial file, which could keep the disk full.
                let _ = fs::remove_file(&path);
            }
            written.map(|()| path)
        })
        .await?
    }
}
