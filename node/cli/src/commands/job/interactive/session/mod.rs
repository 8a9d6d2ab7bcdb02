//! An interactive session with a job: `job run`, `job attach` and `job exec`.
//!
//! A [`Session`] collects local events: keys, signals and changes of the window size. [`rules`] decides how to react
//! to each event, and the commands carry that out. A session with a [`shepherd`] takes its job or command with it when
//! it ends, unless the user has handed the job over.

pub mod input;
mod keys;
pub mod resumable;
pub mod rules;
pub mod shepherd;
pub mod terminal;

use std::{fmt::Display, future::pending};

use futures::{FutureExt as _, future::BoxFuture};
use hodei_common::hangup;
use hodei_proto::v1::terminal_input::Kind;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
};

use self::{
    keys::{Escapes, StdinEvent},
    rules::{Event, Reaction, Role},
    shepherd::Shepherd,
    terminal::{RawMode, Window},
};
use crate::{commands::signals::Signals, exit::Failure};

/// Whether stdin is forwarded to a job (`-i`), and whether the job has a TTY (`-t`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InputMode {
    pub input: bool,
    pub tty: bool,
}

impl InputMode {
    pub const NONE: Self = Self { input: false, tty: false };
}

#[allow(clippy::large_enum_variant, reason = "an action is matched at once, and never stored")]
pub enum SessionAction {
    /// A message for the job.
    Send(Kind),
    /// An event, and what to do about it.
    React(Event, Reaction),
}

/// The local end of a session. Dropping it restores the terminal.
pub struct Session {
    role: Role,
    mode: InputMode,
    signals: Option<Signals>,
    hung_up: BoxFuture<'static, ()>,
    resized: Option<Signal>,
    stdin: Option<mpsc::Receiver<StdinEvent>>,
    window: Option<Window>,
    raw: Option<RawMode>,
    shepherd: Option<Shepherd>,
}

impl Session {
    /// Starts a session. If `signals` is `None`, SIGINT and SIGTERM terminate this process as usual.
    pub fn begin(role: Role, mode: InputMode, signals: Option<Signals>) -> Result<Self, Failure> {
        let hung_up =
            if mode.tty { hangup::terminal_closed().map_err(cannot_listen)?.boxed() } else { pending().boxed() };
        let resized = mode.tty.then(|| signal(SignalKind::window_change())).transpose().map_err(cannot_listen)?;

        let window = mode.tty.then(|| Window::begin(!mode.input)).flatten();
        let raw = (mode.tty && mode.input).then(RawMode::prepare).transpose()?;
        Ok(Self { role, mode, signals, hung_up, resized, stdin: None, window, raw, shepherd: None })
    }

    pub fn with_shepherd(mut self, shepherd: Option<Shepherd>) -> Result<Self, Failure> {
        // SIGHUP then ends the session even if this process has no controlling terminal, except under `nohup`.
        if shepherd.is_some() && self.mode.tty && !hangup::ignores("self", nix::libc::SIGHUP.unsigned_abs()) {
            let mut hangups = signal(SignalKind::hangup()).map_err(cannot_listen)?;
            self.hung_up = async move { hangups.recv().await.unwrap_or_default() }.boxed();
        }

        self.shepherd = shepherd;
        Ok(self)
    }

    pub fn has_shepherd(&self) -> bool {
        self.shepherd.is_some()
    }

    pub fn dismiss_shepherd(&mut self) {
        if let Some(shepherd) = self.shepherd.take() {
            shepherd.dismiss();
        }
    }

    pub fn mode(&self) -> InputMode {
        self.mode
    }

    /// Starts forwarding stdin. Until then, keys such as Ctrl-C keep their local meaning. Later calls do nothing.
    pub fn start_input(&mut self) -> Result<(), Failure> {
        if std::mem::take(&mut self.mode.input) {
            if let Some(raw) = &self.raw {
                raw.begin()?;
            }
            let can_detach = self.role != Role::Command;
            self.stdin = Some(keys::read_stdin(self.mode.tty.then(|| Escapes::new(can_detach))));
        }
        Ok(())
    }

    /// The messages that a job's terminal needs at the start of each connection.
    pub fn initial_messages(&self) -> impl Iterator<Item = Kind> {
        let size = self.mode.tty.then(|| Kind::Size(terminal::size()));
        size.into_iter().chain(self.window.as_ref().map(|_| Kind::Shown(0)))
    }

    /// Waits for the next local event. Reads stdin only if `has_capacity`. Cancel-safe.
    pub async fn next(&mut self, has_capacity: bool) -> SessionAction {
        let Self { signals, stdin, resized, .. } = self;
        let event = tokio::select! {
            biased;
            Some(number) = async { Some(signals.as_mut()?.next().await) } => Event::Signal(number),
            () = &mut self.hung_up => Event::HangUp,
            Some(()) = async { resized.as_mut()?.recv().await } => {
                return SessionAction::Send(Kind::Size(terminal::size()));
            }
            Some(stdin) = async { stdin.as_mut()?.recv().await }, if has_capacity => match stdin {
                StdinEvent::Data(data) => return SessionAction::Send(Kind::Data(data)),
                StdinEvent::Last(event) => event,
            },
        };

        match self.handle(event) {
            Reaction::SendEof => SessionAction::Send(Kind::EndOfInput(true)),
            reaction => SessionAction::React(event, reaction),
        }
    }

    /// Waits until the user leaves the session, without reading stdin. Returns the exit code.
    pub async fn wait_until_left(&mut self) -> u8 {
        loop {
            if let SessionAction::React(_, Reaction::Leave(code)) = self.next(false).await {
                return code;
            }
        }
    }

    /// Decides how to react to an event. Leaves raw mode if no more input is forwarded.
    pub fn handle(&mut self, event: Event) -> Reaction {
        let reaction = self.role.handle(event);
        if matches!(event, Event::Detach | Event::Displaced) {
            self.dismiss_shepherd();
        }

        if !matches!(reaction, Reaction::Continue | Reaction::SendEof) {
            self.mode.input = false;
            self.stdin = None;
            self.raw = None;
            terminal::ignore_queries(true);
        }
        if matches!(reaction, Reaction::Leave(_)) {
            self.window = None;
            self.hung_up = pending().boxed();
        }
        reaction
    }
}

fn cannot_listen(error: impl Display) -> Failure {
    Failure::other(format!("cannot listen for signals: {error}"))
}
