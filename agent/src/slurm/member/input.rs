//! Broadcasts the stdin of `srun` to a step's tasks. It is buffered in a file, so a task that does not read blocks no
//! other.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
};

use tokio::{io::AsyncWriteExt as _, process::ChildStdin, sync::watch};

use crate::slurm::protocol::CHUNK_BYTES;

/// `srun` is throttled once even the fastest task of a machine is this many bytes behind.
const MAX_UNREAD: u64 = 1 << 30;

#[derive(Clone, Copy, Default)]
struct Progress {
    written: u64,
    is_complete: bool,
    /// How many bytes the fastest task has read.
    read: u64,
}

pub struct Spool {
    file: File,
    progress: watch::Sender<Progress>,
}

impl Spool {
    pub fn new(directory: &Path) -> io::Result<Self> {
        let path = directory.join("input");
        let file = File::options().read(true).append(true).create_new(true).open(&path)?;
        fs::remove_file(path)?;
        Ok(Self { file, progress: watch::Sender::default() })
    }

    /// Appends input. Empty `data` marks the end of the input.
    pub fn append(&self, data: &[u8]) -> io::Result<()> {
        (&self.file).write_all(data)?;
        self.progress.send_modify(|progress| {
            progress.written += data.len() as u64;
            progress.is_complete = data.is_empty();
        });
        Ok(())
    }

    /// Waits until the spool can accept more input.
    pub async fn has_space(&self) {
        let _ = self.progress.subscribe().wait_for(|progress| progress.written - progress.read < MAX_UNREAD).await;
    }

    /// Copies the input to one task, until the input ends or the task closes its stdin.
    pub async fn feed(&self, mut stdin: ChildStdin) -> io::Result<()> {
        let mut changes = self.progress.subscribe();
        let mut offset = 0;
        loop {
            let _ = changes.wait_for(|progress| progress.written > offset || progress.is_complete).await;
            let mut chunk = vec![0; CHUNK_BYTES];
            let len @ 1.. = self.file.read_at(&mut chunk, offset)? else { return Ok(()) };
            stdin.write_all(&chunk[..len]).await?;

            offset += len as u64;
            self.progress.send_modify(|progress| progress.read = progress.read.max(offset));
        }
    }
}
