//! The only place that starts a process as a job's user. [`Image::spawn`] starts the job and each command of
//! `job exec`, and [`helper`] runs the agent's own code. Both change the user with [`become_user`].
//!
//! If the kernel supports it (`clone3` with `CLONE_INTO_CGROUP`, which needs cgroup v2 and Linux 5.7), the process is
//! created inside its cgroup, which costs nothing. On x86-64 it also shares the watchdog's memory until it
//! executes the program, and the watchdog waits meanwhile. Copying the memory would take longer than the rest of the
//! start.
//!
//! Otherwise the process is forked and moves itself into the group before it can have children. The kernel may delay
//! this for a grace period of RCU, about ten milliseconds. Groups of cgroup v1 that limit the job's resources are
//! always joined in this way.
//!
//! In both cases the process and all its descendants are in their groups before the first instruction of the job's
//! program. The kernel kills the process if the watchdog dies at any time after the start.
//!
//! **Between fork and exec.** The new process has its watchdog's memory, or a copy of it, and makes system calls only.
//! Everything that it needs is in [`Image`] and `ChildSetup`, which are built before the fork. Every descriptor of the
//! watchdog is close-on-exec, and the new process resets the signals that the watchdog ignores or blocks. So the job
//! inherits nothing but its three standard streams, and its socket if it has one.

#![allow(unsafe_code, reason = "std offers no way to create a process inside a cgroup, nor to run code before exec")]

pub mod helper;

use std::{
    ffi::{CString, OsStr, c_char, c_int, c_long},
    fs::File,
    io::{self, Read as _},
    os::{
        fd::{AsRawFd, FromRawFd as _, OwnedFd, RawFd},
        unix::{ffi::OsStrExt as _, fs::fchown},
    },
    path::{Path, PathBuf},
    ptr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use nix::{
    errno::Errno,
    fcntl::OFlag,
    libc,
    sys::{
        prctl::set_pdeathsig,
        signal::{SigSet, SigmaskHow, Signal},
    },
    unistd::{Pid, geteuid, pipe2},
};
use parking_lot::Mutex;

use super::{exit::reap, sandbox, start_error::StartError};
use crate::host::{
    cgroup::Cgroup,
    function,
    job_dir::{User, as_user, set_thread_groups},
};

#[cfg(not(target_pointer_width = "64"))]
compile_error!("there setuid and setgid are other system calls: the plain ones take 16 bits");

/// From `<linux/sched.h>`. The constant of the libc crate is an `int`, which cannot hold this value.
const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;
/// From `<linux/sched.h>` (Linux 5.5): resets the watchdog's signal handlers to their defaults in the child.
const CLONE_CLEAR_SIGHAND: u64 = 0x1_0000_0000;
/// The stack of a process that shares the watchdog's memory, in bytes. The dynamic linker may need some of it.
#[cfg(target_arch = "x86_64")]
const CHILD_STACK_BYTES: usize = 32 << 10;
/// The soft limit of a job's open files. Jobs do not inherit the agent's much higher limit, which breaks `select()` and
/// slows down tools that close every possible descriptor. A job may raise its limit again.
const OPEN_FILES_LIMIT: libc::rlim_t = 65_536;
/// The descriptor of a job's socket. It has one digit, so every shell can redirect to it.
pub const SOCKET_FD: RawFd = 3;
/// The highest signal number of Linux.
const LAST_SIGNAL: c_int = 64;

/// A program with its arguments, environment, working directory and user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Image {
    /// The path of the program. No directories are searched.
    pub program: CString,
    /// The arguments. The first one is the name that the program is called by.
    pub arguments: Vec<CString>,
    /// `NAME=value`, each name once.
    pub environment: Vec<CString>,
    pub directory: CString,
    /// The user that the process runs as; `None`: the agent's user.
    pub user: Option<User>,
}

