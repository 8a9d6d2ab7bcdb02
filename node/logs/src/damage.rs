//! Damage to a stopped node's copy of a log, to its index, and to pack files of small logs. What is read afterwards is
//! whole, or a prefix whose totals say so.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use hodei_api_types::log_entries;
use hodei_damage::{
    Case, FOREIGN, Matrix, Of, Verdict, WHOLE, cases, copy_dir, directory, harm_dir, row, scratch, whole,
};
use hodei_proto::v1::LogEnd;
use hodei_state::ids::JobId;
use hodei_test_support::batches::lines;

use crate::{
    file::{LogFile, LogFileKind},
    frame::{self, LogKey},
    store::Store,
    tally::Tally,
};

const LOG: LogKey = LogKey { job: JobId(7), attempt: 1 };
const LOG_FILE: &str = "logs/00000000-0000-0000-0000-000000000007/1.1.log";
const LOG_INDEX: &str = "logs/00000000-0000-0000-0000-000000000007/1.1.index";

/// Entries with their sequences, and what they add up to.
type Output = (Vec<(u64, Vec<u8>)>, Tally);

/// The content of a log's file, and where its second half begins.
fn output() -> (Vec<u8>, usize) {
    let mut bytes = frame::file_header(LOG);
    let mut half = 0;
    for batch in 0..40_u64 {
        let text: Vec<String> =
            (0..5).map(|line| format!("line {line} of batch {batch} {}\n", "x".repeat(40))).collect();
        let text: Vec<&str> = text.iter().map(String::as_str).collect();
        frame::write(&lines(1 + batch * 5, &text), 0, &mut bytes);
        if batch == 20 {
            half = bytes.len();
        }
    }
    (bytes, half)
}

fn read_log(path: &Path) -> std::io::Result<Output> {
    if !path.exists() {
        // Then this node holds nothing of it: `Hub::open_copy`.
        return Ok((Vec::new(), Tally::default()));
    }
    entries(&LogFile::open(path, LOG, LogFileKind::Copy)?)
}

fn entries(file: &LogFile) -> std::io::Result<Output> {
    let mut offset = 0;
    let mut read = Vec::new();
    while offset < file.progress().len {
        let (batches, next) = file.read(offset, 4096)?;
        let entries = batches.iter().flat_map(log_entries::entries);
        read.extend(entries.map(|entry| (entry.sequence, entry.data.to_vec())));
        if next == offset {
            break;
        }
        offset = next;
    }
    Ok((read, file.progress().tally))
}

fn judge(root: &Path, found: std::io::Result<Output>, intact: &Output) -> Verdict {
    // The replicated state has these totals, so a reader of a shorter log is told that it is incomplete.
    let Tally { last_sequence, lines, dropped, bytes, checksum, .. } = intact.1;
    let end = LogEnd { last_sequence, lines, dropped, bytes, checksum };
    match found {
        Ok(found) if found == *intact => Verdict::Harmless,
        Ok((entries, tally))
            if intact.0.starts_with(&entries) && tally.last_sequence < last_sequence && !tally.matches(&end) =>
        {
            Verdict::Refused
        }
        Ok(_) => Verdict::Silent("something else was read".to_owned()),
        Err(error) if error.to_string().contains(root.to_str().unwrap()) => Verdict::Refused,
        Err(error) => Verdict::Silent(format!("no file is named: {error}")),
    }
}

const SMALL_LOGS: u128 = 30;

/// Writes small logs in two steps each. Returns the pack files, and what they held after each write.
fn write_segments(logs: &Path, word: &str) -> BTreeMap<PathBuf, Vec<Vec<u8>>> {
    let (store, mut versions) = (Store::open(logs).unwrap(), BTreeMap::<_, Vec<_>>::new());
    for job in 0..SMALL_LOGS {
        let mut frames = Vec::new();
        for sequence in 1..=2 {
            frame::write(&lines(sequence, &[&format!("{word} {sequence} of job {job}\n")]), 0, &mut frames);
            store.pack_files.write(|| vec![(LogKey { job: JobId(job), attempt: 1 }, frames.clone())]).unwrap();
        }
        for path in fs::read_dir(logs.join("segments")).unwrap().map(|entry| entry.unwrap().path()) {
            versions.entry(path.clone()).or_default().push(fs::read(path).unwrap());
        }
    }
    versions
}

