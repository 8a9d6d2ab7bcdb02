//! Uploads a large selection in [parts](hodei_bundle::parts), and only those that the cluster lacks.
//!
//! ```text
//! thread: pack_parts ── each new part in a temporary file ──► runtime: FindParts, Upload; four at once ──► AddParts
//! ```

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Write},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use hodei_api_types::error::code::NO_SPACE;
use hodei_bundle::{
    Digest, Selection, pack_parts,
    parts::{Owner, Part, PartCache, PartSink, PartedBundle, distinct_bytes},
};
use hodei_proto::v1::{Bundle, PartUpload};
use tokio::sync::mpsc;

use super::{
    bar::Bar,
    blocking,
    part_cache::CacheFile,
    send::{TemporaryFile, create_temporary_file, pack_failure, upload_failure},
};
use crate::{client::Client, exit::Failure};

const PARALLEL_UPLOADS: usize = 4;
/// How often a bundle is packed if the cluster removes some of its parts meanwhile.
const MAX_TRIES: u32 = 3;

pub struct PartUploader<'a> {
    client: &'a Client,
    /// The uploaded bytes of all bundles. `None` until one has parts.
    new_bytes: Option<u64>,
}

/// A part that the cache did not know.
struct PackedPart {
    part: Part,
    file: File,
}

impl<'a> PartUploader<'a> {
    pub fn new(client: &'a Client) -> Self {
        Self { client, new_bytes: None }
    }

    pub fn new_bytes(&self) -> Option<u64> {
        self.new_bytes
    }

    /// Returns the bundle's digest, or `None` if the cluster takes no parts. `roots` are the paths that the user named.
    pub async fn upload(&mut self, selection: &Arc<Selection>, roots: &[PathBuf]) -> Result<Option<String>, Failure> {
        let found = self.client.find_parts(Vec::new()).await.map_err(upload_failure)?;
        let Ok(owner) = found.owner.try_into().map(Owner) else { return Ok(None) };
        let roots = roots.to_vec();
        let cache_file = blocking(move || CacheFile::new(owner, &roots)).await;

        for _ in 0..MAX_TRIES {
            // Nodes delete old jobs for an upload's space, so one that can never fit must fail at its first part. The
            // size of the files stands in for that of the bundle, unless the nodes refuse it.
            let bundle = match self.send_parts(selection, &cache_file, selection.bytes()).await {
                Err(failure) if failure.code == NO_SPACE && failure.field.is_some() => {
                    let packed_bytes = measure(Arc::clone(selection), owner).await?;
                    self.send_parts(selection, &cache_file, packed_bytes).await?
                }
                sent => sent?,
            };

            let digests = bundle.parts.iter().map(|part| part.digest.0.to_vec()).collect();
            if let Some(added) = self.client.add_parts(digests).await.map_err(upload_failure)?.bundle {
                return Ok(Some(added.digest));
            }
        }
        Err(upload_failure(Failure::other("the nodes keep losing some of them; run `hodei-node doctor`")))
    }

    async fn send_parts(
        &mut self,
        selection: &Arc<Selection>,
        cache_file: &CacheFile,
        bundle_bytes: u64,
    ) -> Result<PartedBundle, Failure> {
        let mut cache = self.current_cache(cache_file.clone()).await?;
        let (sender, mut receiver) = mpsc::channel(1);
        let selection = Arc::clone(selection);
        let cache_file = cache_file.clone();
        let packing = blocking(move || {
            let bar = Bar::new("uploading", selection.bytes());
            let mut sink = ChannelSink { sender, file: None, sent: BTreeSet::new() };
            let packed = pack_parts(&selection, &mut cache, &mut sink, &mut |done| bar.set(done));

            // Also after a failure, so that the next try reads less.
            drop(sink);
            cache_file.save(&cache);
            (packed, bar)
        });

        // If an upload fails, the receiver is dropped, which ends the packing.
        let new_bytes = AtomicU64::new(0);
        let parts = stream::poll_fn(move |cx| receiver.poll_recv(cx));
        let upload =
            PartUpload { bundle_bytes, earlier_bytes: 0, upload_id: rand::random(), total_bytes: bundle_bytes };
        let uploads = parts.map(|part| self.upload_part(part, upload, &new_bytes)).buffer_unordered(PARALLEL_UPLOADS);
        let ((packed, _bar), uploaded) = tokio::join!(packing, uploads.try_collect::<()>());

        uploaded.map_err(upload_failure)?;
        *self.new_bytes.get_or_insert(0) += new_bytes.into_inner();
        packed.map_err(pack_failure)
    }

    /// The cache without the parts that the cluster lacks.
    async fn current_cache(&self, cache_file: CacheFile) -> Result<PartCache, Failure> {
        let mut cache = blocking(move || cache_file.load()).await;
        let digests: Vec<_> = cache.digests().iter().map(|digest| digest.0.to_vec()).collect();

        for digests in digests.chunks(hodei_bundle::parts::MAX_PARTS) {
            let missing = self.client.find_parts(digests.to_vec()).await.map_err(upload_failure)?.missing;
            cache.forget(&missing.iter().filter_map(|digest| Digest::try_from(&digest[..]).ok()).collect());
        }
        Ok(cache)
    }

    async fn upload_part(&self, packed: PackedPart, upload: PartUpload, new_bytes: &AtomicU64) -> Result<(), Failure> {
        let PackedPart { part: Part { digest, size }, file } = packed;
        if self.client.find_parts(vec![digest.0.to_vec()]).await?.missing.is_empty() {
            return Ok(());
        }

        let bundle = Bundle { digest: digest.to_string(), size, ..Bundle::default() };
        let earlier_bytes = new_bytes.fetch_add(size, Relaxed);
        self.client.upload_part(bundle, PartUpload { earlier_bytes, ..upload }, file).await
    }
}

/// The size of a selection's distinct parts.
async fn measure(selection: Arc<Selection>, owner: Owner) -> Result<u64, Failure> {
    let packing = blocking(move || {
        let bar = Bar::new("packing", selection.bytes());
        pack_parts(&selection, &mut PartCache::new(owner), &mut io::sink(), &mut |done| bar.set(done))
    });
    Ok(distinct_bytes(&packing.await.map_err(pack_failure)?.parts))
}

/// Passes each part on once, and waits while the uploads are behind.
struct ChannelSink {
    sender: mpsc::Sender<PackedPart>,
    file: Option<TemporaryFile>,
    sent: BTreeSet<Digest>,
}

impl Write for ChannelSink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let file = self.file.take().map_or_else(create_temporary_file, Ok)?;
        self.file.insert(file).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl PartSink for ChannelSink {
    fn end_part(&mut self, part: Part) -> io::Result<()> {
        let file = self.file.take().ok_or(io::ErrorKind::UnexpectedEof)?.file;
        if !self.sent.insert(part.digest) {
            return Ok(());
        }

        self.sender.blocking_send(PackedPart { part, file }).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}
