//! Bundles in parts, and the number of copies in larger clusters.

use std::collections::BTreeSet;

use hodei_bundle::parts::{PartCache, Stage, bundle_digest};
use hodei_state::{files::Digest, ids::UserId, parts::PARTS_LEVEL};
use hodei_test_support::fixture::enrolment;

use hodei_proto::v1::PartUpload;

use super::*;
use crate::bundles::{Joined, PartSender, Uploader};

const ANA: UserId = UserId(1);
const BOB: UserId = UserId(2);

impl Cluster {
    fn with_parts(nodes: u8) -> Self {
        let mut cluster = Self(Nodes::new());
        cluster.0.replica = Replica::at_level(PARTS_LEVEL);
        for envelope in (4..=nodes).flat_map(|n| enrolment(n + 10, hodei_state::ids::Role::Node, PARTS_LEVEL)) {
            cluster.0.replica.done(envelope.caller, envelope.command);
        }
        for node in 1..=nodes {
            cluster.start(node.into());
        }
        cluster
    }

    /// Returns whether the node has asked for bytes.
    async fn send(&self, node: NodeId, part: Option<PartSender>, packed: &Packed) -> Result<bool, Status> {
        let (requests, body) = mpsc::channel(64);
        let uploader = Uploader { part, ..Uploader::default() };
        let answers = self.node(node).upload(packed.info, uploader, Bytes::new(), ReceiverStream::new(body).map(Ok));
        let mut upload = Upload { requests, answers };

        let Some(offset) = upload.next().await? else { return Ok(false) };
        upload.send(&packed.bytes.slice(offset..));
        upload.next().await.map(|_| true)
    }

    /// Uploads and joins the parts, and returns their bundle.
    async fn send_all(&self, node: NodeId, parts: &[Packed]) -> Packed {
        for part in parts {
            self.send(node, sender(ANA), part).await.unwrap();
        }
        let Joined::Bundle(info) = self.node(node).join(digests(parts), ANA, Some(ANA)).await.unwrap() else {
            panic!("parts are missing");
        };
        Packed { info, bytes: parts.iter().map(|part| &part.bytes[..]).collect::<Vec<_>>().concat().into() }
    }
}

fn sender(owner: UserId) -> Option<PartSender> {
    Some(PartSender { owner, attempt: None, upload: PartUpload::default() })
}

fn digests(parts: &[Packed]) -> Vec<Digest> {
    parts.iter().map(|part| part.info.digest).collect()
}

/// The parts of a file that has [`LARGE`] random bytes, and then zeros. Part 1 is large, and the others are small.
fn parts_of(owner: UserId) -> Vec<Packed> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    fs::write(&path, Packed::new(LARGE).bytes).unwrap();
    fs::File::options().write(true).open(&path).unwrap().set_len(9 << 20).unwrap();
    let mut selection = Selection::default();
    selection.add_path(&path).unwrap();

    let file = tempfile::NamedTempFile::new().unwrap();
    let mut stage = Stage::new(file.as_file(), BTreeSet::new(), &|_| Ok(()));
    let mut cache = PartCache::new(PartSender::owner_id(owner));
    hodei_bundle::pack_parts(&selection, &mut cache, &mut stage, &mut |_| {}).unwrap();

    let staged = stage.finish().unwrap();
    let bytes = Bytes::from(fs::read(&file).unwrap());
    let parts = staged.into_iter().map(|staged| Packed {
        info: BundleInfo { digest: staged.part.digest.0, size: staged.part.size, ..BundleInfo::default() },
        bytes: bytes.slice(staged.start as usize..(staged.start + staged.part.size) as usize),
    });
    parts.collect()
}

