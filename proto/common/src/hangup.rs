//! Handles SIGHUP, which has two meanings. The kernel sends it when a program's terminal is closed, and the program
//! should then exit. Tools such as logrotate send it to services, which have no terminal, to make them reopen their log
//! files. Nodes and agents have no such files, so as services they ignore it. Without a handler, the signal would kill
//! the process.

use std::{fs, future, io};

use tokio::signal::unix::{SignalKind, signal};

/// Returns a future that resolves when this process's terminal is closed. From this call on, SIGHUP has no other
/// effect.
pub fn terminal_closed() -> io::Result<impl Future<Output = ()>> {
    ignore_unless_terminal()?;

    // Install no handler if SIGHUP is ignored, as under `nohup`: the handler would undo that.
    let mut hangups = if has_terminal() && !is_ignored() { Some(signal(SignalKind::hangup())?) } else { None };
    Ok(async move {
        match &mut hangups {
            Some(hangups) => drop(hangups.recv().await),
            None => future::pending().await,
        }
    })
}

/// Ignores SIGHUP from now on if this process has no terminal. Needs a runtime.
pub fn ignore_unless_terminal() -> io::Result<()> {
    if !has_terminal() && !is_ignored() {
        // Tokio's handler stays installed after the stream is dropped.
        drop(signal(SignalKind::hangup())?);
    }
    Ok(())
}

fn has_terminal() -> bool {
    fs::File::open("/dev/tty").is_ok()
}

/// Whether this process was started with SIGHUP ignored.
fn is_ignored() -> bool {
    ignores("self", 1)
}

/// Whether a process ignores a signal. `process` is a pid or `self`.
pub fn ignores(process: &str, signal: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // The lowest bit is signal 1.
    ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask >> (signal - 1) & 1 == 1)
}
