//! The node's own log. It goes to stderr, filtered by `HODEI_LOG` or else `RUST_LOG`.

use std::{
    collections::VecDeque,
    env,
    io::{self, IsTerminal as _, Write},
};

use parking_lot::Mutex;
use tracing_subscriber::{EnvFilter, fmt::writer::MakeWriterExt as _};

/// How many bytes of the log are kept in memory, for reports.
const BUFFER_BYTES: usize = 512 << 10;

static BUFFER: Mutex<VecDeque<u8>> = Mutex::new(VecDeque::new());

/// The default filter. openraft may only log errors, because it warns many times a second while a peer is dead.
const DEFAULT_FILTER: &str =
    "info,openraft=error,openraft::raft::api::management=off,h2=warn,hyper=warn,rustls=warn,sled=warn";

/// In a filter, this target also stands for all [`CRATES`].
const PROGRAM: &str = "hodei_node";
/// The library crates of the node that write log lines.
const CRATES: [&str; 6] = ["hodei_server", "hodei_logs", "hodei_http", "hodei_client", "hodei_api_types", "hodei_web"];

/// Starts logging. Later calls do nothing.
pub fn start() {
    let given = |name| env::var(name).ok().filter(|text| !text.is_empty());
    let wanted = ["HODEI_LOG", "RUST_LOG"].into_iter().find_map(given);
    let filter = wanted
        .and_then(|text| EnvFilter::try_new(with_crates(text)).ok())
        .unwrap_or_else(|| EnvFilter::new(DEFAULT_FILTER));

    let started = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(io::stderr.and(|| BufferWriter))
        .with_ansi(io::stderr().is_terminal() && env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()))
        .with_target(false)
        // tracing-subscriber reports a failed write with `eprintln!`, which panics if stderr is a file on a full disk.
        .log_internal_errors(false)
        .try_init();
    // Fails only if logging was started before.
    drop(started);
}

/// Keeps the last [`BUFFER_BYTES`] of the log in memory.
struct BufferWriter;

impl Write for BufferWriter {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let mut newest = BUFFER.lock();
        newest.extend(text);
        let too_many = newest.len().saturating_sub(BUFFER_BYTES);
        newest.drain(..too_many);
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The newest lines of this process's log, without colours.
pub fn recent_lines() -> String {
    let kept: Vec<u8> = BUFFER.lock().iter().copied().collect();
    let text = String::from_utf8_lossy(&kept);
    // A full buffer may start in the middle of a line.
    let whole = if kept.len() < BUFFER_BYTES { &text } else { text.split_once('\n').map_or("", |(_, rest)| rest) };
    without_colours(whole)
}

fn without_colours(text: &str) -> String {
    let mut parts = text.split("\x1b[");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| text + part.split_once('m').map_or(part, |(_, rest)| rest))
}

/// Repeats the directives for [`PROGRAM`] for each of [`CRATES`]. The original filter comes last, so that a directive
/// for a specific crate wins.
fn with_crates(filter: String) -> String {
    if !filter.contains(PROGRAM) {
        return filter;
    }
    let of_crates = CRATES.map(|name| filter.replace(PROGRAM, name)).join(",");
    format!("{of_crates},{filter}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_have_no_colours() {
        assert_eq!(without_colours("\x1b[2m10:00\x1b[0m \x1b[32m INFO\x1b[0m serving\n"), "10:00  INFO serving\n");
    }

    #[test]
    fn a_filter_for_the_program_is_one_for_its_crates() {
        let filter = |text: &str| EnvFilter::new(with_crates(text.to_owned())).to_string();
        assert_eq!(filter("warn,h2=info"), EnvFilter::new("warn,h2=info").to_string());
        let directives = filter("warn,hodei_node=debug,hodei_node::gateway=trace,hodei_client=error");
        for expected in ["warn", "hodei_server=debug", "hodei_server::gateway=trace", "hodei_client=error"] {
            assert!(directives.split(',').any(|found| found == expected), "{expected}: {directives}");
        }
    }
}
