//! A child process that never outlives its owner, and reports on its standard output when it is ready.

use std::{
    fs::{self, File},
    io,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

use nix::{
    sys::{prctl, signal::Signal},
    unistd::{Pid, getppid, setsid},
};

use crate::wait;

/// A started process. Dropping it kills it and waits for it.
#[derive(Debug)]
pub struct Proc {
    name: String,
    child: Child,
    stdout: PathBuf,
    stderr: PathBuf,
}

impl Proc {
    /// Starts `command` with its output in `<dir>/<name>.out` and `<dir>/<name>.err`.
    ///
    /// The kernel kills the child when the *thread* that started it ends. So start it from a thread that lives long
    /// enough: that of the test, or `main`.
    ///
    /// # Panics
    /// If the process cannot be started.
    #[must_use]
    pub fn spawn(name: &str, command: &mut Command, dir: &Path) -> Self {
        let stdout = dir.join(format!("{name}.out"));
        let stderr = dir.join(format!("{name}.err"));
        let open = |path: &Path| File::create(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        command.stdin(Stdio::null()).stdout(open(&stdout)).stderr(open(&stderr));
        die_with_parent(command);
        let child = command.spawn().unwrap_or_else(|e| panic!("{name} does not start: {e}"));
        Self { name: name.to_owned(), child, stdout, stderr }
    }

    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id().cast_signed())
    }

    /// Sends a signal.
    ///
    /// # Panics
    /// If the process is gone.
    pub fn signal(&self, signal: Signal) {
        nix::sys::signal::kill(self.pid(), signal).unwrap_or_else(|e| panic!("{signal} to {}: {e}", self.name));
    }

    /// Kills the process with SIGKILL and reaps it.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Waits until standard output has a line that is exactly `ready`.
    ///
    /// # Panics
    /// If the process ends before, or is not ready in time. The message contains its standard error.
    pub async fn ready(&mut self, within: Duration) {
        let name = self.name.clone();
        wait::until_true(&format!("{name} is ready (see {})", self.stderr.display()), within, || {
            let ready = self.stdout_text().lines().any(|line| line == "ready");
            if !ready && let Some(status) = self.child.try_wait().expect("a child can be waited for") {
                panic!("{name} ended with {status} before it was ready:\n{}", self.stderr_text());
            }
            async move { ready }
        })
        .await;
    }

    /// Waits until the process ends by itself.
    ///
    /// # Panics
    /// If it does not end in time.
    pub async fn exit(&mut self, within: Duration) -> ExitStatus {
        let name = self.name.clone();
        wait::until(&format!("{name} ends"), within, || {
            let status = self.child.try_wait().expect("a child can be waited for");
            async move { status }
        })
        .await
    }

    pub fn is_gone(&mut self) -> bool {
        self.child.try_wait().expect("a child can be waited for").is_some()
    }

    pub fn stdout(&self) -> Vec<u8> {
        fs::read(&self.stdout).unwrap_or_default()
    }

    /// The standard output so far, as text.
    pub fn stdout_text(&self) -> String {
        String::from_utf8_lossy(&self.stdout()).into_owned()
    }

    /// The standard error so far, as text.
    pub fn stderr_text(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.stderr).unwrap_or_default()).into_owned()
    }
}

impl Drop for Proc {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Lets the kernel kill the child when the thread that starts it ends.
#[allow(unsafe_code)]
pub fn die_with_parent(command: &mut Command) {
    let parent = nix::unistd::getpid();
    let hook = move || {
        prctl::set_pdeathsig(Signal::SIGKILL)?;
        // The parent may have died before the signal was set. The kernel would then never send it.
        if getppid() == parent { Ok(()) } else { Err(io::Error::other("the parent is gone")) }
    };
    // SAFETY: between fork and exec this calls only prctl(2) and getppid(2), which are async-signal-safe. The
    // successful path does not allocate.
    unsafe {
        command.pre_exec(hook);
    }
}

/// Starts the process in a new session, like a daemon. Linux divides CPU time among sessions first (autogroups), so a
/// whole cluster in one session would get only the share of a single program.
#[allow(unsafe_code)]
pub fn start_session(command: &mut Command) {
    let hook = || setsid().map(drop).map_err(io::Error::from);
    // SAFETY: between fork and exec this calls only setsid(2), which is async-signal-safe, and does not allocate.
    unsafe {
        command.pre_exec(hook);
    }
}
