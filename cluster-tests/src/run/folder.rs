//! Writes the folder of a run: plan, history, marks of witnesses, and standard error of the processes.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use crate::{
    history::{DRIVER, Evidence, History, Note, Seal},
    schedule::Plan,
};

/// The file with the records of clients and of the driver.
const HISTORY_FILE: &str = "history.jsonl";
/// The file with the plan.
const PLAN_FILE: &str = "plan.json";
/// The extension of files of the history.
const HISTORY_EXTENSION: &str = "jsonl";
/// The extension of files with the standard error of a process.
const STDERR_EXTENSION: &str = "err";

/// Writes everything about a run into one folder, and seals the history. Removes the files of an earlier run from the
/// folder. Witnesses have written to the directory `marks`, and the standard error of processes is in the directory
/// `stderr`.
pub fn write(folder: &Path, plan: &Plan, history: &History, [marks, stderr]: [&Path; 2]) -> io::Result<()> {
    fs::create_dir_all(folder)?;

    // Remove the files of an earlier run.
    let old_histories = files_with_extension(folder, HISTORY_EXTENSION)?;
    let old_stderr = files_with_extension(folder, STDERR_EXTENSION)?;
    for file in old_histories.into_iter().chain(old_stderr).chain([folder.join(PLAN_FILE)]) {
        match fs::remove_file(file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }

    fs::write(folder.join(PLAN_FILE), serde_json::to_vec_pretty(plan)?)?;
    for from in files_with_extension(stderr, STDERR_EXTENSION)? {
        let name = from.file_name().expect("a file has a name");
        fs::copy(&from, folder.join(name))?;
    }

    // Copy the marks of the witnesses, and count their lines for the seal.
    let mut line_counts = BTreeMap::new();
    for from in files_with_extension(marks, HISTORY_EXTENSION)? {
        let Some(name) = from.file_name() else { continue };
        let lines = complete_lines(&from)?;
        fs::write(folder.join(name), &lines)?;
        line_counts.insert(name.to_string_lossy().into_owned(), lines.iter().filter(|&&byte| byte == b'\n').count());
    }

    // The seal is itself a line of the history file, so that file has one more line.
    history.seal(|records| {
        line_counts.insert(HISTORY_FILE.to_owned(), records + 1);
        (DRIVER, Note::Seal(Seal { files: line_counts }))
    });
    history.write(&folder.join(HISTORY_FILE))
}

/// The history so far, with what witnesses have written to the directory `marks`.
pub fn snapshot(history: &History, marks: &Path) -> io::Result<Evidence> {
    // The marks are read first, so that the history has the faults that explain them.
    let mut records = Vec::new();
    for file in files_with_extension(marks, HISTORY_EXTENSION)? {
        let lines = complete_lines(&file)?;
        for record in serde_json::Deserializer::from_slice(&lines).into_iter() {
            records.push(record?);
        }
    }

    let recorded = history.evidence().map_err(io::Error::other)?;
    records.extend(recorded.records().map(|(_, record)| record.clone()));
    Evidence::of(records).map_err(io::Error::other)
}

/// Reads a file up to its last newline, because a witness may still be writing.
fn complete_lines(file: &Path) -> io::Result<Vec<u8>> {
    let mut lines = fs::read(file)?;
    lines.truncate(lines.iter().rposition(|&byte| byte == b'\n').map_or(0, |last| last + 1));
    Ok(lines)
}

fn files_with_extension(folder: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(folder)?.map(|entry| entry.map(|entry| entry.path()));
    let is_part = |path: &PathBuf| path.extension().is_some_and(|its| its == extension);
    paths.filter(|path| path.as_ref().map_or(true, is_part)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Run;

    #[test]
    fn a_folder_has_only_the_files_of_one_run() {
        let dir = tempfile::tempdir().unwrap();
        let plan = Plan::of("none", 1, 3, &[], 1);
        let [folder, marks] = ["folder", "marks"].map(|name| dir.path().join(name));
        fs::write(dir.path().join("node1.1.err"), "ready\n").unwrap();
        fs::create_dir(&marks).unwrap();
        let beat = r#"{"t_ns":1,"type":"note","f":"witness","key":"j","val":{"mark":"beat","attempt":1,"fence":1}}"#;
        for job in ["a", "b"] {
            let file = marks.join(format!("{job}.jsonl"));
            fs::write(&file, format!("{beat}\n{beat}\n{{\"t_ns\":")).unwrap();
            let history = History::default();
            history.note(DRIVER, "", Note::Run(Run { sealed: true, ..Run::default() }));
            assert_eq!(snapshot(&history, &marks).unwrap().len(), 3, "the run, two marks");
            write(&folder, &plan, &history, [&marks, dir.path()]).unwrap();
            let records = Evidence::read(&folder).unwrap().len();
            assert_eq!(records, 4, "the run, two marks, the seal");
            fs::remove_file(file).unwrap();
        }
        assert!(!folder.join("a.jsonl").exists() && folder.join("b.jsonl").exists());
        assert!(folder.join("node1.1.err").exists());
        // The seal reveals a missing file.
        fs::remove_file(folder.join("b.jsonl")).unwrap();
        assert!(Evidence::read(&folder).is_err());
    }
}
