//! The calls about a bundle's parts: which the nodes lack, uploading the [staged](super::stage) ones, and joining them.

use std::{collections::BTreeSet, fs::File, io, sync::Arc};

use futures::{StreamExt as _, stream};
use hodei_bundle::{
    Digest,
    parts::{MAX_PARTS, Owner, Part, StagedPart, distinct_bytes},
};
use hodei_proto::v1::{
    AddPartsRequest, AddPartsResponse, Bundle, FindPartsRequest, FindPartsResponse, ListPartsRequest,
    ListPartsResponse, PartUpload,
};
use prost::Message;
use tonic::{Code, Status};

use super::{
    Files, ScratchFile, TransferError,
    nodes::{Purpose, RetryState},
    outputs::{self, Content},
    progress,
    stage::{SentParts, Staged},
};
use crate::{attempts::attempt::Attempt, host::blocking_queue::blocking};

const FIND_PARTS: &str = "/hodei.v1.FileService/FindParts";
const ADD_PARTS: &str = "/hodei.v1.FileService/AddParts";
const LIST_PARTS: &str = "/hodei.v1.FileService/ListParts";
const PARALLEL_UPLOADS: usize = 4;
/// How often a bundle is joined if the nodes lose some of its parts after their upload.
const MAX_JOINS: u32 = 3;

/// Takes one bundle's parts to the nodes, in one or more [`Staged`] portions.
#[derive(Clone)]
pub(super) struct PartTransfer {
    pub sent: SentParts,
    /// The bytes that earlier portions have uploaded.
    uploaded_bytes: u64,
    /// See [`PartUpload::upload_id`].
    id: u64,
}

/// A portion of parts with its file.
pub(super) struct Portion {
    pub file: Arc<ScratchFile>,
    pub staged: Staged,
}

impl Portion {
    /// `offset` is the answer of the task that has staged the parts in `file`. Blocking.
    pub fn read(file: File, offset: u64) -> io::Result<Self> {
        Ok(Self { staged: Staged::read(&file, offset)?, file: Arc::new(file.into()) })
    }
}

impl PartTransfer {
    pub fn new(sent: SentParts) -> Self {
        Self { sent, uploaded_bytes: 0, id: rand::random() }
    }
}

/// Asks for the attempt's owner, and which of the parts that it has `sent` are still there. `None` if the cluster takes
/// no parts.
pub(super) async fn refresh(tries: &mut RetryState<'_>, sent: Option<SentParts>) -> Result<Option<SentParts>, Status> {
    let known: Vec<_> = sent.iter().flat_map(|sent| &sent.stored).copied().collect();
    let Some((owner, missing)) = find(tries, &known).await? else { return Ok(None) };

    let mut sent = sent.filter(|sent| sent.cache.owner() == owner).unwrap_or_else(|| SentParts::new(owner));
    sent.forget(&missing);
    Ok(Some(sent))
}

/// The owner, and those of these parts that the nodes lack. `None` if the cluster takes no parts.
async fn find(tries: &mut RetryState<'_>, parts: &[Digest]) -> Result<Option<(Owner, BTreeSet<Digest>)>, Status> {
    let (asked, rest) = parts.split_at(parts.len().min(MAX_PARTS));
    let request = FindPartsRequest { digests: to_wire(asked), attempt: Some(tries.attempt.wire.clone()) };
    let FindPartsResponse { owner, missing } = call_if_known(tries, FIND_PARTS, &request).await?;

    let missing = from_wire(&missing).chain(rest.iter().copied()).collect();
    Ok(owner.try_into().ok().map(|owner| (Owner(owner), missing)))
}

/// The parts of one of an attempt's inputs. A whole bundle has none.
pub(super) async fn list(tries: &mut RetryState<'_>, digest: &str) -> Result<Vec<Part>, Status> {
    let request = ListPartsRequest { digest: digest.to_owned(), attempt: Some(tries.attempt.wire.clone()) };
    let ListPartsResponse { parts } = call_if_known(tries, LIST_PARTS, &request).await?;

    let part = |part: hodei_proto::v1::Part| Some(Part { digest: part.digest[..].try_into().ok()?, size: part.size });
    parts.into_iter().map(part).collect::<Option<_>>().ok_or_else(|| Status::data_loss("a part has no valid digest"))
}

/// A node before 0.8.0 has no parts, and counts as giving an empty answer.
async fn call_if_known<T: Message + Default>(
    tries: &mut RetryState<'_>,
    path: &'static str,
    request: &impl Message,
) -> Result<T, Status> {
    match tries.ask(path, request).await {
        Err(status) if status.code() == Code::Unimplemented => Ok(T::default()),
        answer => answer,
    }
}