/// The settings of a new process, besides its [`Image`].
#[derive(Debug, Default)]
pub struct SpawnOptions {
    /// The cgroup through which the process is killed.
    pub cgroup: Option<Cgroup>,
    /// Additional cgroups, which limit the job's resources.
    pub limits: Vec<PathBuf>,
    /// Whether this job is the only job that runs in the agent's container.
    pub is_alone: bool,
    /// `None` means `/dev/null`.
    pub stdin: Option<OwnedFd>,
    /// The socket that the process inherits as [`SOCKET_FD`].
    pub socket: Option<Arc<OwnedFd>>,
    /// The process' `oom_score_adj`: how soon the kernel kills it when memory runs out. `None`: the same as the
    /// watchdog's.
    pub oom_score: Option<String>,
    pub sandbox: Option<SandboxHandle>,
}

/// What a process needs to run in a [sandbox].
#[derive(Clone, Debug)]
pub struct SandboxHandle {
    /// The mount namespace and the IPC namespace.
    pub namespaces: Arc<[OwnedFd; 2]>,
    /// Whether to set `PR_SET_NO_NEW_PRIVS`, which disables setuid programs such as `sudo`.
    pub no_new_privs: bool,
}

/// A started process, with the non-blocking read ends of its stdout and stderr.
#[derive(Debug)]
pub struct SpawnedProcess {
    /// The pid is not reused until the process is reaped.
    pub pid: Pid,
    pub stdout: OwnedFd,
    pub stderr: OwnedFd,
}

impl Image {
    /// Starts the process in a new session and process group. Returns once its `exec` has succeeded or failed.
    pub fn spawn(&self, options: &SpawnOptions) -> Result<SpawnedProcess, StartError> {
        self.start_child(options).map_err(|error| StartError::shortage("cannot start a process", &error))?
    }

