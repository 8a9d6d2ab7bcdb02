//! Receives a snapshot from the leader.
//!
//! Chunks of the snapshot go into a partial file, which stays if the transfer breaks. Payloads go into their directory.
//! Everything is verified before openraft installs the snapshot.

use std::{
    fs::OpenOptions,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use hodei_proto::v1::RaftMessage;
use openraft::{
    alias::SnapshotOf,
    raft::{AppendEntriesRequest, AppendError},
};
use tonic::{Code, Status, Streaming};

use crate::{
    codec,
    handle::Handle,
    machine::{PayloadDigest, PayloadPins, SnapshotFile, SyncingWriter, digest_of, hex},
    network::wire::{OffsetRequestV1, OffsetResponseV1, SnapshotIdV1, SnapshotPartV1, SnapshotResponseV1},
    os,
    types::{LogId, TypeConfig, Vote},
};

/// Timeout for the next chunk from the sender.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a payload.
const MAX_PAYLOAD_BYTES: u64 = 64 << 20;

/// Returns the path of a snapshot's partial file. The name identifies the snapshot.
fn partial_path(handle: &Handle, id: &SnapshotIdV1) -> PathBuf {
    let (index, term) = id.last.map_or((0, 0), |last| (last.index, last.term));
    handle.inner.snapshots.dir().join(format!("{index:020}-{term}-{}-{:08x}.partial", id.len, id.tail))
}

/// Returns how much of this snapshot an earlier transfer has sent, and which payloads are missing here.
pub(super) async fn offset(handle: &Handle, request: OffsetRequestV1) -> Result<OffsetResponseV1, Status> {
    let path = partial_path(handle, &request.id);
    let replica = handle.inner.replica.clone();
    blocking(move || {
        let offset = std::fs::metadata(&path).map_or(0, |metadata| metadata.len()).min(request.id.len);
        let missing = (0u32..)
            .zip(&request.digests)
            .filter(|(_, digest)| !replica.payloads.has_intact(digest))
            .map(|(position, _)| position)
            .collect();
        Ok(OffsetResponseV1 { offset, missing })
    })
    .await
}

/// Receives a snapshot, verifies it, and passes it to openraft for installation.
pub(super) async fn snapshot(
    handle: &Handle,
    first: &RaftMessage,
    mut parts: Streaming<RaftMessage>,
) -> Result<SnapshotResponseV1, Status> {
    let SnapshotPartV1::Begin { vote, id, .. } = decode(first)? else {
        return Err(Status::invalid_argument("the snapshot stream does not start with a header"));
    };

    let token = handle.inner.snapshots.next_token();
    let pins = Arc::new(PayloadPins::new(handle.inner.replica.clone(), token));
    let path = partial_path(handle, &id);
    let receiver = Receiver::open(handle, path.clone(), &id).await?;
    let receiver = match receive_parts(receiver, &mut parts, &pins).await {
        Err(status) if status.code() == Code::ResourceExhausted => {
            // The payloads do not fit. Remove those that have arrived, or they would keep a smaller snapshot out.
            drop(pins);
            handle.inner.write_behind.stage().collect_garbage();
            return Err(status);
        }
        received => received?,
    };

    // A payload that we reported as present may have been collected since, so pin all payloads and check again. If one
    // is gone, reject the snapshot, and the leader retries. A failure during the installation would stop this node.
    let shared_pins = pins.clone();
    let replica = handle.inner.replica.clone();
    let (meta, file) = blocking(move || {
        let (meta, file) = receiver.finish()?;
        shared_pins.add(file.digests.iter().copied());
        match file.digests.iter().find(|digest| !replica.payloads.has_intact(digest)) {
            Some(missing) => Err(io::Error::new(io::ErrorKind::NotFound, format!("payload {} is gone", hex(missing)))),
            None => Ok((meta, file)),
        }
    })
    .await?;

    if let Some(last) = meta.last_log_id {
        truncate_overtaken_entries(handle, vote.into(), last).await;
    }

    hodei_state::failpoint!("snapshot::before-install");
    let snapshot = SnapshotOf::<TypeConfig, _> { meta, snapshot: file };
    let installed = handle.inner.raft.install_full_snapshot(Vote::from(vote), snapshot).await;
    let response = installed.map_err(|_| Status::unavailable("the node is stopping"))?;

    // Remove the partial file. It still exists if openraft declined the snapshot, because of a higher vote or a newer
    // local state, and no later transfer would resume it.
    let _ = os::blocking(move || std::fs::remove_file(&path)).await;
    Ok(SnapshotResponseV1 { vote: response.vote.into() })
}

/// Removes the entries of a later term from a log that ends before the `snapshot`. They were never committed, and
/// openraft expects a snapshot to be newer than the log that it replaces. It truncates only for a conflicting append,
/// so this sends it one for each such entry.
async fn truncate_overtaken_entries(handle: &Handle, vote: Vote, snapshot: LogId) {
    while let Some(last) = handle.inner.log.overtaken_entry(snapshot) {
        let prev_log_id = Some(LogId { index: last.index, ..snapshot });
        let request = AppendEntriesRequest { vote, prev_log_id, entries: Vec::new(), leader_commit: None };
        if !matches!(handle.inner.raft.append_entries(request).await, Ok(Err(AppendError::Conflict { .. }))) {
            return;
        }
    }
}

/// Writes the chunks of the snapshot and of its payloads until the stream ends.
async fn receive_parts(
    mut receiver: Receiver,
    parts: &mut Streaming<RaftMessage>,
    pins: &Arc<PayloadPins>,
) -> Result<Receiver, Status> {
    loop {
        let message = tokio::time::timeout(IDLE_TIMEOUT, parts.message())
            .await
            .map_err(|_| Status::deadline_exceeded("timed out waiting for the sender"))??;
        let Some(message) = message else { return Ok(receiver) };

        receiver = match decode(&message)? {
            SnapshotPartV1::Begin { .. } => return Err(Status::invalid_argument("duplicate snapshot header")),
            SnapshotPartV1::File { offset, crc, bytes } => {
                blocking(move || receiver.write_file_chunk(offset, crc, &bytes)).await?
            }
            SnapshotPartV1::Payload { digest, offset, len, bytes } => {
                let pins = pins.clone();
                blocking(move || {
                    pins.add([digest]);
                    receiver.write_payload_chunk(digest, offset, len, &bytes)
                })
                .await?
            }
        };
    }
}

struct Receiver {
    file: SyncingWriter,
    path: PathBuf,
    received_bytes: u64,
    len: u64,
    payloads: PathBuf,
    /// The payload that is being received.
    payload: Option<(PayloadDigest, Vec<u8>)>,
}

impl Receiver {
    async fn open(handle: &Handle, path: PathBuf, id: &SnapshotIdV1) -> Result<Self, Status> {
        let dir = handle.inner.snapshots.dir().to_owned();
        let payloads = handle.inner.replica.payloads.dir().to_owned();
        let len = id.len;
        blocking(move || {
            remove_other_partials(&dir, &path)?;
            Self::resume(path, len, payloads)
        })
        .await
    }

    /// Continues at the end of the partial file.
    fn resume(path: PathBuf, len: u64, payloads: PathBuf) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).open(&path)?;
        let received_bytes = file.metadata()?.len();
        Ok(Self { file: SyncingWriter::new(file), path, received_bytes, len, payloads, payload: None })
    }

    fn write_file_chunk(mut self, offset: u64, crc: u32, bytes: &Bytes) -> io::Result<Self> {
        if offset != self.received_bytes || self.received_bytes + bytes.len() as u64 > self.len {
            return Err(invalid("snapshot chunk out of range"));
        }
        if crc32c::crc32c(bytes) != crc {
            return Err(invalid("damaged snapshot chunk"));
        }

        self.file.write_all(bytes)?;
        hodei_state::failpoint!("snapshot::receiving");
        self.received_bytes += bytes.len() as u64;
        Ok(self)
    }

    fn write_payload_chunk(mut self, digest: PayloadDigest, offset: u64, len: u64, bytes: &Bytes) -> io::Result<Self> {
        if len > MAX_PAYLOAD_BYTES {
            return Err(invalid("an oversized payload"));
        }
        let (current, mut content) = self.payload.take().unwrap_or((digest, Vec::new()));
        if current != digest || offset != content.len() as u64 || offset + bytes.len() as u64 > len {
            return Err(invalid("payload chunk out of range"));
        }

        content.extend_from_slice(bytes);
        if (content.len() as u64) < len {
            self.payload = Some((digest, content));
            return Ok(self);
        }

        if digest_of(&content) != digest {
            return Err(invalid("a payload does not match its digest"));
        }
        crate::machine::write_payload(&self.payloads, &digest, &content)?;
        Ok(self)
    }

    /// Checks that everything has arrived and makes it durable. Removes a file that is complete but damaged, because
    /// continuing the transfer could never repair it.
    fn finish(self) -> io::Result<(openraft::alias::SnapshotMetaOf<TypeConfig>, SnapshotFile)> {
        if self.received_bytes != self.len || self.payload.is_some() {
            return Err(invalid("snapshot chunks are missing"));
        }

        self.file.sync_all()?;
        crate::machine::sync_dir(&self.payloads)?;

        let opened = SnapshotFile::open(&self.path).and_then(|(meta, file)| file.load().map(|_| (meta, file)));
        if opened.is_err() {
            std::fs::remove_file(&self.path)?;
        }
        opened
    }
}

