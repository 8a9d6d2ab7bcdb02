//! SIGINT and SIGTERM, for commands that clean up before they exit.

use std::time::Duration;

use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::Instant,
};

use crate::exit::Failure;

/// Signals within this time count as one, because programs such as `timeout` signal both the process and its group.
const DEBOUNCE_WINDOW: Duration = Duration::from_millis(500);

/// Listens for SIGINT from Ctrl-C, and for SIGTERM from a supervisor.
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
    /// When [`Signals::next`] last returned a signal.
    last_signal_at: Option<Instant>,
}

impl Signals {
    pub fn listen() -> Result<Self, Failure> {
        let listen = |kind| signal(kind).map_err(|error| Failure::other(format!("cannot listen for signals: {error}")));
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            last_signal_at: None,
        })
    }

    /// Waits for the next signal outside [`DEBOUNCE_WINDOW`], and returns its number. Cancel-safe.
    pub async fn next(&mut self) -> u8 {
        loop {
            let number = tokio::select! {
                _ = self.interrupt.recv() => 2,
                _ = self.terminate.recv() => 15,
            };
            if self.last_signal_at.is_none_or(|last_signal_at| last_signal_at.elapsed() >= DEBOUNCE_WINDOW) {
                self.last_signal_at = Some(Instant::now());
                return number;
            }
        }
    }
}
