//! The service that moves bundles. All nodes have the same ones.

use std::os::unix::fs::PermissionsExt as _;

use futures::{StreamExt as _, stream};
use hodei_bundle::{Digest, Outputs, Pattern};
use hodei_proto::v1::{
    self, Bundle, CheckpointKind, CheckpointOrigin, ListBundlesRequest, ListBundlesResponse, ListFilesRequest,
    ListFilesResponse, PlacedBundle, ReadBundlesRequest, ReadBundlesResponse, SaveCheckpointRequest,
    SaveCheckpointResponse, UploadRequest, UploadResponse, file_service_server::FileService, upload_response,
};

use super::*;

const CHUNK_BYTES: usize = 100_000;

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A digest, and what the agent has said about that content.
type SavedCheckpoint = (String, (CheckpointKind, CheckpointOrigin));

#[derive(Default)]
pub struct Bundles {
    /// By digest. An upload that is under way has its first bytes here.
    pub stored: BTreeMap<String, Vec<u8>>,
    /// The inputs of every attempt.
    pub inputs: Vec<PlacedBundle>,
    /// The number of calls that list them.
    pub lists: usize,
    /// For each call that reads: the node, the first offset, and the number of ranges.
    pub reads: Vec<(usize, u64, usize)>,
    /// For each call that uploads: the node, and the offset.
    pub uploads: Vec<(usize, u64)>,
    /// Whether the next transfer breaks after its first chunk.
    pub breaks: bool,
    /// Whether transfers get no answer.
    pub hangs: bool,
    /// The answer to every upload.
    pub refusal: Option<Status>,
    /// The digests that each attempt has recorded, oldest first.
    pub checkpoints: BTreeMap<AttemptKey, Vec<SavedCheckpoint>>,
    pub checkpoint_errors: BTreeMap<AttemptKey, String>,
    /// The attempts whose saves have failed for a whole interval.
    pub failing_checkpoints: Vec<AttemptKey>,
}

impl Bundles {
    /// Adds an input.
    pub fn add(&mut self, (bundle, bytes): (Bundle, Vec<u8>), placed: PlacedBundle) {
        self.stored.insert(bundle.digest.clone(), bytes);
        self.inputs.push(PlacedBundle { bundle: Some(bundle), ..placed });
    }
}