fn remove_other_partials(dir: &Path, kept: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path != kept && path.extension().is_some_and(|extension| extension == "partial") {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}

fn decode(message: &RaftMessage) -> Result<SnapshotPartV1, Status> {
    codec::decode(&message.payload).map_err(|error| Status::invalid_argument(error.to_string()))
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T, Status> {
    match os::blocking(work).await {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => Err(Status::data_loss(error.to_string())),
        Ok(Err(error)) if os::is_disk_full(&error) => Err(Status::resource_exhausted(error.to_string())),
        Ok(Err(error)) => Err(Status::internal(error.to_string())),
        Err(_) => Err(Status::internal("a thread panicked")),
    }
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use hodei_damage::{Case, EMPTY, MISSING, Matrix, Of, STALE, Verdict, cases, row};
    use hodei_state::{
        State,
        command::{Command, Envelope, Init},
        ids::{Caller, ClusterId, Millis, UserId},
    };

    use super::*;
    use crate::{
        codec::StoredMembershipV1,
        machine::snapshot::format::{self, HeaderV1},
    };

    fn state(cluster: ClusterId) -> State {
        let mut state = State::new();
        let init = Init {
            cluster,
            // Each cluster has its own CA.
            ca: vec![u8::try_from(cluster.0).unwrap(); 600],
            address: "127.0.0.1:50051".to_owned(),
            key: [1; 32],
            version: "0.1.0".to_owned(),
            feature_level: hodei_state::FEATURE_LEVEL,
            admin: (UserId(1), [2; 32]),
        };
        state.apply(1, 0, Millis(7), &Envelope { caller: Caller::Node(1), command: Command::Init(init) });
        state
    }

    /// What comes of a transfer that finds this much of the file.
    fn judge(dir: &Path, whole: &Bytes, hash: u128, case: &Case) -> Verdict {
        let path = dir.join("case.partial");
        std::fs::write(&path, b"").unwrap();
        case.put(&path);
        let receiver = Receiver::resume(path.clone(), whole.len() as u64, dir.to_owned()).unwrap();
        let rest = whole.slice(case.bytes.len()..);
        let received = receiver.write_file_chunk(case.bytes.len() as u64, crc32c::crc32c(&rest), &rest);
        match received.and_then(Receiver::finish) {
            Err(_) if path.exists() => Verdict::Silent("it stays for the next transfer".to_owned()),
            Err(_) => Verdict::Refused,
            Ok((_, file)) if file.load().unwrap().state.hash() != hash => Verdict::Silent("another state".to_owned()),
            Ok(_) if ["truncate", STALE, MISSING, EMPTY].contains(&case.how) => Verdict::Repaired,
            Ok(_) => Verdict::Harmless,
        }
    }

    #[test]
    fn a_damaged_snapshot_is_never_installed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("whole");
        let write = |state: &State| {
            let header =
                HeaderV1 { last: None, membership: StoredMembershipV1::default(), hash: state.hash(), payloads: 0 };
            format::write(File::create(&path).unwrap(), &header, &[], state.rows()).unwrap();
            Bytes::from(std::fs::read(&path).unwrap())
        };
        let state = state(ClusterId(1));
        let foreign = write(&self::state(ClusterId(2)));
        let whole = write(&state);
        let half = whole.len() / 2;
        let quarter = whole.len() / 4;
        let mut matrix = Matrix::new("raft/src/service/receive.rs");
        let content = &whole[..half];
        let older = [whole[..quarter].to_vec(), Vec::new()];
        let foreign = [foreign[..half].to_vec()];
        for case in cases(content, &older, 7).chain(hodei_damage::whole(content, &foreign)) {
            let row = row(Of::Node, "snapshots/1-1-1-1.partial").unwrap();
            matrix.count(row, &case, judge(dir.path(), &whole, state.hash(), &case));
        }
        matrix.finish(Of::Node);
    }
}