    /// Creates the output pipes and starts the child. The outer error is a failure of this process, and the inner one
    /// explains why the child could not execute the program.
    fn start_child(&self, options: &SpawnOptions) -> io::Result<Result<SpawnedProcess, StartError>> {
        let stdin = match &options.stdin {
            Some(stdin) => stdin.as_raw_fd(),
            None => dev_null()?.as_raw_fd(),
        };
        let (stdout, stdout_writer) = pipe2(OFlag::O_CLOEXEC)?;
        let (stderr, stderr_writer) = pipe2(OFlag::O_CLOEXEC)?;
        for end in [&stdout, &stderr] {
            nix::fcntl::fcntl(end, nix::fcntl::FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        }

        if let Some(user) = &self.user {
            // Scripts and servers open /dev/stdout and /dev/stderr by name, so their user must own the pipes.
            for end in [&stdout_writer, &stderr_writer] {
                if let Err(error) = fchown(end, Some(user.uid), Some(user.gid)) {
                    return Ok(Err(self.explain_failure(SetupStep::User, &error, options)));
                }
            }
        }

        let streams = [stdin, stdout_writer.as_raw_fd(), stderr_writer.as_raw_fd()];
        // The child copies these descriptors to 0, 1 and 2 with dup2, which must not overwrite one of the sources. The
        // sources are above 2, because every watchdog keeps its own standard streams open.
        assert!(streams.iter().all(|fd| *fd > libc::STDERR_FILENO), "standard streams are open");

        let arguments = pointers(&self.arguments);
        let environment = pointers(&self.environment);
        let limits = options.limits.iter().map(|dir| Cgroup::at(dir.clone()).open_procs_file());
        let setup = ChildSetup {
            image: self,
            arguments: &arguments,
            environment: &environment,
            streams,
            socket: options.socket.as_ref().map(AsRawFd::as_raw_fd),
            failure: AtomicU64::new(0),
            limits: &limits.collect::<io::Result<Vec<_>>>()?,
            oom_score: options.oom_score.as_deref().map(str::as_bytes),
            sandbox: options.sandbox.as_ref(),
            parent: nix::unistd::getpid().as_raw(),
            ignored: ignored(),
        };

        let (pid, failure) = setup.start_child(options.cgroup.as_ref())?;
        Ok(match failure {
            None => Ok(SpawnedProcess { pid, stdout, stderr }),
            Some(Failure(step, error)) => {
                reap(pid)?;
                Err(self.explain_failure(step, &error, options))
            }
        })
    }

    /// Turns the failure of a child's setup step into an error for the job's owner.
    fn explain_failure(&self, step: SetupStep, error: &io::Error, options: &SpawnOptions) -> StartError {
        let program = self.program.to_string_lossy();
        let directory = self.directory.to_string_lossy();
        let is_in_tmp = options.sandbox.is_some() && sandbox::covers(Path::new(&*program));

        match (step, error.raw_os_error()) {
            (SetupStep::Exec, Some(libc::ENOENT | libc::ENOTDIR)) if is_in_tmp => StartError::not_found(format!(
                "{program}: the program or its interpreter does not exist; an isolated job has its own /tmp"
            )),
            (SetupStep::Exec, Some(libc::ENOENT | libc::ENOTDIR)) => {
                // If the program exists, its interpreter must be missing. If the program is not visible here, it may
                // still exist, because some file systems show files only to the job's own processes.
                let is_there = as_user(self.user.as_ref(), || Path::new(&*program).exists()).unwrap_or(false);
                let missing = if is_there { "its interpreter" } else { "the program or its interpreter" };
                StartError::not_found(format!("{program}: {missing} does not exist"))
            }
            (SetupStep::Exec, Some(libc::ENOEXEC)) => {
                StartError::not_permitted(format!("{program}: neither a program nor a script that begins with #!"))
            }
            (SetupStep::Exec, _) => StartError::io(&program, error),
            (SetupStep::Directory, Some(libc::ENOENT | libc::ENOTDIR)) => {
                StartError::no_directory(format!("working directory {directory}: does not exist"))
            }
            (SetupStep::Directory, _) => StartError::io(&format!("working directory {directory}"), error),
            (SetupStep::User, _) => StartError::not_permitted(format!("cannot run as another user: {error}")),
            (SetupStep::Groups, _) => StartError::shortage("cannot join the cgroup", error),
            (SetupStep::Other, _) => StartError::shortage("cannot start a process", error),
        }
    }
}

/// The program that is started as a watchdog or a helper. In tests the binary is elsewhere.
#[derive(Clone, Debug)]
pub struct Program(pub PathBuf);

impl Default for Program {
    /// This process' own binary, even if its file was replaced meanwhile.
    fn default() -> Self {
        Self(PathBuf::from("/proc/self/exe"))
    }
}

/// Held while a [`Program`] is started, and while a script is written, so that the two never overlap. A child that is
/// forked while a script is open for writing keeps the script open until its own exec. Until then, executing the script
/// fails with "text file busy".
pub static FORK_LOCK: Mutex<()> = Mutex::new(());

/// Everything that the child needs before exec. It is prepared in advance, because the child must not allocate.
struct ChildSetup<'a> {
    image: &'a Image,
    /// `arguments` and `environment` end with a null pointer.
    arguments: &'a [*const c_char],
    environment: &'a [*const c_char],
    /// The descriptors that become 0, 1 and 2.
    streams: [RawFd; 3],
    socket: Option<RawFd>,
    /// A child that shares the watchdog's memory stores its encoded [`Failure`] here. 0 means success.
    failure: AtomicU64,
    /// The `cgroup.procs` files of the cgroups that limit the job's resources.
    limits: &'a [File],
    oom_score: Option<&'a [u8]>,
    sandbox: Option<&'a SandboxHandle>,
    /// The pid of the watchdog, which starts the process.
    parent: libc::pid_t,
    /// The signals that the watchdog ignores.
    ignored: &'static [c_int],
}

