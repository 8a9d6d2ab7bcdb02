//! SIGINT and SIGTERM, for commands that clean up before they exit.

use std::time::Duration;

use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::Instant,
};

use crate::exit::Failure;

/// Programs such as `timeout` send a signal to the process, and once more to its group. Signals within this time count as one.
const DEBOUNCE_WINDOW: Duration = Duration::from_millis(500);

/// The signals that cancel what is followed: Ctrl-C, and the one that a supervisor sends instead.
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
    /// When the last one came.
    came: Option<Instant>,
}

impl Signals {
    pub fn listen() -> Result<Self, Failure> {
        let listen = |kind| signal(kind).map_err(|error| Failure::other(format!("cannot listen for signals: {error}")));
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            came: None,
        })
    }

    /// Waits for a signal that is not an echo of the one before, and returns its number. Cancel-safe.
    pub async fn next(&mut self) -> u8 {
        loop {
            let number = tokio::select! {
                _ = self.interrupt.recv() => 2,
                _ = self.terminate.recv() => 15,
            };
            if self.came.is_none_or(|came| came.elapsed() >= DEBOUNCE_WINDOW) {
                self.came = Some(Instant::now());
                return number;
            }
        }
    }
}
