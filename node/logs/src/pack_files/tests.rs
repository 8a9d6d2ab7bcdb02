use hodei_state::ids::JobId;
use proptest::prelude::*;

use super::*;
use crate::frame::LogKey;

type PackFiles = super::PackFiles<LogKey>;

fn key(job: u8) -> LogKey {
    LogKey { job: JobId(job.into()), attempt: 1 }
}

fn open(dir: &Path) -> PackFiles {
    PackFiles::open(dir.to_owned()).unwrap()
}

fn put(segments: &PackFiles, job: u8, frames: &[u8]) {
    segments.write(|| vec![(key(job), frames.to_vec())]).unwrap();
}

fn get(segments: &PackFiles, job: u8) -> Option<Vec<u8>> {
    segments.reader().read(key(job)).unwrap()
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

#[derive(Clone, Debug)]
enum Step {
    /// Logs and their lengths. An empty one is discarded.
    Write(BTreeMap<u8, usize>),
    Restart,
    /// The process dies in a write, of which so many bytes reach the disk.
    TornWrite(u8, usize),
    /// Removes these jobs.
    Compact(Vec<u8>),
    /// The process dies in a compaction, before it has removed any old pack file.
    TornCompaction,
}

fn step() -> impl Strategy<Value = Step> {
    let job = 0..12_u8;
    let len = prop_oneof![1 => Just(0), 5 => 1..1_500_usize];
    prop_oneof![
        6 => prop::collection::btree_map(job.clone(), len, 1..5).prop_map(Step::Write),
        1 => Just(Step::Restart),
        1 => (job.clone(), 0..100_usize).prop_map(|(job, kept)| Step::TornWrite(job, kept)),
        2 => prop::collection::vec(job, 0..4).prop_map(Step::Compact),
        1 => Just(Step::TornCompaction),
    ]
}

proptest! {
    #[test]
    fn segments_are_a_durable_map_without_waste_after_a_compaction(steps in prop::collection::vec(step(), 1..40)) {
        let dir = hodei_damage::scratch();
        let (dir, mut model) = (dir.path(), BTreeMap::<u8, Vec<u8>>::new());
        let mut segments = open(dir);
        for (stamp, step) in (0_u8..).zip(steps) {
            match step {
                Step::Write(logs) => {
                    let logs: Vec<_> = logs.into_iter().map(|(job, len)| (job, vec![stamp; len])).collect();
                    segments.write(|| logs.iter().map(|(job, frames)| (key(*job), frames.clone())).collect()).unwrap();
                    model.extend(logs);
                }
                Step::Restart => segments = open(dir),
                Step::TornWrite(job, kept) => {
                    put(&segments, job, &[stamp; 100]);
                    let Extent { pack_file, offset, .. } = segments.extent(key(job)).unwrap();
                    let file = File::options().write(true).open(segments.path(pack_file)).unwrap();
                    file.set_len(u64::from(offset) + kept as u64).unwrap();
                    segments = open(dir);
                }
                Step::Compact(removed) => {
                    segments.compact(&removed.iter().copied().map(key).collect::<Vec<_>>()).unwrap();
                    model.retain(|job, _| !removed.contains(job));
                    let files = files(dir);
                    let name = |path: &Path| PackFileName::parse(path.file_name().unwrap().to_str().unwrap()).unwrap();
                    let records: usize = files.iter().map(|(path, bytes)| format::scan::<LogKey>(bytes, name(path)).count()).sum();
                    prop_assert_eq!(records, model.len());
                    prop_assert!(files.len() <= records);
                }
                Step::TornCompaction => {
                    let before = files(dir);
                    segments.compact(&[]).unwrap();
                    before.iter().for_each(|(path, bytes)| fs::write(path, bytes).unwrap());
                    fs::write(dir.join(format!(".{}.new", PackFileName::new(1))), "half").unwrap();
                    segments = open(dir);
                }
            }
            for job in 0..12 {
                prop_assert_eq!(get(&segments, job), model.get(&job).filter(|frames| !frames.is_empty()).cloned());
            }
            prop_assert!(!segments.find_losses());
        }
    }
}

#[test]
fn a_job_cannot_print_a_record_of_another_job() {
    let dir = tempfile::tempdir().unwrap();
    let segments = open(dir.path());
    put(&segments, 1, b"true");
    // It knows where its output will lie, but not the salt.
    let mut forged = Vec::new();
    let at = u32::try_from(2 * LogKey::RECORD_HEADER + 4).unwrap();
    format::write_record(&mut forged, PackFileName::new(1), at, key(1), b"false");
    put(&segments, 2, &[&forged[..], b"torn off"].concat());
    let (path, bytes) = files(dir.path()).pop_first().unwrap();
    fs::write(path, &bytes[..bytes.len() - 1]).unwrap();
    let segments = open(dir.path());
    assert_eq!([get(&segments, 1), get(&segments, 2)], [Some(b"true".to_vec()), None]);
}

#[test]
fn nothing_is_written_to_a_deleted_segment() {
    let dir = tempfile::tempdir().unwrap();
    let segments = open(&dir.path().join("segments"));
    put(&segments, 1, b"one");
    fs::remove_dir_all(dir.path().join("segments")).unwrap();
    put(&segments, 2, b"two");
    assert!(segments.find_losses() && !segments.contains(key(1)));
    assert_eq!(get(&open(&dir.path().join("segments")), 2).unwrap(), b"two");
}

#[test]
fn a_truncated_segment_is_noticed_without_a_reader_and_not_continued() {
    for is_written_first in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let segments = open(dir.path());
        (1..=2).for_each(|job| put(&segments, job, &[job; 10]));
        let (path, bytes) = files(dir.path()).pop_first().unwrap();
        fs::write(path, &bytes[..bytes.len() - 1]).unwrap();
        if is_written_first {
            put(&segments, 3, b"new");
        }
        assert!(segments.find_losses() && !segments.find_losses());
        assert_eq!([1, 2, 3].map(|job| segments.contains(key(job))), [true, false, is_written_first]);
    }
}

#[test]
fn a_compaction_keeps_the_neighbours_of_a_damaged_record_and_reports_its_loss() {
    let dir = tempfile::tempdir().unwrap();
    let segments = open(dir.path());
    (1..=4).for_each(|job| put(&segments, job, &[job; 10]));
    let (path, _) = files(dir.path()).pop_first().unwrap();
    let damaged = segments.extent(key(2)).unwrap().offset;
    File::options().write(true).open(path).unwrap().write_all_at(b"x", u64::from(damaged) + 9).unwrap();
    segments.compact(&[key(4)]).unwrap();
    assert!(segments.find_losses());
    assert_eq!([1, 2, 3, 4].map(|job| get(&segments, job)), [Some(vec![1; 10]), None, Some(vec![3; 10]), None]);
}

#[test]
fn readers_and_writers_lose_nothing_to_compactions() {
    let dir = hodei_damage::scratch();
    let segments = open(dir.path());
    put(&segments, 1, b"stays");
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 0..2_000_u32 {
                put(&segments, 2, &round.to_le_bytes());
                assert_eq!(get(&segments, 2).unwrap(), round.to_le_bytes());
                assert_eq!(get(&segments, 1).unwrap(), b"stays");
                if round % 7 == 0 {
                    put(&segments, 1, b"stays");
                }
            }
        });
        while !writer.is_finished() {
            segments.compact(&[]).unwrap();
        }
    });
    assert!(!segments.find_losses());
    assert_eq!(get(&open(dir.path()), 2).unwrap(), 1_999_u32.to_le_bytes());
}