impl ChildSetup<'_> {
    /// Creates the child. All signals are blocked meanwhile, because the watchdog's handlers must not run in the child.
    fn start_child(&self, cgroup: Option<&Cgroup>) -> io::Result<(Pid, Option<Failure>)> {
        let before = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
        let result = match cgroup {
            None => self.fork(None),
            // `clone3` fails with an old kernel, cgroup v1 or a seccomp filter. The child then joins the cgroup itself.
            Some(cgroup) => self.clone_into(cgroup).or_else(|_| self.fork(Some(&cgroup.open_procs_file()?))),
        };
        before.thread_set_mask()?;
        result
    }

    fn clone_into(&self, cgroup: &Cgroup) -> io::Result<(Pid, Option<Failure>)> {
        let group = File::open(cgroup.dir())?;

        // SAFETY: all zeros is a valid value of this structure of integers, and the kernel takes a zero as "not given".
        let mut clone_args: libc::clone_args = unsafe { std::mem::zeroed() };
        clone_args.flags = CLONE_INTO_CGROUP | CLONE_CLEAR_SIGHAND;
        clone_args.exit_signal = libc::SIGCHLD.unsigned_abs().into();
        clone_args.cgroup = group.as_raw_fd().unsigned_abs().into();

        // The failpoint lets tests on x86-64 take the path of all other architectures.
        #[cfg(target_arch = "x86_64")]
        if !hodei_common::armed!("tune::portable-spawn") {
            return self.clone_sharing_memory(&mut clone_args);
        }
        self.clone_copying_memory(&clone_args)
    }

    /// Calls `clone3` to create a child that shares this process's memory until exec. Such a child needs no pipe to
    /// report a failure.
    #[cfg(target_arch = "x86_64")]
    fn clone_sharing_memory(&self, clone_args: &mut libc::clone_args) -> io::Result<(Pid, Option<Failure>)> {
        unsafe extern "C" fn child(setup: *const std::ffi::c_void) -> ! {
            // SAFETY: the parent has passed a `ChildSetup`, and does not continue before this process has stopped using
            // its memory.
            unsafe { &*setup.cast::<ChildSetup<'_>>() }.become_job(None, SignalHandlers::Cleared, None)
        }

        let mut stack = Vec::<u128>::with_capacity(CHILD_STACK_BYTES / size_of::<u128>());
        clone_args.flags |= (libc::CLONE_VM | libc::CLONE_VFORK).unsigned_abs() as u64;
        clone_args.stack = stack.as_mut_ptr() as u64;
        clone_args.stack_size = CHILD_STACK_BYTES as u64;

        let result: c_long;
        // SAFETY: the new process resumes after the system call on its own stack, and calls `child`, which never
        // returns. All signals are blocked. This thread is suspended until the new process has called exec or exited,
        // so everything borrowed outlives its use, and the two processes never use the memory at the same time.
        unsafe {
            std::arch::asm!(
                "syscall",
                "test rax, rax",
                "jnz 2f",
                "xor ebp, ebp",
                "mov rdi, r12",
                "call r13",
                "ud2",
                "2:",
                inlateout("rax") libc::SYS_clone3 => result,
                in("rdi") ptr::from_mut(clone_args),
                in("rsi") size_of::<libc::clone_args>(),
                in("r12") ptr::from_ref(self),
                in("r13") child as unsafe extern "C" fn(*const std::ffi::c_void) -> !,
                lateout("rcx") _,
                lateout("r11") _,
            );
        }

        match result {
            pid if pid > 0 => Ok((Pid::from_raw(narrow(pid)), Failure::decode(self.failure.load(Ordering::Relaxed)))),
            error => Err(io::Error::from_raw_os_error(narrow(-error))),
        }
    }

    /// Calls `clone3` to create a child with a copy of this process's memory.
    fn clone_copying_memory(&self, clone_args: &libc::clone_args) -> io::Result<(Pid, Option<Failure>)> {
        let pipe = FailurePipe::new()?;
        // SAFETY: without CLONE_VM and without a stack this is a fork: the child has a copy of all memory, and
        // it only calls `become_job`. The kernel writes nothing to the structure.
        match unsafe { libc::syscall(libc::SYS_clone3, ptr::from_ref(clone_args), size_of_val(clone_args)) } {
            0 => self.become_job(None, SignalHandlers::Cleared, Some(pipe.end())),
            pid if pid > 0 => Ok((Pid::from_raw(narrow(pid)), pipe.failure())),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Forks the child, which joins its cgroup by writing to `procs_file`.
    fn fork(&self, procs_file: Option<&File>) -> io::Result<(Pid, Option<Failure>)> {
        let pipe = FailurePipe::new()?;
        // SAFETY: the child only calls `become_job`, which makes system calls only.
        match unsafe { libc::fork() } {
            0 => self.become_job(procs_file.map(AsRawFd::as_raw_fd), SignalHandlers::Inherited, Some(pipe.end())),
            pid if pid > 0 => Ok((Pid::from_raw(pid), pipe.failure())),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Runs in the child: executes the job's program, or reports the failure and exits. A child that does not share
    /// the watchdog's memory reports through the pipe `failure`.
    fn become_job(&self, procs_file: Option<RawFd>, handlers: SignalHandlers, failure: Option<RawFd>) -> ! {
        let Err(FailedStep(step)) = self.exec(procs_file, handlers);
        let encoded = Failure::encode(step, Errno::last_raw());
        self.failure.store(encoded, Ordering::Relaxed);

        let encoded = encoded.to_ne_bytes();
        // SAFETY: this writes a local variable and exits, without running anything that is registered for exit.
        unsafe {
            if let Some(failure) = failure {
                libc::write(failure, encoded.as_ptr().cast(), encoded.len());
            }
            libc::_exit(127);
        }
    }

    /// Sets up the child and executes the program. Returns only on failure, with `errno` set.
    fn exec(&self, procs_file: Option<RawFd>, handlers: SignalHandlers) -> Result<!, FailedStep> {
        self.die_with_watchdog()?;

        // SAFETY: these are only system calls. Their arguments are integers, or pointers to NUL-terminated strings and
        // null-terminated arrays that `self` borrows, all of which were created before the fork.
        unsafe {
            // Join the cgroups, and start a new session.
            for procs_file in procs_file.into_iter().chain(self.limits.iter().map(AsRawFd::as_raw_fd)) {
                check(SetupStep::Groups, libc::write(procs_file, b"0".as_ptr().cast(), 1) as c_long)?;
            }
            check(SetupStep::Other, libc::setsid().into())?;

            // Restore the default action of all signals. `CLONE_CLEAR_SIGHAND` does not reset ignored ones.
            let needs_reset = |signal: &c_int| handlers == SignalHandlers::Inherited || self.ignored.contains(signal);
            for signal in (1..=LAST_SIGNAL).filter(needs_reset) {
                // This fails for SIGKILL, SIGSTOP and the signals of the C library.
                libc::signal(signal, libc::SIG_DFL);
            }

            for (target, source) in (0..).zip(self.streams) {
                check(SetupStep::Other, libc::dup2(source, target).into())?;
            }

            if let Some(score) = self.oom_score {
                let file = libc::open(c"/proc/self/oom_score_adj".as_ptr(), libc::O_WRONLY | libc::O_CLOEXEC);
                check(SetupStep::Other, file.into())?;
                check(SetupStep::Other, libc::write(file, score.as_ptr().cast(), score.len()) as c_long)?;
            }

            let mut files = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
            if libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut files) == 0 && files.rlim_cur > OPEN_FILES_LIMIT {
                files.rlim_cur = OPEN_FILES_LIMIT;
                check(SetupStep::Other, libc::setrlimit(libc::RLIMIT_NOFILE, &raw const files).into())?;
            }

            // Enter the sandbox while this process still has the privileges for it.
            if let Some(sandbox) = self.sandbox {
                for namespace in sandbox.namespaces.iter() {
                    check(SetupStep::Other, libc::setns(namespace.as_raw_fd(), 0).into())?;
                }
                if sandbox.no_new_privs {
                    let [on, unused]: [c_long; 2] = [1, 0];
                    check(SetupStep::Other, libc::prctl(libc::PR_SET_NO_NEW_PRIVS, on, unused, unused, unused).into())?;
                }
                // Leave the agent's session keyring, or all jobs would share its keys. This may fail in a container.
                libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, ptr::null::<c_char>());
            }

            if let Some(user) = &self.image.user {
                become_user(user).map_err(|_| FailedStep(SetupStep::User))?;
                // The kernel clears the parent-death signal when the user changes.
                self.die_with_watchdog()?;
            }
            check(SetupStep::Directory, libc::chdir(self.image.directory.as_ptr()).into())?;

            // Mark all other descriptors close-on-exec. This fails before Linux 5.11, which is harmless, because the
            // watchdog opens them all that way.
            libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC);
            if let Some(socket) = self.socket {
                // This replaces the watchdog's descriptor 3, its socket to the agent, which the child does not need.
                check(SetupStep::Other, libc::dup2(socket, SOCKET_FD).into())?;
            }

            // Unblock all signals, and execute the program.
            let mut none = std::mem::MaybeUninit::uninit();
            libc::sigemptyset(none.as_mut_ptr());
            check(SetupStep::Other, libc::sigprocmask(libc::SIG_SETMASK, none.as_ptr(), ptr::null_mut()).into())?;
            let arguments = self.arguments.as_ptr();
            let environment = self.environment.as_ptr();
            libc::execve(self.image.program.as_ptr(), arguments, environment);
            Err(FailedStep(SetupStep::Exec))
        }
    }

    /// Asks the kernel to kill this process when the watchdog dies. Exits if the watchdog has died just before.
    fn die_with_watchdog(&self) -> Result<(), FailedStep> {
        // SAFETY: system calls with integers only.
        unsafe {
            if !function::lacks_prctl() {
                check(SetupStep::Other, libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL).into())?;
            }
            if libc::getppid() != self.parent {
                libc::_exit(127);
            }
        }
        Ok(())
    }
}

