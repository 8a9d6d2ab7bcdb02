//! Reads stdin, and recognizes escape sequences such as `~.` if it is a terminal.

use std::{
    io::{self, IsTerminal as _},
    sync::LazyLock,
    thread,
    time::Duration,
};

use hodei_client::stdio;
use regex::bytes::Regex;
use tokio::sync::mpsc;

use super::rules::Event;
use crate::output;

/// How many chunks of input may be queued.
const INPUT_QUEUE_LEN: usize = 16;
/// How long to wait for a signal before reporting EOF on stdin. In `producer | job run -i`, Ctrl-C also kills the
/// producer, which causes EOF. The signal must win, or the job would take the truncated input for complete.
const SIGNAL_GRACE_PERIOD: Duration = Duration::from_millis(50);

#[derive(Debug, PartialEq, Eq)]
pub enum StdinEvent {
    /// Bytes for the program.
    Data(Vec<u8>),
    /// The event that ends the input.
    Last(Event),
}

/// Reads stdin on a thread until it ends. Pass `escapes` if stdin is connected to a job's TTY.
pub fn read_stdin(mut escapes: Option<Escapes>) -> mpsc::Receiver<StdinEvent> {
    let (sender, receiver) = mpsc::channel(INPUT_QUEUE_LEN);

    // A read from a terminal cannot be interrupted, so this thread is never joined.
    thread::spawn(move || {
        if let Some(last_event) = forward_stdin(&mut escapes, &sender) {
            let _ = sender.blocking_send(StdinEvent::Last(last_event));
        }
    });
    receiver
}

/// Sends the bytes of stdin to `sender`. Returns the event that ends the input, or `None` if the receiver is dropped.
fn forward_stdin(escapes: &mut Option<Escapes>, sender: &mpsc::Sender<StdinEvent>) -> Option<Event> {
    let mut buffer = [0; 32 << 10];
    let is_raw_terminal = escapes.is_some();
    let was_terminal = io::stdin().is_terminal();
    let has_lost_terminal = || was_terminal && !io::stdin().is_terminal();

    loop {
        let input = match stdio::read(io::stdin(), &mut buffer) {
            Ok(len @ 1..) => &buffer[..len],
            // Ctrl-D causes no EOF in raw mode, so there EOF or an error means that the terminal was closed.
            _ if is_raw_terminal || has_lost_terminal() => return Some(Event::HangUp),
            Ok(0) => {
                thread::sleep(SIGNAL_GRACE_PERIOD);
                return Some(Event::EndOfInput);
            }
            Err(error) => {
                output::note(format_args!("hodei: cannot read stdin: {error}"));
                return Some(Event::BrokenInput);
            }
        };

        let (data, escape_event) = match escapes.as_mut() {
            Some(escapes) => escapes.scan(input),
            None => (input.to_vec(), None),
        };
        if !data.is_empty() {
            sender.blocking_send(StdinEvent::Data(data)).ok()?;
        }
        if escape_event.is_some() {
            return escape_event;
        }
    }
}

/// Recognizes ssh-style escapes: a `~` at the start of a line is held back until the next key, and `~~` sends one `~`.
/// Escapes are ignored within a bracketed paste.
pub struct Escapes {
    can_detach: bool,
    is_at_line_start: bool,
    has_tilde: bool,
    is_pasted: bool,
    /// The most recent bytes, to detect the markers of a bracketed paste.
    recent_bytes: [u8; 6],
}

impl Escapes {
    /// `can_detach` enables the escape `~d`.
    pub fn new(can_detach: bool) -> Self {
        Self { can_detach, is_at_line_start: true, has_tilde: false, is_pasted: false, recent_bytes: [0; 6] }
    }

    /// Returns the keys to forward to the program, up to the first escape, and that escape's event.
    fn scan(&mut self, keys: &[u8]) -> (Vec<u8>, Option<Event>) {
        // The terminal's replies to queries, such as for the cursor position, arrive in a read of their own. Forward
        // them without changing any state, because they are not keystrokes.
        static REPORTS: LazyLock<Regex> =
            LazyLock::new(|| Regex::new(r"^(\x1b\[[?>]?[0-9;]*([IORcnt]|\$y))+$").expect("it is valid"));
        if REPORTS.is_match(keys) {
            return (keys.to_vec(), None);
        }

        let mut data = Vec::with_capacity(keys.len());
        for (at, &key) in keys.iter().enumerate() {
            // A typed escape is the last byte of its read. If more bytes follow, the text was pasted. Ignore the escape
            // then, because after leaving the session the local shell would run the rest of the paste.
            let is_last = at + 1 == keys.len();
            let follows_tilde = std::mem::take(&mut self.has_tilde);
            if follows_tilde {
                match key {
                    b'.' if is_last => return (data, Some(Event::Stop)),
                    b'd' if is_last && self.can_detach => return (data, Some(Event::Detach)),
                    b'~' => data.push(key),
                    _ => data.extend([b'~', key]),
                }
            } else if key == b'~' && self.is_at_line_start {
                self.has_tilde = true;
            } else {
                data.push(key);
            }

            self.track_position(key);
        }
        (data, None)
    }

    /// Records whether the input after `key` is within a bracketed paste, and whether it starts a typed line.
    fn track_position(&mut self, key: u8) {
        self.recent_bytes.rotate_left(1);
        self.recent_bytes[5] = key;

        let starts_paste = &self.recent_bytes == b"\x1b[200~";
        let ends_paste = &self.recent_bytes == b"\x1b[201~";
        self.is_pasted = starts_paste || (self.is_pasted && !ends_paste);
        self.is_at_line_start = matches!(key, b'\r' | b'\n') && !self.is_pasted;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unmarked_paste_has_no_escapes() {
        let pasted = b"ls\r~deploy/bin/prepare\r~.\rls\r";
        assert_eq!(Escapes::new(true).scan(pasted), (pasted.into(), None));
    }

    #[test]
    fn an_answer_of_the_terminal_does_not_begin_a_line() {
        let mut escapes = Escapes::new(true);
        assert_eq!(escapes.scan(b"\x1b[8;6R"), (b"\x1b[8;6R".into(), None));
        assert_eq!(escapes.scan(b"~d").1, Some(Event::Detach));
    }

    #[test]
    fn escapes_are_those_of_ssh_however_fast_one_types() {
        for (can_detach, keys, data, event) in [
            (true, "cd ~.\r~.", "cd ~.\r", Some(Event::Stop)),
            (true, "\x1b[200~\r~.\x1b[201~\r~.", "\x1b[200~\r~.\x1b[201~\r", Some(Event::Stop)),
            (true, "~d", "", Some(Event::Detach)),
            (true, "~~deploy/x\r~/bin\r~\r", "~deploy/x\r~/bin\r~\r", None),
            (true, "~~~.", "~~.", None),
            (false, "\r~deploy", "\r~deploy", None),
        ] {
            assert_eq!(Escapes::new(can_detach).scan(keys.as_bytes()), (data.into(), event), "{keys:?}");
            let mut escapes = Escapes::new(can_detach);
            let slowly: Vec<_> = keys.bytes().map(|key| escapes.scan(&[key])).collect();
            assert_eq!(slowly.iter().flat_map(|(data, _)| data.clone()).collect::<Vec<_>>(), data.as_bytes());
            assert_eq!(slowly.iter().find_map(|(_, event)| *event), event);
        }
    }
}
