//! Reads and expires an archive in a directory.

use std::{
    fs::File,
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use futures::TryStreamExt as _;
use hodei_api_types::convert::files::hex;
use hodei_logs::{bundles::BundleArchive as _, filter::Filter, tally::Tally};
use hodei_object_store::{Store, StoreConfig};
use hodei_proto::v1::{self, SubscribeLogsRequest, log_event::Kind};
use hodei_state::{
    array::task_id,
    ids::{ClusterId, JobId, Millis},
};
use hodei_test_support::{batches::lines, fixture::Replica};
use tempfile::TempDir;

use super::{
    Archive, ArchivedJob, expiry,
    keys::MARKER_SUFFIX,
    pack::{self, Member, Task},
    record::{self, End, Header, Item},
};
use crate::config::archive::ArchiveConfig;

const DAY_MS: u64 = 86_400_000;

struct Fixture {
    dir: TempDir,
    archive: Archive,
}

fn id(number: u128) -> JobId {
    JobId(number << 80 | 7 << 76 | 2 << 62 | number)
}

fn bundle(content: &str) -> v1::Bundle {
    v1::Bundle {
        digest: hex(&hodei_common::sha256(content.as_bytes())),
        size: content.len() as u64,
        ..Default::default()
    }
}

fn header(id: JobId, attempts: usize) -> Header {
    Header { job: v1::Job { id: id.to_string(), attempt: attempts as u32, ..Default::default() }, ..Header::default() }
}

fn array(id: JobId, retry_of: Option<JobId>) -> Header {
    let mut header = header(id, 0);
    header.job.array = Some(v1::ArrayStatus { tasks: 3, ..Default::default() });
    header.job.retry_of = retry_of.map_or_default(|id| id.to_string());
    header
}

/// A record with a frame for each attempt.
fn encoded(header: &Header, attempts: &[&[&str]]) -> Bytes {
    let mut frames = record::encode(Some(header), &[]).unwrap().to_vec();
    for (texts, attempt) in attempts.iter().zip(1..) {
        let batch = lines(1, texts);
        let mut tally = Tally::default();
        tally.add(&batch);
        let items = [Item::Batch(attempt, batch), Item::End(attempt, End::of(&tally, true, Vec::new()))];
        frames.extend(record::encode(None, &items).unwrap());
    }
    frames.into()
}

async fn printed(job: ArchivedJob, request: SubscribeLogsRequest, grep: &str) -> Result<String, tonic::Status> {
    let events: Vec<_> = job.events(&request, Filter::new(grep, 0).await.unwrap()).try_collect().await?;
    let shown = events.into_iter().map(|event| match event.kind.unwrap() {
        Kind::Batch(batch) => String::from_utf8(batch.data.to_vec()).unwrap(),
        Kind::AttemptEnd(_) => "|".to_owned(),
        _ => ".".to_owned(),
    });
    Ok(shown.collect())
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let place = StoreConfig { to: format!("file://{}", dir.path().display()), ..StoreConfig::default() };
        let config = ArchiveConfig { place, keep: None };
        assert!(Archive::new(ClusterId::of_copy(1), Some(&config), Store::open).is_none());
        Self { dir, archive: Archive::new(ClusterId(1), Some(&config), Store::open).unwrap() }
    }

    /// Writes an object as on a day. Returns its key.
    fn put(&self, key: String, content: &[u8], day: u64) -> String {
        let path = self.dir.path().join(&key);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, content).unwrap();
        File::open(path).unwrap().set_modified(UNIX_EPOCH + Duration::from_millis(day * DAY_MS)).unwrap();
        key
    }

    fn put_job(&self, header: &Header, day: u64) -> String {
        self.put(self.archive.keys().job(header.job.id.parse().unwrap()), &encoded(header, &[]), day)
    }

    /// Each task prints its text and has it as its outputs. It has failed if that is `bad`, and lacks something if that
    /// is `cut`.
    fn put_pack(&self, array: JobId, tasks: &[(u32, &str)], day: u64) -> String {
        let members = tasks.iter().map(|&(number, text)| {
            let outputs = Some(bundle(text));
            let task =
                Task { number, has_succeeded: text != "bad", is_complete: text != "cut", outputs, ..Task::default() };
            let record = encoded(&header(task_id(array, number), 1), &[&[text]]);
            Member { task, record, outputs: Some(Bytes::copy_from_slice(text.as_bytes())) }
        });
        let (name, content) = pack::encode(array, members.collect());
        self.put(self.archive.keys().pack(&name), &content, day)
    }

    async fn job(&self, id: JobId) -> ArchivedJob {
        self.archive.job(id).await.unwrap().unwrap()
    }
}

