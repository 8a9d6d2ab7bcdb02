//! Reads from `/proc` how a job's processes react to SIGTERM, and which checkpoint files they are writing.

use std::{
    collections::BTreeSet,
    env,
    fs::{self, File},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use nix::{
    libc::{O_ACCMODE, O_APPEND, O_PATH, O_RDONLY},
    sys::signal::Signal,
    unistd::{Pid, getsid},
};

use crate::{
    host::{
        database::is_journal,
        job_processes::read_as_owner,
        procfs::{self, Stat},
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

/// A file of the checkpoint that a process has open for writing.
pub struct OpenFile {
    path: PathBuf,
    is_log: bool,
    /// Refers to the file after its writer has died. `None` if the watchdog could not open it.
    handle: Option<File>,
}

impl OpenFile {
    pub fn is_deleted(&self) -> bool {
        self.handle.as_ref().is_some_and(|handle| handle.metadata().is_ok_and(|file| file.nlink() == 0))
    }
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
    pub fn has_unfinished(&self, pid: Pid) -> bool {
        !self.unfinished_of(pid).is_empty()
    }

    /// The unfinished files that a process writes. Logs and databases are made to survive the death of their writer.
    pub fn unfinished_of(&self, pid: Pid) -> Vec<OpenFile> {
        let mut files = self.open_files(pid);
        let paths: BTreeSet<PathBuf> = files.iter().map(|file| file.path.clone()).collect();
        files.retain(|file| !file.is_log && !is_journal(&file.path, |database| paths.contains(database)));
        files
    }

    fn open_files(&self, pid: Pid) -> Vec<OpenFile> {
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

    /// `None` unless the descriptor writes to a file of the checkpoint.
    fn classify(&self, pid: Pid, descriptor: &fs::DirEntry, target: &Path) -> Option<OpenFile> {
        // Check the path first, because `stat` could block on another file system.
        self.directories.iter().find(|directory| target.starts_with(directory))?;
        let file = fs::metadata(descriptor.path()).ok().filter(|file| file.is_file() && file.nlink() > 0)?;

        let info = fs::read_to_string(format!("/proc/{pid}/fdinfo/{}", descriptor.file_name().display())).ok()?;
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:"))?;
        let flags = i32::from_str_radix(flags.trim(), 8).ok().filter(|flags| flags & O_ACCMODE != O_RDONLY)?;

        // A file in append mode is a log, however young it is.
        let is_log = flags & O_APPEND != 0 || self.logs.contains(&file.ino());
        let handle = File::options().read(true).custom_flags(O_PATH).open(descriptor.path()).ok();
        Some(OpenFile { path: target.to_owned(), is_log, handle })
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
