//! Accepts the clients of an [attended](super::attend) job, and passes their input to its program.
//!
//! Input survives agents, nodes and clients: each connection begins with the number of bytes that have come so far. Only
//! the newest connection counts. The job's output takes the way of all output, where nothing waits for a reader. So a
//! client at a terminal says what it has shown, and a [`Screen`] holds the program back.

use std::{
    cell::{Cell, RefCell},
    io::{self, Write as _},
    time::Duration,
};

use hodei_common::screen::Modes;
use hodei_proto::v1::{TerminalEnd, TerminalInput, TerminalOutput, terminal_input::Kind, terminal_output};
use tokio::{
    io::AsyncWriteExt as _,
    net::UnixListener,
    sync::Notify,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{Connection, framed, program::Input, pty::Terminal, receive, send};

/// How long a client with input may be away. Half an input must not look whole.
pub const CLIENT_RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How many bytes of output may be on their way to a terminal.
const ON_THE_WAY: u64 = 256 << 10;
/// If a client shows nothing for so long, the program may write once more. Masks and gaps make the counts differ.
const CLIENT_STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// More input than this at once was pasted.
const PASTE: usize = 1 << 10;
/// How long a terminal has another size, so that its program draws everything again.
const REDRAW_DELAY: Duration = Duration::from_millis(100);

/// The abstract address at which the main process of a job listens. It is no file, so the job's directory stays empty.
pub fn address(pid: u32, job: &str) -> String {
    format!("\0hodei-input-{pid}-{job}")
}

/// A job's terminal, and what is known of the window that shows it.
pub struct Screen {
    pub terminal: Terminal,
    modes: RefCell<Modes>,
    /// How much output the client has not shown; `None` if no client says so.
    unshown: Cell<Option<u64>>,
    has_shown: Notify,
}

impl Screen {
    pub fn new(terminal: Terminal) -> Self {
        Self { terminal, modes: RefCell::default(), unshown: Cell::default(), has_shown: Notify::new() }
    }

    /// Takes note of output. Returns when there is room for more.
    pub async fn pace(&self, output: &[u8]) {
        self.modes.borrow_mut().observe(output);
        self.unshown.set(self.unshown.get().map(|unshown| unshown + output.len() as u64));
        while self.unshown.get().is_some_and(|unshown| unshown > ON_THE_WAY) {
            if timeout(CLIENT_STALL_TIMEOUT, self.has_shown.notified()).await.is_err() {
                self.shown(ON_THE_WAY / 8);
            }
        }
    }

    fn shown(&self, bytes: u64) {
        self.expect(Some(self.unshown.get().unwrap_or(0).saturating_sub(bytes)));
    }

    /// Sets how much output a client has yet to show.
    pub fn expect(&self, unshown: Option<u64>) {
        self.unshown.set(unshown);
        self.has_shown.notify_one();
    }

    /// Gives a new window the program's modes, and has the program draw its screen. Programs do that if the size changes.
    async fn redraw(&self, rows: u32, columns: u32) {
        let modes = self.modes.borrow().enter();
        let _ = io::stdout().write_all(modes.as_bytes()).and_then(|()| io::stdout().flush());
        self.terminal.resize(rows, columns + 1);
        sleep(REDRAW_DELAY).await;
    }
}

/// Passes input on to the program.
pub struct InputServer<'a> {
    screen: Option<&'a Screen>,
    pub input: Input,
    /// What has come, and the program has not read yet.
    pending: Vec<u8>,
    /// How many bytes have come.
    taken: u64,
    /// How many clients have come, and the last one for which the screen was drawn.
    clients: u64,
    drawn_for: u64,
}

impl<'a> InputServer<'a> {
    pub fn new(screen: Option<&'a Screen>, input: Input) -> Self {
        Self { screen, input, pending: Vec::new(), taken: 0, clients: 0, drawn_for: 1 }
    }

    /// Serves the newest client that comes through a process of the user `agent`. Returns if the rest of the input will
    /// not come.
    pub async fn serve(&mut self, listener: Option<UnixListener>, agent: u32) {
        let Some(listener) = listener else { return std::future::pending().await };
        let mut client = None::<Connection>;
        let mut gone_at = Instant::now();
        loop {
            let is_missed = client.is_none() && self.input.is_some() && self.screen.is_none();
            tokio::select! {
                Ok((stream, _)) = listener.accept() => if stream.peer_cred().is_ok_and(|peer| peer.uid() == agent) {
                    let message = "another client has taken over".to_owned();
                    tell(&mut client, terminal_output::Kind::End(TerminalEnd { exit_code: 0, message })).await;
                    client = Some(framed(stream));
                    self.clients += 1;
                    self.screen.inspect(|screen| screen.expect(None));
                    tell(&mut client, terminal_output::Kind::Taken(self.taken)).await;
                },
                written = write(&mut self.input, &self.pending), if !self.pending.is_empty() => match written {
                    Ok(len) => drop(self.pending.drain(..len)),
                    // It reads nothing more.
                    Err(_) => (self.input, self.pending) = (None, Vec::new()),
                },
                input = next(&mut client), if client.is_some() && self.pending.is_empty() => if let Some(input) = input {
                    if self.take(input).await {
                        tell(&mut client, terminal_output::Kind::Taken(self.taken)).await;
                    }
                } else {
                    (client, gone_at) = (None, Instant::now());
                    self.screen.inspect(|screen| screen.expect(None));
                },
                () = sleep_until(gone_at + CLIENT_RECONNECT_TIMEOUT), if is_missed => return,
            }
        }
    }

    /// Returns whether it was data.
    async fn take(&mut self, input: TerminalInput) -> bool {
        match (input.kind, self.screen) {
            (Some(Kind::Data(data)), screen) => {
                // What the client says of its output may wait behind a paste.
                screen.filter(|_| data.len() > PASTE).inspect(|screen| screen.expect(None));
                self.taken += data.len() as u64;
                if self.input.is_some() {
                    self.pending = data;
                }
                return true;
            }
            (Some(Kind::Size(size)), Some(screen)) => {
                if std::mem::replace(&mut self.drawn_for, self.clients) < self.clients {
                    screen.redraw(size.rows, size.columns).await;
                }
                screen.terminal.resize(size.rows, size.columns);
            }
            (Some(Kind::Shown(bytes)), Some(screen)) => screen.shown(bytes),
            (Some(Kind::EndOfInput(_)), _) => self.input = None,
            _ => {}
        }
        false
    }
}

/// Writes some of the bytes. Nothing is written twice if the future is dropped.
async fn write(input: &mut Input, bytes: &[u8]) -> io::Result<usize> {
    match input {
        Some(input) => input.write(bytes).await,
        None => Ok(bytes.len()),
    }
}

async fn next(client: &mut Option<Connection>) -> Option<TerminalInput> {
    receive(client.as_mut()?).await
}

async fn tell(client: &mut Option<Connection>, kind: terminal_output::Kind) {
    if let Some(client) = client {
        // A client that is gone is noticed by reading.
        send(client, TerminalOutput { kind: Some(kind) }).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_program_waits_only_for_a_client_that_says_what_it_has_shown() {
        let screen = Screen::new(Terminal::open(24, 80).unwrap());
        let much = vec![b'x'; 300 << 10];
        assert!(screen.pace(&much).now_or_never().is_some());
        screen.shown(0);
        let mut waiting = Box::pin(screen.pace(&much));
        assert!((&mut waiting).now_or_never().is_none());
        screen.shown(100 << 10);
        assert!(waiting.now_or_never().is_some());
    }
}
