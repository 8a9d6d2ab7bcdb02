//! A data directory for one agent.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::WAIT_TIMEOUT;

/// When this is dropped, it kills all processes that work below the directory, such as watchdogs, guardians and jobs.
/// Then it removes the directory. A process that still ran could create files there again.
pub struct Dir(Option<tempfile::TempDir>);

impl Dir {
    pub fn new() -> Self {
        Self(Some(tempfile::tempdir().unwrap()))
    }

    pub fn path(&self) -> &Path {
        self.0.as_ref().unwrap().path()
    }
}

impl Drop for Dir {
    fn drop(&mut self) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let left = living_below(&self.path().canonicalize().unwrap());
            if left.is_empty() || Instant::now() >= deadline {
                break;
            }
            for pid in left {
                // The process may have ended since.
                let _ = kill(pid, Signal::SIGKILL);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        let removed = self.0.take().unwrap().close();
        if !std::thread::panicking() {
            removed.expect("no process writes to the directory any more");
        }
    }
}

/// The processes whose working directory is `dir` or below.
fn living_below(dir: &Path) -> Vec<Pid> {
    let entries = fs::read_dir("/proc").unwrap().flatten();
    let lives = |process: &PathBuf| fs::read_link(process.join("cwd")).is_ok_and(|cwd| cwd.starts_with(dir));
    let pid = |process: PathBuf| process.file_name()?.to_str()?.parse().ok().map(Pid::from_raw);
    entries.map(|entry| entry.path()).filter(lives).filter_map(pid).collect()
}