/// A bundle of executable files.
pub fn pack(files: &[(&str, &[u8])]) -> (Bundle, Vec<u8>) {
    let (dir, mut bytes) = (tempfile::tempdir().unwrap(), Vec::new());
    for (name, content) in files {
        std::fs::write(dir.path().join(name), content).unwrap();
        std::fs::set_permissions(dir.path().join(name), std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    let all = Outputs { patterns: &[(Pattern::parse(".").unwrap(), false)], excluded: &[], max_bytes: u64::MAX };
    let selection = all.choose(dir.path()).unwrap().selection;
    let packed = hodei_bundle::pack(&selection, &mut bytes, &mut |_| {}).unwrap();
    let files = packed.files.try_into().unwrap();
    (Bundle { digest: packed.digest.to_string(), size: packed.size, unpacked: packed.unpacked, files }, bytes)
}

impl Service {
    /// Waits while transfers hang. Returns whether this one is to break.
    async fn admit(&self, note: impl FnOnce(&mut Bundles)) -> bool {
        self.cluster.notice(|seen| note(&mut seen.bundles));
        self.cluster.until("transfers go on", |seen| (!seen.bundles.hangs).then_some(())).await;
        std::mem::take(&mut self.cluster.seen.lock().bundles.breaks)
    }
}

impl Cluster {
    pub fn change_bundles(&self, change: impl FnOnce(&mut Bundles)) {
        self.notice(|seen| change(&mut seen.bundles));
    }
}

#[tonic::async_trait]
impl FileService for Service {
    type UploadStream = Answers<UploadResponse>;
    type ListBundlesStream = Answers<ListBundlesResponse>;
    type ListFilesStream = Answers<ListFilesResponse>;
    type ReadBundlesStream = Answers<ReadBundlesResponse>;

    async fn save_checkpoint(
        &self,
        request: Request<SaveCheckpointRequest>,
    ) -> Result<Response<SaveCheckpointResponse>, Status> {
        let kind = (request.get_ref().kind(), request.get_ref().origin());
        let SaveCheckpointRequest { attempt, digest, error, is_failing, .. } = request.into_inner();
        let key = AttemptKey::from_wire(attempt.as_ref()).unwrap();
        if self.cluster.seen.lock().results.contains_key(&key) {
            return Err(Status::failed_precondition("the attempt has ended"));
        }

        self.cluster.change_bundles(|bundles| {
            if digest.is_empty() {
                bundles.checkpoint_errors.insert(key, error);
                bundles.failing_checkpoints.extend(is_failing.then_some(key));
            } else {
                bundles.checkpoints.entry(key).or_default().push((digest, kind));
            }
        });
        Ok(Response::new(SaveCheckpointResponse {}))
    }

    async fn find_parts(&self, _: Request<v1::FindPartsRequest>) -> Result<Response<v1::FindPartsResponse>, Status> {
        Err(Status::unimplemented("this node is older than parts"))
    }

    async fn add_parts(&self, _: Request<v1::AddPartsRequest>) -> Result<Response<v1::AddPartsResponse>, Status> {
        Err(Status::unimplemented("this node is older than parts"))
    }

    async fn list_parts(&self, _: Request<v1::ListPartsRequest>) -> Result<Response<v1::ListPartsResponse>, Status> {
        Err(Status::unimplemented("this node is older than parts"))
    }

    async fn upload(&self, request: Request<Streaming<UploadRequest>>) -> Result<Response<Self::UploadStream>, Status> {
        let mut requests = request.into_inner();
        let first = requests.message().await?.unwrap();
        let (bundle, cluster) = (first.bundle.unwrap(), Arc::clone(&self.cluster));
        let offset = cluster.seen.lock().bundles.stored.get(&bundle.digest).map_or(0, Vec::len) as u64;
        let breaks = self.admit(|bundles| bundles.uploads.push((self.index, offset))).await;
        if let Some(refusal) = cluster.seen.lock().bundles.refusal.clone() {
            return Err(refusal);
        }
        let asks = (first.data.is_empty() && offset < bundle.size).then_some(Ok(upload_response::Kind::Offset(offset)));
        let stores = async move {
            let mut bytes =
                cluster.seen.lock().bundles.stored.get(&bundle.digest).cloned().unwrap_or(first.data.to_vec());
            while (bytes.len() as u64) < bundle.size {
                bytes.extend(requests.message().await?.ok_or_else(|| Status::aborted("too short"))?.data);
                if breaks {
                    cluster.change_bundles(|bundles| drop(bundles.stored.insert(bundle.digest, bytes)));
                    return Err(Status::unavailable("broken"));
                }
            }
            assert_eq!(Digest::of(&bytes).to_string(), bundle.digest);
            cluster.change_bundles(|bundles| drop(bundles.stored.insert(bundle.digest.clone(), bytes)));
            Ok(upload_response::Kind::Stored(bundle))
        };
        let answers = stream::iter(asks).chain(stream::once(stores));
        Ok(Response::new(answers.map(|kind| Ok(UploadResponse { kind: Some(kind?) })).boxed()))
    }

    async fn list_bundles(&self, _: Request<ListBundlesRequest>) -> Result<Response<Self::ListBundlesStream>, Status> {
        self.cluster.change_bundles(|bundles| bundles.lists += 1);
        let page =
            |bundles: &[PlacedBundle]| Ok(ListBundlesResponse { bundles: bundles.to_vec(), ..Default::default() });
        let pages: Vec<_> = self.cluster.seen.lock().bundles.inputs.chunks(300).map(page).collect();
        Ok(Response::new(stream::iter(pages).boxed()))
    }

    async fn list_files(&self, _: Request<ListFilesRequest>) -> Result<Response<Self::ListFilesStream>, Status> {
        Err(Status::permission_denied("not for agents"))
    }

    async fn read_bundles(
        &self,
        request: Request<ReadBundlesRequest>,
    ) -> Result<Response<Self::ReadBundlesStream>, Status> {
        let (ranges, mut bytes) = (request.into_inner().ranges, Vec::new());
        let breaks = self.admit(|bundles| bundles.reads.push((self.index, ranges[0].offset, ranges.len()))).await;
        for range in &ranges {
            let seen = self.cluster.seen.lock();
            let stored =
                seen.bundles.stored.get(&range.digest).ok_or_else(|| Status::not_found("the bundle is gone"))?;
            bytes.extend_from_slice(&stored[range.offset as usize..]);
        }
        let chunks = bytes.chunks(CHUNK_BYTES).take(if breaks { 1 } else { usize::MAX });
        let answers: Vec<_> = chunks.map(|data| Ok(ReadBundlesResponse { data: data.to_vec().into() })).collect();
        Ok(Response::new(stream::iter(answers).boxed()))
    }
}
