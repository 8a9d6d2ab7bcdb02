//! Copies what is appended to an output file to the job's log.

use std::{
    fs::{self, File},
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Follows one output file. It uses a thread, because both the file and the log may block.
pub struct LogCopy {
    running: mpsc::Sender<()>,
    thread: JoinHandle<()>,
}

impl LogCopy {
    /// Starts copying at the current end of the file.
    pub fn start(path: PathBuf, mut log: File) -> io::Result<Self> {
        let mut file = File::open(&path)?;
        file.seek(SeekFrom::End(0))?;

        let (running, ended) = mpsc::channel();
        let follow = move || {
            // The time of the next check for a full disk. It becomes `None` after the first warning, so that the
            // warning is not repeated.
            let mut check_at = Some(Instant::now() + SPACE_CHECK_INTERVAL);
            let mut is_last = false;
            while !is_last {
                is_last = ended.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout);
                let _ = copy_new(&mut file, &mut log);
                if check_at.is_some_and(|at| is_last || at <= Instant::now()) {
                    check_at = check_space(&path).then(|| Instant::now() + SPACE_CHECK_INTERVAL);
                }
            }
        };
        Ok(Self { running, thread: thread::Builder::new().spawn(follow)? })
    }

    /// Blocks until the rest of the file has been copied to the log.
    pub fn finish(self) {
        drop(self.running);
        let _ = self.thread.join();
    }
}

/// Copies new data up to the file's current size. Reading until EOF might never end if another job shares the file.
fn copy_new(file: &mut File, log: &mut File) -> io::Result<()> {
    let size = file.metadata()?.len();
    if size < file.stream_position()? {
        file.rewind()?;
    }
    let mut left = size - file.stream_position()?;

    // Avoid `io::copy`, which would splice. The pipe would then refer to the file's pages, and the log would change if
    // the script rewrote the file before the agent has read the pipe.
    let mut chunk = Vec::new();
    while left > 0 && file.take(left.min(64 << 10)).read_to_end(&mut chunk)? > 0 {
        log.write_all(&chunk)?;
        left -= chunk.len() as u64;
        chunk.clear();
    }
    Ok(())
}

/// Warns if the output file's disk is full, and returns whether there is space. This needs a test write, because only
/// the script sees the errors of its own writes.
fn check_space(path: &Path) -> bool {
    let probe = path.with_file_name(format!(".hodei-{}", uuid::Uuid::now_v7()));
    let written = File::create_new(&probe).and_then(|mut file| {
        fs::remove_file(&probe)?;
        file.write_all(&[0; 4 << 10])
    });

    let is_full = written.is_err_and(|error| crate::host::reserve::is_full(&error));
    if is_full {
        eprintln!(
            "hodei: the disk or quota of {} is full, so that file and this log may be incomplete",
            path.display()
        );
    }
    !is_full
}
