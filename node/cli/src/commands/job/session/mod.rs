//! A person's session with a job: `job run`, `job attach` and `job exec`.
//!
//! A [`Session`] collects what happens at this end: keys, signals, the size of the window. [`rules`] decides what each
//! event means, and the commands do that.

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
    keys::{Escapes, Typed},
    rules::{Event, Role, Step},
    terminal::{Raw, Window},
};
use crate::{commands::signals::Signals, exit::Failure};

/// How somebody takes part in a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// They type.
    pub input: bool,
    /// The job has a terminal.
    pub tty: bool,
}

impl Part {
    /// They only read.
    pub const NONE: Self = Self { input: false, tty: false };
}

/// What a session has come to.
pub enum Next {
    /// A message for the job.
    Send(Kind),
    /// An event, and what to do about it.
    Take(Event, Step),
}

/// This end of a session. Dropping it gives the terminal back.
pub struct Session {
    role: Role,
    part: Part,
    signals: Option<Signals>,
    hung_up: BoxFuture<'static, ()>,
    resized: Option<Signal>,
    typed: Option<mpsc::Receiver<Typed>>,
    window: Option<Window>,
    raw: Option<Raw>,
}

impl Session {
    /// Begins a session. Without `signals`, they end this process.
    ///
    /// # Errors
    /// The system refuses to watch the terminal.
    pub fn begin(role: Role, part: Part, signals: Option<Signals>) -> Result<Self, Failure> {
        let refused = |error| Failure::other(format!("cannot listen for signals: {error}"));
        let hung_up = if part.tty { hangup::terminal_closed().map_err(refused)?.boxed() } else { pending().boxed() };
        let resized = part.tty.then(|| signal(SignalKind::window_change())).transpose().map_err(refused)?;
        let window = part.tty.then(|| Window::begin(!part.input)).flatten();
        let raw = (part.tty && part.input).then(Raw::prepare).transpose()?;
        Ok(Self { role, part, signals, hung_up, resized, typed: None, window, raw })
    }

    /// How the person takes part.
    pub fn part(&self) -> Part {
        self.part
    }

    /// The job takes input from now on. Until then, keys mean what they always mean here.
    ///
    /// # Errors
    /// The system refuses to change the terminal.
    pub fn take_keys(&mut self) -> Result<(), Failure> {
        if std::mem::take(&mut self.part.input) {
            self.raw.iter().try_for_each(Raw::begin)?;
            self.typed = Some(keys::typed(self.part.tty.then(|| Escapes::new(self.role != Role::Command))));
        }
        Ok(())
    }

    /// What a job's terminal has to know at the beginning of each connection.
    pub fn greeting(&self) -> impl Iterator<Item = Kind> {
        let size = self.part.tty.then(|| Kind::Size(terminal::size()));
        size.into_iter().chain(self.window.as_ref().map(|_| Kind::Shown(0)))
    }

    /// Waits for what comes next. Reads input only if the job `has_room`. Cancel-safe.
    pub async fn next(&mut self, has_room: bool) -> Next {
        let Self { signals, typed, resized, .. } = self;
        let event = tokio::select! {
            biased;
            Some(number) = async { Some(signals.as_mut()?.next().await) } => Event::Signal(number),
            () = &mut self.hung_up => Event::HangUp,
            Some(()) = async { resized.as_mut()?.recv().await } => return Next::Send(Kind::Size(terminal::size())),
            Some(typed) = async { typed.as_mut()?.recv().await }, if has_room => match typed {
                Typed::Data(data) => return Next::Send(Kind::Data(data)),
                Typed::Last(event) => event,
            },
        };
        match self.on(event) {
            Step::Finish => Next::Send(Kind::EndOfInput(true)),
            step => Next::Take(event, step),
        }
    }

    /// Waits until the person leaves before the job has taken input, and returns the exit code.
    pub async fn left(&mut self) -> u8 {
        loop {
            if let Next::Take(_, Step::Leave(code)) = self.next(false).await {
                return code;
            }
        }
    }

    /// Decides about an event, and gives the keys back if the job gets no more of them.
    pub fn on(&mut self, event: Event) -> Step {
        let step = self.role.on(event);
        if !matches!(step, Step::Stay | Step::Finish) {
            (self.part.input, self.typed, self.raw) = (false, None, None);
            terminal::mute(true);
        }
        if matches!(step, Step::Leave(_)) {
            (self.window, self.hung_up) = (None, pending().boxed());
        }
        step
    }
}
