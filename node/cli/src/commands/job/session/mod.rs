//! An interactive session with a job: `job run`, `job attach` and `job exec`.
//!
//! A [`Session`] collects local events: keys, signals and changes of the window size. [`rules`] decides how to react
//! to each event, and the commands carry that out.

pub mod input;
mod keys;
pub mod rules;
pub mod terminal;

use std::future::pending;

use futures::{FutureExt as _, future::BoxFuture};
use hodei_common::hangup;
use hodei_proto::v1::terminal_input::Kind;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
};

use self::{
    keys::{Escapes, StdinEvent},
    rules::{Event, Role, Step},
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

pub enum SessionAction {
    /// A message for the job.
    Send(Kind),
    /// An event, and what to do about it.
    Take(Event, Step),
}

/// The local end of a session. Dropping it restores the terminal.
pub struct Session {
    role: Role,
    part: InputMode,
    signals: Option<Signals>,
    hung_up: BoxFuture<'static, ()>,
    resized: Option<Signal>,
    typed: Option<mpsc::Receiver<StdinEvent>>,
    window: Option<Window>,
    raw: Option<RawMode>,
}

impl Session {
    /// Starts a session. If `signals` is `None`, SIGINT and SIGTERM terminate this process as usual.
    pub fn begin(role: Role, part: InputMode, signals: Option<Signals>) -> Result<Self, Failure> {
        let refused = |error| Failure::other(format!("cannot listen for signals: {error}"));
        let hung_up = if part.tty { hangup::terminal_closed().map_err(refused)?.boxed() } else { pending().boxed() };
        let resized = part.tty.then(|| signal(SignalKind::window_change())).transpose().map_err(refused)?;

        let window = part.tty.then(|| Window::begin(!part.input)).flatten();
        let raw = (part.tty && part.input).then(RawMode::prepare).transpose()?;
        Ok(Self { role, part, signals, hung_up, resized, typed: None, window, raw })
    }

    pub fn part(&self) -> InputMode {
        self.part
    }

    /// Starts forwarding stdin, once. Until then, keys such as Ctrl-C keep their local meaning.
    pub fn take_keys(&mut self) -> Result<(), Failure> {
        if std::mem::take(&mut self.part.input) {
            if let Some(raw) = &self.raw {
                raw.begin()?;
            }
            let can_detach = self.role != Role::Command;
            self.typed = Some(keys::read_stdin(self.part.tty.then(|| Escapes::new(can_detach))));
        }
        Ok(())
    }

    /// The messages that a job's terminal needs at the start of each connection.
    pub fn greeting(&self) -> impl Iterator<Item = Kind> {
        let size = self.part.tty.then(|| Kind::Size(terminal::size()));
        size.into_iter().chain(self.window.as_ref().map(|_| Kind::Shown(0)))
    }

    /// Waits for the next local event. Reads stdin only if `has_room`. Cancel-safe.
    pub async fn next(&mut self, has_room: bool) -> SessionAction {
        let Self { signals, typed, resized, .. } = self;
        let event = tokio::select! {
            biased;
            Some(number) = async { Some(signals.as_mut()?.next().await) } => Event::Signal(number),
            () = &mut self.hung_up => Event::HangUp,
            Some(()) = async { resized.as_mut()?.recv().await } => {
                return SessionAction::Send(Kind::Size(terminal::size()));
            }
            Some(typed) = async { typed.as_mut()?.recv().await }, if has_room => match typed {
                StdinEvent::Data(data) => return SessionAction::Send(Kind::Data(data)),
                StdinEvent::Last(event) => event,
            },
        };

        match self.on(event) {
            Step::Finish => SessionAction::Send(Kind::EndOfInput(true)),
            step => SessionAction::Take(event, step),
        }
    }

    /// Waits until the user leaves the session, without reading stdin. Returns the exit code.
    pub async fn left(&mut self) -> u8 {
        loop {
            if let SessionAction::Take(_, Step::Leave(code)) = self.next(false).await {
                return code;
            }
        }
    }

    /// Decides how to react to an event. Leaves raw mode if no more input is forwarded.
    pub fn on(&mut self, event: Event) -> Step {
        let step = self.role.on(event);
        if !matches!(step, Step::Stay | Step::Finish) {
            self.part.input = false;
            self.typed = None;
            self.raw = None;
            terminal::mute(true);
        }
        if matches!(step, Step::Leave(_)) {
            self.window = None;
            self.hung_up = pending().boxed();
        }
        step
    }
}
