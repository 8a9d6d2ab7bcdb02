//! Uploads, reads, repair and removal of bundles on three nodes.

mod parts;

use std::{fs, future::poll_fn, path::PathBuf, pin::pin};

use bytes::Bytes;
use futures::{TryStreamExt as _, future::join_all};
use hodei_api_types::error;
use hodei_bundle::{Index, Selection};
use hodei_proto::v1::{UploadRequest, UploadResponse, upload_response::Kind};
use hodei_state::{
    command::NodeHello,
    extensions::Extensions,
    files::{BundleInfo, FILES_LEVEL},
};
use tokio::time::sleep;
use tonic::Code;

use super::*;
use crate::{
    bundles::{Bundles, Span},
    measure,
};

const SMALL: usize = 100;
const LARGE: usize = 700_000;
const PIECE: usize = 100_000;
/// Longer than a copy may be on its way into the state.
const PIN_EXPIRY: Duration = Duration::from_secs(61);

struct Cluster(Nodes);

impl Cluster {
    fn new() -> Self {
        let cluster = Self(Nodes::new());
        for node in 1..=3 {
            let address = format!("127.0.0.1:{node}");
            let version = "0".to_owned();
            let hello = NodeHello { node, address, start_counter: 1, version, feature_level: FILES_LEVEL };
            cluster.0.replica.done(Caller::Node(node), Command::NodeHello(hello));
            cluster.start(node);
        }
        cluster.0.replica.done(Caller::Node(1), Command::SetFeatureLevel { level: FILES_LEVEL });
        cluster
    }

    fn start(&self, node: NodeId) {
        let bundles = Bundles::start(&self.0.start(node), Arc::new(self.0.others.clone())).unwrap();
        self.0.others.bundles.lock().insert(node, bundles);
    }

    fn node(&self, node: NodeId) -> Bundles {
        self.0.others.bundles.lock()[&node].clone()
    }

    async fn limit(&self, node: NodeId, bytes: u64) {
        tokio::spawn(measure::run(self.node(node), Some(bytes), Arc::default()));
        sleep(Duration::from_millis(1)).await;
    }

    fn holders(&self, packed: &Packed) -> Vec<NodeId> {
        let state = self.0.replica.state();
        state.bundle_or_part(&packed.info.digest).map_or_default(|bundle| state.holders(bundle))
    }

    fn file(&self, node: NodeId, packed: &Packed) -> PathBuf {
        self.0.dir.path().join(format!("{node}/bundles/{}.bundle", hodei_bundle::Digest(packed.info.digest)))
    }

    fn begin(&self, node: NodeId, packed: &Packed) -> Upload {
        self.begin_as(1, node, packed)
    }

    fn begin_as(&self, user: u128, node: NodeId, packed: &Packed) -> Upload {
        let user = hodei_state::ids::UserId(user);
        let (requests, body) = mpsc::channel(64);
        let answers = self.node(node).upload(
            packed.info,
            crate::bundles::Uploader { user: Some(user), caller: Some(Caller::User(user)), ..Default::default() },
            Bytes::new(),
            ReceiverStream::new(body).map(Ok),
        );
        Upload { requests, answers }
    }

    /// Returns the offset from which the node has asked for bytes.
    async fn upload(&self, node: NodeId, packed: &Packed) -> Result<Option<usize>, Status> {
        let mut upload = self.begin(node, packed);
        let Some(offset) = upload.next().await? else { return Ok(None) };
        upload.send(&packed.bytes.slice(offset..));
        upload.next().await.map(|_| Some(offset))
    }

    async fn read(&self, node: NodeId, spans: Vec<Span>) -> Result<Vec<u8>, Status> {
        Ok(self.node(node).read(spans).try_collect::<Vec<_>>().await?.concat())
    }

    async fn has(&self, node: NodeId, packed: &Packed) -> bool {
        let range = v1::BundleRange {
            digest: hodei_bundle::Digest(packed.info.digest).to_string(),
            length: 1,
            ..Default::default()
        };
        let answer = self.node(node).serve(v1::ReadBundlesRequest { ranges: vec![range], ..Default::default() }).await;
        !answer.unwrap().ranges[0].data.is_empty()
    }

    async fn repair(&self, nodes: &[NodeId]) {
        for node in nodes {
            self.node(*node).round().await.unwrap();
        }
    }

    fn remove(&self, node: NodeId) {
        self.0.kill(node);
        self.0.replica.done(Caller::Admin(ADMIN), Command::RemoveNode { node });
    }
}

