//! A terminal at which a test types, and the commands that run in it.

use std::{
    fs::File,
    os::fd::OwnedFd,
    process::{Command, Stdio},
    time::Duration,
};

use rustix::{
    fs::{Mode, OFlags, open},
    pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt},
    termios::{Winsize, tcsetwinsize},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    process::Child,
    time::timeout,
};

use crate::proc::die_with_parent;

/// How long a test waits for more output.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Both sides of a pseudo-terminal. Its methods panic on any error.
pub struct Terminal {
    master: tokio::fs::File,
    slave: OwnedFd,
}

impl Terminal {
    pub fn open() -> Self {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).expect("a terminal");
        grantpt(&master).and_then(|()| unlockpt(&master)).expect("a new terminal can be unlocked");
        let name = ptsname(&master, Vec::new()).expect("a terminal has a name");
        let slave = open(&name, OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty());
        Self { master: File::from(master).into(), slave: slave.expect("an unlocked terminal opens") }
    }

    /// Starts a command that reads from this terminal and writes to it.
    #[must_use]
    pub fn run(&self, command: Command) -> Child {
        let slave = || Stdio::from(self.slave.try_clone().expect("a free descriptor"));
        start(command, slave(), slave())
    }

    /// Changes the size. This is not the controlling terminal of any process, so the caller must send SIGWINCH itself.
    pub fn resize(&self, rows: u16, columns: u16) {
        let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&self.slave, size).expect("an open terminal can be resized");
    }

    /// Types keys.
    pub async fn press(&mut self, keys: &str) {
        self.master.write_all(keys.as_bytes()).await.expect("an open terminal takes keys");
    }

    /// Reads until the terminal has shown this text.
    pub async fn until(&mut self, text: &str) {
        let mut shown = String::new();
        let mut buffer = [0; 4096];
        while !shown.contains(text) {
            let len = timeout(WAIT_TIMEOUT, self.master.read(&mut buffer)).await;
            let len = len.unwrap_or_else(|_| panic!("{text:?} does not come after {shown:?}"));
            shown.push_str(&String::from_utf8_lossy(&buffer[..len.expect("an open terminal can be read")]));
        }
    }
}

/// Starts a command with pipes as its input and output.
#[must_use]
pub fn piped(command: Command) -> Child {
    start(command, Stdio::piped(), Stdio::piped())
}

fn start(mut command: Command, stdin: Stdio, stdout: Stdio) -> Child {
    die_with_parent(&mut command);
    command.stdin(stdin).stdout(stdout).stderr(Stdio::null());
    tokio::process::Command::from(command).kill_on_drop(true).spawn().expect("the program exists")
}
