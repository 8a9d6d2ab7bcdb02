//! Accepts the clients of an [interactive](super::interactive) job, and passes their input to its program.
//!
//! Input survives reconnects of agents, nodes and clients: each connection starts with the number of bytes received so
//! far, and the client resumes there. Only the newest connection is served.
//!
//! Output travels through the job's log, which has no backpressure from readers. So a client at a terminal reports how
//! much it has displayed, and a [`Screen`] throttles the program.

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

/// How long a client that pipes input may stay disconnected. After that the job fails, because truncated input must
/// not look complete.
pub const CLIENT_RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum bytes of output that the client has not displayed yet.
const MAX_UNSHOWN_BYTES: u64 = 256 << 10;
/// If a client reports no progress for this long, the program may write some more. Masked secrets and gaps in the log
/// can make the client's count differ from the program's.
const CLIENT_STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// A chunk of input above this size is treated as pasted, not typed.
const PASTE_THRESHOLD_BYTES: usize = 1 << 10;
/// How long the terminal keeps a wrong size in order to make the program redraw.
const REDRAW_DELAY: Duration = Duration::from_millis(100);

/// The socket address of a job's main process. It is in the abstract namespace, so the job's directory stays empty.
pub fn address(pid: u32, job: &str) -> String {
    format!("\0hodei-input-{pid}-{job}")
}

/// A job's terminal, and the state of the client that displays it.
pub struct Screen {
    pub terminal: Terminal,
    modes: RefCell<Modes>,
    /// The bytes of output that the client has not displayed yet; `None` if no client reports its progress.
    unshown: Cell<Option<u64>>,
    has_shown: Notify,
}

impl Screen {
    pub fn new(terminal: Terminal) -> Self {
        Self { terminal, modes: RefCell::default(), unshown: Cell::default(), has_shown: Notify::new() }
    }

    /// Records output, and waits while the client is too far behind.
    pub async fn pace(&self, output: &[u8]) {
        self.modes.borrow_mut().observe(output);
        self.unshown.set(self.unshown.get().map(|unshown| unshown + output.len() as u64));
        while self.unshown.get().is_some_and(|unshown| unshown > MAX_UNSHOWN_BYTES) {
            if timeout(CLIENT_STALL_TIMEOUT, self.has_shown.notified()).await.is_err() {
                self.shown(MAX_UNSHOWN_BYTES / 8);
            }
        }
    }

    fn shown(&self, bytes: u64) {
        self.set_unshown(Some(self.unshown.get().unwrap_or(0).saturating_sub(bytes)));
    }

    /// Sets how much output the client has yet to display. `None` turns throttling off.
    pub fn set_unshown(&self, unshown: Option<u64>) {
        self.unshown.set(unshown);
        self.has_shown.notify_one();
    }

    /// Sends the program's terminal modes to a new client, and triggers a redraw by changing the terminal's size.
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
    /// Input that was received but not yet written to the program.
    pending: Vec<u8>,
    /// The total bytes of input received.
    received: u64,
    /// The number of connections so far.
    client_count: u64,
    /// The number of the last connection for which the screen was drawn.
    last_drawn_client: u64,
}

impl<'a> InputServer<'a> {
    pub fn new(screen: Option<&'a Screen>, input: Input) -> Self {
        Self { screen, input, pending: Vec::new(), received: 0, client_count: 0, last_drawn_client: 1 }
    }

    /// Serves the newest client. Accepts connections only from the uid `agent`. Returns when a client that pipes input
    /// has not reconnected within `reconnect_timeout`.
    pub async fn serve(&mut self, listener: Option<UnixListener>, agent: u32, reconnect_timeout: Duration) {
        let Some(listener) = listener else { return std::future::pending().await };
        let mut client = None::<Connection>;
        let mut disconnected_at = Instant::now();

        loop {
            // Only piped input that is still open has a reconnect timeout. A terminal may stay without a client.
            let awaits_reconnect = client.is_none() && self.input.is_some() && self.screen.is_none();
            tokio::select! {
                // A new client replaces the current one, and is told from which byte to resume its input.
                Ok((stream, _)) = listener.accept() => if stream.peer_cred().is_ok_and(|peer| peer.uid() == agent) {
                    let message = "another client has taken over".to_owned();
                    let end = TerminalEnd { exit_code: 0, message };
                    send_to_client(&mut client, terminal_output::Kind::End(end)).await;

                    client = Some(framed(stream));
                    self.client_count += 1;
                    self.stop_throttling();
                    send_to_client(&mut client, terminal_output::Kind::Taken(self.received)).await;
                },
                written = write(&mut self.input, &self.pending), if !self.pending.is_empty() => match written {
                    Ok(len) => drop(self.pending.drain(..len)),
                    // The program has closed its stdin.
                    Err(_) => {
                        self.input = None;
                        self.pending = Vec::new();
                    }
                },
                input = next(&mut client), if client.is_some() && self.pending.is_empty() => {
                    let Some(input) = input else {
                        client = None;
                        disconnected_at = Instant::now();
                        self.stop_throttling();
                        continue;
                    };
                    let needs_ack = self.handle_input(input).await;
                    if needs_ack {
                        send_to_client(&mut client, terminal_output::Kind::Taken(self.received)).await;
                    }
                }
                () = sleep_until(disconnected_at + reconnect_timeout), if awaits_reconnect => return,
            }
        }
    }

    fn stop_throttling(&self) {
        if let Some(screen) = self.screen {
            screen.set_unshown(None);
        }
    }

    /// Handles a message of the client. Returns whether it carried data, which must be acknowledged.
    async fn handle_input(&mut self, input: TerminalInput) -> bool {
        match (input.kind, self.screen) {
            (Some(Kind::Data(data)), _) => {
                // Stop throttling the output during a long paste. The client's reports of displayed output may be
                // queued behind the pasted data, which would stall the program.
                if data.len() > PASTE_THRESHOLD_BYTES {
                    self.stop_throttling();
                }

                self.received += data.len() as u64;
                if self.input.is_some() {
                    self.pending = data;
                }
                return true;
            }
            (Some(Kind::Size(size)), Some(screen)) => {
                let is_new_client = self.last_drawn_client < self.client_count;
                if is_new_client {
                    self.last_drawn_client = self.client_count;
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

async fn send_to_client(client: &mut Option<Connection>, kind: terminal_output::Kind) {
    if let Some(client) = client {
        // Ignore a failure: the next read detects the disconnect.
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