/// Whether a new child still has the watchdog's signal handlers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SignalHandlers {
    Inherited,
    Cleared,
}

/// Asks the kernel to kill this process when its parent dies. Use this only in processes that work for a job, because
/// it ignores EPERM. If `prctl` is denied, jobs run only in an AWS Lambda [`function`], where their orphaned processes
/// are killed in another way.
pub fn die_with_parent() -> nix::Result<()> {
    match set_pdeathsig(Signal::SIGKILL) {
        Err(Errno::EPERM) => Ok(()),
        result => result,
    }
}

/// Changes the user of this process, which must have one thread. Uses raw system calls, because the C library's
/// wrappers would signal the threads of the parent, whose memory the process may share.
fn become_user(user: &User) -> nix::Result<()> {
    // SAFETY: a system call with an integer.
    let set = |call, id: u32| Errno::result(unsafe { libc::syscall(call, id) });
    set(libc::SYS_setgid, user.gid)?;
    if geteuid().is_root() {
        set_thread_groups(&user.groups)?;
    }
    set(libc::SYS_setuid, user.uid).map(drop)
}

/// The signals that this process ignores. The set never changes, so it is cached.
fn ignored() -> &'static [c_int] {
    static IGNORED: OnceLock<Vec<c_int>> = OnceLock::new();
    IGNORED.get_or_init(|| {
        let is_ignored = |signal: &c_int| {
            // SAFETY: all zeros is a valid value of this structure, and the call only writes to it.
            unsafe {
                let mut now: libc::sigaction = std::mem::zeroed();
                libc::sigaction(*signal, ptr::null(), &raw mut now) == 0 && now.sa_sigaction == libc::SIG_IGN
            }
        };
        (1..=LAST_SIGNAL).filter(is_ignored).collect()
    })
}

