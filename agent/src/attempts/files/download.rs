//! Reads bundles into one scratch file, one after the other, and checks their digests.
//!
//! The file is filled in *pieces*, each with a digest: a whole bundle, or a part. A part that the cache has is copied
//! from there, and all others come from the nodes.

use std::{collections::BTreeMap, io, os::unix::fs::FileExt as _, sync::Arc};

use hodei_bundle::{
    Digest,
    parts::{MAX_WHOLE_BYTES, Part, Verifier, bundle_digest},
};
use hodei_proto::v1::{Bundle, BundleRange, PlacedBundle, ReadBundlesRequest, ReadBundlesResponse};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{
    Files, ScratchFile, TransferError, cancellable,
    nodes::{self, RetryState},
    parts, progress, scratch_file,
};
use crate::{attempts::attempt::Attempt, host::blocking_queue::blocking, link::rpc};

const READ_BUNDLES: &str = "/hodei.v1.FileService/ReadBundles";
/// The limit of `ReadBundlesRequest.ranges`.
pub(super) const MAX_RANGES: usize = 1_000;
const COPY_BYTES: u64 = 1 << 20;

struct Piece {
    range: BundleRange,
    digest: String,
    /// Its offset in the file.
    start: u64,
}

/// The progress of a download.
#[derive(Clone, Default)]
struct Position {
    /// The number of pieces that are complete and verified, and their size.
    completed: usize,
    completed_bytes: u64,
    /// How many bytes of the current piece have been received and hashed.
    offset: u64,
    verifier: Verifier,
}

impl Files {
    /// The parts of an input, with retries. A whole bundle has none.
    pub(super) async fn parts_of(&self, attempt: &Attempt, bundle: &Bundle) -> Result<Vec<Part>, TransferError> {
        if bundle.unpacked <= MAX_WHOLE_BYTES {
            return Ok(Vec::new());
        }

        let is_of_bundle = |parts: &[Part]| {
            bundle_digest(parts.iter().map(|part| &part.digest)).to_string() == bundle.digest
                && parts.iter().map(|part| part.size).sum::<u64>() == bundle.size
        };
        let mut tries = self.nodes.retry_state(attempt);
        loop {
            match parts::list(&mut tries, &bundle.digest).await {
                Ok(parts) if parts.is_empty() || is_of_bundle(&parts) => return Ok(parts),
                Ok(_) => tries.back_off(&damaged(&bundle.digest)).await?,
                Err(status) => tries.back_off(&status).await?,
            }
        }
    }

    /// Downloads bundles into one scratch file, with retries. Each comes with its [parts](Self::parts_of).
    pub(super) async fn download(
        &self,
        attempt: &Attempt,
        bundles: &[(&PlacedBundle, Vec<Part>)],
    ) -> Result<Arc<ScratchFile>, TransferError> {
        let work = self.work.clone();
        let pieces = pieces(bundles);
        let has_parts = bundles.iter().any(|(_, parts)| !parts.is_empty());
        let cached = if has_parts { self.cache.parts() } else { BTreeMap::new() };
        let prepare = move |stop: &CancellationToken| {
            let scratch = Arc::new(ScratchFile::from(scratch_file(&work)?));
            copy_cached(pieces, &cached, &scratch, stop).map(|missing| (scratch, missing))
        };
        let (scratch, missing) = cancellable(prepare).await?;

        let mut tries = self.nodes.retry_state(attempt);
        let missing: Arc<[Piece]> = missing.into();
        let mut position = Position::default();
        while position.completed < missing.len() {
            match resume(&mut tries, &missing, &scratch, &mut position).await {
                Ok(written) => written?,
                Err(status) => tries.back_off(&status).await?,
            }
        }
        Ok(scratch)
    }
}

fn pieces(bundles: &[(&PlacedBundle, Vec<Part>)]) -> Vec<Piece> {
    let mut pieces = Vec::new();
    let mut start = 0;
    for (placed, parts) in bundles {
        let Bundle { digest: name, size, .. } = placed.bundle.clone().unwrap_or_default();
        let whole = parts.is_empty().then(|| (name.clone(), size));

        let mut offset = 0;
        for (digest, length) in parts.iter().map(|part| (part.digest.to_string(), part.size)).chain(whole) {
            let range = BundleRange { digest: name.clone(), job_id: placed.job_id.clone(), offset, length };
            pieces.push(Piece { range, digest, start });
            offset += length;
            start += length;
        }
    }
    pieces
}

