//! Reads from `/proc` how a job's processes react to SIGTERM, and which checkpoint files they are writing.

use std::{
    env, fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use nix::{
    libc::{O_ACCMODE, O_APPEND, O_RDONLY},
    sys::signal::Signal,
    unistd::{Pid, getsid},
};

use crate::{
    host::{
        job_processes::read_as_owner,
        procfs::{self, Stat},
        sqlite::is_journal,
    },
    watchdog::tree,
};

const SHELLS: [&str; 6] = ["sh", "bash", "dash", "ash", "ksh", "zsh"];

#[derive(Clone, Copy, Debug)]
pub struct Process {
    pub pid: Pid,
    pub parent: Pid,
    pub session: Pid,
    pub is_shell: bool,
    pub on_sigterm: Reaction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reaction {
    Dies,
    Ignores,
    Handles,
}

/// What a process has open for writing in the checkpoint directories, in the order of the harm that its death does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Writing {
    #[default]
    Nothing,
    /// Logs or databases, which are made to survive a kill.
    Logs,
    Unfinished,
}

pub struct CheckpointFiles {
    /// Absolute paths.
    pub directories: Vec<PathBuf>,
    /// The inodes of the logs and databases.
    pub logs: Vec<u64>,
}

/// The watchdog's live descendants. Parents precede their children.
pub fn list() -> Vec<Process> {
    let mut processes = Vec::new();
    let mut unvisited = tree::children();
    while let Some(pid) = unvisited.pop() {
        processes.extend(Process::read(pid));
        unvisited.extend(procfs::children_of_threads(pid));
    }
    processes
}

impl Process {
    fn read(pid: Pid) -> Option<Self> {
        let stat = Stat::of(pid).filter(|stat| !stat.has_ended())?;
        let on_sigterm = if stat.handles(Signal::SIGTERM) {
            Reaction::Handles
        } else if stat.ignores(Signal::SIGTERM) {
            Reaction::Ignores
        } else {
            Reaction::Dies
        };
        let session = getsid(Some(pid)).ok()?;
        Some(Self { pid, parent: stat.parent()?, session, is_shell: is_shell(pid), on_sigterm })
    }

    /// Whether the process may save on SIGTERM and then stop its children. A shell's trap does not count, because it
    /// runs only after the shell's command has ended.
    pub fn is_handler(&self) -> bool {
        self.on_sigterm == Reaction::Handles && !self.is_shell
    }
}

impl CheckpointFiles {
    pub fn written_by(&self, pid: Pid) -> Writing {
        self.open_files(pid).into_iter().map(|(_, writing)| writing).max().unwrap_or_default()
    }

    /// The inodes of the unfinished files that a process writes.
    pub fn unfinished_of(&self, pid: Pid) -> impl Iterator<Item = u64> {
        self.open_files(pid).into_iter().filter(|(_, writing)| *writing == Writing::Unfinished).map(|(inode, _)| inode)
    }

    fn open_files(&self, pid: Pid) -> Vec<(u64, Writing)> {
        let read = || {
            let mut files = Vec::new();
            for descriptor in fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten() {
                match fs::read_link(descriptor.path()) {
                    Ok(target) => files.extend(self.classify(pid, &descriptor, &target)),
                    Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => return None,
                    Err(_) => {}
                }
            }
            Some(files)
        };
        read_as_owner(pid, read).unwrap_or_default()
    }

    /// The inode and the kind of the descriptor's file; `None` unless it writes to a file of the checkpoint.
    fn classify(&self, pid: Pid, descriptor: &fs::DirEntry, target: &Path) -> Option<(u64, Writing)> {
        // Check the path first, because `stat` could block on another file system.
        self.directories.iter().find(|directory| target.starts_with(directory))?;
        let file = fs::metadata(descriptor.path()).ok().filter(|file| file.is_file() && file.nlink() > 0)?;

        let info = fs::read_to_string(format!("/proc/{pid}/fdinfo/{}", descriptor.file_name().display())).ok()?;
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:"))?;
        let flags = i32::from_str_radix(flags.trim(), 8).ok().filter(|flags| flags & O_ACCMODE != O_RDONLY)?;

        // A file in append mode is a log, however young it is.
        let is_log = flags & O_APPEND != 0 || is_journal(target) || self.logs.contains(&file.ino());
        Some((file.ino(), if is_log { Writing::Logs } else { Writing::Unfinished }))
    }
}

/// Uses the executable, because the process name may be that of a script. The agent's wrapper of interactive jobs
/// counts too: it only passes on the status of its command.
fn is_shell(pid: Pid) -> bool {
    let Some(executable) = read_as_owner(pid, || fs::read_link(format!("/proc/{pid}/exe")).ok()) else { return false };
    if env::current_exe().is_ok_and(|own| own == executable) {
        return true;
    }

    let program = if executable.ends_with("busybox") { busybox_applet(pid) } else { executable };
    SHELLS.iter().any(|shell| program.ends_with(shell))
}

fn busybox_applet(pid: Pid) -> PathBuf {
    let arguments = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    arguments.split('\0').map(PathBuf::from).find(|word| !word.ends_with("busybox")).unwrap_or_default()
}