/// The steps at which a new process may fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
enum SetupStep {
    Other,
    Groups,
    User,
    Directory,
    Exec,
}

/// Why the new process could not start the program: the step, and the error.
struct Failure(SetupStep, io::Error);

impl Failure {
    /// Encodes a failure as a number that is never 0.
    fn encode(step: SetupStep, errno: c_int) -> u64 {
        (u64::from(step as u8) + 1) << 32 | u64::from(errno.unsigned_abs())
    }

    /// Decodes a failure; `None` if the number is 0.
    fn decode(encoded: u64) -> Option<Self> {
        let steps = [SetupStep::Other, SetupStep::Groups, SetupStep::User, SetupStep::Directory, SetupStep::Exec];
        let step = usize::try_from((encoded >> 32).checked_sub(1)?).ok()?;
        let errno = c_int::try_from(encoded & u64::from(u32::MAX)).unwrap_or(0);
        Some(Self(steps.get(step).copied().unwrap_or(SetupStep::Other), io::Error::from_raw_os_error(errno)))
    }
}

/// A pipe through which a process that does not share the watchdog's memory reports its [`Failure`]. A successful exec
/// closes the pipe.
struct FailurePipe {
    reader: OwnedFd,
    writer: OwnedFd,
}

impl FailurePipe {
    fn new() -> io::Result<Self> {
        let (reader, writer) = pipe2(OFlag::O_CLOEXEC)?;
        Ok(Self { reader, writer })
    }