/// Copies the pieces that are cached and intact, and returns the others. Blocking.
fn copy_cached(
    pieces: Vec<Piece>,
    cached: &BTreeMap<Digest, (Arc<ScratchFile>, u64)>,
    to: &ScratchFile,
    stop: &CancellationToken,
) -> io::Result<Vec<Piece>> {
    let mut missing = Vec::new();
    let mut buffer = Vec::new();
    for piece in pieces {
        let source = piece.digest.parse().ok().and_then(|digest| cached.get(&digest));
        let Some((from, from_start)) = source.filter(|_| !stop.is_cancelled()) else {
            missing.push(piece);
            continue;
        };

        let mut verifier = Verifier::default();
        for offset in (0..piece.range.length).step_by(COPY_BYTES as usize) {
            buffer.resize(COPY_BYTES.min(piece.range.length - offset) as usize, 0);
            if from.file().read_exact_at(&mut buffer, from_start + offset).is_err() {
                break;
            }
            verifier.update(&buffer);
            to.file().write_all_at(&buffer, piece.start + offset)?;
        }

        if verifier.finish().to_string() != piece.digest {
            missing.push(piece);
        }
    }
    Ok(missing)
}

/// Downloads the next pieces after `position` with one call. The outer error comes from the node and can be retried.
/// The inner error is a local write error.
async fn resume(
    tries: &mut RetryState<'_>,
    pieces: &Arc<[Piece]>,
    scratch: &Arc<ScratchFile>,
    position: &mut Position,
) -> Result<Result<(), TransferError>, Status> {
    let end = pieces.len().min(position.completed + MAX_RANGES);
    let mut ranges: Vec<_> = pieces[position.completed..end].iter().map(|piece| piece.range.clone()).collect();
    ranges[0].offset += position.offset;
    ranges[0].length -= position.offset;
    let request = ReadBundlesRequest { ranges, attempt: Some(tries.attempt.wire.clone()), reads_parts: true };
    let (_, requests) = nodes::requests(&request);
    let mut responses = tries.call(READ_BUNDLES, requests).await?;

    let size = pieces.iter().map(|piece| piece.range.length).sum();
    while position.completed < end {
        let response = nodes::next(&mut responses)
            .await?
            .ok_or_else(|| Status::unavailable("the node ended the download early"))?;
        let ReadBundlesResponse { data } = rpc::decode(response)?;

        // Write and hash the chunk on a blocking thread.
        let pieces = Arc::clone(pieces);
        let scratch = Arc::clone(scratch);
        let mut new_position = position.clone();
        let write = move || new_position.write(&data, &pieces, &scratch).map(|checked| (new_position, checked));
        match blocking(write).await {
            Ok((new_position, digest_check)) => {
                // Keep the position even if a digest is wrong: it then points to the start of the damaged piece.
                *position = new_position;
                digest_check?;
            }
            Err(error) => return Ok(Err(error.into())),
        }

        crate::failpoint!("inputs::chunk-received");
        let received = position.completed_bytes + position.offset;
        tries.record_progress(received);
        tries.attempt.set_transfer(Some(progress("fetching inputs", received, size)));
    }

    // Read the end of the stream. Dropping it earlier would reset it, and nodes close connections with many resets.
    let _ = nodes::next(&mut responses).await;
    Ok(Ok(()))
}

impl Position {
    /// Writes and hashes the next bytes, and advances past them. On a digest mismatch, which is the inner error, rewinds
    /// to the start of that piece. Blocking.
    fn write(&mut self, mut data: &[u8], pieces: &[Piece], to: &ScratchFile) -> io::Result<Result<(), Status>> {
        while !data.is_empty()
            && let Some(piece) = pieces.get(self.completed)
        {
            let missing = usize::try_from(piece.range.length - self.offset).unwrap_or(usize::MAX);
            let (chunk, rest) = data.split_at(missing.min(data.len()));
            data = rest;
            to.file().write_all_at(chunk, piece.start + self.offset)?;
            self.verifier.update(chunk);
            self.offset += chunk.len() as u64;

            if self.offset == piece.range.length {
                self.offset = 0;
                if std::mem::take(&mut self.verifier).finish().to_string() != piece.digest {
                    return Ok(Err(damaged(&piece.range.digest)));
                }
                self.completed += 1;
                self.completed_bytes += piece.range.length;
            }
        }
        Ok(Ok(()))
    }
}

fn damaged(bundle: &str) -> Status {
    Status::data_loss(format!("the downloaded bundle {bundle} is damaged"))
}
