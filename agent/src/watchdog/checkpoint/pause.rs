//! Freezes a job while the agent's helper copies its files. Helper and watchdog talk over a socket of their own:
//!
//! ```text
//! helper    ── FREEZE ──►               copies ── THAW ──►
//! watchdog               ── FROZEN ──►                    ── THAWED ──►
//! ```
//!
//! Only [`THAWED`] proves that the job was frozen all the time. The watchdog thaws the job when the socket closes, and
//! the helper dies with the agent. So a dead agent leaves no job frozen.

use std::{
    io,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    time::Duration,
};

use crate::{
    host::{clock::BootTime, socket::Socket},
    watchdog::{
        freezer::{FreezeState, Freezer},
        log_error,
        tree::ProcessTree,
    },
};

pub const FREEZE: &[u8] = b"freeze";
pub const FROZEN: &[u8] = b"frozen";
pub const THAW: &[u8] = b"thaw";
pub const THAWED: &[u8] = b"thawed";
/// The job did not freeze, or the helper took too long. The job runs again.
pub const TIMED_OUT: &[u8] = b"timed out";

pub(super) struct Pause {
    socket: Socket,
    max_duration: Duration,
    /// Set from [`FREEZE`] to [`THAW`].
    freezer: Option<Freezer>,
    is_frozen: bool,
    thaw_at: BootTime,
}

impl Pause {
    pub fn new(socket: OwnedFd, max_duration: Duration) -> Self {
        let socket = Socket::inherited(socket);
        Self { socket, max_duration, freezer: None, is_frozen: false, thaw_at: BootTime::MAX }
    }

    /// Answers the helper. Returns false if the helper is gone; the caller must then [thaw](Self::thaw) the job.
    pub fn serve(&mut self, tree: &ProcessTree, now: BootTime) -> bool {
        self.try_serve(tree, now).is_ok()
    }

    fn try_serve(&mut self, tree: &ProcessTree, now: BootTime) -> io::Result<()> {
        match self.socket.receive() {
            Ok(Some(request)) if request.bytes == FREEZE && self.freezer.is_none() => {
                self.freezer = Some(Freezer::start_all(tree, now));
                self.thaw_at = now.plus(self.max_duration);
            }
            Ok(Some(request)) if request.bytes == THAW && self.is_frozen => {
                self.thaw();
                return self.socket.send(THAWED, &[]);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            _ => return Err(io::ErrorKind::BrokenPipe.into()),
        }

        let Some(freezer) = &mut self.freezer else { return Ok(()) };
        let state = if self.is_frozen { FreezeState::Frozen } else { freezer.check(now) };
        if state == FreezeState::Failed || now >= self.thaw_at {
            self.thaw();
            return self.socket.send(TIMED_OUT, &[]);
        }
        if state == FreezeState::Frozen && !self.is_frozen {
            self.is_frozen = true;
            return self.socket.send(FROZEN, &[]);
        }
        Ok(())
    }

    pub fn thaw(&mut self) {
        self.is_frozen = false;
        if let Some(Err(error)) = self.freezer.take().map(Freezer::thaw) {
            log_error(format_args!("cannot thaw the job: {error}"));
        }
    }

    /// Ends the pause without a thaw.
    pub fn into_freezer(self) -> Option<Freezer> {
        self.freezer
    }

    pub fn poll_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    pub fn next_check(&self) -> Option<BootTime> {
        self.freezer.as_ref().map(|freezer| if self.is_frozen { self.thaw_at } else { freezer.check_at })
    }
}