struct Upload {
    requests: mpsc::Sender<UploadRequest>,
    answers: mpsc::Receiver<Result<UploadResponse, Status>>,
}

impl Upload {
    /// An offset, or `None` for `stored`.
    async fn next(&mut self) -> Result<Option<usize>, Status> {
        Ok(match self.answers.recv().await.unwrap()?.kind.unwrap() {
            Kind::Offset(offset) => Some(offset as usize),
            Kind::Stored(_) => None,
        })
    }

    fn send(&self, bytes: &Bytes) {
        for piece in bytes.chunks(PIECE) {
            let _ = self.requests.try_send(UploadRequest { data: bytes.slice_ref(piece), ..Default::default() });
        }
    }
}

#[derive(Clone)]
struct Packed {
    info: BundleInfo,
    bytes: Bytes,
}

impl Packed {
    /// One file of random bytes. Each call in a test gives other bytes.
    fn new(len: usize) -> Self {
        thread_local!(static SEED: std::cell::Cell<u64> = const { std::cell::Cell::new(1) });
        let dir = tempfile::tempdir().unwrap();
        let mut selection = Selection::default();
        let mut bytes = Vec::new();
        let mut random = hodei_damage::Seeded::new(SEED.replace(SEED.get() + 1));
        let content: Vec<u8> = (0..len / 8).flat_map(|_| random.below(usize::MAX).to_le_bytes()).collect();
        fs::write(dir.path().join("file"), content).unwrap();
        selection.add_path(&dir.path().join("file")).unwrap();
        let summary = hodei_bundle::pack(&selection, &mut bytes, &mut |_| {}).unwrap();
        let info = BundleInfo { digest: summary.digest.0, size: summary.size, unpacked: summary.unpacked, files: 1 };
        Self { info, bytes: bytes.into() }
    }

    fn whole(&self) -> Vec<Span> {
        vec![Span::whole(self.info, None)]
    }
}

fn code<T: std::fmt::Debug>(result: Result<T, Status>) -> String {
    error::detail(&result.unwrap_err()).unwrap().code
}

#[tokio::test(start_paused = true)]
async fn an_upload_is_on_two_nodes_and_is_read_from_any() {
    let cluster = Cluster::new();
    for packed in [Packed::new(SMALL), Packed::new(LARGE)] {
        assert_eq!(cluster.upload(1, &packed).await.unwrap(), Some(0));
        assert_eq!(cluster.holders(&packed), [1, 2]);
        assert_eq!(cluster.upload(3, &packed).await.unwrap(), None, "the cluster has it");
        cluster.0.others.frozen.lock().insert(1);
        let part = Span { job: None, digest: packed.info.digest, range: 7..packed.info.size - 3 };
        let read = cluster.read(3, [packed.whole(), vec![part]].concat()).await.unwrap();
        assert!(read == [&packed.bytes[..], &packed.bytes[7..packed.bytes.len() - 3]].concat());
        let reader = cluster.node(2).open(packed.info, None);
        assert_eq!(tokio::task::spawn_blocking(|| Index::read(reader).unwrap().files()).await.unwrap(), 1);

        cluster.0.others.frozen.lock().insert(2);
        assert_eq!(code(cluster.read(3, packed.whole()).await), "output_away");
        cluster.0.others.frozen.lock().clear();
        sleep(PIN_EXPIRY).await;
    }
    assert_eq!(code(cluster.read(3, Packed::new(SMALL).whole()).await), "unknown_bundle");
}

#[tokio::test(start_paused = true)]
async fn small_bundles_share_their_segments_and_requests() {
    let cluster = Cluster::new();
    let all = [(); 40].map(|()| Packed::new(SMALL));
    // While the first one waits for this node, the others queue up.
    cluster.0.others.frozen.lock().insert(2);
    let upload = async |packed: &Packed| {
        let mut answers = cluster.node(1).upload(
            packed.info,
            crate::bundles::Uploader::default(),
            packed.bytes.clone(),
            futures::stream::empty(),
        );
        assert!(matches!(answers.recv().await.unwrap().unwrap().kind, Some(Kind::Stored(_))));
    };
    join_all(all.iter().map(upload)).await;
    assert!(std::mem::take(&mut *cluster.0.others.bundle_calls.lock()) <= 4);
    let read = cluster.read(2, all.iter().flat_map(Packed::whole).collect()).await.unwrap();
    assert!(read == all.iter().flat_map(|packed| packed.bytes.to_vec()).collect::<Vec<_>>());
    assert_eq!(std::mem::take(&mut *cluster.0.others.bundle_calls.lock()), 1);

    sleep(Duration::from_secs(1)).await;
    let late = [(); 4].map(|()| Packed::new(SMALL));
    let staggered = async |(at, packed): (u64, &Packed)| {
        sleep(Duration::from_millis(5 * at)).await;
        upload(packed).await;
    };
    join_all((0..).zip(&late).map(staggered)).await;
    assert_eq!(*cluster.0.others.bundle_calls.lock(), 2, "the first goes at once, and the others together");
}

