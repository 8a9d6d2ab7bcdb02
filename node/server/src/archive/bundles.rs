//! Lists and reads the bundles of archived jobs.

use std::ops::Range;

use bytes::Bytes;
use futures::{
    FutureExt as _,
    future::{BoxFuture, OptionFuture},
};
use hodei_api_types::convert::files::hex;
use hodei_logs::bundles::BundleArchive;
use hodei_proto::v1::{self, PlacedBundle};
use hodei_state::{files::Digest, ids::JobId};
use tonic::Status;

use super::{Archive, ArchivedJob, Extent};

fn placed(bundle: &v1::Bundle, owner: JobId, folder: String) -> PlacedBundle {
    PlacedBundle { bundle: Some(bundle.clone()), job_id: owner.to_string(), folder, ..PlacedBundle::default() }
}

impl Archive {
    /// Lists the input bundles of a job or an array if `inputs` is true, and otherwise its output bundles. They are in
    /// unpacking order. `may_use` says whether this job may use the outputs of another job.
    pub async fn bundles_of(
        &self,
        archived: &ArchivedJob,
        inputs: bool,
        may_use: impl Fn(&v1::Job) -> bool,
    ) -> Result<Vec<PlacedBundle>, Status> {
        if !inputs {
            return self.outputs(archived, &may_use).await;
        }

        let mut bundles: Vec<_> =
            archived.uploads.iter().map(|upload| placed(upload, archived.id, String::new())).collect();
        let files = archived.job.spec.as_ref().and_then(|spec| spec.files.as_ref());
        for (input, position) in files.map_or(&[][..], |files| &files.inputs).iter().zip(0..) {
            let Ok(id) = input.job_id.parse() else { continue };
            let Some(upstream) = self.job(id).await?.filter(|upstream| may_use(&upstream.job)) else { continue };
            for output in self.outputs(&upstream, &may_use).await? {
                let folder = format!("{}/{}", input.to, output.folder).trim_matches('/').to_owned();
                bundles.push(PlacedBundle { folder, pattern: input.path.clone(), input: Some(position), ..output });
            }
        }
        Ok(bundles)
    }

    async fn outputs(
        &self,
        archived: &ArchivedJob,
        may_use: &impl Fn(&v1::Job) -> bool,
    ) -> Result<Vec<PlacedBundle>, Status> {
        let mut bundles: Vec<_> =
            archived.outputs.iter().map(|bundle| placed(bundle, archived.id, String::new())).collect();
        if archived.job.array.is_some() {
            // A retry inherits the outputs of the array that it retries. Check `may_use`, because the archive may have
            // another user's array under that array's id.
            let retried =
                OptionFuture::from(archived.retry_of().map(|id| self.open_standalone(id))).await.transpose()?;
            let retry_of = retried.flatten().filter(|retried| may_use(&retried.job)).map(|retried| retried.id);

            let mut tasks = self.tasks(archived.id, retry_of, 0..=u32::MAX).await?;
            while let Some(task) = tasks.next().await? {
                let entry = task.entry();
                bundles
                    .extend(entry.outputs.iter().map(|bundle| placed(bundle, task.array(), entry.number.to_string())));
            }
        }
        Ok(bundles)
    }

    /// Finds a bundle, as a separate object or inside a pack. `owner` is the job, task or array that it belongs to.
    async fn locate(&self, owner: JobId, digest: String) -> Result<Option<Extent>, Status> {
        let cached = || self.0.bundles.get(&digest).or_else(|| self.0.packs.find(|_, pack| pack.bundle(&digest)));
        if let Some(extent) = cached() {
            return Ok(Some(extent));
        }

        // A concurrent search may fill the cache while this one waits for the lock.
        let _one_at_a_time = self.0.search_lock.lock().await;
        if let Some(extent) = cached() {
            return Ok(Some(extent));
        }

        if let Some(extent) = self.object_extent(self.keys().bundle(&digest)).await? {
            self.0.bundles.put(digest, extent.clone(), 1);
            return Ok(Some(extent));
        }

        let mut packs = self.packs_near(owner).await?;
        // Outputs are mostly read in the order of their tasks, so the search begins at the pack that was used last.
        let last_used = self.0.packs.find(|key, _| packs.iter().position(|pack| pack.key == *key));
        packs.rotate_left(last_used.unwrap_or_default());
        for object in &packs {
            if let Some(extent) = self.pack(object).await?.bundle(&digest) {
                return Ok(Some(extent));
            }
        }
        Ok(None)
    }
}

impl BundleArchive for Archive {
    fn read(&self, job: JobId, digest: Digest, range: Range<u64>) -> BoxFuture<'_, Result<Option<Bytes>, Status>> {
        async move {
            let Some(mut extent) = self.locate(job, hex(&digest)).await? else { return Ok(None) };
            let [start, end] = [range.start, range.end].map(|offset| extent.range.start + offset.min(extent.len()));
            extent.range = start..end;

            let mut bytes = Vec::new();
            while !extent.range.is_empty() {
                bytes.extend_from_slice(&self.read_chunk(&mut extent).await?);
            }
            Ok(Some(bytes.into()))
        }
        .boxed()
    }

    fn size(&self, job: JobId, digest: Digest) -> BoxFuture<'_, Result<Option<u64>, Status>> {
        async move { Ok(self.locate(job, hex(&digest)).await?.map(|extent| extent.len())) }.boxed()
    }
}
