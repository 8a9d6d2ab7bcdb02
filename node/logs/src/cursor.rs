//! Reads the entries of a log's file in their order, while the file grows.

use std::{io, sync::Arc};

use hodei_proto::v1::LogBatch;

use super::{
    file::{LogFile, blocking},
    frame::FILE_HEADER,
};

/// Bytes read from a file at once.
const READ_CHUNK_BYTES: usize = 256 << 10;

#[derive(Default)]
pub struct Cursor {
    file: Option<Arc<LogFile>>,
    offset: u64,
}

impl Cursor {
    /// Reads the next frames with entries from `next` on. Returns nothing at the end of what is written. If `file` is
    /// not the file of the last call, reading starts at the frame with `next`.
    pub async fn read(&mut self, file: &Arc<LogFile>, next: u64) -> io::Result<Vec<LogBatch>> {
        if !self.file.as_ref().is_some_and(|current| Arc::ptr_eq(current, file)) {
            let seeking = file.clone();
            self.offset = if next <= 1 { FILE_HEADER } else { blocking(move || seeking.seek(next)).await? };
            self.file = Some(file.clone());
        }
        if self.offset >= file.progress().len {
            return Ok(Vec::new());
        }

        let reading = file.clone();
        let offset = self.offset;
        // A reader that keeps up reads from the page cache, which is faster than switching to a blocking thread.
        let (batches, offset) = match file.read_cached(offset, READ_CHUNK_BYTES) {
            Some(read) => read,
            None => blocking(move || reading.read(offset, READ_CHUNK_BYTES)).await?,
        };
        self.offset = offset;
        Ok(batches)
    }
}
