//! Creates backups on request, and lists backups.

use hodei_proto::v1::{self, BackUpRequest, BackUpResponse, ListBackupsRequest, ListBackupsResponse};
use tokio::time::timeout_at;
use tonic::Status;

use super::Cluster;
use crate::{api::Call, audit, backup::names::BackupName, error};

impl Cluster {
    /// Creates a backup, and returns once it is verified. The backup continues if the caller stops waiting.
    ///
    /// # Errors
    /// Backups are not configured, no quorum, or the object store fails.
    pub async fn back_up(&self, call: Call, _: BackUpRequest) -> Result<BackUpResponse, Status> {
        let Ok(created) = timeout_at(call.deadline, self.parts.backups.create_now()).await else {
            return Err(error::outcome_unknown(
                "the backup is still in progress; `hodei-node backup list` shows it when it is done",
            ));
        };

        let created = created.map_err(error::internal)?;
        let (name, bytes, address) = created.map_err(error::failed_precondition)?;
        audit::record_object(|| Some(format!("backup/{name}")));
        Ok(BackUpResponse { backup: Some(backup(&name, bytes, address)) })
    }

    /// Lists the backups in the store.
    ///
    /// # Errors
    /// Backups are not configured, or the object store fails.
    pub async fn list_backups(&self, _: Call, _: ListBackupsRequest) -> Result<ListBackupsResponse, Status> {
        let listed = self.parts.backups.list().await.map_err(error::failed_precondition)?;
        let backups = listed.into_iter().map(|(name, bytes, address)| backup(&name, bytes, address)).collect();
        Ok(ListBackupsResponse { backups })
    }
}

fn backup(name: &BackupName, bytes: u64, address: String) -> v1::Backup {
    v1::Backup { address, taken_at_ms: name.taken_at.0.cast_signed(), bytes }
}
