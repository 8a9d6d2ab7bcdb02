use std::io::IoSliceMut;

use hodei_state::ids::JobId;
use hodei_test_support::batches::lines;
use proptest::prelude::*;
use rustix::io::{ReadWriteFlags, preadv2};

use super::{
    super::{frame::FILE_HEADER, index},
    *,
};

const KEY: LogKey = LogKey { job: JobId(7), attempt: 1 };

fn open(path: &Path) -> LogFile {
    LogFile::open(path, KEY, LogFileKind::Copy).unwrap()
}

fn append(file: &LogFile, batch: LogBatch) -> bool {
    file.append(batch, 0, &mut Vec::new())
}

fn all(file: &LogFile) -> Vec<LogBatch> {
    let mut offset = 0;
    let mut batches = Vec::new();
    while offset < file.progress().len {
        let (more, next) = file.read(offset, 64).unwrap();
        batches.extend(more);
        offset = next;
    }
    batches
}

#[test]
fn what_is_written_is_read_and_survives() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("job/1.1.log");
    let batches = vec![lines(1, &["a\n", "b\n"]), lines(3, &["c\n"]), log_entries::gap(4, 9, 5), lines(9, &["d\n"])];
    let file = open(&path);
    for batch in &batches {
        assert!(append(&file, batch.clone()));
    }
    assert_eq!(file.progress().durable, 0);
    file.sync(&mut HashSet::new());
    assert_eq!(file.progress().durable, 9);
    assert_eq!(all(&file), batches);
    let before = file.progress();
    drop(file);
    let file = open(&path);
    assert_eq!(file.progress(), before);
    assert_eq!(all(&file), batches);
}

#[test]
fn the_end_is_read_at_once_only_if_it_is_short_and_whole() {
    // A file system in memory may refuse reads that must not wait.
    let dir = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
    let path = dir.path().join("log");
    let file = open(&path);
    let batches = vec![lines(1, &["a\n", "b\n"]), lines(3, &["c\n"])];
    batches.iter().for_each(|batch| assert!(append(&file, batch.clone())));
    let end = file.progress().len;
    let probe = preadv2(file.file.get().unwrap(), &mut [IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT);
    assert_eq!(file.read_cached(0, 1_000), probe.is_ok().then_some((batches, end)));
    assert_eq!(file.read_cached(0, 50), None);
    file.file.get().unwrap().write_all_at(b"x", end - 1).unwrap();
    assert_eq!(file.read_cached(0, 1_000), None, "damaged");
    assert!(file.read(0, 1_000).is_err() && file.is_truncated());
}

#[test]
fn what_could_not_be_synced_is_not_there_any_more() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let file = open(&path);
    append(&file, lines(1, &["a\n"]));
    file.sync(&mut HashSet::new());
    append(&file, lines(2, &["b\n"]));
    file.truncate_unsynced();
    assert!(file.progress().failed && !append(&file, lines(3, &["c\n"])), "nothing more comes to it");
    file.sync(&mut HashSet::new());
    assert_eq!(file.progress().durable, 1, "what was cut off is not promised by a later sync");
    assert_eq!(all(&open(&path)), [lines(1, &["a\n"])]);

    let empty = dir.path().join("empty");
    let file = open(&empty);
    append(&file, lines(1, &["a\n"]));
    file.truncate_unsynced();
    assert_eq!(all(&open(&empty)), []);
}

#[test]
fn a_sequence_is_found_without_reading_what_is_before() {
    let dir = tempfile::tempdir().unwrap();
    let file = open(&dir.path().join("log"));
    for at in 0..10 {
        append(&file, lines(at * 2 + 1, &["x\n", "y\n"]));
    }
    for sequence in 1..=20 {
        let (batches, _) = file.read(file.seek(sequence).unwrap(), 1).unwrap();
        let first = &batches[0];
        assert!(first.first_sequence <= sequence && sequence <= log_entries::last_sequence(first), "{sequence}");
    }
    assert_eq!(file.seek(21).unwrap(), file.progress().len);
}

#[test]
fn duplicates_and_holes_write_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let file = open(&dir.path().join("log"));
    assert!(append(&file, lines(1, &["a\n", "b\n"])));
    assert!(!append(&file, lines(1, &["a\n", "b\n"])));
    assert!(!append(&file, lines(4, &["d\n"])));
    assert!(append(&file, lines(2, &["b\n", "c\n"])));
    assert_eq!(file.progress().tally.lines, 3);
}

#[test]
fn another_log_is_not_taken_over() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    drop(open(&path));
    assert!(LogFile::open(&path, LogKey { attempt: 2, ..KEY }, LogFileKind::Copy).is_err());
}

#[test]
fn a_cache_file_goes_with_its_last_reader() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    drop(LogFile::open(&path, KEY, LogFileKind::Cache).unwrap());
    assert!(!path.exists());
}

/// A frame larger than what is read at once is read all the same, by readers and by recovery.
#[test]
fn large_frames_are_read() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let file = open(&path);
    let long = "z".repeat(900_000);
    let batches: Vec<_> = (1..=5).map(|sequence| lines(sequence, &[&long])).collect();
    for batch in &batches {
        append(&file, batch.clone());
    }
    assert_eq!(all(&file), batches);
    let before = file.progress();
    drop(file);
    assert_eq!(open(&path).progress().tally, before.tally);
}

