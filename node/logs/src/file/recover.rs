//! Finds out what a log's file holds when it is opened.
//!
//! Every frame is read and checked, but for those before the last checkpoint of the log's [`index`](crate::index). Damage
//! there shows when somebody reads that part, and the file is then opened once more, without the index.

use std::{fs::File, io, os::unix::fs::FileExt as _, path::Path};

use bytes::Bytes;

use crate::{
    file::Progress,
    frame::{self, FILE_HEADER, FRAME_HEADER, Header, LogKey},
    index::Index,
    tally::Continuation,
};

/// Bytes to read at once.
const CHUNK: usize = 1 << 20;

/// Returns how far the file is whole, and up to which offset this was taken from the index. Cuts off a tail that is
/// incomplete or damaged. If the header is empty or incomplete, the file begins anew.
pub(super) fn recover(file: &File, key: LogKey, path: &Path, index: &Index) -> io::Result<(Progress, u64)> {
    let size = file.metadata()?.len();
    let begin = Progress { len: FILE_HEADER, ..Progress::default() };
    if !has_header(file, key, path, size)? {
        return Ok((begin, 0));
    }
    let from_index = match index.load(size) {
        Some(last) => {
            let progress = Progress { len: last.offset, tally: last.tally, ..begin };
            // The checkpoint is right if the log goes on there.
            Some((scan(file, size, progress, index)?, last.offset)).filter(|(found, from)| found.len > *from)
        }
        None => None,
    };
    let (mut progress, unread) = match from_index {
        Some(found) => found,
        None => {
            index.clear();
            (scan(file, size, begin, index)?, 0)
        }
    };
    if progress.len < size {
        tracing::warn!(path = %path.display(), at = progress.len, of = size, "truncated the torn tail of the copy of a log");
        file.set_len(progress.len)?;
    }
    (progress.durable, progress.durable_len) = (progress.tally.last_sequence, progress.len);
    Ok((progress, unread))
}

/// Whether the file has a header. One without gets it.
fn has_header(file: &File, key: LogKey, path: &Path, size: u64) -> io::Result<bool> {
    let expected = frame::file_header(key);
    let mut header = vec![0; expected.len().min(usize::try_from(size).unwrap_or(usize::MAX))];
    file.read_exact_at(&mut header, 0)?;
    if header == expected {
        return Ok(true);
    }
    if !expected.starts_with(&header) && header.iter().any(|&byte| byte != 0) {
        let message = format!("{} lacks the log header of attempt {}", path.display(), key.attempt);
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    file.set_len(0)?;
    file.write_all_at(&expected, 0)?;
    Ok(false)
}

/// Reads on from `progress`, as far as the frames are whole and continue each other.
fn scan(file: &File, size: u64, mut progress: Progress, index: &Index) -> io::Result<Progress> {
    let mut want = CHUNK;
    while progress.len < size {
        let available = usize::try_from(size - progress.len).unwrap_or(usize::MAX);
        let mut bytes = vec![0; want.min(available)];
        file.read_exact_at(&mut bytes, progress.len)?;
        let bytes = Bytes::from(bytes);
        let mut at = 0;
        while let Some((header, batch)) = frame::read(&bytes.slice(at..)) {
            let Continuation::With(batch) = progress.tally.continues(batch) else { break };
            progress.pass(&batch, header.frame_len(), index);
            at += FRAME_HEADER + header.len;
        }
        let larger = Header::read(&bytes[at..]).is_some_and(|header| at + FRAME_HEADER + header.len > bytes.len());
        match (at, larger || bytes.len() - at < FRAME_HEADER) {
            (_, true) if bytes.len() < available => want = if at == 0 { want.saturating_mul(4) } else { CHUNK },
            _ => break,
        }
    }
    Ok(progress)
}
