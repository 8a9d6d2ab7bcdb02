//! Deletes the records and logs of a job on request. Bundles stay until they expire, because any job may share them.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use hodei_state::{array::task_id, ids::JobId};
use tonic::Status;

use super::{Archive, keys::MARKER_SUFFIX, store_error};

const PARALLEL_DELETIONS: usize = 4;

impl Archive {
    /// Deletes a job, or an array with its tasks. An object is deleted before the object that refers to it, so that a
    /// retry can still find the rest.
    pub async fn remove(&self, id: JobId) -> Result<(), Status> {
        for object in self.packs_near(id).await?.into_iter().filter(|pack| pack.name.array == id) {
            let pack = self.pack(&object).await?;
            let large = pack.tasks.iter().filter(|task| pack.record(task).is_none());
            self.delete(large.map(|task| self.keys().job(task_id(id, task.number))).collect()).await?;
            self.delete(vec![object.key]).await?;
        }

        let key = self.keys().job(id);
        self.delete(vec![format!("{key}{MARKER_SUFFIX}"), key]).await
    }

    pub(super) async fn delete(&self, keys: Vec<String>) -> Result<(), Status> {
        let store = self.store()?;
        let deletions: Vec<_> = keys.iter().map(|key| store.delete(key)).collect();
        stream::iter(deletions).buffer_unordered(PARALLEL_DELETIONS).boxed().try_collect().await.map_err(store_error)
    }

    /// A notice for the user who removes a job. It says how long the job's files stay in the archive.
    pub fn file_retention_notice(&self) -> &'static str {
        match self.0.config.keep {
            Some(_) => "files stay in the archive until `keep` ends, because other jobs may share them",
            None => "files stay in the archive, because other jobs may share them and `keep` is not set",
        }
    }
}