#[tokio::test(start_paused = true)]
async fn a_bundle_is_read_from_its_parts_wherever_they_are() {
    let cluster = Cluster::with_parts(3);
    let parts = parts_of(ANA);
    cluster.send(2, sender(ANA), &parts[1]).await.unwrap();
    let missing = cluster.node(1).missing_parts(&cluster.0.replica.state(), ANA, &digests(&parts));
    assert_eq!(missing.len(), parts.len() - 1);
    let Joined::Missing(refused) = cluster.node(1).join(digests(&parts), ANA, None).await.unwrap() else {
        panic!("it was joined");
    };
    assert_eq!(BTreeSet::from_iter(refused), BTreeSet::from_iter(missing));

    let bundle = cluster.send_all(1, &parts).await;
    let names: Vec<_> = digests(&parts).into_iter().map(hodei_bundle::Digest).collect();
    assert_eq!((bundle.info.digest, bundle.info.unpacked), (bundle_digest(&names).0, 9 << 20));
    assert_eq!([&parts[0], &parts[1]].map(|part| cluster.holders(part)), [[1, 2], [2, 3]]);

    cluster.remove(2);
    for node in [1, 3] {
        assert!(cluster.read(node, bundle.whole()).await.unwrap() == bundle.bytes);
        let across = vec![Span { job: None, digest: bundle.info.digest, range: 7..600 }];
        assert!(cluster.read(node, across).await.unwrap() == bundle.bytes[7..600]);
    }

    cluster.remove(3);
    assert_eq!(code(cluster.read(1, bundle.whole()).await), error::code::UNKNOWN_BUNDLE);
}

#[tokio::test(start_paused = true)]
async fn another_users_part_is_like_an_unknown_one() {
    let cluster = Cluster::with_parts(3);
    let parts = parts_of(ANA);
    let answers_to_bob = async || {
        let mut answers = Vec::new();
        for (part, role) in [(0, sender(BOB)), (1, sender(BOB)), (0, None), (1, None)] {
            answers.push(cluster.send(1, role, &parts[part]).await.unwrap_err().message().to_owned());
        }
        answers.push(format!("{:?}", cluster.node(1).missing_parts(&cluster.0.replica.state(), BOB, &digests(&parts))));
        answers.push(format!("{:?}", cluster.node(1).join(digests(&parts), BOB, None).await.unwrap()));
        answers
    };

    let unknown = answers_to_bob().await;
    assert!(unknown[..2].iter().all(|answer| answer.contains("begins with the `owner`")), "{unknown:?}");
    assert_eq!(cluster.0.replica.state().bundles().count(), 0);

    cluster.send_all(1, &parts).await;
    assert_eq!(answers_to_bob().await, unknown);
}

#[tokio::test(start_paused = true)]
async fn parts_that_are_no_bundle_are_refused() {
    let cluster = Cluster::with_parts(3);
    let parts = parts_of(ANA);
    let bundle = cluster.send_all(1, &parts).await;

    let all = digests(&parts);
    for wrong in [&all[1..], &all[..all.len() - 1], &[]] {
        assert_eq!(cluster.node(1).join(wrong.to_vec(), ANA, None).await.unwrap_err().code(), Code::InvalidArgument);
    }

    let digest = hodei_bundle::parts::Verifier::digest_of(&bundle.bytes).0;
    let whole = Packed { info: BundleInfo { digest, ..bundle.info }, ..bundle };
    assert!(cluster.send(1, None, &whole).await.unwrap_err().message().contains("uploaded in parts"));
}

#[tokio::test(start_paused = true)]
async fn files_survive_as_many_failures_as_the_cluster() {
    for (nodes, copies) in [(4, 2), (5, 3), (7, 4)] {
        let cluster = Cluster::with_parts(nodes);
        let [small, large] = [SMALL, LARGE].map(Packed::new);
        cluster.upload(1, &small).await.unwrap();
        cluster.upload(1, &large).await.unwrap();
        assert_eq!([&small, &large].map(|packed| cluster.holders(packed).len()), [copies; 2]);
    }

    let parts = parts_of(ANA);
    for (first, second) in (1..=5).flat_map(|first| (first + 1..=5).map(move |second| (first, second))) {
        let cluster = Cluster::with_parts(5);
        let bundle = cluster.send_all(1, &parts).await;
        cluster.0.kill(first);
        cluster.0.kill(second);

        let reader = (1..=5).rev().find(|node| ![first, second].contains(node)).unwrap();
        assert!(cluster.read(reader, bundle.whole()).await.unwrap() == bundle.bytes, "without {first} and {second}");
    }
}

