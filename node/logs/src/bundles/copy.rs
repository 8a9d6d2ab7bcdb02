//! Replicates bundles to the next members in the ring of partners that accept them.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt as _, TryStreamExt as _, stream::FuturesUnordered};
use hodei_api_types::{convert::files, error};
use hodei_proto::v1::{CopySmallBundlesRequest, PartUpload, UploadRequest, upload_response::Kind};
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
use crate::{file::blocking, shares::Sender};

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
    pub sender: Sender,
}

impl CopySource {
    pub fn whole(info: BundleInfo, file: BundleFile) -> Self {
        let written = watch::channel(info.size).1;
        Self { info, file: Arc::new(file), written, uploader: String::new(), sender: Sender::default() }
    }
}

impl Bundles {
    /// Replicates small bundles. Returns the nodes that have made them durable, which are none in a cluster of one
    /// member. `holders` are the other live members that have all of them already.
    pub(super) async fn copy_small(&self, bundles: &[SmallBundle], holders: &[NodeId]) -> Result<Vec<NodeId>, Status> {
        let message = |small: &SmallBundle| UploadRequest {
            data: small.bytes.clone(),
            ..first_request(&small.info, Sender::after(small.earlier_bytes))
        };
        let request = CopySmallBundlesRequest { bundles: bundles.iter().map(message).collect() };
        self.copy_to_members(holders, |node| {
            with_timeout(
                self.hub.extend_timeout(RESPONSE_TIMEOUT),
                self.shared.peers.copy_small_bundles(node, request.clone()),
            )
        })
        .await
    }

    /// Like [`Self::copy_small`], for a large bundle. Notifies `accepted` once a node has reserved space, or if no copy
    /// is needed.
    pub(super) async fn copy_large(
        &self,
        source: &CopySource,
        holders: &[NodeId],
        accepted: &Notify,
    ) -> Result<Vec<NodeId>, Status> {
        let copied = self.copy_to_members(holders, |node| self.copy_to(node, source, accepted)).await;
        copied.inspect(|_| accepted.notify_one())
    }

    /// Runs `copy` on as many members at once as copies are missing, and replaces each member that fails by the next.
    /// Returns those on which it has succeeded. If too few accept, one suffices.
    async fn copy_to_members<F: Future<Output = Result<(), Status>>>(
        &self,
        holders: &[NodeId],
        copy: impl Fn(NodeId) -> F,
    ) -> Result<Vec<NodeId>, Status> {
        let state = self.hub.ledger().state();
        let missing = state.wanted_copies().saturating_sub(1 + holders.len());
        let mut candidates = self.others(&state).into_iter().filter(|node| !holders.contains(node)).peekable();
        let mut running = FuturesUnordered::new();
        let mut copies = Vec::new();
        let mut failures = Vec::new();

        loop {
            // An upload does not wait for a doubtful member, unless it has no other. Repair tries that member later.
            while copies.len() + running.len() < missing {
                let is_needed = copies.is_empty() && running.is_empty();
                let is_promising = |node: NodeId| !self.is_unhealthy(node) && !self.has_failed(node);
                let Some(node) = candidates.next_if(|node| is_needed || is_promising(*node)) else { break };
                let copying = copy(node);
                running.push(async move { (node, copying.await) });
            }

            match running.next().await {
                Some((node, Ok(()))) => copies.push(node),
                Some((node, Err(status))) => {
                    self.note_failure(node, &status);
                    failures.push((node, status));
                }
                None if copies.is_empty() && !failures.is_empty() => return Err(refused_by_all(&failures, holders)),
                None => return Ok(copies),
            }
        }
    }

    async fn copy_to(&self, node: NodeId, source: &CopySource, accepted: &Notify) -> Result<(), Status> {
        let (requests, body) = mpsc::channel(1);
        let first = first_request(&source.info, source.sender);
        let _ = requests.try_send(UploadRequest { uploader: source.uploader.clone(), ..first });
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

fn first_request(info: &BundleInfo, Sender { owner, is_job, part }: Sender) -> UploadRequest {
    UploadRequest {
        bundle: Some(files::bundle(info)),
        part: Some(part).filter(|part| *part != PartUpload::default()),
        owner: owner.map_or_default(|owner| owner.to_string()),
        is_from_job: is_job,
        ..UploadRequest::default()
    }
}

fn refused_by_all(failures: &[(NodeId, Status)], holders: &[NodeId]) -> Status {
    let is_full = |status: &Status| error::detail(status).is_some_and(|detail| detail.code == error::code::NO_SPACE);
    let describe = |(node, status): &(NodeId, Status)| {
        if is_full(status) { status.message().to_owned() } else { format!("node {node}: {}", status.message()) }
    };

    let reasons: Vec<_> = failures.iter().map(describe).collect();
    let copy = if holders.is_empty() { "the second copy" } else { "a further copy" };
    let message = format!("no node accepts {copy} ({})", reasons.join("; "));
    if failures.iter().any(|(_, status)| is_full(status)) { no_space(message) } else { error::unavailable(message) }
}

async fn next(answers: &mut UploadResponses) -> Result<Kind, Status> {
    answers.try_next().await?.and_then(|answer| answer.kind).ok_or_else(ended_early)
}

fn unexpected() -> Status {
    error::unavailable("the node sent an unexpected response")
}