#[tokio::test]
async fn an_archived_log_answers_requests_as_a_kept_one_and_damage_is_an_error() {
    let fixture = Fixture::new();
    let record = encoded(&header(id(1), 2), &[&["a\n", "b\n"], &["c\n", "d\n", "e\n"]]);
    fixture.put(fixture.archive.keys().job(id(1)), &record, 0);
    let all = SubscribeLogsRequest::default;
    for (request, grep, expected) in [
        (all(), "", "c\nd\ne\n|."),
        (SubscribeLogsRequest { attempt: 1, ..all() }, "", "a\nb\n|."),
        (SubscribeLogsRequest { follow: true, from_sequence: 2, ..all() }, "", "b\n|c\nd\ne\n|."),
        (SubscribeLogsRequest { follow: true, attempt: 3, ..all() }, "", "."),
        (SubscribeLogsRequest { tail: 1, ..all() }, "[cd]", "d\n|."),
        (SubscribeLogsRequest { since_ms: 1_011, ..all() }, "", "e\n|."),
    ] {
        assert_eq!(printed(fixture.job(id(1)).await, request, grep).await.unwrap(), expected);
    }
    assert!(fixture.archive.job(id(2)).await.unwrap().is_none());
    for cut in [record.slice(..record.len() - 1), encoded(&header(id(1), 2), &[&["a\n"]])] {
        fixture.put(fixture.archive.keys().job(id(1)), &cut, 0);
        assert!(printed(fixture.job(id(1)).await, all(), "").await.unwrap_err().message().contains("damaged"));
    }
}

#[tokio::test]
async fn a_retried_array_has_each_task_once_and_a_task_is_found_by_its_id() {
    let fixture = Fixture::new();
    let first = id(1);
    let retry = id(2);
    fixture.put_job(&array(first, None), 0);
    fixture.put_job(&array(retry, Some(first)), 0);
    let key = fixture.put_pack(first, &[(700, "late"), (1, "cut"), (3, "bad")], 0);
    fixture.put_pack(first, &[(1, "one"), (2, "bad")], 0);
    fixture.put_pack(retry, &[(2, "two")], 0);
    let content = zstd::decode_all(File::open(fixture.dir.path().join(key)).unwrap()).unwrap();
    assert_eq!(serde_json::Deserializer::from_slice(&content).into_iter::<serde_json::Value>().flatten().count(), 9);

    let archive = &fixture.archive;
    let digest = hodei_common::sha256(b"late");
    assert_eq!(archive.read(first, digest, 1..9).await.unwrap().unwrap(), "ate");
    assert_eq!(archive.size(first, [0; 32]).await.unwrap(), None);
    let placed = archive.bundles_of(&fixture.job(retry).await, false, |_| true).await.unwrap();
    let placed: Vec<_> = placed.into_iter().map(|it| (it.folder, it.job_id, it.bundle.unwrap())).collect();
    let expected = [("1", first, "one"), ("2", retry, "two"), ("700", first, "late")];
    assert_eq!(placed, expected.map(|(folder, owner, text)| (folder.to_owned(), owner.to_string(), bundle(text))));
    let by_number = archive.task(retry, Some(first), 1).await.unwrap().unwrap();
    for (task, expected) in [(by_number, "one|."), (fixture.job(task_id(first, 700)).await, "late|.")] {
        assert_eq!(printed(task, SubscribeLogsRequest::default(), "").await.unwrap(), expected);
    }
    assert!(archive.job(task_id(first, 4)).await.unwrap().is_none());
}