fn read_small_logs(logs: &Path) -> Vec<std::io::Result<Output>> {
    let store = Store::open(logs).unwrap();
    let read = |job| {
        store.existing(LogKey { job: JobId(job), attempt: 1 }, 0)?.as_ref().map_or(Ok(Output::default()), entries)
    };
    (0..SMALL_LOGS).map(read).collect()
}

/// Damages a sealed pack file and one without a footer.
fn damage_segments(matrix: &mut Matrix) {
    let logs = scratch();
    let other = scratch();
    let logs = logs.path();
    let segments = write_segments(logs, "line");
    assert_eq!(segments.len(), 2);
    let foreign: Vec<_> = write_segments(other.path(), "else").into_values().filter_map(|mut all| all.pop()).collect();
    let intact: Vec<_> = read_small_logs(logs).into_iter().map(Result::unwrap).collect();
    assert!(intact.iter().all(|(entries, _)| entries.len() == 2));
    for (path, versions) in &segments {
        let content = versions.last().unwrap();
        for case in cases(content, versions, 7).chain(whole(content, &foreign)) {
            case.put(path);
            let found =
                read_small_logs(logs).into_iter().zip(&intact).map(|(found, intact)| judge(logs, found, intact));
            let harmed: Vec<_> = found.filter(|verdict| *verdict != Verdict::Harmless).collect();
            assert!(case.how != "flip" || harmed.len() <= 1, "one bit at {} costs {} logs", case.at, harmed.len());
            let worst = harmed.into_iter().max_by_key(|verdict| *verdict != Verdict::Refused);
            let row = row(Of::Node, "logs/segments/1.segment").unwrap();
            matrix.count(row, &case, worst.unwrap_or(Verdict::Harmless));
        }
        fs::write(path, content).unwrap();
    }
}

#[test]
fn damage_is_harmless_or_refused() {
    let (root, (log, half)) = (scratch(), output());
    let root = root.path();
    fs::create_dir_all(root.join(LOG_FILE).parent().unwrap()).unwrap();
    fs::write(root.join(LOG_FILE), &log).unwrap();
    // Opening the log writes its index.
    let intact = read_log(&root.join(LOG_FILE)).unwrap();
    let index = fs::read(root.join(LOG_INDEX)).unwrap();
    let logs = root.join("logs");
    let kept = scratch();
    let empty = scratch();
    copy_dir(&logs, kept.path());

    let mut matrix = Matrix::new("node/logs/src/damage.rs");
    for (name, content, older, foreign) in [
        (
            LOG_FILE,
            &log,
            vec![log[..half].to_vec(), frame::file_header(LOG)],
            frame::file_header(LogKey { attempt: 2, ..LOG }),
        ),
        (LOG_INDEX, &index, vec![index[..index.len() / 2].to_vec()], log.clone()),
    ] {
        for case in cases(content, &older, 7).chain(whole(content, &[foreign])) {
            case.put(&root.join(name));
            matrix.count(row(Of::Node, name).unwrap(), &case, judge(root, read_log(&root.join(LOG_FILE)), &intact));
            harm_dir(FOREIGN, &logs, kept.path());
        }
    }
    for how in WHOLE {
        harm_dir(how, &logs, empty.path());
        let case = Case { how, at: 0, bytes: Vec::new() };
        matrix.count(directory(Of::Node, "logs").unwrap(), &case, judge(root, read_log(&root.join(LOG_FILE)), &intact));
        harm_dir(FOREIGN, &logs, kept.path());
    }
    damage_segments(&mut matrix);
    matrix.finish(Of::Node);
}
