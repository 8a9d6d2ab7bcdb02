//! A log before it has a file of its own. Its bytes are in memory, and each sync writes all of them to a pack file.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
};

use bytes::{Buf as _, Bytes};
use hodei_proto::v1::LogBatch;
use prost::Message as _;

use super::{LogFile, LogFileKind, Progress};
use crate::{
    frame::{self, FILE_HEADER, FRAME_HEADER, LogKey},
    index::Index,
    pack_files::PackFiles,
    tally::Continuation,
};

/// The maximum number of bytes of frames in a small log.
pub const SMALL_BYTES: usize = 16 << 10;
/// The maximum number of batches in a small log. Each may cause a new record that repeats all earlier batches.
const SMALL_BATCHES: usize = 4;

#[derive(Default)]
pub(super) struct Small {
    /// The encoded frames, without the file header. Empty once the log has its own file.
    pub(super) frames: Vec<u8>,
    batches: usize,
    /// A batch was sent to the writer thread. Later batches must go there too, to stay in order.
    is_outgrown: bool,
}

impl LogFile {
    /// Creates a small log from the intact prefix of durable `frames`. If it grows too large, it moves to `path`.
    pub(crate) fn small(path: PathBuf, key: LogKey, frames: Vec<u8>) -> Self {
        let index = Index::new(key, Some(path.with_extension("index")));
        let mut progress = Progress { len: FILE_HEADER, is_small: true, ..Progress::default() };

        let all = Bytes::from(frames);
        let mut rest = all.clone();
        let mut batches = 0;
        while let Some((header, batch)) = frame::read(&rest)
            && let Continuation::With(batch) = progress.tally.continues(batch)
        {
            progress.add_frame(&batch, header.frame_len(), &index);
            rest.advance(FRAME_HEADER + header.len);
            batches += 1;
        }
        progress.durable = progress.tally.last_sequence;
        progress.durable_len = progress.len;

        let log = Self::new(key, path, LogFileKind::Copy, index, progress);
        *log.small.lock() = Small { frames: all[..all.len() - rest.len()].to_vec(), batches, is_outgrown: false };
        log
    }

    /// Appends the new entries of `batch` in memory, and returns whether there were any. Returns the batch as the error
    /// if the log needs its own file, or if `has_capacity` is false.
    pub(crate) fn append_small(&self, batch: LogBatch, flags: u32, has_capacity: bool) -> Result<bool, Box<LogBatch>> {
        let mut small = self.small.lock();
        small.is_outgrown = small.is_outgrown
            || !has_capacity
            || self.file.get().is_some()
            || small.batches >= SMALL_BATCHES
            || small.frames.len() + FRAME_HEADER + batch.encoded_len() > SMALL_BYTES;
        if small.is_outgrown {
            return Err(Box::new(batch));
        }

        let Some(batch) = self.new_entries(batch) else { return Ok(false) };
        let before = small.frames.len();
        frame::write(&batch, flags, &mut small.frames);
        small.batches += 1;

        let progress = self.progress_after(&batch, small.frames.len() - before);
        // Wake only readers. The gateway and the replication task are woken after the sync, for many logs at once.
        self.progress.send_modify(|current| {
            current.len = progress.len;
            current.tally = progress.tally;
        });
        Ok(true)
    }

    /// Returns the log's own file, creating it if the log is still small. Blocking; only the writer thread calls this.
    pub(super) fn own_file(&self) -> io::Result<&File> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }

        self.path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        let file = File::options().read(true).write(true).create(true).truncate(true).open(&self.path)?;
        let bytes = [&frame::file_header(self.key)[..], &self.small.lock().frames].concat();
        file.write_all_at(&bytes, 0)?;

        let mut small = self.small.lock();
        small.frames = Vec::new();
        self.progress.send_modify(|progress| progress.is_small = false);
        Ok(self.file.get_or_init(|| file))
    }

    /// Fills `bytes` from memory, or else returns the file to read them from.
    pub(super) fn read_small(&self, bytes: &mut [u8], offset: u64) -> Option<&File> {
        let small = self.small.lock();
        if self.file.get().is_none() {
            let start = usize::try_from(offset - FILE_HEADER).expect("the log is small");
            bytes.copy_from_slice(&small.frames[start..start + bytes.len()]);
        }
        self.file.get()
    }
}

/// Makes the small ones among these logs durable with one sync. Blocking; only the sync thread calls this.
pub(crate) fn sync<'a>(logs: impl Iterator<Item = &'a Arc<LogFile>>, pack_files: &PackFiles<LogKey>) {
    let mut written = Vec::new();
    let synced = pack_files.write(|| {
        let mut records = Vec::new();
        for log in logs {
            let small = log.small.lock();
            let progress = log.progress();
            let needs_sync = progress.is_small && !progress.failed && progress.len != progress.durable_len;
            if needs_sync {
                records.push((log.key, small.frames.clone()));
                written.push((log, progress));
            }
        }
        records
    });
    if let Err(error) = &synced {
        tracing::error!(%error, logs = written.len(), "cannot write small logs");
    }

    for (log, Progress { len, tally, .. }) in written {
        log.is_truncated.fetch_or(synced.is_err(), Ordering::Relaxed);
        log.update(|progress| match synced {
            Ok(()) => {
                progress.durable = tally.last_sequence;
                progress.durable_len = len;
            }
            Err(_) => progress.failed = true,
        });
    }
}
