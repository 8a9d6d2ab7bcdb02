//! The guardian: the parent of the watchdog. It ends the job if the watchdog dies.
//!
//! The agent starts the guardian, which forks. The child becomes the watchdog. Then the guardian only waits
//! for its child:
//!
//! - If the watchdog exits successfully, so does the guardian. The watchdog has then verified that no process of a job
//!   is left.
//! - If the watchdog ends in any other way, the kernel makes all its descendants children of the guardian, which is the
//!   next subreaper above. The guardian kills them and the cgroup until nothing is left, and records this in its
//!   directory ([`confirmed_cleanup`]). It knows the cgroup from the [`CurrentJob`].
//! - If the guardian dies first, the watchdog notices it by a pipe that only the guardian holds open, and ends the job.
//!
//! So any one of agent, watchdog and guardian is enough to end the job.
//!
//! Once the watchdog has exited, the guardian also records which attempt it started last ([`last_started`]). The
//! watchdog writes a preliminary report for each job before it starts the next one. So any other attempt without such a
//! report never had a process.
//!
//! **Lock.** The guardian locks a file in its directory. It uses fcntl, because such a lock belongs to one
//! process and is not inherited. It takes the lock before the watchdog exists. So if there is neither a watchdog nor
//! this lock, no guardian is running.

#![allow(unsafe_code, reason = "std and nix have no safe fork; this process has one thread")]

use std::{
    env,
    ffi::OsString,
    fs::{self, File},
    io::{self, Write as _},
    os::{
        fd::OwnedFd,
        unix::{
            ffi::{OsStrExt as _, OsStringExt as _},
            fs::{FileExt as _, OpenOptionsExt as _},
        },
    },
    path::{Path, PathBuf},
    process::ExitCode,
    thread,
    time::Duration,
};

use nix::{
    errno::Errno,
    fcntl::{FcntlArg, OFlag, fcntl},
    libc,
    sys::{
        prctl,
        signal::SigSet,
        wait::{WaitStatus, waitpid},
    },
    unistd::{ForkResult, Pid, fork, pipe2, setsid},
};

use super::{log_error, recovery_timeout::RecoveryTimeout, run, tree::Descendants};
use crate::{
    host::{cgroup::Cgroup, disk, function, procfs},
    process::spawn::take_stdin,
};

/// The name in process lists. It has the length of the watchdog's name, because it is written over that name.
pub const NAME: &str = "hodei-guardian";
const _: () = assert!(NAME.len() == super::NAME.len(), "it is written over the other");
/// The environment variable that names the directory of guardian and watchdog.
pub(super) const DIR_VARIABLE: &str = "PWD";
/// The file that the guardian has locked for as long as it runs.
const LOCK: &str = "guardian";
/// The file that the guardian writes once it has verified that no process of the job is left.
const NOTHING_LEFT: &str = "nothing-left";
/// The file with the attempt that the watchdog started last.
const LAST_STARTED: &str = "last-started";
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The entry point of the process that the agent starts. It forks into the guardian and the watchdog.
pub fn main() -> ExitCode {
    match fork_watchdog() {
        Ok(Role::Watchdog(inherited)) => run::main(inherited),
        Ok(Role::Guardian { watchdog, current_job, .. }) => guard(watchdog, &current_job),
        Err(error) => {
            log_error(format_args!("cannot start the watchdog: {error}"));
            ExitCode::FAILURE
        }
    }
}

enum Role {
    Watchdog(Inherited),
    Guardian {
        watchdog: Pid,
        current_job: CurrentJob,
        /// The lock file and the pipe's write end. While they are open, other processes know that the guardian is
        /// alive.
        _held: (File, OwnedFd),
    },
}

/// An in-memory file through which the watchdog tells the guardian which job it is about to start. It holds the
/// attempt's full name and the cgroup's path, each followed by a zero byte.
pub struct CurrentJob(File);

impl CurrentJob {
    /// Enough for the longest possible path and an attempt's name.
    const LEN: usize = 4096 + 256;

    fn new() -> io::Result<Self> {
        disk::memory_file(c"hodei-board", &[]).map(Self)
    }

