//! The local terminal: its size, raw mode, and the modes that a job's output has switched on.

use std::{
    io::{self, IsTerminal as _},
    sync::{LazyLock, Mutex, MutexGuard},
};

use hodei_client::stdio;
use hodei_common::screen::Modes;
use hodei_proto::v1::TerminalSize;
use regex::bytes::Regex;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::{sync::Notify, task::spawn_blocking};

use crate::exit::Failure;

/// The state of the local terminal while a [`Window`] exists. It is global because a process has only one terminal.
static SCREEN: Mutex<Option<ScreenState>> = Mutex::new(None);
static OUTPUT_SHOWN: Notify = Notify::const_new();

#[derive(Default)]
struct ScreenState {
    modes: Modes,
    /// How many bytes have been displayed, but not yet acknowledged to the job.
    unacknowledged_bytes: u64,
    strips_queries: bool,
}

/// Sets whether terminal queries are stripped from the job's output. A terminal answers them on stdin, which produces
/// stray input if the output is a replay or stdin is not forwarded to the job.
pub fn ignore_queries(strips_queries: bool) {
    if let Some(state) = &mut *screen() {
        state.strips_queries = strips_queries;
    }
}

/// Strips the queries for the cursor position and for the terminal's type, modes, size, colours and settings.
fn strip_queries(output: &[u8]) -> Vec<u8> {
    static QUERY: LazyLock<Regex> = LazyLock::new(|| {
        let pattern =
            r"\x1b(\[([?>=]?[0-9;]*([nct]|\$p)|>[0-9]*q|\?u)|\][0-9;a-z]*;\?(\x07|\x1b\\)|P[+$]q[^\x1b]*\x1b\\|Z)";
        Regex::new(pattern).expect("it is valid")
    });
    QUERY.replace_all(output, b"").into_owned()
}

fn screen() -> MutexGuard<'static, Option<ScreenState>> {
    SCREEN.lock().expect("nobody panics with this lock")
}

/// Rejects `--tty` if stdin is not a terminal.
pub fn check() -> Result<(), Failure> {
    let refused = || Failure::bad_input("tty: stdin is not a terminal").with_field("tty");
    if io::stdin().is_terminal() { Ok(()) } else { Err(refused()) }
}

pub fn size() -> TerminalSize {
    let size = tcgetwinsize(io::stdin()).ok();
    size.map_or_else(TerminalSize::default, |size| TerminalSize {
        rows: size.ws_row.into(),
        columns: size.ws_col.into(),
    })
}

/// Writes a job's output to stdout or stderr.
pub async fn show(stderr: bool, mut bytes: Vec<u8>) -> io::Result<()> {
    let len = bytes.len() as u64;
    if let Some(state) = &mut *screen() {
        state.modes.observe(&bytes);
        if state.strips_queries {
            bytes = strip_queries(&bytes);
        }
    }

    let write = move || if stderr { stdio::write(io::stderr(), &bytes) } else { stdio::write(io::stdout(), &bytes) };
    spawn_blocking(write).await??;

    if let Some(state) = &mut *screen() {
        state.unacknowledged_bytes += len;
    }
    OUTPUT_SHOWN.notify_one();
    Ok(())
}

/// As [`show`], for a command that ends if it cannot write.
pub async fn show_or_fail(stderr: bool, bytes: Vec<u8>) -> Result<(), Failure> {
    show(stderr, bytes).await.map_err(|error| Failure::other(format!("cannot write the output: {error}")))
}

/// Waits until a [`Window`] has shown more output, and returns how many bytes. Cancel-safe.
pub async fn shown() -> u64 {
    loop {
        OUTPUT_SHOWN.notified().await;
        if let Some(bytes @ 1..) = screen().as_mut().map(|state| std::mem::take(&mut state.unacknowledged_bytes)) {
            return bytes;
        }
    }
}

/// A guard for showing a job's output in the local terminal. Dropping it resets the modes that the job has left on.
pub struct Window;

impl Window {
    /// Returns `None` if stdout is not a terminal. See [`ignore_queries`] for `strips_queries`.
    pub fn begin(strips_queries: bool) -> Option<Self> {
        io::stdout().is_terminal().then(|| {
            *screen() = Some(ScreenState { strips_queries, ..ScreenState::default() });
            Self
        })
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        let state = screen().take().unwrap_or_default();
        let _ = stdio::write(io::stdout(), state.modes.leave().as_bytes());
    }
}

/// A guard that holds the terminal's original settings while keys are forwarded. Dropping it restores them.
pub struct RawMode(Termios);

impl RawMode {
    /// Saves the local terminal's settings and disables its echo, but does not enter raw mode yet.
    ///
    /// Echo is off for two reasons. The job's terminal echoes keys itself. And the job may query the local terminal
    /// before input is forwarded, in which case the terminal's replies would appear on the screen.
    pub fn prepare() -> Result<Self, Failure> {
        let this = Self(tcgetattr(io::stdin()).map_err(cannot_change)?);
        this.change(|settings| settings.local_modes -= LocalModes::ECHO)?;
        Ok(this)
    }

    /// Enters raw mode, in which every key is passed on unchanged.
    pub fn begin(&self) -> Result<(), Failure> {
        self.change(Termios::make_raw)
    }

    fn change(&self, change: fn(&mut Termios)) -> Result<(), Failure> {
        let mut settings = self.0.clone();
        change(&mut settings);
        tcsetattr(io::stdin(), OptionalActions::Now, &settings).map_err(cannot_change)
    }
}

fn cannot_change(error: rustix::io::Errno) -> Failure {
    Failure::other(format!("cannot configure the terminal: {error}"))
}

impl Drop for RawMode {
    fn drop(&mut self) {
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_questions_are_taken_out() {
        let output = b"a\x1b[6n\x1b[>c\x1b[31mb\x1b]11;?\x07\x1b[?12$p\x1bP+q544e\x1b\\\x1b[2 q\x1b]0;title\x07\xff";
        assert_eq!(strip_queries(output), b"a\x1b[31mb\x1b[2 q\x1b]0;title\x07\xff");
    }
}