/// A log of several checkpoints, synced and closed, and its batches.
fn long(path: &Path) -> Vec<LogBatch> {
    let batches: Vec<_> = (0..60).map(|at| lines(at * 2 + 1, &["one line of some length\n", "another"])).collect();
    let file = open(path);
    for batch in &batches {
        append(&file, batch.clone());
    }
    file.sync(&mut HashSet::new());
    assert!(
        file.index.before(u64::MAX).is_some_and(|last| last.offset > 3 * index::CHECKPOINT_INTERVAL_BYTES),
        "it has checkpoints"
    );
    batches
}

/// What readers get who open a file again after it has failed.
fn read_again(path: &Path) -> (LogFile, Vec<LogBatch>) {
    for _ in 0..2 {
        let file = open(path);
        let mut offset = 0;
        let mut batches = Vec::new();
        while offset < file.progress().len {
            let Ok((more, next)) = file.read(offset, 64) else { break };
            batches.extend(more);
            offset = next;
        }
        if !file.progress().failed {
            return (file, batches);
        }
    }
    panic!("a file that was read whole is damaged again");
}

#[test]
fn only_the_end_of_a_long_log_is_read_to_open_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("1.1.log");
    let index = dir.path().join("1.1.index");
    let batches = long(&path);
    let file = open(&path);
    let whole = file.progress();
    let unread = file.unverified_len();
    assert!(whole.len - unread < 2 * index::CHECKPOINT_INTERVAL_BYTES, "{unread} of {}", whole.len);
    for sequence in 1..=120 {
        let (read, _) = file.read(file.seek(sequence).unwrap(), 1).unwrap();
        assert!((read[0].first_sequence..=log_entries::last_sequence(&read[0])).contains(&sequence), "{sequence}");
    }
    // Logs of released versions have no index. They get one.
    std::fs::remove_file(&index).unwrap();
    let file = open(&path);
    assert_eq!((file.progress(), file.unverified_len()), (whole, 0));
    assert_eq!((open(&path).progress(), open(&path).unverified_len()), (whole, unread));
    assert_eq!(all(&file), batches);
}

#[test]
fn a_short_log_has_no_second_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("1.1.log");
    let file = open(&path);
    append(&file, lines(1, &["a\n"]));
    file.sync(&mut HashSet::new());
    drop(file);
    assert_eq!(open(&path).progress().durable, 1);
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn an_index_says_nothing_of_what_is_not_synced() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("1.1.log");
    let file = open(&path);
    for at in 1..=100 {
        append(&file, lines(at, &["a line of some length\n"]));
    }
    assert!(!dir.path().join("1.1.index").exists());
    file.sync(&mut HashSet::new());
    assert!(dir.path().join("1.1.index").exists());
}

proptest! {
    /// Wherever a long log or its index is damaged, readers get a prefix of what was written, and it goes on from
    /// there.
    #[test]
    fn damage_to_a_long_log_or_its_index_is_found(at in any::<prop::sample::Index>(), how in 0..3, of_index in any::<bool>()) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("1.1.log");
        let batches = long(&path);
        let harmed = if of_index { dir.path().join("1.1.index") } else { path.clone() };
        let mut bytes = std::fs::read(&harmed).unwrap();
        let header = if of_index { 0 } else { FILE_HEADER as usize };
        let at = header + at.index(bytes.len() - header);
        match how {
            0 => bytes[at] ^= 0x40,
            1 => bytes.truncate(at),
            _ => bytes[at..].fill(0),
        }
        std::fs::write(&harmed, &bytes).unwrap();

        let (file, kept) = read_again(&path);
        prop_assert_eq!(&kept[..], &batches[..kept.len()]);
        prop_assert_eq!(kept.len() == batches.len(), of_index, "{} of {}", kept.len(), batches.len());
        for batch in &batches {
            append(&file, batch.clone());
        }
        file.sync(&mut HashSet::new());
        let whole = file.progress();
        drop(file);
        let (file, found) = read_again(&path);
        prop_assert_eq!(found, batches);
        prop_assert_eq!(file.progress(), whole);
    }

    /// Cut or damaged anywhere, a file keeps a prefix of what was written, and goes on from there.
    #[test]
    fn a_torn_or_damaged_tail_is_cut(at in 0usize..400, flip in any::<bool>()) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let batches: Vec<_> = (0..8).map(|at| lines(at * 2 + 1, &["one\n", "another\n"])).collect();
        let file = open(&path);
        for batch in &batches {
            append(&file, batch.clone());
        }
        drop(file);
        let mut bytes = std::fs::read(&path).unwrap();
        let at = FILE_HEADER as usize + at % (bytes.len() - FILE_HEADER as usize);
        if flip {
            bytes[at] ^= 0x40;
        } else {
            bytes.truncate(at);
        }
        std::fs::write(&path, &bytes).unwrap();

        let file = open(&path);
        let kept = all(&file);
        prop_assert!(kept.len() < batches.len());
        prop_assert_eq!(&kept[..], &batches[..kept.len()]);
        for batch in &batches {
            append(&file, batch.clone());
        }
        prop_assert_eq!(all(&file), batches);
    }
}
