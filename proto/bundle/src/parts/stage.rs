//! Collects new parts in one file, until they are uploaded.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;

use serde::{Deserialize, Serialize};

use super::{Part, PartSink};
use crate::Digest;

/// A [`PartSink`] that keeps each part once, and only if the nodes do not have it.
pub struct Stage<'a> {
    file: &'a File,
    check_len: &'a dyn Fn(u64) -> io::Result<()>,
    known: BTreeSet<Digest>,
    parts: Vec<StagedPart>,
    /// Where the current part starts, and where it ends so far.
    start: u64,
    end: u64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct StagedPart {
    pub part: Part,
    /// The offset in the stage's file.
    pub start: u64,
}

impl<'a> Stage<'a> {
    /// Overwrites `file`. `stored` are the parts that the nodes have. `check_len` may refuse the length that the file
    /// would have after a write.
    pub fn new(file: &'a File, stored: BTreeSet<Digest>, check_len: &'a dyn Fn(u64) -> io::Result<()>) -> Self {
        Self { file, check_len, known: stored, parts: Vec::new(), start: 0, end: 0 }
    }

    /// The complete parts, also after a failed packing. The file ends with the last of them.
    pub fn finish(self) -> io::Result<Vec<StagedPart>> {
        self.file.set_len(self.start)?;
        Ok(self.parts)
    }
}

impl Write for Stage<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let end = self.end + bytes.len() as u64;
        (self.check_len)(end)?;
        self.file.write_all_at(bytes, self.end)?;
        self.end = end;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl PartSink for Stage<'_> {
    fn end_part(&mut self, part: Part) -> io::Result<()> {
        if self.known.insert(part.digest) {
            self.parts.push(StagedPart { part, start: self.start });
            self.start = self.end;
        }
        self.end = self.start;
        Ok(())
    }
}
