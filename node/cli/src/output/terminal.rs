//! What differs between a table on a terminal and in a pipe: columns, times and durations.

use std::{env, fs, sync::LazyLock};

use hodei_api_types::{json, summary::duration_text};
use jiff::{Timestamp, tz::TimeZone};

/// Whether stdout is a terminal.
#[cfg(not(test))]
pub fn is_terminal() -> bool {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| std::io::IsTerminal::is_terminal(&std::io::stdout()));
    *IS_TERMINAL
}

#[cfg(test)]
thread_local! {
    static IS_TERMINAL: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// False outside of [`as_on_terminal`], so that tests do not depend on their real stdout.
#[cfg(test)]
pub fn is_terminal() -> bool {
    IS_TERMINAL.get()
}

/// What `render` returns if stdout is a terminal.
#[cfg(test)]
pub fn as_on_terminal<T>(render: impl FnOnce() -> T) -> T {
    IS_TERMINAL.set(true);
    let rendered = render();
    IS_TERMINAL.set(false);
    rendered
}

/// The width of the terminal in columns. `None` if stdout is not a terminal, or its size is unknown.
pub fn terminal_width() -> Option<usize> {
    if cfg!(test) {
        return None;
    }

    let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok()?;
    (size.ws_col > 0).then_some(size.ws_col.into())
}

/// Interprets the [marks](super::table) on a column's title. Returns the title to print, or `None` if the column is
/// omitted for this kind of stdout (terminal or pipe).
pub(super) fn title(marked: &str) -> Option<&str> {
    let (mark_here, mark_elsewhere) = if is_terminal() { ('+', '-') } else { ('-', '+') };
    let title = marked.strip_prefix(mark_here).unwrap_or(marked);
    let (piped, on_terminal) = title.split_once('=').unwrap_or((title, title));
    (!marked.starts_with(mark_elsewhere)).then_some(if is_terminal() { on_terminal } else { piped })
}

/// Formats Unix milliseconds: local time on a terminal, or else RFC 3339 in UTC. Returns `None` for 0.
pub fn time_text(ms: i64) -> Option<String> {
    json::time(ms).map(|at| shown_time(Some(&at)))
}

/// As [`time_text`], for an RFC 3339 timestamp. `None` gives an empty string.
pub fn shown_time(at: Option<&String>) -> String {
    static ZONE: LazyLock<TimeZone> = LazyLock::new(local_zone);
    match at.filter(|_| is_terminal()).and_then(|at| at.parse().ok()) {
        Some(at) => local_text(at, &ZONE),
        None => at.cloned().unwrap_or_default(),
    }
}

fn local_text(at: Timestamp, zone: &TimeZone) -> String {
    zone.to_datetime(at).strftime("%Y-%m-%d %H:%M:%S").to_string()
}

/// Formats the duration between two RFC 3339 timestamps. `end` defaults to now. Without `start`, the result is empty.
pub fn duration_between(start: Option<&String>, end: Option<&String>) -> String {
    let parse = |at: Option<&String>| at?.parse::<Timestamp>().ok();
    let Some(start) = parse(start) else { return String::new() };
    let ms = parse(end).unwrap_or_else(Timestamp::now).as_millisecond() - start.as_millisecond();
    duration_text(ms.try_into().unwrap_or(0))
}

/// The time zone in the variable `TZ`, or else that of the machine. Falls back to UTC.
pub fn local_zone() -> TimeZone {
    let name = env::var("TZ").unwrap_or_else(|_| "/etc/localtime".to_owned());
    let name = name.trim_start_matches(':');
    let of_file = || TimeZone::tzif(name, &fs::read(name).ok()?).ok();
    let zone = TimeZone::get(name).or_else(|_| TimeZone::posix(name)).ok().or_else(of_file);
    zone.unwrap_or(TimeZone::UTC)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_terminal_gets_local_times() {
        let text = || time_text(1_700_000_000_123).unwrap();
        assert_eq!(text(), "2023-11-14T22:13:20.123Z");
        let at = Timestamp::from_millisecond(1_700_000_000_123).unwrap();
        assert_eq!(as_on_terminal(text), local_text(at, &local_zone()));
        assert_eq!(local_text(at, &TimeZone::get("Asia/Tokyo").unwrap()), "2023-11-15 07:13:20");
    }
}
