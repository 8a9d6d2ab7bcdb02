//! Replicates bundles to the partner, or to any other member that accepts them.

use std::{sync::Arc, time::Duration};

use futures::TryStreamExt as _;
use hodei_api_types::{convert::files, error};
use hodei_proto::v1::{CopySmallBundlesRequest, UploadRequest, upload_response::Kind};
use hodei_state::{files::BundleInfo, ids::NodeId};
use tokio::sync::{Notify, mpsc, watch};
use tonic::Status;

use super::{
    Bundles, CHUNK_BYTES, IDLE_TIMEOUT, UploadResponses,
    file::BundleFile,
    no_space,
    receive::{SmallBundle, ended_early},
    with_timeout,
};
use crate::file::blocking;

/// The maximum number of small bundles in one message, which limits it to 2 MiB.
pub(super) const MAX_BATCH_BUNDLES: usize = 32;
/// How long a node may take to accept a large bundle, or to store small ones.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a send may stall because the other node does not read.
const SEND_TIMEOUT: Duration = Duration::from_secs(20);

/// The file of a large bundle, which may still grow.
#[derive(Clone)]
pub(super) struct CopySource {
    pub info: BundleInfo,
    pub file: Arc<BundleFile>,
    pub written: watch::Receiver<u64>,
    /// Who may resume the upload on the other node, as in [`super::store::BundleStore::slot`].
    pub uploader: String,
}

impl CopySource {
    pub fn whole(info: BundleInfo, file: BundleFile) -> Self {
        Self { info, file: Arc::new(file), written: watch::channel(info.size).1, uploader: String::new() }
    }
}

impl Bundles {
    /// Replicates small bundles. Returns the node that has made them durable, or `None` in a cluster of one member.
    pub(super) async fn copy_small(&self, bundles: &[SmallBundle]) -> Result<Option<NodeId>, Status> {
        let message = |small: &SmallBundle| UploadRequest { data: small.bytes.clone(), ..first_request(&small.info) };
        let request = CopySmallBundlesRequest { bundles: bundles.iter().map(message).collect() };
        self.try_each_member(|node| {
            with_timeout(
                self.hub.extend_timeout(RESPONSE_TIMEOUT),
                self.shared.peers.copy_small_bundles(node, request.clone()),
            )
        })
        .await
    }

    /// Like [`Self::copy_small`], for a large bundle. Notifies `accepted` once a node has reserved space, or if no copy
    /// is needed.
    pub(super) async fn copy_large(&self, source: &CopySource, accepted: &Notify) -> Result<Option<NodeId>, Status> {
        self.try_each_member(|node| self.copy_to(node, source, accepted)).await.inspect(|_| accepted.notify_one())
    }

    /// Tries `copy` on one member after another, and returns the first on which it succeeds.
    async fn try_each_member<F: Future<Output = Result<(), Status>>>(
        &self,
        copy: impl Fn(NodeId) -> F,
    ) -> Result<Option<NodeId>, Status> {
        let mut reasons = Vec::new();
        let mut is_any_full = false;
        let others = self.others(&self.hub.ledger().state());
        for node in others {
            let Err(status) = copy(node).await else { return Ok(Some(node)) };
            self.note_failure(node, &status);
            let is_full = error::detail(&status).is_some_and(|detail| detail.code == error::code::NO_SPACE);
            reasons.push(if is_full {
                status.message().to_owned()
            } else {
                format!("node {node}: {}", status.message())
            });
            is_any_full |= is_full;
        }

        if reasons.is_empty() {
            return Ok(None);
        }
        let message = format!("no node accepts the second copy ({})", reasons.join("; "));
        Err(if is_any_full { no_space(message) } else { error::unavailable(message) })
    }

    async fn copy_to(&self, node: NodeId, source: &CopySource, accepted: &Notify) -> Result<(), Status> {
        let (requests, body) = mpsc::channel(1);
        let _ = requests.try_send(UploadRequest { uploader: source.uploader.clone(), ..first_request(&source.info) });
        let opening = async {
            let mut answers = self.shared.peers.copy_bundle(node, body).await?;
            let Kind::Offset(offset) = next(&mut answers).await? else { return Err(unexpected()) };
            Ok((answers, offset))
        };
        let (mut answers, offset) = with_timeout(self.hub.extend_timeout(RESPONSE_TIMEOUT), opening).await?;
        accepted.notify_one();

        // Watch for the final response while sending, because the other node may fail early.
        let last = tokio::select! {
            last = next(&mut answers) => last,
            sent = self.send(source.clone(), offset, &requests) => {
                sent?;
                with_timeout(IDLE_TIMEOUT, next(&mut answers)).await
            }
        };
        if matches!(last?, Kind::Stored(_)) { Ok(()) } else { Err(unexpected()) }
    }

    /// Sends the bytes from `offset` on, as they are written. Ends early if the other node has closed the stream.
    async fn send(
        &self,
        mut source: CopySource,
        mut offset: u64,
        requests: &mpsc::Sender<UploadRequest>,
    ) -> Result<(), Status> {
        while offset < source.info.size {
            let written = source.written.wait_for(|written| *written > offset).await.map(|written| *written).ok();
            // Receiving has failed. Wait here, so that the receiver's error ends the upload.
            let Some(written) = written else { return std::future::pending().await };

            let store = self.store.clone();
            let file = source.file.clone();
            let digest = source.info.digest;
            let range = offset..written.min(offset + CHUNK_BYTES);
            offset = range.end;
            let data = blocking(move || store.read_file(digest, &file, range))
                .await
                .map_err(|error| self.disk_error(&error))?;

            let sending = async { Ok(requests.send(UploadRequest { data, ..UploadRequest::default() }).await.is_ok()) };
            if !with_timeout(SEND_TIMEOUT, sending).await? {
                break;
            }
        }
        Ok(())
    }
}

fn first_request(info: &BundleInfo) -> UploadRequest {
    UploadRequest { bundle: Some(files::bundle(info)), ..UploadRequest::default() }
}

async fn next(answers: &mut UploadResponses) -> Result<Kind, Status> {
    answers.try_next().await?.and_then(|answer| answer.kind).ok_or_else(ended_early)
}

fn unexpected() -> Status {
    error::unavailable("the node sent an unexpected response")
}
