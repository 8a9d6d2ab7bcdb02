//! Lists and reads the bundles of archived jobs.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use futures::{
    FutureExt as _,
    future::{BoxFuture, OptionFuture},
};
use hodei_api_types::convert::files::hex;
use hodei_bundle::dated::{self, Layout};
use hodei_logs::bundles::BundleArchive;
use hodei_proto::v1::{self, PlacedBundle};
use hodei_state::{files::Digest, ids::JobId};
use tonic::Status;

use super::{Archive, ArchivedJob, Extent, damaged};

/// Where a bundle's bytes are.
#[derive(Clone)]
pub(super) struct ArchivedBundle {
    extent: Extent,
    /// Set for a bundle with parts, whose bytes are spread over the extent.
    layout: Option<Arc<Layout>>,
}

impl ArchivedBundle {
    fn whole(extent: Extent) -> Self {
        Self { extent, layout: None }
    }

    fn size(&self) -> u64 {
        self.layout.as_ref().map_or(self.extent.len(), |layout| layout.bundle_size())
    }
}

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
    async fn locate(&self, owner: JobId, digest: String) -> Result<Option<ArchivedBundle>, Status> {
        let packed = || self.0.packs.find(|_, pack| pack.bundle(&digest)).map(ArchivedBundle::whole);
        let cached = || self.0.bundles.get(&digest).or_else(packed);
        if let Some(bundle) = cached() {
            return Ok(Some(bundle));
        }

        // A concurrent search may fill the cache while this one waits for the lock.
        let _one_at_a_time = self.0.search_lock.lock().await;
        if let Some(bundle) = cached() {
            return Ok(Some(bundle));
        }

        if let Some(extent) = self.object_extent(self.keys().bundle(&digest)).await? {
            let bundle = ArchivedBundle { layout: self.layout(&extent).await?.map(Arc::new), extent };
            self.0.bundles.put(digest, bundle.clone(), 1);
            return Ok(Some(bundle));
        }

        let mut packs = self.packs_near(owner).await?;
        // Outputs are mostly read in the order of their tasks, so the search begins at the pack that was used last.
        let last_used = self.0.packs.find(|key, _| packs.iter().position(|pack| pack.key == *key));
        packs.rotate_left(last_used.unwrap_or_default());
        for object in &packs {
            if let Some(extent) = self.pack(object).await?.bundle(&digest) {
                return Ok(Some(ArchivedBundle::whole(extent)));
            }
        }
        Ok(None)
    }

    /// The size of a bundle, if the archive has it and it has parts.
    pub async fn size_if_parted(&self, job: JobId, digest: Digest) -> Result<Option<u64>, Status> {
        let bundle = self.locate(job, hex(&digest)).await?;
        Ok(bundle.filter(|bundle| bundle.layout.is_some()).map(|bundle| bundle.size()))
    }

    /// `None` if the object is a bundle of format 1.
    async fn layout(&self, object: &Extent) -> Result<Option<Layout>, Status> {
        let invalid = |error: hodei_bundle::Error| damaged(&object.key, error);
        let size = object.len();
        let footer = self.read_within(object, size.saturating_sub(dated::FOOTER_LEN as u64)..size).await?;
        let Some(range) = Layout::locate(&footer, size).map_err(invalid)? else { return Ok(None) };
        Layout::parse(&self.read_within(object, range).await?).map(Some).map_err(invalid)
    }

    /// Reads a range of an extent, as far as the extent reaches.
    async fn read_within(&self, extent: &Extent, range: Range<u64>) -> Result<Vec<u8>, Status> {
        let [start, end] = [range.start, range.end].map(|offset| extent.range.start + offset.min(extent.len()));
        let mut rest = Extent { range: start..end, ..extent.clone() };

        let mut bytes = Vec::new();
        while !rest.range.is_empty() {
            bytes.extend_from_slice(&self.read_chunk(&mut rest).await?);
        }
        Ok(bytes)
    }
}

impl BundleArchive for Archive {
    fn read(&self, job: JobId, digest: Digest, range: Range<u64>) -> BoxFuture<'_, Result<Option<Bytes>, Status>> {
        async move {
            let Some(ArchivedBundle { extent, layout }) = self.locate(job, hex(&digest)).await? else {
                return Ok(None);
            };
            let Some(layout) = layout else { return Ok(Some(self.read_within(&extent, range).await?.into())) };

            let mut bytes = Vec::new();
            for range in layout.ranges(range) {
                bytes.extend(self.read_within(&extent, range).await?);
            }
            Ok(Some(bytes.into()))
        }
        .boxed()
    }

    fn size(&self, job: JobId, digest: Digest) -> BoxFuture<'_, Result<Option<u64>, Status>> {
        async move { Ok(self.locate(job, hex(&digest)).await?.map(|bundle| bundle.size())) }.boxed()
    }
}