#[tokio::test]
async fn expiry_spares_what_a_job_that_stays_refers_to() {
    let fixture = Fixture::new();
    let keys = fixture.archive.keys();
    let put_bundle = |text: &str| fixture.put(keys.bundle(&bundle(text).digest), text.as_bytes(), 1);
    let with_outputs = |id, text| Header { outputs: Some(bundle(text)), ..header(id, 0) };
    let expired = [
        fixture.put_job(&with_outputs(id(1), "old"), 1),
        put_bundle("old"),
        fixture.put_job(&array(id(2), None), 1),
        fixture.put_pack(id(2), &[(1, "one")], 1),
        fixture.put(keys.job(id(2)) + MARKER_SUFFIX, b"", 2),
    ];
    let kept = [
        fixture.put_job(&with_outputs(id(3), "input"), 1),
        fixture.put(keys.job(id(3)) + MARKER_SUFFIX, b"", 9),
        put_bundle("input"),
        put_bundle("upload"),
        fixture.put(keys.bundle(&bundle("upload").digest) + MARKER_SUFFIX, b"", 20),
        fixture.put_job(&array(id(4), None), 1),
        fixture.put_pack(id(4), &[(1, "one")], 1),
        fixture.put_job(&array(id(5), Some(id(4))), 1),
        fixture.put(keys.job(id(5)) + MARKER_SUFFIX, b"", 20),
        fixture.put_job(&header(id(6), 0), 10),
        fixture.put(super::Keys(ClusterId(2)).job(id(1)), b"another cluster's", 1),
    ];
    let state = Replica::new().state();
    expiry::sweep(&fixture.archive, &|| state.clone(), 10 * DAY_MS).await.unwrap();
    for (keys, exists) in [(&expired[..], false), (&kept[..], true)] {
        keys.iter().for_each(|key| assert_eq!(fixture.dir.path().join(key).exists(), exists, "{key}"));
    }
}

#[test]
fn the_clock_of_expiry_follows_no_jump() {
    let now = 20_000 * DAY_MS;
    assert_eq!(expiry::advance(0, now), now);
    assert_eq!([now + 5, 2 * now, 1].map(|clock| expiry::advance(now, clock) - now), [5, 1_200_000, 0]);
}

#[tokio::test]
async fn a_store_that_has_lost_its_ledger_is_not_written_to() {
    let fixture = Fixture::new();
    let refused = fixture.archive.update_ledger(true, |_| ()).await.unwrap_err();
    assert!(refused.message().contains("mounted") && fixture.dir.path().read_dir().unwrap().next().is_none());
    fixture.archive.update_ledger(false, |ledger| ledger.incomplete += 2).await.unwrap();
    assert_eq!(fixture.archive.ledger(true).await.unwrap().unwrap().incomplete, 2);
}

#[tokio::test]
async fn an_old_id_is_taken_if_the_archive_has_another_users_job_or_task_under_it() {
    let fixture = Fixture::new();
    let of = |user: &str, mut header: Header| {
        header.job.submitted_by = Some(v1::Identity { id: user.to_owned(), ..Default::default() });
        header
    };
    fixture.put_job(&of("ana", array(id(1), None)), 0);
    fixture.put_pack(id(1), &[(1, "private")], 0);
    let [first, second] = [1, 2].map(|number| task_id(id(1), number));
    for (user, ids, belongs_to_other_user) in [
        ("bob", [id(1), id(1)], true),
        ("bob", [first, first], true),
        ("bob", [second, id(1)], true),
        ("bob", [id(2), id(2)], false),
        ("ana", [id(1), id(1)], false),
    ] {
        let job = of(user, header(ids[0], 1)).job;
        assert_eq!(
            fixture.archive.belongs_to_other_user(&job, ids, Millis(DAY_MS)).await.unwrap(),
            belongs_to_other_user,
            "{user}: {ids:?}"
        );
    }

    fixture.put_job(&of("bob", array(id(3), Some(id(1)))), 0);
    let retry = fixture.job(id(3)).await;
    for may_use in [true, false] {
        assert_eq!(fixture.archive.bundles_of(&retry, false, |_| may_use).await.unwrap().len(), usize::from(may_use));
    }
}