    /// Replaces the content. Killing the watchdog cannot tear such a short write.
    pub fn write(&self, attempt: &str, group: Option<&Path>) -> io::Result<()> {
        let group = group.map_or(&[][..], |group| group.as_os_str().as_bytes());
        self.0.write_all_at(&[attempt.as_bytes(), &[0], group, &[0]].concat(), 0)
    }

    /// The attempt that was started last, and its cgroup. Both are empty if there was none.
    fn read(&self) -> io::Result<[Vec<u8>; 2]> {
        let mut bytes = vec![0; Self::LEN];
        let len = self.0.read_at(&mut bytes, 0)?;
        let mut parts = bytes[..len].split(|byte| *byte == 0).map(<[u8]>::to_vec);
        let attempt = parts.next().unwrap_or_default();
        let group = parts.next().unwrap_or_default();
        Ok([attempt, group])
    }

    fn group(&self) -> Option<Cgroup> {
        let [_, group] = self.read().ok()?;
        (!group.is_empty()).then(|| Cgroup::at(PathBuf::from(OsString::from_vec(group))))
    }

    /// Saves the name of the last started attempt. Errors are ignored: they mean that the directory was removed, so no
    /// agent needs the file.
    fn save_last_started(&self, dir: &Path) {
        let _ = self.read().and_then(|[attempt, _]| {
            let bytes = serde_json::to_vec(&String::from_utf8_lossy(&attempt))?;
            disk::write_unsynced(&dir.join(LAST_STARTED), &bytes)
        });
    }
}

/// What the watchdog inherits from its guardian.
pub struct Inherited {
    /// The connection to the agent.
    pub agent: OwnedFd,
    /// A pipe that becomes readable when the guardian is gone.
    pub guardian: OwnedFd,
    /// Where the guardian finds the cgroup.
    pub current_job: CurrentJob,
    /// The agent's `oom_score_adj`; `None` if scores cannot be set.
    pub oom_score: Option<i32>,
}

fn fork_watchdog() -> io::Result<Role> {
    SigSet::all().thread_block()?;
    env::set_current_dir(env::var_os(DIR_VARIABLE).unwrap_or_default())?;
    // Fails only if this process is already a session leader.
    let _ = setsid();
    if let Some(agent) = env::var(function::AGENT_VARIABLE).ok().and_then(|pid| pid.parse().ok()) {
        function::enter(Pid::from_raw(agent))?;
    }
    function::become_subreaper()?;

    let agent = take_stdin()?;
    let oom_score = protect_from_oom_killer();
    let lock = lock()?;
    let current_job = CurrentJob::new()?;
    // The watchdog detects the guardian's death by EOF on this pipe. PR_SET_PDEATHSIG would miss a death between
    // fork and prctl.
    let (guardian, alive) = pipe2(OFlag::O_CLOEXEC)?;

    // SAFETY: this process has one thread, so its copy may call any function.
    match unsafe { fork() }? {
        ForkResult::Child => Ok(Role::Watchdog(Inherited { agent, guardian, current_job, oom_score })),
        // Returning drops the guardian's copy of `agent`. That is required, because the agent detects the watchdog's
        // exit by EOF on this socket.
        ForkResult::Parent { child } => Ok(Role::Guardian { watchdog: child, current_job, _held: (lock, alive) }),
    }
}

/// Waits for the watchdog to exit. If it fails or is killed, kills the processes of its job.
fn guard(watchdog: Pid, current_job: &CurrentJob) -> ExitCode {
    let _ = prctl::set_name(c"hodei-guardian");
    let _ = rewrite_argv0();

    loop {
        match waitpid(watchdog, None) {
            Ok(WaitStatus::Exited(_, 0)) => {
                current_job.save_last_started(Path::new("."));
                return ExitCode::SUCCESS;
            }
            Err(Errno::EINTR) => {}
            // A signal that nix does not know is reported as an error.
            Ok(_) | Err(_) => break,
        }
    }

    current_job.save_last_started(Path::new("."));
    crate::failpoint!("guardian::before-end");
    log_error(format_args!("the watchdog died; killing the job's remaining processes"));

    if crate::armed!("bug::guardian-kills-nothing") {
        return ExitCode::SUCCESS;
    }
    if Descendants::new(current_job.group()).kill_until_gone() {
        // An error means that the directory was removed, so no agent needs the file.
        let _ = fs::write(NOTHING_LEFT, "");
    }
    ExitCode::SUCCESS
}