    /// The end to which the new process writes.
    fn end(&self) -> RawFd {
        self.writer.as_raw_fd()
    }

    /// Waits until the new process has failed or has started the program.
    fn failure(self) -> Option<Failure> {
        drop(self.writer);
        let mut encoded = [0; size_of::<u64>()];
        File::from(self.reader).read_exact(&mut encoded).ok()?;
        Failure::decode(u64::from_ne_bytes(encoded))
    }
}

/// The step that has failed. `errno` says why.
struct FailedStep(SetupStep);

fn check(step: SetupStep, result: c_long) -> Result<(), FailedStep> {
    if result < 0 { Err(FailedStep(step)) } else { Ok(()) }
}

/// A shared handle of `/dev/null`, for use as stdin.
fn dev_null() -> io::Result<&'static File> {
    static DEV_NULL: OnceLock<File> = OnceLock::new();
    match DEV_NULL.get() {
        Some(dev_null) => Ok(dev_null),
        None => File::open("/dev/null").map(|file| DEV_NULL.get_or_init(|| file)),
    }
}

/// Converts a string for use in system calls.
pub fn c_string(text: impl AsRef<OsStr>) -> io::Result<CString> {
    Ok(CString::new(text.as_ref().as_bytes())?)
}

/// Takes ownership of this process's stdin, and replaces it with `/dev/null`.
pub fn take_stdin() -> io::Result<OwnedFd> {
    let taken = nix::fcntl::fcntl(io::stdin(), nix::fcntl::FcntlArg::F_DUPFD_CLOEXEC(3))?;
    let dev_null = File::open("/dev/null")?;
    // SAFETY: both descriptors are open. The old stdin has just been duplicated.
    if unsafe { libc::dup2(dev_null.as_raw_fd(), libc::STDIN_FILENO) } < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(taken) })
}

fn pointers(strings: &[CString]) -> Vec<*const c_char> {
    strings.iter().map(|string| string.as_ptr()).chain([ptr::null()]).collect()
}

fn narrow(number: c_long) -> c_int {
    c_int::try_from(number).expect("process ids are ints")
}

#[cfg(test)]
mod tests;
