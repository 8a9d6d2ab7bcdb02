//! Tracks the modes that a program has enabled in its terminal, such as the alternate screen and mouse reporting.
//!
//! A job's terminal outlives the clients that attach to it. A client must reset these modes in its own terminal when it
//! detaches, and set them when it attaches.

use std::{collections::BTreeSet, fmt::Write as _};

/// The xterm private modes that are tracked and are off by default: application cursor keys, three kinds of alternate
/// screen, mouse and focus reporting, and bracketed paste.
const TRACKED_MODES: [u16; 12] = [1, 47, 1000, 1002, 1003, 1004, 1005, 1006, 1015, 1047, 1049, 2004];
/// The xterm private mode that shows the cursor. Unlike the [`TRACKED_MODES`], it is on by default.
const CURSOR: u16 = 25;
/// Longer escape sequences are ignored.
const MAX_SEQUENCE_LEN: usize = 64;

/// The terminal modes that a program has changed from their defaults.
#[derive(Debug, Default)]
pub struct Modes {
    changed: BTreeSet<u16>,
    /// The escape sequence that is being parsed, without its ESC.
    partial: Option<Vec<u8>>,
}

impl Modes {
    pub const fn new() -> Self {
        Self { changed: BTreeSet::new(), partial: None }
    }

    /// Scans terminal output. An escape sequence may be split across calls.
    pub fn observe(&mut self, output: &[u8]) {
        for &byte in output {
            match (byte, self.partial.take()) {
                (0x1b, _) => self.partial = Some(Vec::new()),
                // `ESC c` resets the terminal.
                (b'c', Some(partial)) if partial.is_empty() => self.changed.clear(),
                (b'h' | b'l', Some(partial)) => self.switch(&partial, byte == b'h'),
                (b'[' | b'?' | b';' | b'0'..=b'9', Some(mut partial)) if partial.len() < MAX_SEQUENCE_LEN => {
                    partial.push(byte);
                    self.partial = Some(partial);
                }
                _ => {}
            }
        }
    }

    fn switch(&mut self, sequence: &[u8], on: bool) {
        let numbers = String::from_utf8_lossy(sequence.strip_prefix(b"[?").unwrap_or_default());
        for mode in numbers.split(';').filter_map(|number| number.parse().ok()) {
            let is_on_by_default = mode == CURSOR;
            if on == is_on_by_default {
                self.changed.remove(&mode);
            } else if mode == CURSOR || TRACKED_MODES.contains(&mode) {
                self.changed.insert(mode);
            }
        }
    }

    /// The escape sequences that set these modes.
    pub fn enter(&self) -> String {
        self.sequences(true)
    }

    /// The escape sequences that reset the changed modes to their defaults.
    pub fn leave(&self) -> String {
        self.sequences(false)
    }

    fn sequences(&self, enter: bool) -> String {
        self.changed.iter().fold(String::new(), |mut text, mode| {
            let _ = write!(text, "\x1b[?{mode}{}", if enter == (*mode == CURSOR) { 'l' } else { 'h' });
            text
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_followed_wherever_the_output_is_cut() {
        let output = b"\x1b[?2004h$ vi\x1b[?2004l\x1b[?1049hhello\x1b[?1006;1000h\x1b[4h\x1b[?7h\x1b[?25l[?1h";
        for cut in 0..output.len() {
            let mut modes = Modes::new();
            modes.observe(&output[..cut]);
            modes.observe(&output[cut..]);
            assert_eq!(modes.enter(), "\x1b[?25l\x1b[?1000h\x1b[?1006h\x1b[?1049h");
            modes.observe(modes.leave().as_bytes());
            assert_eq!(modes.leave(), "");
        }
    }
}
