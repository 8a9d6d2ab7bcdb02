//! Sends a snapshot to one follower.
//!
//! The leader first asks how much of the file the follower has from an earlier attempt. Then it streams the rest of the
//! file, and the payloads that the follower lacks. Each chunk has a timeout; the transfer as a whole has none.

use std::{os::unix::fs::FileExt, time::Duration};

use bytes::Bytes;
use hodei_proto::v1::RaftMessage;
use hodei_state::ids::NodeId;
use openraft::{
    alias::{SnapshotOf, VoteOf},
    errors::{NetworkError, StreamingError},
    raft::SnapshotResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{
    peers::{CallError, Peers, bare_message, rpc_error},
    wire::{OffsetRequestV1, OffsetResponseV1, SnapshotIdV1, SnapshotPartV1, SnapshotResponseV1},
};
use crate::{
    codec::{self, StoredMembershipV1},
    machine::{PayloadDigest, SnapshotFile, hex},
    os::blocking,
    types::TypeConfig,
};

const CHUNK_BYTES: u64 = 1 << 20;
/// Number of chunks to read ahead.
const READ_AHEAD_CHUNKS: usize = 4;
/// Bytes at the end of the file whose checksum identifies the file.
const TAIL_BYTES: u64 = 4096;
/// The assumed speed at which a slow follower loads a snapshot, in bytes per second. It sets the install timeout.
const MIN_INSTALL_RATE: u64 = 2 << 20;

/// How long to wait for the follower's error after a transfer has failed.
const ABORT_REASON_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends `snapshot` to the follower `to`. `time_limit` applies to each chunk. For the final response, the follower gets
/// additional time to load the file.
pub(super) async fn send(
    peers: &Peers,
    to: NodeId,
    vote: VoteOf<TypeConfig>,
    snapshot: SnapshotOf<TypeConfig, SnapshotFile>,
    time_limit: Duration,
) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
    let SnapshotOf::<TypeConfig, SnapshotFile> { meta, snapshot: file } = snapshot;

    // Ask the follower what it already has.
    let tail = read(&file, file.len.saturating_sub(TAIL_BYTES), TAIL_BYTES.min(file.len))
        .await
        .map_err(|error| network_error(&error))?;
    let id = SnapshotIdV1 { last: meta.last_log_id.map(Into::into), len: file.len, tail: crc32c::crc32c(&tail) };
    let message = OffsetRequestV1 { id, digests: file.digests.to_vec() };
    let OffsetResponseV1 { offset, missing } = peers
        .call(to, time_limit, &message, |mut client, request| async move { client.snapshot_offset(request).await })
        .await
        .map_err(|error| StreamingError::from(rpc_error(error)))?;
    tracing::info!(to, last = ?meta.last_log_id, bytes = file.len, offset, payloads = missing.len(), "sending a snapshot");

    // Stream the rest.
    let begin =
        SnapshotPartV1::Begin { vote: vote.into(), id, membership: StoredMembershipV1::from(&meta.last_membership) };
    let (parts, body) = mpsc::channel::<RaftMessage>(READ_AHEAD_CHUNKS);
    let begin = peers.envelope(to, codec::encode(&begin).into());
    let mut client = peers.client(to).map_err(|error| StreamingError::from(rpc_error(error)))?;
    let upload = upload(parts, begin, &file, offset.min(file.len), &missing, time_limit);

    let install_timeout = time_limit + Duration::from_secs(file.len / MIN_INSTALL_RATE);
    // The follower responds after the installation. An earlier response is a rejection, which cancels the upload.
    let call = async {
        let mut pending_response = std::pin::pin!(client.snapshot(ReceiverStream::new(body)));
        let upload_result = tokio::select! {
            response = &mut pending_response => return response,
            result = upload => result,
        };
        if let Err(error) = upload_result {
            // Prefer the follower's error, which says more than a closed stream.
            let response = tokio::time::timeout(ABORT_REASON_TIMEOUT, pending_response).await;
            return response.unwrap_or_else(|_| Err(tonic::Status::aborted(error.to_string())));
        }

        tokio::time::timeout(install_timeout, pending_response).await.unwrap_or_else(|_| {
            Err(tonic::Status::deadline_exceeded("timed out waiting for the snapshot to be installed"))
        })
    };

    let response = call.await.map_err(|status| rpc_error(CallError::Status(Box::new(status))))?;
    let SnapshotResponseV1 { vote } =
        codec::decode(&response.into_inner().payload).map_err(|error| rpc_error(CallError::Decode(error)))?;
    Ok(SnapshotResponse::new(vote.into()))
}

/// Sends `begin`, the snapshot file from `offset` on, and the payloads that the follower lacks. `missing` lists those
/// payloads as indexes into `file.digests`.
async fn upload(
    parts: mpsc::Sender<RaftMessage>,
    begin: RaftMessage,
    file: &SnapshotFile,
    mut offset: u64,
    missing: &[u32],
    time_limit: Duration,
) -> std::io::Result<()> {
    send_part(&parts, begin, time_limit).await?;

    while offset < file.len {
        let bytes = read(file, offset, CHUNK_BYTES.min(file.len - offset)).await?;
        hodei_state::failpoint!("snapshot::before-send");
        let len = bytes.len() as u64;
        let part = SnapshotPartV1::File { offset, crc: crc32c::crc32c(&bytes), bytes };
        send_part(&parts, bare_message(codec::encode(&part).into()), time_limit).await?;
        offset += len;
    }

    for position in missing {
        let digest = file.digests.get(*position as usize).copied();
        let digest =
            digest.ok_or_else(|| std::io::Error::other("the follower requested a payload that was not offered"))?;
        let payload = read_payload(file, digest).await?;
        let len = payload.len() as u64;
        for at in (0..payload.len()).step_by(CHUNK_BYTES as usize) {
            let end = payload.len().min(at + CHUNK_BYTES as usize);
            let part = SnapshotPartV1::Payload { digest, offset: at as u64, len, bytes: payload.slice(at..end) };
            send_part(&parts, bare_message(codec::encode(&part).into()), time_limit).await?;
        }
    }
    Ok(())
}

async fn send_part(
    parts: &mpsc::Sender<RaftMessage>,
    message: RaftMessage,
    time_limit: Duration,
) -> std::io::Result<()> {
    match tokio::time::timeout(time_limit, parts.send(message)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err(std::io::Error::other("the follower ended the transfer")),
        Err(_) => Err(std::io::Error::other("timed out sending the snapshot to the follower")),
    }
}

async fn read(file: &SnapshotFile, offset: u64, len: u64) -> std::io::Result<Bytes> {
    let file = file.file.clone();
    let len = usize::try_from(len).map_err(std::io::Error::other)?;
    blocking(move || {
        let mut bytes = vec![0; len];
        file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes.into())
    })
    .await?
}

/// Reads a payload from the `payloads/` directory beside the snapshot's directory. The receiver checks the digest.
async fn read_payload(file: &SnapshotFile, digest: PayloadDigest) -> std::io::Result<Bytes> {
    let data_dir = file.path.parent().and_then(std::path::Path::parent);
    let path = data_dir.map(|dir| dir.join("payloads").join(hex(&digest)));
    let path = path.ok_or_else(|| std::io::Error::other("a snapshot outside of its directory"))?;
    Ok(blocking(move || std::fs::read(path)).await??.into())
}

fn network_error(error: &std::io::Error) -> StreamingError<TypeConfig> {
    StreamingError::Network(NetworkError::new(error))
}
