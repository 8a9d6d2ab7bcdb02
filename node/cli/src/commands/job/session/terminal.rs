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

/// What a job has shown in this terminal. A process has only one.
static SCREEN: Mutex<Option<ScreenState>> = Mutex::new(None);
static HAS_SHOWN: Notify = Notify::const_new();

#[derive(Default)]
struct ScreenState {
    modes: Modes,
    /// The bytes that the job has not been told of.
    untold: u64,
    is_muted: bool,
}

/// Says whether the job's questions are kept from the terminal. It would answer as if somebody had typed: wrong if they
/// are old, or if the keys do not go to the job.
pub fn mute(is_muted: bool) {
    screen().iter_mut().for_each(|shown| shown.is_muted = is_muted);
}

/// Output without the requests for the cursor's position, the terminal's kind, modes and size, its colours and its settings.
fn without_questions(output: &[u8]) -> Vec<u8> {
    static QUESTION: LazyLock<Regex> = LazyLock::new(|| {
        let pattern =
            r"\x1b(\[([?>=]?[0-9;]*([nct]|\$p)|>[0-9]*q|\?u)|\][0-9;a-z]*;\?(\x07|\x1b\\)|P[+$]q[^\x1b]*\x1b\\|Z)";
        Regex::new(pattern).expect("it is valid")
    });
    QUESTION.replace_all(output, b"").into_owned()
}

fn screen() -> MutexGuard<'static, Option<ScreenState>> {
    SCREEN.lock().expect("nobody panics with this lock")
}

/// Refuses `--tty` without a terminal.
pub fn check() -> Result<(), Failure> {
    let refused = || Failure::bad_input("tty: expected a terminal as standard input").of("tty");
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
    if let Some(shown) = &mut *screen() {
        shown.modes.observe(&bytes);
        if shown.is_muted {
            bytes = without_questions(&bytes);
        }
    }
    let write = move || if stderr { stdio::write(io::stderr(), &bytes) } else { stdio::write(io::stdout(), &bytes) };
    spawn_blocking(write).await??;
    screen().iter_mut().for_each(|shown| shown.untold += len);
    HAS_SHOWN.notify_one();
    Ok(())
}

/// Waits until a [`Window`] has shown more output, and returns how many bytes. Cancel-safe.
pub async fn shown() -> u64 {
    loop {
        HAS_SHOWN.notified().await;
        if let Some(bytes @ 1..) = screen().as_mut().map(|shown| std::mem::take(&mut shown.untold)) {
            return bytes;
        }
    }
}

/// This terminal while it shows that of a job. Dropping this switches off the modes that the job has left on.
pub struct Window;

impl Window {
    /// `None` if stdout goes elsewhere. See [`mute`] for `is_muted`.
    pub fn begin(is_muted: bool) -> Option<Self> {
        io::stdout().is_terminal().then(|| {
            *screen() = Some(ScreenState { is_muted, ..ScreenState::default() });
            Self
        })
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        let shown = screen().take().unwrap_or_default();
        let _ = stdio::write(io::stdout(), shown.modes.leave().as_bytes());
    }
}

/// This terminal while its keys are for a job. Dropping this takes it back.
pub struct RawMode(Termios);

impl RawMode {
    /// Only switches the echo off: the job's terminal echoes, and may ask this one questions before it takes input.
    pub fn prepare() -> Result<Self, Failure> {
        let this = Self(tcgetattr(io::stdin()).map_err(cannot_change)?);
        this.change(|settings| settings.local_modes -= LocalModes::ECHO).map(|()| this)
    }

    /// Passes on each key as it is.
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
        assert_eq!(without_questions(output), b"a\x1b[31mb\x1b[2 q\x1b]0;title\x07\xff");
    }
}
