//! Recognizes the files of databases, which survive the death of their writer.

use std::{fs::File, os::unix::fs::FileExt as _, path::Path};

const SQLITE_HEADER: [u8; 16] = *b"SQLite format 3\0";
const SQLITE_JOURNAL_SUFFIXES: [&str; 3] = ["-journal", "-wal", "-shm"];

pub fn is_database(file: &File) -> bool {
    let mut header = [0; SQLITE_HEADER.len()];
    file.read_exact_at(&mut header, 0).is_ok() && header == SQLITE_HEADER
}

/// Whether a path names a file that a database creates and removes beside itself. `is_open` says whether another file is
/// open for writing.
pub fn is_journal(path: &Path, is_open: impl Fn(&Path) -> bool) -> bool {
    let name = path.as_os_str().as_encoded_bytes();
    let is_of_sqlite = SQLITE_JOURNAL_SUFFIXES.iter().any(|suffix| name.ends_with(suffix.as_bytes()));
    is_of_sqlite || (path.extension().is_some_and(|extension| extension == "wal") && is_open(&path.with_extension("")))
}

/// Removes the journals of a file that is replaced. A database would apply them to its new content.
pub fn remove_journals(database: &Path) {
    for suffix in hodei_bundle::changes::JOURNAL_SUFFIXES.into_iter().chain(["-shm"]) {
        let mut journal = database.as_os_str().to_owned();
        journal.push(suffix);
        let _ = std::fs::remove_file(journal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_is_named_after_its_open_database() {
        let is_open = |path: &Path| path == "ckpt/results.db";
        for (name, expected) in
            [("results.db.wal", true), ("results.db-wal", true), ("model.wal", false), ("results.db", false)]
        {
            assert_eq!(is_journal(&Path::new("ckpt").join(name), is_open), expected, "{name}");
        }
    }
}