impl Files {
    /// Uploads a portion, with retries. If it is the last, also records the bundle and returns its digest.
    pub(super) async fn send_portion(
        &self,
        attempt: &Attempt,
        purpose: Purpose,
        transfer: &mut PartTransfer,
        portion: &Portion,
    ) -> Result<Option<String>, TransferError> {
        let Staged { cache, new_parts, bundle } = &portion.staged;
        let mut tries = self.nodes.retry_state(attempt).with_purpose(purpose);
        let digests: Vec<_> = new_parts.iter().map(|staged| staged.part.digest).collect();
        let mut missing = loop {
            match find(&mut tries, &digests).await {
                Ok(found) => break found.map_or_default(|(_, missing)| missing),
                Err(status) => tries.back_off(&status).await?,
            }
        };

        for _ in 0..MAX_JOINS {
            self.upload_parts(attempt, purpose, transfer, portion, &missing).await?;
            transfer.sent.cache.clone_from(cache);
            transfer.sent.stored.extend(&digests);
            let Some(parts) = bundle else { return Ok(None) };

            let parts: Vec<_> = parts.iter().map(|part| part.digest).collect();
            let added = add(self.nodes.retry_state(attempt).with_purpose(purpose), &parts).await?;
            if let Some(bundle) = added.bundle {
                transfer.sent.stored = parts.into_iter().collect();
                return Ok(Some(bundle.digest));
            }

            // Only the parts of this portion can be sent again without another packing.
            missing = from_wire(&added.missing).collect();
            transfer.sent.forget(&missing);
            if !missing.iter().all(|part| digests.contains(part)) {
                break;
            }
        }
        Err(TransferError::PartsLost)
    }

    async fn upload_parts(
        &self,
        attempt: &Attempt,
        purpose: Purpose,
        transfer: &mut PartTransfer,
        Portion { file, staged }: &Portion,
        missing: &BTreeSet<Digest>,
    ) -> Result<(), TransferError> {
        let bundle_bytes = staged.bundle.as_deref().map_or(0, distinct_bytes);
        let parts = || staged.new_parts.iter().filter(|staged| missing.contains(&staged.part.digest));
        let mut earlier_bytes = transfer.uploaded_bytes;
        let total_bytes = earlier_bytes + parts().map(|staged| staged.part.size).sum::<u64>();

        let mut uploads = Vec::new();
        for part in parts() {
            let upload = PartUpload { bundle_bytes, earlier_bytes, upload_id: transfer.id, total_bytes };
            let tries = move || self.nodes.retry_state(attempt).with_purpose(purpose);
            uploads.push(async move { upload_part(tries(), Arc::clone(file), *part, upload).await });
            earlier_bytes += part.part.size;
        }

        let status = self.nodes.retry_state(attempt).with_purpose(purpose);
        let mut uploads = stream::iter(uploads).buffer_unordered(PARALLEL_UPLOADS);
        while let Some(size) = uploads.next().await {
            transfer.uploaded_bytes += size?;
            status.show(progress(purpose.action(), transfer.uploaded_bytes, total_bytes));
        }
        Ok(())
    }
}

/// Uploads one part with retries, and returns its size.
async fn upload_part(
    mut tries: RetryState<'_>,
    file: Arc<ScratchFile>,
    StagedPart { part, start }: StagedPart,
    upload: PartUpload,
) -> Result<u64, TransferError> {
    let content = blocking(move || Content::within(file, start, part.size)).await?;
    let bundle = Bundle { digest: part.digest.to_string(), size: part.size, ..Bundle::default() };
    while let Err(status) = outputs::upload(&mut tries, &bundle, Some(upload), &content).await {
        tries.back_off(&status).await?;
    }
    Ok(part.size)
}

async fn add(mut tries: RetryState<'_>, parts: &[Digest]) -> Result<AddPartsResponse, TransferError> {
    let request = AddPartsRequest { digests: to_wire(parts), attempt: Some(tries.attempt.wire.clone()) };
    loop {
        match tries.ask(ADD_PARTS, &request).await {
            Ok(added) => return Ok(added),
            Err(status) => tries.back_off(&status).await?,
        }
    }
}

fn to_wire(digests: &[Digest]) -> Vec<Vec<u8>> {
    digests.iter().map(|digest| digest.0.to_vec()).collect()
}

fn from_wire(digests: &[Vec<u8>]) -> impl Iterator<Item = Digest> {
    digests.iter().filter_map(|digest| digest[..].try_into().ok())
}
