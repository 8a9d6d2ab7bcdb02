//! The terminal of the person who has called this program, for commands and jobs that somebody types into.

use std::{
    io::{self, IsTerminal as _, Read as _},
    sync::Mutex,
    thread,
};

use hodei_proto::v1::TerminalSize;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};

use crate::exit::Failure;

/// How many pieces of input may wait.
const WAITING: usize = 16;

/// Refuses `--tty` without a terminal.
///
/// # Errors
/// Standard input is none.
pub fn check() -> Result<(), Failure> {
    let refused = || Failure::bad_input("tty: expected a terminal as standard input").of("tty");
    if io::stdin().is_terminal() { Ok(()) } else { Err(refused()) }
}

/// The size of this terminal.
pub fn size() -> TerminalSize {
    let size = tcgetwinsize(io::stdin()).ok();
    size.map_or_else(TerminalSize::default, |size| TerminalSize {
        rows: size.ws_row.into(),
        columns: size.ws_col.into(),
    })
}

/// What somebody types.
pub enum Typed {
    /// Bytes for the program.
    Data(Vec<u8>),
    /// The input is whole.
    End,
    /// Enter `~.`
    Stop,
    /// Enter `~d`
    Detach,
}

/// Reads standard input until its end. With a terminal, some keys have a meaning of their own.
pub fn typed(tty: bool) -> mpsc::Receiver<Typed> {
    let (sender, receiver) = mpsc::channel(WAITING);
    // Nothing can interrupt a read from a terminal, so this thread ends with the process.
    thread::spawn(move || {
        let (mut buffer, mut escape) = ([0; 32 << 10], Escape::default());
        let last = loop {
            let data = match io::stdin().read(&mut buffer) {
                Ok(0) => break if tty { Typed::Stop } else { Typed::End },
                Ok(len) => &buffer[..len],
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => {
                    // Half an input must not look whole.
                    crate::output::note(format_args!("cannot read standard input: {error}"));
                    break Typed::Stop;
                }
            };
            let meant = tty.then(|| escape.find(data)).flatten();
            let (typed, is_last) = meant.map_or_else(|| (Typed::Data(data.to_vec()), false), |typed| (typed, true));
            if sender.blocking_send(typed).is_err() || is_last {
                return;
            }
        };
        let _ = sender.blocking_send(last);
    });
    receiver
}

/// Finds `~.` and `~d` at the beginning of a line.
#[derive(Default)]
struct Escape {
    typed: Vec<u8>,
}

impl Escape {
    fn find(&mut self, data: &[u8]) -> Option<Typed> {
        self.typed.extend_from_slice(data);
        let keep = self.typed.len().saturating_sub(3);
        let found = self.typed.windows(3).find_map(|three| match three {
            [b'\r' | b'\n', b'~', b'.'] => Some(Typed::Stop),
            [b'\r' | b'\n', b'~', b'd'] => Some(Typed::Detach),
            _ => None,
        });
        self.typed.drain(..keep);
        found
    }
}

/// The settings that this terminal had.
static BEFORE: Mutex<Option<Termios>> = Mutex::new(None);

/// A terminal that passes on each key as it is. Dropping this takes it back.
pub struct Raw;

impl Raw {
    /// Changes the terminal.
    ///
    /// # Errors
    /// The system refuses it.
    pub fn begin() -> Result<Self, Failure> {
        let begin = || {
            let before = tcgetattr(io::stdin())?;
            let mut raw = before.clone();
            raw.make_raw();
            *BEFORE.lock().expect("nobody panics with this lock") = Some(before);
            tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
            Ok(Self)
        };
        begin().map_err(|error: io::Error| Failure::other(format!("cannot change the terminal: {error}")))
    }

    fn end() {
        if let Some(before) = BEFORE.lock().expect("nobody panics with this lock").take() {
            let _ = tcsetattr(io::stdin(), OptionalActions::Drain, &before);
        }
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        Self::end();
    }
}

/// Takes the raw terminal back if this process is told to end.
pub async fn end_with_signals() {
    let [Ok(mut terminate), Ok(mut hang_up)] = [SignalKind::terminate(), SignalKind::hangup()].map(signal) else {
        return;
    };
    let number = tokio::select! {
        _ = terminate.recv() => 15,
        _ = hang_up.recv() => 1,
    };
    Raw::end();
    std::process::exit(128 + number);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_line_that_begins_so_ends_the_session() {
        let mut escape = Escape::default();
        let quiet = [&b"cd ~."[..], b"\r", b"~"].into_iter().all(|data| escape.find(data).is_none());
        assert!(quiet && matches!(escape.find(b"."), Some(Typed::Stop)));
        assert!(matches!(Escape::default().find(b"ls\r~d"), Some(Typed::Detach)));
        assert!(Escape::default().find(b"\r~a.").is_none());
    }
}