/// Makes guardian and watchdog the last processes to be killed when memory runs out, if that is permitted. Returns the
/// agent's `oom_score_adj`.
fn protect_from_oom_killer() -> Option<i32> {
    let path = "/proc/self/oom_score_adj";
    let before = fs::read_to_string(path).ok()?;
    let _ = File::options().write(true).open(path).ok()?.write_all(b"-1000");
    Some(before.trim().parse().unwrap_or_default())
}

/// Overwrites the watchdog's name in `argv[0]` with the guardian's. This only affects tools such as `ps`.
fn rewrite_argv0() -> Option<()> {
    // Field 48 of proc_pid_stat(5): where the arguments begin.
    let argv_address = procfs::stat_field("self", 48)?;
    let memory = File::options().read(true).write(true).open("/proc/self/mem").ok()?;

    let mut current_name = [0; NAME.len()];
    memory.read_exact_at(&mut current_name, argv_address).ok()?;
    if current_name != *super::NAME.as_bytes() {
        return None;
    }
    memory.write_all_at(NAME.as_bytes(), argv_address).ok()
}

fn lock() -> io::Result<File> {
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(LOCK)?;
    fcntl(&file, FcntlArg::F_SETLK(&whole_file_lock()))?;
    Ok(file)
}

/// Waits until the guardian in `dir` has exited, or until the timeout. Returns true if no guardian is running.
/// Blocking.
pub fn await_exit(dir: &Path, timeout: &RecoveryTimeout) -> bool {
    let file = match File::options().write(true).open(dir.join(LOCK)) {
        Ok(file) => file,
        Err(error) => return error.kind() == io::ErrorKind::NotFound,
    };

    loop {
        let mut lock_state = whole_file_lock();
        match fcntl(&file, FcntlArg::F_GETLK(&mut lock_state)) {
            Ok(_) if i32::from(lock_state.l_type) == libc::F_UNLCK => return true,
            Ok(_) if !timeout.remaining().is_zero() => thread::sleep(EXIT_POLL_INTERVAL),
            Ok(_) => {
                tracing::warn!(pid = lock_state.l_pid, "a guardian does not exit");
                return false;
            }
            Err(error) => {
                tracing::error!(%error, "cannot check whether a guardian is running");
                return false;
            }
        }
    }
}

/// Whether the guardian in `dir` has cleaned up after its watchdog and verified that no process is left. This covers
/// every job that the watchdog has ever run.
pub fn confirmed_cleanup(dir: &Path) -> bool {
    dir.join(NOTHING_LEFT).exists()
}

/// The full name of the last attempt that the watchdog in `dir` started; empty if it started none. `None` if this is
/// unknown: the watchdog may be alive, its guardian was killed, or the file is damaged.
pub fn last_started(dir: &Path) -> Option<String> {
    disk::read_json(&dir.join(LAST_STARTED)).ok().flatten()
}

fn whole_file_lock() -> libc::flock {
    let narrow = |constant: libc::c_int| libc::c_short::try_from(constant).expect("a small constant");
    libc::flock { l_type: narrow(libc::F_WRLCK), l_whence: narrow(libc::SEEK_SET), l_start: 0, l_len: 0, l_pid: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_file_does_not_tell_which_attempt_was_started_last() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(last_started(dir.path()), None);
        let current_job = CurrentJob::new().unwrap();
        current_job.save_last_started(dir.path());
        assert_eq!(last_started(dir.path()).unwrap(), "");
        current_job.write("a-longer-name-1-2", Some(Path::new("/group"))).unwrap();
        current_job.write("job-1-2", Some(Path::new("/other"))).unwrap();
        assert_eq!(current_job.group().unwrap().dir(), Path::new("/other"));
        current_job.save_last_started(dir.path());
        assert_eq!(last_started(dir.path()).unwrap(), "job-1-2");
        let file = dir.path().join(LAST_STARTED);
        let bytes = fs::read_to_string(&file).unwrap();
        for damaged in [bytes.replace("job-1", "job-3"), bytes[..bytes.len() / 2].to_owned(), String::new()] {
            fs::write(&file, damaged).unwrap();
            assert_eq!(last_started(dir.path()), None);
        }
    }
}
