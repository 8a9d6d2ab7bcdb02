//! Recognizes SQLite's files, which survive the death of their writer.

use std::{fs::File, os::unix::fs::FileExt as _, path::Path};

const SQLITE_HEADER: [u8; 16] = *b"SQLite format 3\0";
const SQLITE_JOURNAL_SUFFIXES: [&str; 3] = ["-journal", "-wal", "-shm"];

pub fn is_database(file: &File) -> bool {
    let mut header = [0; SQLITE_HEADER.len()];
    file.read_exact_at(&mut header, 0).is_ok() && header == SQLITE_HEADER
}

/// Whether a path names one of the files that SQLite creates and removes beside a database.
pub fn is_journal(path: &Path) -> bool {
    SQLITE_JOURNAL_SUFFIXES.iter().any(|suffix| path.as_os_str().as_encoded_bytes().ends_with(suffix.as_bytes()))
}
