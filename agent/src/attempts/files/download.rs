//! Reads bundles from the nodes into one scratch file, one after the other, and checks their digests.

use std::{os::unix::fs::FileExt as _, sync::Arc};

use hodei_bundle::Hasher;
use hodei_proto::v1::{BundleRange, ReadBundlesRequest, ReadBundlesResponse};
use tonic::Status;

use super::{
    Files, ScratchFile, TransferError,
    nodes::{self, RetryState},
    progress, scratch_file,
};
use crate::{attempts::attempt::Attempt, host::blocking_queue::blocking, link::rpc};

const READ_BUNDLES: &str = "/hodei.v1.FileService/ReadBundles";

/// The progress of a download.
#[derive(Clone, Default)]
struct Position {
    /// The number of bundles that are complete and verified.
    completed: usize,
    /// The offset of the current bundle in the file.
    start: u64,
    /// How many bytes of the current bundle have been received and hashed.
    offset: u64,
    hasher: Hasher,
}

impl Files {
    /// Downloads bundles into one scratch file, with retries. Each range must cover a whole bundle.
    pub(super) async fn download(
        &self,
        attempt: &Attempt,
        bundles: Vec<BundleRange>,
    ) -> Result<Arc<ScratchFile>, TransferError> {
        let work = self.work.clone();
        let scratch = Arc::new(ScratchFile::from(blocking(move || scratch_file(&work)).await?));

        let mut tries = self.nodes.retry_state(attempt);
        let bundles = Arc::from(bundles);
        let mut position = Position::default();
        loop {
            match resume(&mut tries, &bundles, &scratch, &mut position).await {
                Ok(written) => return written.map(|()| scratch),
                Err(status) => tries.back_off(&status).await?,
            }
        }
    }
}

/// Downloads everything after `position` with one call. The outer error comes from the node and can be retried. The
/// inner error is a local write error.
async fn resume(
    tries: &mut RetryState<'_>,
    bundles: &Arc<[BundleRange]>,
    scratch: &Arc<ScratchFile>,
    position: &mut Position,
) -> Result<Result<(), TransferError>, Status> {
    let mut ranges = bundles[position.completed..].to_vec();
    let Some(first) = ranges.first_mut() else { return Ok(Ok(())) };
    first.offset = position.offset;
    first.length -= position.offset;
    let request = ReadBundlesRequest { ranges, attempt: Some(tries.attempt.wire.clone()) };
    let (_, requests) = nodes::requests(&request);
    let mut responses = tries.call(READ_BUNDLES, requests).await?;

    let size = bundles.iter().map(|bundle| bundle.length).sum();
    while position.completed < bundles.len() {
        let response = nodes::next(&mut responses)
            .await?
            .ok_or_else(|| Status::unavailable("the node ended the download early"))?;
        let ReadBundlesResponse { data } = rpc::decode(response)?;

        // Write and hash the chunk on a blocking thread.
        let bundles = Arc::clone(bundles);
        let scratch = Arc::clone(scratch);
        let mut new_position = position.clone();
        let write = move || {
            scratch.file().write_all_at(&data, new_position.start + new_position.offset)?;
            let digest_check = new_position.advance(&data, &bundles);
            std::io::Result::Ok((new_position, digest_check))
        };
        match blocking(write).await {
            Ok((new_position, digest_check)) => {
                // Keep the position even if a digest is wrong: it then points to the start of the damaged bundle.
                *position = new_position;
                digest_check?;
            }
            Err(error) => return Ok(Err(error.into())),
        }

        crate::failpoint!("inputs::chunk-received");
        let received = position.start + position.offset;
        tries.record_progress(received);
        tries.attempt.set_transfer(Some(progress("fetching inputs", received, size)));
    }

    // Read the end of the stream. Dropping it earlier would reset it, and nodes close connections with many resets.
    let _ = nodes::next(&mut responses).await;
    Ok(Ok(()))
}

impl Position {
    /// Hashes the next bytes and advances past them. On a digest mismatch, rewinds to the start of that bundle.
    fn advance(&mut self, mut data: &[u8], bundles: &[BundleRange]) -> Result<(), Status> {
        while !data.is_empty()
            && let Some(bundle) = bundles.get(self.completed)
        {
            let missing = usize::try_from(bundle.length - self.offset).unwrap_or(usize::MAX);
            let (chunk, rest) = data.split_at(missing.min(data.len()));
            data = rest;
            self.hasher.update(chunk);
            self.offset += chunk.len() as u64;

            if self.offset == bundle.length {
                self.offset = 0;
                if std::mem::take(&mut self.hasher).finish().to_string() != bundle.digest {
                    return Err(Status::data_loss(format!("the downloaded bundle {} is damaged", bundle.digest)));
                }
                self.completed += 1;
                self.start += bundle.length;
            }
        }
        Ok(())
    }
}
