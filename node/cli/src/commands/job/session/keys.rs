//! Reads stdin. In a terminal, some keys have a meaning of their own.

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

/// How many pieces of input may wait.
const INPUT_QUEUE_LEN: usize = 16;
/// Ctrl-C also ends the program that writes the input. The end counts only if no signal has come within this time.
const SIGNAL_GRACE_PERIOD: Duration = Duration::from_millis(50);

#[derive(Debug, PartialEq, Eq)]
pub enum StdinEvent {
    /// Bytes for the program.
    Data(Vec<u8>),
    /// Nothing comes after this.
    Last(Event),
}

/// Reads stdin until its end. `escapes` is given if it is the terminal of a job.
pub fn typed(mut escapes: Option<Escapes>) -> mpsc::Receiver<StdinEvent> {
    let (sender, receiver) = mpsc::channel(INPUT_QUEUE_LEN);
    // Nothing can interrupt a read from a terminal, so this thread ends with the process.
    thread::spawn(move || {
        let mut buffer = [0; 32 << 10];
        let was_terminal = io::stdin().is_terminal();
        let last = loop {
            let data = match stdio::read(io::stdin(), &mut buffer) {
                Ok(len @ 1..) => &buffer[..len],
                _ if escapes.is_some() || (was_terminal && !io::stdin().is_terminal()) => break Event::HangUp,
                Ok(0) => {
                    thread::sleep(SIGNAL_GRACE_PERIOD);
                    break Event::EndOfInput;
                }
                Err(error) => {
                    output::note(format_args!("hodei: cannot read stdin: {error}"));
                    break Event::BrokenInput;
                }
            };
            let (data, event) = escapes.as_mut().map_or_else(|| (data.to_vec(), None), |escapes| escapes.sift(data));
            if !data.is_empty() && sender.blocking_send(StdinEvent::Data(data)).is_err() {
                return;
            }
            if let Some(event) = event {
                break event;
            }
        };
        let _ = sender.blocking_send(StdinEvent::Last(last));
    });
    receiver
}

/// The escapes of ssh: a `~` at the beginning of a line waits for the next key, and `~~` is one `~`. Text that
/// the terminal marks as pasted has none.
pub struct Escapes {
    can_detach: bool,
    is_at_beginning: bool,
    has_tilde: bool,
    is_pasted: bool,
    /// The last keys.
    last: [u8; 6],
}

impl Escapes {
    /// `can_detach` says whether `~d` is one of them.
    pub fn new(can_detach: bool) -> Self {
        Self { can_detach, is_at_beginning: true, has_tilde: false, is_pasted: false, last: [0; 6] }
    }

    /// The keys that are for the program, up to the first escape.
    fn sift(&mut self, keys: &[u8]) -> (Vec<u8>, Option<Event>) {
        // What a terminal says by itself, such as the cursor's position, comes in one piece and is not typed.
        static REPORTS: LazyLock<Regex> =
            LazyLock::new(|| Regex::new(r"^(\x1b\[[?>]?[0-9;]*([IORcnt]|\$y))+$").expect("it is valid"));
        if REPORTS.is_match(keys) {
            return (keys.to_vec(), None);
        }
        let mut data = Vec::with_capacity(keys.len());
        for (at, &key) in keys.iter().enumerate() {
            // If more follows at once, it was pasted, and the rest would run in the local shell.
            let is_last = at + 1 == keys.len();
            match (std::mem::take(&mut self.has_tilde), key) {
                (true, b'.') if is_last => return (data, Some(Event::Stop)),
                (true, b'd') if is_last && self.can_detach => return (data, Some(Event::Detach)),
                (false, b'~') if self.is_at_beginning => self.has_tilde = true,
                (true, b'~') | (false, _) => data.push(key),
                (true, _) => data.extend([b'~', key]),
            }
            self.last.rotate_left(1);
            self.last[5] = key;
            self.is_pasted = &self.last == b"\x1b[200~" || (self.is_pasted && &self.last != b"\x1b[201~");
            self.is_at_beginning = matches!(key, b'\r' | b'\n') && !self.is_pasted;
        }
        (data, None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unmarked_paste_has_no_escapes() {
        let pasted = b"ls\r~deploy/bin/prepare\r~.\rls\r";
        assert_eq!(Escapes::new(true).sift(pasted), (pasted.into(), None));
    }

    #[test]
    fn an_answer_of_the_terminal_does_not_begin_a_line() {
        let mut escapes = Escapes::new(true);
        assert_eq!(escapes.sift(b"\x1b[8;6R"), (b"\x1b[8;6R".into(), None));
        assert_eq!(escapes.sift(b"~d").1, Some(Event::Detach));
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
            assert_eq!(Escapes::new(can_detach).sift(keys.as_bytes()), (data.into(), event), "{keys:?}");
            let mut escapes = Escapes::new(can_detach);
            let slowly: Vec<_> = keys.bytes().map(|key| escapes.sift(&[key])).collect();
            assert_eq!(slowly.iter().flat_map(|(data, _)| data.clone()).collect::<Vec<_>>(), data.as_bytes());
            assert_eq!(slowly.iter().find_map(|(_, event)| *event), event);
        }
    }
}