#[tokio::test(start_paused = true)]
async fn what_is_not_as_declared_is_refused() {
    let cluster = Cluster::new();
    for good in [Packed::new(SMALL), Packed::new(LARGE)] {
        let noise = Bytes::from(vec![7; good.bytes.len()]);
        let digest = hodei_bundle::Digest::of(&noise).0;
        for (info, bytes, field) in [
            (good.info, noise.clone(), "bundle.digest"),
            (good.info, [&good.bytes[..], b"more"].concat().into(), "data"),
            (BundleInfo { digest, ..good.info }, noise, "data"),
            (BundleInfo { unpacked: 1, ..good.info }, good.bytes.clone(), "bundle"),
        ] {
            let bad = Packed { info, bytes };
            let status = cluster.upload(1, &bad).await.unwrap_err();
            assert_eq!(error::detail(&status).unwrap().field, field, "{status}");
            assert!(cluster.holders(&bad).is_empty());
        }
        cluster.upload(1, &good).await.unwrap();
        assert!(cluster.read(3, good.whole()).await.unwrap() == good.bytes);
    }
}

#[tokio::test(start_paused = true)]
async fn any_member_takes_the_second_copy_and_one_copy_is_not_enough() {
    for len in [SMALL, LARGE] {
        let (cluster, [first, second]) = (Cluster::new(), [len; 2].map(Packed::new));
        cluster.0.others.frozen.lock().insert(2);
        cluster.upload(1, &first).await.unwrap();
        assert_eq!(cluster.holders(&first), [1, 3]);
        cluster.0.kill(3);
        assert_eq!(cluster.upload(1, &second).await.unwrap_err().code(), Code::Unavailable);
        assert!(cluster.holders(&second).is_empty());

        cluster.start(3);
        cluster.remove(2);
        cluster.remove(3);
        cluster.upload(1, &second).await.unwrap();
        assert_eq!(cluster.holders(&second), [1], "it is the only member");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_stops_during_an_upload_does_not_blame_its_disk() {
    let cluster = Cluster::new();
    let packed = Packed::new(LARGE);
    cluster.upload(1, &packed).await.unwrap();
    cluster.0.stop.cancel();
    let status = cluster.node(1).check_index(packed.info).await.unwrap_err();
    assert_eq!((status.code(), status.message()), (Code::Unavailable, "the node is stopping"));
}

#[tokio::test(start_paused = true)]
async fn without_space_an_upload_is_refused_before_its_bytes_move() {
    let (cluster, [first, second]) = (Cluster::new(), [LARGE; 2].map(Packed::new));
    cluster.limit(2, 100_000).await;
    assert_eq!(code(cluster.begin(2, &first).next().await), "no_space");
    cluster.limit(3, first.info.size).await;
    cluster.upload(1, &first).await.unwrap();
    assert_eq!(cluster.holders(&first), [1, 3]);
    assert_eq!(code(cluster.begin(1, &second).next().await), "no_space");
}

#[tokio::test(start_paused = true)]
async fn an_upload_resumes_past_a_stale_stream_and_on_the_second_node() {
    let cluster = Cluster::new();
    let packed = Packed::new(LARGE);
    let mut stale = cluster.begin(1, &packed);
    assert_eq!(stale.next().await.unwrap(), Some(0));
    stale.send(&packed.bytes.slice(..PIECE));
    sleep(Duration::from_millis(1)).await;

    let mut resumed = cluster.begin(1, &packed);
    assert_eq!(resumed.next().await.unwrap(), Some(PIECE));
    assert_eq!(stale.next().await.unwrap_err().code(), Code::Unavailable);
    resumed.send(&packed.bytes.slice(PIECE..3 * PIECE));
    sleep(Duration::from_millis(1)).await;
    drop(resumed);
    cluster.0.kill(1);

    assert_eq!(cluster.upload(2, &packed).await.unwrap(), Some(3 * PIECE));
    assert_eq!(cluster.holders(&packed), [2, 3]);
    assert!(cluster.read(2, packed.whole()).await.unwrap() == packed.bytes);
}

#[tokio::test(start_paused = true)]
async fn only_its_uploader_resumes_a_partial_upload() {
    let cluster = Cluster::new();
    let packed = Packed::new(LARGE);
    let mut interrupted = cluster.begin_as(1, 1, &packed);
    assert_eq!(interrupted.next().await.unwrap(), Some(0));
    interrupted.send(&packed.bytes.slice(..PIECE));
    sleep(Duration::from_millis(1)).await;
    drop(interrupted);

    // Node 2 has the second copy of the first piece.
    for node in [1, 2] {
        assert_eq!(cluster.begin_as(2, node, &packed).next().await.unwrap(), Some(0), "another user on node {node}");
    }

    assert_eq!(cluster.upload(2, &packed).await.unwrap(), Some(PIECE));
}

#[tokio::test(start_paused = true)]
async fn two_uploads_of_one_digest_both_end_even_if_the_partner_dies() {
    let cluster = Cluster::new();
    let packed = Packed::new(LARGE);
    let mut slow = cluster.begin(1, &packed);
    assert_eq!(slow.next().await.unwrap(), Some(0));
    let trickle = async {
        for (at, piece) in packed.bytes.chunks(PIECE / 4).enumerate() {
            slow.send(&packed.bytes.slice_ref(piece));
            sleep(Duration::from_millis(500)).await;
            if at == 1 {
                cluster.0.kill(2);
            }
        }
        slow.next().await
    };
    let (slow, fast) = tokio::join!(trickle, cluster.upload(1, &packed));
    assert_eq!((slow.unwrap(), fast.unwrap(), cluster.holders(&packed)), (None, Some(0), vec![1, 3]));
    assert!(cluster.read(3, packed.whole()).await.unwrap() == packed.bytes);
}

#[tokio::test(start_paused = true)]
async fn lost_and_damaged_copies_are_replaced() {
    let (cluster, [small, large]) = (Cluster::new(), [SMALL, LARGE].map(Packed::new));
    cluster.upload(1, &small).await.unwrap();
    cluster.upload(1, &large).await.unwrap();
    let mut bytes = fs::read(cluster.file(1, &large)).unwrap();
    bytes[LARGE - 1] ^= 1;
    fs::write(cluster.file(1, &large), bytes).unwrap();
    fs::remove_dir_all(cluster.file(1, &large).with_file_name("segments")).unwrap();
    assert!(cluster.read(1, large.whole()).await.unwrap() == large.bytes, "the other holder has it");

    cluster.repair(&[1]).await;
    assert_eq!([&small, &large].map(|packed| cluster.holders(packed)), [[2], [2]]);
    cluster.repair(&[2]).await;
    assert_eq!([&small, &large].map(|packed| cluster.holders(packed)), [[2, 3], [2, 3]]);
    cluster.remove(2);
    cluster.repair(&[3]).await;
    cluster.0.kill(3);
    for packed in [small, large] {
        assert_eq!(cluster.holders(&packed), [1, 3]);
        assert!(cluster.read(1, packed.whole()).await.unwrap() == packed.bytes);
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_copies_stay_and_give_their_intact_parts_while_there_are_no_better_ones() {
    let cluster = Cluster::new();
    let large = Packed::new(LARGE);
    cluster.upload(1, &large).await.unwrap();
    for (node, at) in [(1, 0), (2, LARGE - 1)] {
        let mut bytes = fs::read(cluster.file(node, &large)).unwrap();
        bytes[at] ^= 1;
        fs::write(cluster.file(node, &large), bytes).unwrap();
    }
    for node in [1, 2, 3] {
        assert!(cluster.read(node, large.whole()).await.unwrap() == large.bytes, "at node {node}");
        sleep(PIN_EXPIRY).await;
        for holder in [1, 2] {
            // A copy of a damaged file fails.
            let _ = cluster.node(holder).round().await;
        }
    }
    assert!(cluster.holders(&large).is_empty());
    cluster.upload(1, &large).await.unwrap();
    assert_eq!(cluster.holders(&large).len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_copy_goes_only_when_a_current_state_lacks_it_and_no_commit_can_come() {
    let cluster = Cluster::new();
    let all = [SMALL, LARGE, LARGE].map(Packed::new);
    let [small, large, kept] = &all;
    sleep(PIN_EXPIRY).await;
    cluster.upload(1, kept).await.unwrap();
    // Node 2 gets copies from a node that never commits them.
    let request = |packed: &Packed, data| UploadRequest {
        bundle: Some(hodei_api_types::convert::files::bundle(&packed.info)),
        data,
        ..UploadRequest::default()
    };
    let bundles = vec![request(small, small.bytes.clone())];
    cluster.node(2).store_small_copies(v1::CopySmallBundlesRequest { bundles }).await.unwrap();
    let requests = [request(large, Bytes::new()), request(large, large.bytes.clone())];
    let mut answers = cluster.node(2).store_copy(futures::stream::iter(requests.map(Ok)));
    while answers.recv().await.is_some() {}
    let present = async || {
        cluster.repair(&[2]).await;
        join_all(all.iter().map(|packed| cluster.has(2, packed))).await
    };
    assert_eq!(present().await, [true; 3], "the commit may still come");

    sleep(PIN_EXPIRY).await;
    cluster.0.replica.is_alone.store(true, Ordering::Relaxed);
    assert_eq!(present().await, [true; 3], "the state may be behind");
    cluster.0.replica.is_alone.store(false, Ordering::Relaxed);
    cluster.start(2);
    assert_eq!(present().await, [true; 3], "the earlier process may have confirmed them just now");

    sleep(PIN_EXPIRY).await;
    assert_eq!(present().await, [false, false, true]);
    assert_eq!(fs::read_dir(cluster.file(2, small).with_file_name("segments")).unwrap().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn an_idle_upload_ends_and_its_beginning_is_swept_later() {
    let cluster = Cluster::new();
    let packed = Packed::new(LARGE);
    let mut idle = cluster.begin(1, &packed);
    idle.next().await.unwrap();
    idle.send(&packed.bytes.slice(..PIECE));
    assert_eq!(idle.next().await.unwrap_err().code(), Code::Unavailable);
    for (wait, files) in [(1, 1), (900, 0)] {
        sleep(Duration::from_secs(wait)).await;
        cluster.repair(&[1, 2]).await;
        assert_eq!([1, 2].map(|node| fs::read_dir(cluster.node(node).scratch_dir()).unwrap().count()), [files; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_stays_whenever_its_row_comes_during_a_sweep() {
    let cluster = Cluster::new();
    for step in 1..=3 {
        let node = cluster.node(1);
        let packed = Packed::new(SMALL);
        let stored = node.store_small(packed.info, packed.bytes.clone()).await.unwrap();
        let command =
            Command::AddBundle { info: stored.info, holders: stored.holders, extensions: Extensions::default() };
        let mut sweep = pin!(node.remove_unused());
        let mut steps = 0;
        let interrupted = poll_fn(|context| {
            let swept = sweep.as_mut().poll(context);
            steps += 1;
            if steps == step {
                cluster.0.replica.done(Caller::Node(1), command.clone());
                node.unpin_recorded();
            }
            swept
        });
        interrupted.await.unwrap();
        assert!(cluster.has(1, &packed).await, "step {step}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_row_of_an_earlier_upload_does_not_end_the_grace_period_of_a_new_copy() {
    let cluster = Cluster::new();
    let packed = Packed::new(SMALL);
    // The first sweep after a start keeps every copy.
    cluster.repair(&[2]).await;
    cluster.upload(1, &packed).await.unwrap();
    cluster.node(1).store_small(packed.info, packed.bytes.clone()).await.unwrap();
    cluster.node(2).unpin_recorded();
    // The state now has no use for this copy, as after a removal.
    for (node, added, lost) in [(3, vec![packed.info.digest], Vec::new()), (2, Vec::new(), vec![packed.info.digest])] {
        cluster
            .0
            .replica
            .done(Caller::Node(node), Command::PlaceBundles { node, added, lost, extensions: Extensions::default() });
    }
    cluster.repair(&[2]).await;
    assert!(cluster.has(2, &packed).await);
    sleep(PIN_EXPIRY).await;
    cluster.repair(&[2]).await;
    assert!(!cluster.has(2, &packed).await);
}

#[tokio::test(start_paused = true)]
async fn an_upload_is_not_refused_for_the_space_that_it_has_reserved_itself() {
    let cluster = Cluster::new();
    cluster.limit(1, 1_000_000).await;
    cluster.upload(1, &Packed::new(LARGE)).await.unwrap();
    let mut reservation = cluster.node(1).reserve(400_000).await.unwrap();
    reservation.grow(400_000).await.unwrap();
    assert!(cluster.node(1).reserve(1).await.is_err());
}
