//! Packs a job's outputs and uploads them.
//!
//! An upload begins with the digest, so the bundle is packed first: in memory if it is small, or else in a scratch
//! file. If the disk is too full, the first pass only computes the digest, and the bundle is packed again during the
//! upload. This works because packing is deterministic.
//!
//! Large outputs are packed only during their upload, in [parts], if the cluster takes those.

use std::{
    fs::File,
    io::{self, Read as _},
    ops::Range,
    os::{fd::OwnedFd, unix::fs::FileExt as _},
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use hodei_bundle::{MAX_WHOLE_UNPACKED, parts::MAX_WHOLE_BYTES};
use hodei_proto::v1::{Bundle, PartUpload, SmallBundle, UploadRequest, UploadResponse, upload_response::Kind};
use prost::Message as _;
use tokio::{
    sync::mpsc,
    task::spawn_blocking,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{
    Files, ScratchFile, TransferError, cancellable,
    nodes::{self, Purpose, RetryState, STALL_TIMEOUT},
    parts::{self, PartTransfer, Portion},
    progress, scratch_file,
    stage::{SentParts, Space, create_bundle_file},
    task::{Task, TaskOutput},
};
use crate::{
    attempts::attempt::Attempt,
    host::{blocking_queue::blocking, disk, shortage::spare_disk_space},
    link::rpc,
    process::spawn::Program,
    store::intent::Outputs,
};

const UPLOAD: &str = "/hodei.v1.FileService/Upload";
/// The largest bundle that is sent inline with the first request.
const MAX_INLINE_BYTES: u64 = 64 << 10;
/// The largest bundle that is sent inline with the result, and so is stored in the journal.
const MAX_RESULT_BYTES: u64 = 16 << 10;
/// How often outputs are packed again because the nodes have lost some of their parts.
const MAX_REPACKS: u32 = 3;
const CHUNK_BYTES: u64 = 256 << 10;
/// The slowest rate at which a node is expected to sync a received bundle and copy it to a second node.
const MIN_STORED_BYTES_PER_SECOND: u64 = 2 << 20;

/// The outputs of a job, ready for the upload.
pub struct PackedOutputs {
    bundle: OutputBundle,
    /// Why the outputs are not complete.
    pub missing: Option<String>,
    /// Warnings about other files that were left out.
    pub warnings: Vec<String>,
}

enum OutputBundle {
    /// No pattern matches anything.
    None,
    Whole(Bundle, Content),
    /// The files have this many bytes, which is enough for parts.
    Large(Arc<Packer>, u64),
}

impl From<SmallBundle> for PackedOutputs {
    fn from(SmallBundle { bundle, data }: SmallBundle) -> Self {
        let bundle = bundle.map_or(OutputBundle::None, |bundle| OutputBundle::Whole(bundle, Content::Inline(data)));
        Self { bundle, missing: None, warnings: Vec::new() }
    }
}

/// The bytes of a packed bundle.
pub(super) enum Content {
    Inline(Bytes),
    Streamed(Source),
}

impl Content {
    /// The content of a file that holds a whole bundle. Blocking.
    pub fn of(file: File, size: u64) -> io::Result<Self> {
        // A small file is closed here: a `ScratchFile` would wake another thread for that.
        match size {
            ..=MAX_INLINE_BYTES => read(&file, 0, size).map(Self::Inline),
            _ => Self::within(Arc::new(file.into()), 0, size),
        }
    }

    /// The `size` bytes from the offset `start` on. Blocking.
    pub fn within(file: Arc<ScratchFile>, start: u64, size: u64) -> io::Result<Self> {
        Ok(match size {
            ..=MAX_INLINE_BYTES => Self::Inline(read(file.file(), start, size)?),
            _ => Self::Streamed(Source::File(file, start)),
        })
    }
}

pub(super) enum Source {
    /// A file, and the offset at which the bytes start.
    File(Arc<ScratchFile>, u64),
    /// The disk was too full for a scratch file, so the bundle is packed again during the upload.
    Repacked(Arc<Packer>),
}

/// Reads the next chunk of a bundle, given its offset and length. Blocking.
type ChunkReader = Box<dyn FnMut(u64, u64) -> io::Result<Bytes> + Send>;

pub(super) struct Packer {
    private: PathBuf,
    outputs: Outputs,
    program: Program,
}

impl Files {
    /// Packs the outputs in the job's directory. Dropping the future cancels the packing.
    pub async fn pack(&self, outputs: &Outputs, private: &Path) -> Result<PackedOutputs, TransferError> {
        let packer = Packer { private: private.to_owned(), outputs: outputs.clone(), program: self.program.clone() };
        let packer = Arc::new(packer);
        let work = self.work.clone();
        cancellable(move |stop| packer.pack(&work, stop)).await
    }

    /// Returns the digest and the bundle if they can be sent inline with the result, instead of being uploaded.
    pub fn inline_bundle(&self, packed: &PackedOutputs) -> Option<(String, SmallBundle)> {
        let OutputBundle::Whole(bundle, Content::Inline(data)) = &packed.bundle else { return None };
        let can_inline = bundle.size <= MAX_RESULT_BYTES && self.nodes.takes_small_outputs.load(Ordering::Relaxed);
        can_inline.then(|| (bundle.digest.clone(), SmallBundle { bundle: Some(bundle.clone()), data: data.clone() }))
    }

    /// Like [`Files::upload`], but if the bundle is too large for the nodes, packs it again without its largest files.
    pub async fn upload_what_fits(
        &self,
        attempt: &Attempt,
        outputs: &Outputs,
        private: &Path,
        packed: &mut PackedOutputs,
    ) -> Result<String, TransferError> {
        let mut refusals = Vec::new();
        loop {
            let unpacked = match &packed.bundle {
                OutputBundle::None => 0,
                OutputBundle::Whole(bundle, _) => bundle.unpacked,
                OutputBundle::Large(_, bytes) => *bytes,
            };
            match self.upload(attempt, packed).await {
                Err(TransferError::TooLarge(message)) if unpacked > MAX_INLINE_BYTES => {
                    *packed = self.pack(&Outputs { max_bytes: Some(unpacked / 2), ..outputs.clone() }, private).await?;
                    refusals = vec![message];
                }
                uploaded => {
                    packed.warnings.splice(..0, refusals);
                    return uploaded;
                }
            }
        }
    }

    /// Uploads the bundle, with retries. Returns its digest, or an empty string if there are no outputs.
    pub async fn upload(&self, attempt: &Attempt, packed: &mut PackedOutputs) -> Result<String, TransferError> {
        if let OutputBundle::Large(packer, bytes) = &packed.bundle {
            let packer = Arc::clone(packer);
            if let Some((digest, output)) = Box::pin(self.upload_in_parts(attempt, &packer, *bytes)).await? {
                (packed.missing, packed.warnings) = (output.missing, output.warnings);
                return Ok(digest);
            }

            let work = self.work.clone();
            *packed = cancellable(move |stop| packer.pack_to_disk(&work, stop)).await?;
        }

        let OutputBundle::Whole(bundle, content) = &packed.bundle else { return Ok(String::new()) };
        let mut tries = self.nodes.retry_state(attempt);
        while let Err(status) = upload(&mut tries, bundle, None, content).await {
            tries.back_off(&status).await?;
        }
        Ok(bundle.digest.clone())
    }

    /// Returns `None` if the outputs must be uploaded whole: the cluster takes no parts, not even one part fits into
    /// this machine, or the files have shrunk.
    async fn upload_in_parts(
        &self,
        attempt: &Attempt,
        packer: &Arc<Packer>,
        bytes: u64,
    ) -> Result<Option<(String, TaskOutput)>, TransferError> {
        let mut tries = self.nodes.retry_state(attempt);
        let mut transfer = loop {
            match parts::refresh(&mut tries, None).await {
                Ok(Some(sent)) => break PartTransfer::new(sent),
                Ok(None) => return Ok(None),
                Err(status) => tries.back_off(&status).await?,
            }
        };

        let mut losses = 0;
        loop {
            attempt.set_transfer(Some("packing outputs".to_owned()));
            let (packer, sent) = (Arc::clone(packer), transfer.sent.clone());
            let (work, cache) = (self.work.clone(), Arc::clone(&self.cache));
            let staging = cancellable(move |stop| packer.stage(create_bundle_file(&work, &cache, bytes)?, sent, stop));
            let (portion, output) = match staging.await {
                Ok((Some(portion), output)) => (portion, output),
                Err(TransferError::NoSpace(_)) if bytes <= MAX_WHOLE_UNPACKED => return Ok(None),
                unstaged => return unstaged.map(|_| None),
            };

            match self.send_portion(attempt, Purpose::Files, &mut transfer, &portion).await {
                Ok(Some(digest)) => return Ok(Some((digest, output))),
                Ok(None) => {}
                Err(TransferError::PartsLost) if losses < MAX_REPACKS => losses += 1,
                Err(error) => return Err(error),
            }
        }
    }
}

impl Packer {
    /// Packs into memory or a scratch file, unless the files are large enough for parts. Blocking.
    fn pack(self: Arc<Self>, work: &Path, stop: &CancellationToken) -> Result<PackedOutputs, TransferError> {
        // Try memory first: for a short job, creating a file on disk costs more than the packing.
        let file = disk::memory_file(c"hodei-outputs", &[])?;
        let output = self.run(&file, None, stop)?;

        if output.selected_bytes > MAX_WHOLE_BYTES {
            let bundle = OutputBundle::Large(self, output.selected_bytes);
            Ok(PackedOutputs { bundle, missing: output.missing, warnings: output.warnings })
        } else if output.needs_disk {
            self.pack_to_disk(work, stop)
        } else {
            self.packed(file, output)
        }
    }

    /// Packs a whole bundle into a scratch file, as far as it fits. Blocking.
    fn pack_to_disk(self: Arc<Self>, work: &Path, stop: &CancellationToken) -> Result<PackedOutputs, TransferError> {
        let (file, free_bytes) = match scratch_file(work) {
            Ok(scratch) => (scratch, spare_disk_space(work)),
            Err(_) => (disk::memory_file(c"hodei-outputs", &[])?, 0),
        };
        let output = self.run(&file, Some(0..free_bytes), stop)?;
        self.packed(file, output)
    }

    fn packed(self: Arc<Self>, file: File, output: TaskOutput) -> Result<PackedOutputs, TransferError> {
        let Some((digest, size, unpacked, files)) = output.bundle else {
            return Ok(PackedOutputs {
                bundle: OutputBundle::None,
                missing: output.missing,
                warnings: output.warnings,
            });
        };

        let content =
            if output.is_written { Content::of(file, size)? } else { Content::Streamed(Source::Repacked(self)) };
        let bundle = OutputBundle::Whole(Bundle { digest, size, unpacked, files }, content);
        Ok(PackedOutputs { bundle, missing: output.missing, warnings: output.warnings })
    }

    /// Runs [`Task::Stage`] as the job's user. Blocking.
    fn stage(
        &self,
        (file, space): (File, Space),
        sent: SentParts,
        stop: &CancellationToken,
    ) -> Result<(Option<Portion>, TaskOutput), TransferError> {
        let (private, outputs) = (self.private.clone(), self.outputs.clone());
        let task = Task::Stage { private, outputs, sent, max_bytes: space.bytes };
        let output = task.run_as(self.outputs.user.as_ref(), &self.program, &file, stop)?;

        let portion = output.staged_at.map(|offset| Portion::read(file, offset)).transpose()?;
        Ok((portion, output))
    }

    /// Runs [`Task::Pack`] as the job's user. Blocking.
    fn run(
        &self,
        file: &File,
        part: Option<Range<u64>>,
        stop: &CancellationToken,
    ) -> Result<TaskOutput, TransferError> {
        let task = Task::Pack { private: self.private.clone(), outputs: self.outputs.clone(), part };
        task.run_as(self.outputs.user.as_ref(), &self.program, file, stop)
    }
}

impl Source {
    /// Returns a reader for the bundle, starting at `offset`. Dropping the reader cancels any repacking.
    fn open(&self, offset: u64) -> io::Result<ChunkReader> {
        let packer = match self {
            &Self::File(ref file, start) => {
                let file = Arc::clone(file);
                return Ok(Box::new(move |offset: u64, len: u64| read(file.file(), start + offset, len)));
            }
            Self::Repacked(packer) => Arc::clone(packer),
        };

        // Pack into a pipe in the background.
        let (mut reader, writer) = io::pipe()?;
        let writer = File::from(OwnedFd::from(writer));
        let stop = CancellationToken::new();
        let stop_on_drop = stop.clone().drop_guard();
        drop(spawn_blocking(move || {
            if let Err(error) = packer.run(&writer, Some(offset..u64::MAX), &stop) {
                tracing::info!(why = %error, "repacking the outputs for an upload stopped early");
            }
        }));

        Ok(Box::new(move |_: u64, len: u64| {
            // Move the guard into the closure, so that it is dropped with the reader.
            let _owned = &stop_on_drop;
            let mut data = vec![0; len as usize];
            let repack_failed =
                |_| io::Error::other("the worker's disk is too full to store them, and repacking failed");
            reader.read_exact(&mut data).map_err(repack_failed)?;
            Ok(Bytes::from(data))
        }))
    }
}

/// Uploads a bundle or a `part` with one call. The node replies with the offset from which it needs the data.
pub(super) async fn upload(
    tries: &mut RetryState<'_>,
    bundle: &Bundle,
    part: Option<PartUpload>,
    content: &Content,
) -> Result<(), Status> {
    let (data, source) = match content {
        Content::Inline(data) => (data.clone(), None),
        Content::Streamed(source) => (Bytes::new(), Some(source)),
    };
    let first = UploadRequest {
        bundle: Some(bundle.clone()),
        attempt: Some(tries.attempt.wire.clone()),
        data,
        part,
        ..Default::default()
    };
    let (sender, requests) = nodes::requests(&first);
    // For an inline bundle, this drops the sender and so ends the request stream.
    let streamed = source.zip(Some(sender));
    let mut responses = tries.call(UPLOAD, requests).await?;

    let kind = |response: Option<Bytes>| match response {
        Some(bytes) => rpc::decode::<UploadResponse>(bytes).map(|decoded| decoded.kind),
        None => Ok(None),
    };
    // The node either has the whole bundle now, or names the offset from which to stream it.
    let mut response = kind(nodes::next(&mut responses).await?)?;
    if let (Some(Kind::Offset(offset)), Some((source, sender))) = (&response, streamed) {
        let offset = *offset;
        response = tokio::select! {
            response = responses.message() => kind(response?)?,
            status = send(tries, sender, source, offset..bundle.size, part) => return Err(status),
        };
    }

    if !matches!(response, Some(Kind::Stored(_))) {
        return Err(Status::unavailable("the node has not stored the bundle"));
    }
    // Read the end of the stream. Dropping it earlier would reset it, and nodes close connections with many resets.
    let _ = nodes::next(&mut responses).await;
    Ok(())
}

/// Sends the rest of a bundle or a `part`. Returns only if that fails, or if the node's answer is overdue.
async fn send(
    tries: &mut RetryState<'_>,
    sender: mpsc::Sender<Bytes>,
    source: &Source,
    Range { start: mut offset, end: size }: Range<u64>,
    part: Option<PartUpload>,
) -> Status {
    let mut next = match source.open(offset) {
        Ok(next) => next,
        Err(error) => return Status::unavailable(format!("cannot pack the files: {error}")),
    };

    while offset < size {
        // The progress of a bundle's parts is shown for all of them together.
        if part.is_none() {
            tries.show(progress(tries.purpose.action(), offset, size));
        }

        // Read and encode a chunk on a blocking thread, which hands the reader back.
        let len = CHUNK_BYTES.min(size - offset);
        let encode = move || {
            let request = next(offset, len).map(|data| UploadRequest { data, ..Default::default() }.encode_to_vec());
            (request, next)
        };
        let request;
        (request, next) = blocking(encode).await;
        let request = match request {
            Ok(request) => request,
            Err(error) => return Status::data_loss(format!("cannot read the packed files: {error}")),
        };

        match timeout(STALL_TIMEOUT, sender.send(request.into())).await {
            Ok(Ok(())) => offset += len,
            // The call has ended. The caller gets the reason from the response stream.
            Ok(Err(_)) => break,
            Err(_) => return nodes::stalled(),
        }
        tries.record_progress(offset);
    }

    // End the request stream, and give the node time to store the bundle.
    drop(sender);
    sleep(STALL_TIMEOUT + Duration::from_secs(size / MIN_STORED_BYTES_PER_SECOND)).await;
    nodes::stalled()
}

/// Reads one chunk of a file. Blocking.
fn read(file: &File, offset: u64, len: u64) -> io::Result<Bytes> {
    let mut data = vec![0; len as usize];
    file.read_exact_at(&mut data, offset)?;
    Ok(data.into())
}
