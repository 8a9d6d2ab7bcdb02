//! Reads the frames of a log, and notices damage.

use std::{
    io::{self, IoSliceMut},
    os::unix::fs::FileExt as _,
    sync::atomic::Ordering,
};

use bytes::{Buf as _, Bytes};
use hodei_proto::v1::LogBatch;
use rustix::io::{ReadWriteFlags, preadv2};

use super::LogFile;
use crate::frame::{self, FILE_HEADER, FRAME_HEADER, Header};

impl LogFile {
    /// The offset of the first frame with an entry at or after `sequence`. Blocking.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn seek(&self, sequence: u64) -> io::Result<u64> {
        let end = self.progress().len;
        let checkpoint = self.index.before(sequence);
        let mut offset = checkpoint.map_or(FILE_HEADER, |checkpoint| checkpoint.offset);
        // What directly follows a checkpoint must be there, or readers would miss something.
        let mut latest = checkpoint.map_or(u64::MAX, |checkpoint| checkpoint.tally.next());
        let mut bytes = [0; FRAME_HEADER];
        while offset < end {
            self.read_at(&mut bytes, offset)?;
            let header = Header::read(&bytes).filter(|header| header.first_sequence <= latest);
            let header = header.ok_or_else(|| self.damaged(offset))?;
            if header.first_sequence + u64::from(header.count) > sequence {
                break;
            }
            offset += header.frame_len();
            latest = u64::MAX;
        }
        Ok(offset)
    }

    /// Reads whole frames from `offset` on: about `max` bytes, but at least one frame if there is one. Returns the
    /// batches and the offset after them. Blocking.
    ///
    /// # Errors
    /// The file cannot be read or is damaged.
    pub fn read(&self, offset: u64, max: usize) -> io::Result<(Vec<LogBatch>, u64)> {
        let end = self.progress().len;
        let mut offset = offset.max(FILE_HEADER);
        let mut batches = Vec::new();
        let mut want = max;
        while offset < end && batches.is_empty() {
            let available = usize::try_from(end - offset).unwrap_or(usize::MAX);
            let mut bytes = vec![0; want.min(available)];
            self.read_at(&mut bytes, offset)?;
            let bytes = Bytes::from(bytes);
            let mut at = 0;
            while let Some(header) = Header::read(&bytes[at..])
                && at + FRAME_HEADER + header.len <= bytes.len()
            {
                let (_, batch) = frame::read(&bytes.slice(at..)).ok_or_else(|| self.damaged(offset))?;
                batches.push(batch);
                at += FRAME_HEADER + header.len;
                offset += header.frame_len();
            }
            if batches.is_empty() {
                // The frame is larger than the bytes that were read.
                if bytes.len() == available {
                    return Err(self.damaged(offset));
                }
                want = want.saturating_mul(4);
            }
        }
        Ok((batches, offset))
    }

    /// Reads all frames from `offset` on, if they have at most `max` bytes and are in the kernel's cache. Never waits for
    /// the disk. `None`: use [`LogFile::read`], which also deals with damage.
    #[must_use]
    pub fn read_end(&self, offset: u64, max: usize) -> Option<(Vec<LogBatch>, u64)> {
        let (offset, end) = (offset.max(FILE_HEADER), self.progress().len);
        let len = usize::try_from(end.checked_sub(offset)?).ok().filter(|len| *len <= max)?;
        let mut bytes = vec![0; len];
        if let Some(file) = self.read_small(&mut bytes, offset) {
            let read = preadv2(file, &mut [IoSliceMut::new(&mut bytes)], offset, ReadWriteFlags::NOWAIT);
            read.ok().filter(|read| *read == len)?;
        }
        let (mut bytes, mut batches) = (Bytes::from(bytes), Vec::new());
        while !bytes.is_empty() {
            let (header, batch) = frame::read(&bytes)?;
            batches.push(batch);
            bytes.advance(FRAME_HEADER + header.len);
        }
        Some((batches, end))
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let Some(file) = self.read_small(bytes, offset) else { return Ok(()) };
        file.read_exact_at(bytes, offset).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => self.damaged(offset),
            _ => error,
        })
    }

    /// A reader has found damage, perhaps in a part that was not read when the file was opened. The file has to be opened
    /// again, and is then read whole and cut where the damage begins.
    fn damaged(&self, offset: u64) -> io::Error {
        let message = format!("{} is damaged at {offset}", self.path.display());
        if !self.is_cut.swap(true, Ordering::Relaxed) {
            tracing::error!("{message}");
            self.index.discard();
            self.update(|progress| progress.failed = true);
        }
        io::Error::new(io::ErrorKind::InvalidData, message)
    }
}
