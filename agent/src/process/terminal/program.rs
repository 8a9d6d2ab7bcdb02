//! Starts the program of an interactive job or of `job exec`, from a process inside the job.

use std::{
    env,
    ffi::{CString, OsStr, OsString},
    fs::OpenOptions,
    io::{self, IsTerminal as _},
    os::unix::process::CommandExt as _,
    process::{self, ExitCode},
};

use nix::unistd::setsid;
use tokio::{io::AsyncWrite, process::Command};

use super::{NOT_RUN_EXIT_CODE, pty::Terminal};
use crate::process::spawn::{c_string, die_with_parent};

/// The subcommand that sets up a session and executes a program: `begin-attended SESSION PROGRAM NAME ARGUMENT…`.
/// `SESSION` is the path of a terminal, [`SAME_SESSION`] or [`OWN_SESSION`].
pub const COMMAND: &str = "begin-attended";
const SAME_SESSION: &str = "-";
const OWN_SESSION: &str = "+";
/// The same exit codes as in shells.
const NOT_FOUND: u8 = 127;
const NOT_PERMITTED: u8 = 126;

/// The program's stdin; `None` once it is closed.
pub(super) type Input = Option<Box<dyn AsyncWrite + Unpin>>;

/// Which session the program is in.
#[derive(Clone, Copy)]
pub(super) enum Session<'a> {
    /// The session of this process.
    Same,
    /// A new session.
    Own,
    /// A new session, with this terminal as its controlling terminal and its standard streams.
    In(&'a Terminal),
    /// A new session with this terminal only as its standard streams, so that another session can take control of it.
    Beside(&'a Terminal),
}

/// Builds the command for a program that dies with this process. `words` are its path, `argv[0]` and arguments.
pub(super) fn command(session: Session<'_>, words: impl IntoIterator<Item: AsRef<OsStr>>) -> io::Result<Command> {
    let mut command = Command::new("/proc/self/exe");
    command.arg(COMMAND).kill_on_drop(true);
    match session {
        Session::Same => command.arg(SAME_SESSION),
        Session::Own | Session::Beside(_) => command.arg(OWN_SESSION),
        Session::In(terminal) => command.arg(&terminal.name),
    };
    if let Session::In(terminal) | Session::Beside(terminal) = session {
        command.stdin(terminal.open_slave()?).stdout(terminal.open_slave()?).stderr(terminal.open_slave()?);
    }
    command.args(words);
    Ok(command)
}

/// As [`command`], for a new session that inherits the streams of this process, and takes control of their terminal.
pub fn with_inherited_streams(words: &[OsString]) -> Command {
    let session = if io::stdin().is_terminal() { "/proc/self/fd/0" } else { OWN_SESSION };
    let mut command = Command::new("/proc/self/exe");
    command.arg(COMMAND).arg(session).args(words);
    command
}

/// The path and the arguments of a process that searches its own PATH for `name`, and executes that program.
pub fn with_path_search(name: CString, arguments: Vec<CString>) -> io::Result<(CString, Vec<CString>)> {
    let words = [c"hodei-agent".to_owned(), c_string(COMMAND)?, c_string(SAME_SESSION)?, name];
    Ok((c"/proc/self/exe".to_owned(), words.into_iter().chain(arguments).collect()))
}

pub fn main() -> ExitCode {
    let words: Vec<OsString> = env::args_os().skip(2).collect();
    let [session, program, name, arguments @ ..] = &words[..] else { return ExitCode::from(NOT_RUN_EXIT_CODE) };
    if let Err(error) = set_up_session(session) {
        eprintln!("hodei: cannot start {}: {error}", name.display());
        return ExitCode::from(NOT_RUN_EXIT_CODE);
    }

    let error = process::Command::new(program).arg0(name).args(arguments).exec();
    eprintln!("hodei: {}: {error}", program.display());
    ExitCode::from(if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_PERMITTED })
}

fn set_up_session(session: &OsStr) -> io::Result<()> {
    die_with_parent()?;
    if session != SAME_SESSION {
        setsid()?;
        if session != OWN_SESSION {
            // The first terminal that a session leader opens becomes its controlling terminal.
            OpenOptions::new().read(true).write(true).open(session)?;
        }
    }
    Ok(())
}
