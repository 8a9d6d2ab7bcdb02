//! Reads bundles from the nodes into one scratch file, one after the other, and checks their digests.

use std::{os::unix::fs::FileExt as _, sync::Arc};

use hodei_bundle::Hasher;
use hodei_proto::v1::{BundleRange, ReadBundlesRequest, ReadBundlesResponse};
use tonic::Status;

use super::{
    Files, Scratch, Trouble,
    nodes::{self, Tries},
    progress, scratch_file,
};
use crate::{attempts::attempt::Attempt, host::blocking_queue::blocking, link::rpc};

const READ_BUNDLES: &str = "/hodei.v1.FileService/ReadBundles";

/// How far a download has come.
#[derive(Clone, Default)]
struct Position {
    /// The number of bundles that are whole and checked.
    whole: usize,
    /// Where the next bundle begins in the file.
    start: u64,
    /// How many of its bytes are there, and their hash.
    offset: u64,
    hasher: Hasher,
}

impl Files {
    /// `bundles` are ranges over whole bundles, with their lengths.
    pub(super) async fn download(&self, attempt: &Attempt, bundles: Vec<BundleRange>) -> Result<Arc<Scratch>, Trouble> {
        let work = self.work.clone();
        let scratch = Arc::new(Scratch::from(blocking(move || scratch_file(&work)).await?));
        let mut tries = self.nodes.tries(attempt);
        let bundles = Arc::from(bundles);
        let mut position = Position::default();
        loop {
            match resume(&mut tries, &bundles, &scratch, &mut position).await {
                Ok(written) => return written.map(|()| scratch),
                Err(status) => tries.failed(&status).await?,
            }
        }
    }
}

/// Reads the rest with one call. The inner error is this machine's.
async fn resume(
    tries: &mut Tries<'_>,
    bundles: &Arc<[BundleRange]>,
    scratch: &Arc<Scratch>,
    position: &mut Position,
) -> Result<Result<(), Trouble>, Status> {
    let mut ranges = bundles[position.whole..].to_vec();
    let Some(first) = ranges.first_mut() else { return Ok(Ok(())) };
    (first.offset, first.length) = (position.offset, first.length - position.offset);
    let request = ReadBundlesRequest { ranges, attempt: Some(tries.attempt.wire.clone()) };
    let (_, requests) = nodes::requests(&request);
    let mut answers = tries.call(READ_BUNDLES, requests).await?;
    let size = bundles.iter().map(|bundle| bundle.length).sum();
    while position.whole < bundles.len() {
        let answer = nodes::next(&mut answers).await?.ok_or_else(|| Status::unavailable("the node sent too little"))?;
        let ReadBundlesResponse { data } = rpc::decode(answer)?;
        let bundles = Arc::clone(bundles);
        let scratch = Arc::clone(scratch);
        let mut next = position.clone();
        let write = move || {
            let written = scratch.file().write_all_at(&data, next.start + next.offset);
            written.map(|()| (next.advance(&data, &bundles), next))
        };
        let checked;
        (checked, *position) = match blocking(write).await {
            Ok(written) => written,
            Err(error) => return Ok(Err(error.into())),
        };
        checked?;
        crate::failpoint!("inputs::chunk-received");
        tries.reached(position.start + position.offset);
        tries.attempt.set_transfer(Some(progress("fetching inputs", position.start + position.offset, size)));
    }
    // A stream that is dropped before its end is reset, and nodes close connections that reset many.
    let _ = nodes::next(&mut answers).await;
    Ok(Ok(()))
}

impl Position {
    /// Passes the next bytes. If a bundle does not have its digest, the position goes back to its beginning.
    fn advance(&mut self, mut data: &[u8], bundles: &[BundleRange]) -> Result<(), Status> {
        while !data.is_empty()
            && let Some(bundle) = bundles.get(self.whole)
        {
            let missing = usize::try_from(bundle.length - self.offset).unwrap_or(usize::MAX);
            let own;
            (own, data) = data.split_at(missing.min(data.len()));
            self.hasher.update(own);
            self.offset += own.len() as u64;
            if self.offset == bundle.length {
                self.offset = 0;
                if std::mem::take(&mut self.hasher).finish().to_string() != bundle.digest {
                    return Err(Status::data_loss(format!("the bundle {} arrives damaged", bundle.digest)));
                }
                (self.whole, self.start) = (self.whole + 1, self.start + bundle.length);
            }
        }
        Ok(())
    }
}
