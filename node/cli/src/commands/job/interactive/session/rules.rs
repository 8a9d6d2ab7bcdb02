//! Decides how a session with a job ends. This is a state machine without I/O.

use crate::commands::job::status::ending::CANCELLED;

/// The exit code of `job exec` if its command did not run to completion.
pub const NOT_RUN: u8 = 125;
/// The exit code after SIGHUP.
const HUNG_UP: u8 = 128 + 1;

/// This client's relation to the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The client has submitted the job.
    Owner,
    /// The client has attached to the job's terminal.
    Guest,
    /// The client only shows the output, because its input was refused or another client has taken the terminal.
    Watcher,
    /// The client is cancelling the job, and waits for it to end.
    Cancelling,
    /// The client runs a command inside the job.
    Command,
}

/// An event that can end a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// stdin has reached EOF. This occurs only without a TTY.
    EndOfInput,
    /// stdin cannot be read.
    BrokenInput,
    /// SIGINT or SIGTERM, by its number.
    Signal(u8),
    /// The user's terminal was closed.
    HangUp,
    /// The user typed Enter and `~.`.
    Stop,
    /// The user typed Enter and `~d`.
    Detach,
    /// The job does not accept input from this client, or no longer does.
    Refused,
    /// Another client has taken the terminal.
    Displaced,
    /// The connection has broken.
    ConnectionLost,
}

/// The client's reaction to an [`Event`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reaction {
    Continue,
    /// Send EOF to the job.
    SendEof,
    /// Stop forwarding input, and restore the terminal.
    Watch,
    /// Stop forwarding input, restore the terminal, and cancel the job.
    Cancel,
    /// Exit with this code. A command of `job exec` is hung up. A job keeps running, unless the session has a shepherd.
    Leave(u8),
}

impl Role {
    /// Moves to the role that follows from `event`, and returns the reaction.
    pub fn handle(&mut self, event: Event) -> Reaction {
        use {Event::*, Role::*};
        let (role, reaction) = match (*self, event) {
            (role, HangUp) => (role, Reaction::Leave(HUNG_UP)),
            (Cancelling, Signal(_)) => (Cancelling, Reaction::Leave(CANCELLED)),
            (Owner, Signal(_) | BrokenInput) | (Owner | Guest, Stop) => (Cancelling, Reaction::Cancel),
            (role, Signal(number)) => (role, Reaction::Leave(128 + number)),
            (role @ (Cancelling | Watcher), _) | (role @ (Owner | Guest), ConnectionLost) => (role, Reaction::Continue),
            (role, EndOfInput) => (role, Reaction::SendEof),
            (Command, _) => (Command, Reaction::Leave(NOT_RUN)),
            (role, Detach) => (role, Reaction::Leave(0)),
            (Owner, Refused) => (Owner, Reaction::Watch),
            (_, Refused | Displaced | BrokenInput) => (Watcher, Reaction::Watch),
        };

        *self = role;
        reaction
    }
}

#[cfg(test)]
mod tests {
    use super::{Event::*, Reaction::*, Role::*};

    #[test]
    fn each_event_has_one_meaning_for_each_role() {
        let roles = [Owner, Guest, Watcher, Cancelling, Command];
        for (event, steps) in [
            (EndOfInput, [SendEof, SendEof, Continue, Continue, SendEof]),
            (BrokenInput, [Cancel, Watch, Continue, Continue, Leave(125)]),
            (Signal(2), [Cancel, Leave(130), Leave(130), Leave(130), Leave(130)]),
            (Signal(15), [Cancel, Leave(143), Leave(143), Leave(130), Leave(143)]),
            (HangUp, [Leave(129); 5]),
            (Stop, [Cancel, Cancel, Continue, Continue, Leave(125)]),
            (Detach, [Leave(0), Leave(0), Continue, Continue, Leave(125)]),
            (Refused, [Watch, Watch, Continue, Continue, Leave(125)]),
            (Displaced, [Watch, Watch, Continue, Continue, Leave(125)]),
            (ConnectionLost, [Continue, Continue, Continue, Continue, Leave(125)]),
        ] {
            assert_eq!(roles.map(|mut role| role.handle(event)), steps, "{event:?}");
        }
    }

    #[test]
    fn what_has_happened_changes_what_an_event_means() {
        for (mut role, first, then, reaction) in [
            (Owner, Signal(2), EndOfInput, Continue),
            (Owner, Displaced, Signal(2), Leave(130)),
            (Guest, Refused, Stop, Continue),
            (Owner, Refused, Signal(2), Cancel),
            (Owner, ConnectionLost, Detach, Leave(0)),
        ] {
            role.handle(first);
            assert_eq!(role.handle(then), reaction, "{first:?}, then {then:?}");
        }
    }
}
