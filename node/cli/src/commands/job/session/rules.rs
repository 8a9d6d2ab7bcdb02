//! Decides how a session with a job ends. This module only has rules.

use crate::commands::job::ending::CANCELLED;

/// The exit code of `job exec` if its command has not come to its own end.
pub const NOT_RUN: u8 = 125;
/// The exit code after SIGHUP.
const HUNG_UP: u8 = 128 + 1;

/// What this client is to the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It has submitted the job.
    Owner,
    /// It has attached to the job's terminal.
    Guest,
    /// It only shows the output: it was refused, or another client has the terminal now.
    Watcher,
    /// It cancels the job, and waits for the end.
    Cancelling,
    /// It runs a command inside the job.
    Command,
}

/// What can end a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// stdin, which is no terminal of the job, has ended properly.
    EndOfInput,
    /// stdin cannot be read.
    BrokenInput,
    /// SIGINT or SIGTERM, by its number.
    Signal(u8),
    /// The window was closed.
    HangUp,
    /// Enter `~.`
    Stop,
    /// Enter `~d`
    Detach,
    /// The job takes no input of this client, or no more.
    Refused,
    /// Another client has taken the terminal.
    Displaced,
    Lost,
}

/// What the client does about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Stay,
    /// Tell the job that its input is whole.
    Finish,
    /// Pass no more input on, and give the terminal back.
    Watch,
    /// The same, and cancel the job.
    Cancel,
    /// Exit with this code. The job goes on; a command inside it is hung up.
    Leave(u8),
}

impl Role {
    /// Takes the next role, and returns what to do.
    pub fn on(&mut self, event: Event) -> Step {
        use {Event::*, Role::*};
        let (role, step) = match (*self, event) {
            (role, HangUp) => (role, Step::Leave(HUNG_UP)),
            (Cancelling, Signal(_)) => (Cancelling, Step::Leave(CANCELLED)),
            (Owner, Signal(_) | BrokenInput) | (Owner | Guest, Stop) => (Cancelling, Step::Cancel),
            (role, Signal(number)) => (role, Step::Leave(128 + number)),
            (role @ (Cancelling | Watcher), _) | (role @ (Owner | Guest), Lost) => (role, Step::Stay),
            (role, EndOfInput) => (role, Step::Finish),
            (Command, _) => (Command, Step::Leave(NOT_RUN)),
            (role, Detach) => (role, Step::Leave(0)),
            (Owner, Refused) => (Owner, Step::Watch),
            (_, Refused | Displaced | BrokenInput) => (Watcher, Step::Watch),
        };
        *self = role;
        step
    }
}

#[cfg(test)]
mod tests {
    use super::{Event::*, Role::*, Step::*};

    #[test]
    fn each_event_has_one_meaning_for_each_role() {
        let roles = [Owner, Guest, Watcher, Cancelling, Command];
        for (event, steps) in [
            (EndOfInput, [Finish, Finish, Stay, Stay, Finish]),
            (BrokenInput, [Cancel, Watch, Stay, Stay, Leave(125)]),
            (Signal(2), [Cancel, Leave(130), Leave(130), Leave(130), Leave(130)]),
            (Signal(15), [Cancel, Leave(143), Leave(143), Leave(130), Leave(143)]),
            (HangUp, [Leave(129); 5]),
            (Stop, [Cancel, Cancel, Stay, Stay, Leave(125)]),
            (Detach, [Leave(0), Leave(0), Stay, Stay, Leave(125)]),
            (Refused, [Watch, Watch, Stay, Stay, Leave(125)]),
            (Displaced, [Watch, Watch, Stay, Stay, Leave(125)]),
            (Lost, [Stay, Stay, Stay, Stay, Leave(125)]),
        ] {
            assert_eq!(roles.map(|mut role| role.on(event)), steps, "{event:?}");
        }
    }

    #[test]
    fn what_has_happened_changes_what_an_event_means() {
        for (mut role, first, then, step) in [
            (Owner, Signal(2), EndOfInput, Stay),
            (Owner, Displaced, Signal(2), Leave(130)),
            (Guest, Refused, Stop, Stay),
            (Owner, Refused, Signal(2), Cancel),
            (Owner, Lost, Detach, Leave(0)),
        ] {
            role.on(first);
            assert_eq!(role.on(then), step, "{first:?}, then {then:?}");
        }
    }
}
