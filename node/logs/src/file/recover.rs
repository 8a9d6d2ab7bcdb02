//! Recovers the progress of a log file when it is opened.
//!
//! Only the frames after the last checkpoint of the log's [`index`](crate::index) are verified. If a reader later finds
//! damage before that checkpoint, the file is reopened without the index.

use std::{fs::File, io, os::unix::fs::FileExt as _, path::Path};

use bytes::Bytes;

use crate::{
    file::Progress,
    frame::{self, FILE_HEADER, FRAME_HEADER, Header, LogKey},
    index::Index,
    tally::Continuation,
};

/// Bytes to read at once.
const READ_CHUNK_BYTES: usize = 1 << 20;

/// Returns the progress of the file's intact part, and the length of the prefix that was skipped thanks to the index.
/// Truncates an incomplete or damaged tail. Reinitializes a file whose header is empty or incomplete.
pub(super) fn recover(file: &File, key: LogKey, path: &Path, index: &Index) -> io::Result<(Progress, u64)> {
    let size = file.metadata()?.len();
    let empty = Progress { len: FILE_HEADER, ..Progress::default() };
    if !ensure_header(file, key, path, size)? {
        return Ok((empty, 0));
    }

    let from_index = match index.load(size) {
        Some(last) => {
            let progress = Progress { len: last.offset, tally: last.tally, ..empty };
            let scanned = scan(file, size, progress, index)?;
            // The checkpoint is valid only if an intact frame continues from it.
            (scanned.len > last.offset).then_some((scanned, last.offset))
        }
        None => None,
    };
    let (mut progress, unverified_len) = match from_index {
        Some(found) => found,
        None => {
            index.clear();
            (scan(file, size, empty, index)?, 0)
        }
    };

    if progress.len < size {
        tracing::warn!(path = %path.display(), at = progress.len, of = size, "truncated the torn tail of the copy of a log");
        file.set_len(progress.len)?;
    }
    progress.durable = progress.tally.last_sequence;
    progress.durable_len = progress.len;
    Ok((progress, unverified_len))
}

/// Writes the header if it is missing or torn. Returns whether the file already had it.
fn ensure_header(file: &File, key: LogKey, path: &Path, size: u64) -> io::Result<bool> {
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

/// Advances `progress` over all intact, consecutive frames.
fn scan(file: &File, size: u64, mut progress: Progress, index: &Index) -> io::Result<Progress> {
    let mut read_len = READ_CHUNK_BYTES;
    while progress.len < size {
        let available = usize::try_from(size - progress.len).unwrap_or(usize::MAX);
        let mut bytes = vec![0; read_len.min(available)];
        file.read_exact_at(&mut bytes, progress.len)?;
        let bytes = Bytes::from(bytes);

        let mut at = 0;
        while let Some((header, batch)) = frame::read(&bytes.slice(at..)) {
            let Continuation::With(batch) = progress.tally.continues(batch) else { break };
            progress.add_frame(&batch, header.frame_len(), index);
            at += FRAME_HEADER + header.len;
        }

        // Continue only if the buffer ended within a frame and the file has more. Anything else is the end or damage.
        let ends_in_header = bytes.len() - at < FRAME_HEADER;
        let ends_in_batch =
            Header::read(&bytes[at..]).is_some_and(|header| at + FRAME_HEADER + header.len > bytes.len());
        let can_continue = (ends_in_header || ends_in_batch) && bytes.len() < available;
        if !can_continue {
            break;
        }
        let is_frame_larger_than_buffer = at == 0;
        read_len = if is_frame_larger_than_buffer { read_len.saturating_mul(4) } else { READ_CHUNK_BYTES };
    }
    Ok(progress)
}