#[tokio::test(start_paused = true)]
async fn two_copies_suffice_until_repair_has_caught_up() {
    let cluster = Cluster::with_parts(5);
    for node in [2, 3, 5] {
        cluster.0.kill(node);
    }
    let [small, large] = [SMALL, LARGE].map(Packed::new);
    cluster.upload(1, &small).await.unwrap();
    cluster.upload(1, &large).await.unwrap();
    assert_eq!([&small, &large].map(|packed| cluster.holders(packed)), [[1, 4]; 2]);

    // Only the first holder repairs, and it skips the other holder.
    cluster.start(5);
    sleep(PIN_EXPIRY).await;
    cluster.repair(&[4, 1, 4, 1]).await;
    assert_eq!([&small, &large].map(|packed| cluster.holders(packed)), [[1, 4, 5]; 2]);
}

#[tokio::test(start_paused = true)]
async fn a_begun_upload_is_finished_and_an_abandoned_one_frees_a_full_node() {
    let cluster = Cluster::with_parts(3);
    let parts = parts_of(ANA);
    cluster.limit(1, LARGE as u64 + 50_000).await;
    let too_large = sender(ANA)
        .map(|sender| PartSender { upload: PartUpload { bundle_bytes: 2 * LARGE as u64, ..sender.upload }, ..sender });
    let refusal = cluster.send(1, too_large, &parts[0]).await.unwrap_err();
    assert_eq!(error::detail(&refusal).unwrap().field, "bundle.size");

    // The upload fills the node. Its own next part still fits, unlike another upload.
    let other = Packed::new(100_000);
    cluster.upload(1, &other).await.unwrap();
    cluster.send(1, sender(ANA), &parts[1]).await.unwrap();
    let next = sender(ANA).map(|sender| PartSender {
        upload: PartUpload { earlier_bytes: parts[1].info.size, ..sender.upload },
        ..sender
    });
    cluster.send(1, next, &parts[2]).await.unwrap();
    assert_eq!(code(cluster.upload(1, &Packed::new(100_000)).await), error::code::NO_SPACE);

    for _ in 0..2 {
        sleep(PIN_EXPIRY).await;
        cluster.repair(&[1]).await;
    }
    cluster.0.replica.done(Caller::Node(1), Command::RemoveFiles { extensions: Extensions::default() });
    assert!(cluster.0.replica.state().bundles().map(|row| row.info).eq([other.info]));
}

#[tokio::test(start_paused = true)]
async fn stray_parts_displace_finished_jobs_only_while_an_upload_is_held_up() {
    let cluster = Cluster::with_parts(3);
    let parts = parts_of(ANA);
    cluster.send(1, sender(ANA), &parts[1]).await.unwrap();
    fs::write(cluster.0.dir.path().join("1/finished-logs"), vec![7; 2 * LARGE]).unwrap();

    let excess = async || {
        let pressure = Arc::default();
        let limit = 2 * LARGE as u64 + parts[1].info.size / 2;
        let measuring = tokio::spawn(measure::run(cluster.node(1), Some(limit), Arc::clone(&pressure)));
        sleep(Duration::from_millis(1)).await;
        measuring.abort();
        pressure.lock().excess
    };
    assert_eq!(excess().await, 0);

    assert_eq!(code(cluster.upload(1, &Packed::new(100_000)).await), error::code::NO_SPACE);
    assert_eq!(excess().await, 0, "a new upload waits until the stray parts are released");

    let begun =
        sender(BOB).map(|sender| PartSender { upload: PartUpload { earlier_bytes: 1, ..sender.upload }, ..sender });
    assert_eq!(code(cluster.send(1, begun, &parts_of(BOB)[1]).await), error::code::NO_SPACE);
    assert!(excess().await > 0);
}
