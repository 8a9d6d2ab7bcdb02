//! Copies a large file as it is at one instant, although the job is frozen only for a moment.
//!
//! ```text
//!            running                 frozen                       running
//! original   copy everything    ──►  copy hot blocks and tail ──► compare all other blocks
//! ```
//!
//! A block that is the same before and after the freeze had that content during the freeze. A block that differs becomes
//! *hot*, and the caller tries again. Logs only have a tail, and databases usually have few hot blocks.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    ops::Range,
    os::unix::fs::FileExt as _,
};

const BLOCK_BYTES: u64 = 64 << 10;

pub struct FileCopy {
    original: File,
    copy: File,
    len: u64,
    /// The offsets of the blocks that each refresh copies.
    hot: BTreeSet<u64>,
    /// The offset from which the last refresh has copied everything.
    tail: u64,
}

impl FileCopy {
    /// `copy` must be empty. The first refresh fills it.
    pub fn new(original: File, copy: File) -> Self {
        // Most formats have a header that changes with each write.
        Self { original, copy, len: 0, hot: BTreeSet::from([0]), tail: 0 }
    }

    /// Copies the hot blocks, and what was appended since the last refresh.
    pub fn refresh(&mut self) -> io::Result<()> {
        let len = self.original.metadata()?.len();
        self.tail = self.len.min(len) / BLOCK_BYTES * BLOCK_BYTES;
        self.len = len;

        for offset in self.hot.range(..self.tail) {
            self.copy_range(*offset..offset + BLOCK_BYTES)?;
        }
        self.copy_range(self.tail..len)?;
        self.copy.set_len(len)
    }

    pub fn refresh_all(&mut self) -> io::Result<()> {
        self.len = 0;
        self.refresh()
    }

    /// Whether the copy is the original at the time of the last refresh. If not, the next refresh copies more.
    pub fn verify(&mut self) -> io::Result<bool> {
        let mut current = vec![0; BLOCK_BYTES as usize];
        let mut copied = current.clone();
        let mut is_exact = true;

        for offset in (0..self.tail).step_by(BLOCK_BYTES as usize) {
            if self.hot.contains(&offset) {
                continue;
            }
            self.copy.read_exact_at(&mut copied, offset)?;
            if self.original.read_exact_at(&mut current, offset).is_err() || current != copied {
                self.hot.insert(offset);
                is_exact = false;
            }
        }
        Ok(is_exact)
    }

    pub fn content(&self) -> &File {
        &self.copy
    }

    /// This uses copy_file_range(2), which only shares the blocks on file systems with reflinks.
    fn copy_range(&self, range: Range<u64>) -> io::Result<()> {
        let (mut original, mut copy) = (&self.original, &self.copy);
        original.seek(SeekFrom::Start(range.start))?;
        copy.seek(SeekFrom::Start(range.start))?;
        io::copy(&mut original.take(range.end - range.start), &mut copy).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEN: u64 = 5 * BLOCK_BYTES + 10;

    /// An original, and a copy that is ready for the freeze.
    fn copied_ahead() -> (File, FileCopy) {
        let original = tempfile::tempfile().unwrap();
        original.write_all_at(&vec![1; LEN as usize], 0).unwrap();
        let mut copy = FileCopy::new(original.try_clone().unwrap(), tempfile::tempfile().unwrap());
        copy.refresh().unwrap();
        (original, copy)
    }

    fn bytes(file: &File) -> Vec<u8> {
        let mut bytes = vec![0; file.metadata().unwrap().len() as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();
        bytes
    }

    #[test]
    fn a_header_and_a_tail_are_exact_at_the_first_try() {
        let (original, mut copy) = copied_ahead();
        original.write_all_at(b"before", 0).unwrap();
        original.write_all_at(&vec![2; 2 * BLOCK_BYTES as usize], LEN).unwrap();

        copy.refresh().unwrap();
        let frozen = bytes(&original);
        original.write_all_at(b"after", 0).unwrap();
        original.write_all_at(b"after", frozen.len() as u64).unwrap();

        assert!(copy.verify().unwrap());
        assert!(bytes(copy.content()) == frozen);
    }

    #[test]
    fn a_write_in_the_middle_fails_one_try() {
        let (original, mut copy) = copied_ahead();
        original.write_all_at(b"first", 2 * BLOCK_BYTES).unwrap();
        copy.refresh().unwrap();
        assert!(!copy.verify().unwrap());

        copy.refresh().unwrap();
        let frozen = bytes(&original);
        original.write_all_at(b"second", 2 * BLOCK_BYTES).unwrap();
        assert!(copy.verify().unwrap());
        assert!(bytes(copy.content()) == frozen);
    }

    #[test]
    fn a_whole_copy_needs_nothing_of_the_original_afterwards() {
        let (original, mut copy) = copied_ahead();
        copy.refresh().unwrap();
        original.set_len(3 * BLOCK_BYTES).unwrap();
        assert!(!copy.verify().unwrap());

        original.write_all_at(b"new", BLOCK_BYTES).unwrap();
        copy.refresh_all().unwrap();
        let frozen = bytes(&original);
        original.set_len(0).unwrap();
        assert!(copy.verify().unwrap());
        assert!(bytes(copy.content()) == frozen);
    }
}
