//! What commands print: every result can be shown as a table, as JSON and as bare ids.
//!
//! A table has two forms. In a pipe it keeps the columns and the UTC times that scripts rely on. On a [`terminal`] it has
//! local times and friendlier columns, and its [`layout`] fits the terminal's width.
//!
//! This module [escapes](escape) the control characters in what it prints. A job's own output does not pass through it.

mod escape;
mod layout;
mod list;
mod terminal;

use std::{
    io::{self, Write},
    os::fd::AsFd as _,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use clap::ValueEnum;
use hodei_api_types::{convert::users::FIRST_ADMIN, json};
use hodei_client::{
    failure::{CommandResult, Failure},
    stdio,
};
use jiff::{Span, SpanRound, Unit};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use serde::Serialize;
use tokio::time::sleep;

pub use hodei_api_types::json::{display_name as party, label, role, short_id as short};

#[cfg(test)]
pub use self::terminal::as_on_terminal;
pub use self::terminal::{duration_between, is_terminal, local_zone, shown_time, terminal_width, time_text};
pub use self::{
    escape::one_line,
    layout::wrap,
    list::{Cutoff, LimitFlag, ListForms, ListPrinter},
};

/// How often [`reader_gone`] checks whether stdout still has a reader.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The marked title of the column for owners, if none of them has a chosen name.
const UNNAMED_OWNER_TITLE: &str = "~+OWNER";

/// Output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable tables.
    #[default]
    Table,
    /// Stable, documented JSON.
    Json,
    /// Only the value, such as an id or a token.
    Quiet,
    /// CSV; only for `job tasks` and `usage`.
    Csv,
}

/// A result that can be printed in each [`Format`].
pub trait Output {
    /// For people: a table ([`table`]) or a few lines, without a final newline.
    fn table(&self) -> String;
    /// For programs: an object of [`hodei_api_types::json`].
    fn json(&self) -> impl Serialize;
    /// The bare values, one per line, without a final newline. If the string is empty, nothing is printed.
    fn quiet(&self) -> String;
}

/// Prints a result to stdout.
///
/// # Errors
/// If stdout cannot be written. A closed pipe (`| head`) is not an error.
pub fn print(format: Format, output: &impl Output) -> Result<(), Failure> {
    match format {
        Format::Table | Format::Csv => text(&output.table()),
        Format::Json => pretty(&json::value(output.json())),
        Format::Quiet => data(&output.quiet()),
    }
}

/// Like [`print()`], but takes the three forms of the result as arguments.
pub fn print_value(format: Format, table: &str, json: impl Serialize, quiet: &str) -> CommandResult {
    match format {
        Format::Table | Format::Csv => text(table)?,
        Format::Json => pretty(&json::value(json))?,
        Format::Quiet => text(quiet)?,
    }
    Ok(0)
}

/// Prints what a command did to a named object, such as `builders is removed`.
pub fn print_done(format: Format, name: &str, what: &str) -> CommandResult {
    print_value(format, &format!("{name} {what}"), json::Named { name: name.to_owned() }, name)
}

/// Prints the result of a `list` command: a [`table`] with a `row` for each item, a JSON array, or the `id` of each item.
pub fn print_list<T: Serialize, const N: usize>(
    format: Format,
    items: &[T],
    header: [&str; N],
    row: impl Fn(&T) -> [String; N],
    id: fn(&T) -> &str,
) -> CommandResult {
    match format {
        Format::Table | Format::Csv => text(&table(header, items.iter().map(row)))?,
        Format::Json => pretty(&json::value(items))?,
        Format::Quiet => text(&items.iter().map(id).collect::<Vec<_>>().join("\n"))?,
    }
    Ok(0)
}

/// Prints a line to stdout.
pub fn line(text: &str) -> Result<(), Failure> {
    line_to_reader(text).map(drop)
}

/// Like [`line()`], but returns whether stdout still has a reader, so that the caller can stop printing.
pub fn line_to_reader(text: &str) -> Result<bool, Failure> {
    stdio::line_to_reader(&escape::lines(text))
}

/// Prints what a program must get unchanged, such as CSV or a template's file. It is escaped only on a terminal.
pub fn data(data: &str) -> Result<(), Failure> {
    if data.is_empty() || is_terminal() { text(data) } else { stdio::line(data) }
}

fn text(text: &str) -> Result<(), Failure> {
    if text.is_empty() { Ok(()) } else { line(text) }
}

fn pretty(value: &serde_json::Value) -> Result<(), Failure> {
    line(&format!("{value:#}"))
}

/// Returns when nobody reads stdout any more: it is a pipe, and its other end is closed. A file always has a
/// reader.
pub async fn reader_gone() {
    loop {
        let out = io::stdout();
        let mut fds = [PollFd::new(out.as_fd(), PollFlags::empty())];
        let gone = poll(&mut fds, PollTimeout::ZERO).is_ok()
            && fds[0].revents().is_some_and(|events| events.contains(PollFlags::POLLERR));
        if gone {
            return;
        }

        sleep(READER_POLL_INTERVAL).await;
    }
}

/// Whether a [`status`] line is on the screen.
static HAS_STATUS: AtomicBool = AtomicBool::new(false);

/// Shows a transient status line on stderr. The next output replaces it.
pub fn status(text: &str) {
    let mut err = io::stderr().lock();
    let _ = write!(err, "\r\x1b[K{}", one_line(text)).and_then(|()| err.flush());
    HAS_STATUS.store(true, Ordering::Relaxed);
}

/// Erases the status line, if there is one.
pub fn clear_status() {
    if HAS_STATUS.swap(false, Ordering::Relaxed) {
        let mut err = io::stderr().lock();
        let _ = write!(err, "\r\x1b[K").and_then(|()| err.flush());
    }
}

/// Prints a diagnostic message on stderr, as one line. Its line breaks are escaped, because they come from users' text,
/// and could forge another message.
pub fn note(text: impl std::fmt::Display) {
    note_lines(one_line(&text.to_string()));
}

/// Like [`note`], for a message that is laid out in several lines.
pub fn note_lines(text: impl std::fmt::Display) {
    clear_status();
    // A failure to write to stderr cannot be reported anywhere.
    let _ = writeln!(io::stderr().lock(), "{}", escape::lines(&text.to_string()));
}

/// Prints the warnings of an answer on stderr.
pub fn warn(warnings: &[String]) {
    for warning in warnings {
        note(format_args!("warning: {warning}"));
    }
}

pub fn note_reconnect(reason: &str) {
    note(format_args!("hodei: lost the connection ({reason}); trying again"));
}

/// Says that a list has hidden the repeats of frequent schedules, and which flag shows them.
pub fn note_hidden_repeats(flag: &str) {
    note(format_args!("hodei: repeated runs of frequent schedules are hidden; `{flag}` shows them"));
}

/// A record of CSV (RFC 4180), without its line end. A cell that a spreadsheet would run as a formula gets a `'` before it.
pub fn csv_record<T: AsRef<str>>(cells: impl IntoIterator<Item = T>) -> String {
    let cell = |cell: T| {
        let cell = cell.as_ref();
        let is_number = cell.parse::<f64>().is_ok_and(f64::is_finite);
        let is_formula = cell.starts_with(['\t', '\r']) || cell.trim_start().starts_with(['=', '+', '-', '@']);
        let text = if is_formula && !is_number { format!("'{cell}") } else { cell.to_owned() };

        // Spreadsheets of many locales also split at `;` and at tabs.
        if text.contains([',', ';', '\t', '"', '\r', '\n']) {
            format!("\"{}\"", text.replace('"', "\"\""))
        } else {
            text
        }
    };

    cells.into_iter().map(cell).collect::<Vec<_>>().join(",")
}

/// Renders a table without borders. Marks on a title say when its column is shown:
///
/// | title | shown |
/// | --- | --- |
/// | `HOST?` | only if some row has a value, so that an unused feature adds no column |
/// | `+HOST` | only on a terminal |
/// | `-HOST` | only in a pipe |
/// | `~VERSION` | unless the terminal is too narrow for the whole table. This mark comes first |
/// | `CPU=FREE CPU` | as `CPU` in a pipe, and as `FREE CPU` on a terminal |
pub fn table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    Table::new(header, rows).render()
}

/// The marked titles and the cells of a [`table`].
pub struct Table<'a> {
    header: Vec<&'a str>,
    rows: Vec<Vec<String>>,
}

impl<'a> Table<'a> {
    pub fn new<const N: usize>(header: [&'a str; N], rows: impl IntoIterator<Item = [String; N]>) -> Self {
        Self { header: header.into(), rows: rows.into_iter().map(Vec::from).collect() }
    }

    pub fn render(&self) -> String {
        layout::table(&self.columns(), terminal_width())
    }

    fn columns(&self) -> Vec<layout::Column<'_>> {
        let mut columns = Vec::new();
        for (index, marked) in self.header.iter().enumerate() {
            let Some(title) = terminal::title(marked.trim_start_matches('~').trim_end_matches('?')) else { continue };
            let cells: Vec<_> = self.rows.iter().map(|row| one_line(&row[index])).collect();
            let is_unused = marked.ends_with('?') && cells.iter().all(|cell| cell.is_empty());
            if !is_unused {
                let column = layout::Column::new(title, cells);
                columns.push(if marked.starts_with('~') { column.secondary() } else { column });
            }
        }
        columns
    }
}

/// Formats the non-empty fields of one object, one per line, with the values aligned at column `width`. A field named
/// `+name` is shown only on a terminal, and `-name` only in a pipe.
pub fn fields<const N: usize>(width: usize, fields: [(&str, String); N]) -> String {
    let shown = fields.into_iter().filter(|(_, value)| !value.is_empty());
    let lines = shown.filter_map(|(name, value)| Some(field(width, terminal::title(name)?, &value)));
    lines.collect::<Vec<_>>().join("\n")
}

/// One line of [`fields`].
pub fn field(width: usize, name: &str, value: &str) -> String {
    format!("{name:<width$}{}", one_line(value))
}

/// As [`field`], for prose. On a terminal, a long value continues below its own beginning.
pub fn wrapped_field(width: usize, name: &str, value: &str) -> String {
    let Some(max_width) = terminal_width() else { return field(width, name, value) };
    let lines = wrap(&one_line(value), max_width.saturating_sub(width));
    format!("{name:<width$}{}", lines.join(&format!("\n{:width$}", "")))
}

/// Whether a terminal would hide this character, or take it as a command.
pub fn is_hidden(c: char) -> bool {
    !matches!(c, '\'' | '"' | '\\') && c.escape_debug().len() > 1
}

/// Escapes control characters and invisible characters in an untrusted string, such as a file name.
pub fn printable(text: &str) -> String {
    text.chars().fold(String::with_capacity(text.len()), |mut shown, c| {
        if is_hidden(c) {
            shown.extend(c.escape_debug());
        } else {
            shown.push(c);
        }
        shown
    })
}

/// The placeholder for the content of a `redacted` job, pipeline or schedule.
pub fn private_text(team: Option<&str>) -> String {
    format!("private to its owner{}", team.map_or_default(|team| format!(" and team {team}")))
}

/// As [`label`] on a terminal. A pipe gets only the short id, which scripts expect.
pub fn shown_label(name: &str, id: &str) -> String {
    label(if is_terminal() { name } else { "" }, id)
}

/// How a sentence refers to the object of a command: as [`label`] on a terminal if it has a name, or else by its full id.
pub fn subject(name: &str, id: &str) -> String {
    if is_terminal() && !name.is_empty() { label(name, id) } else { id.to_owned() }
}

/// Whether a list has a user whose name somebody has chosen. Only then does a pipe get a column for names, so that the
/// tables of a cluster with a single user keep the columns that scripts expect.
pub fn has_chosen_name<'a>(names: impl IntoIterator<Item = Option<&'a str>>) -> bool {
    names.into_iter().flatten().any(|name| !name.is_empty() && name != FIRST_ADMIN)
}

/// The marked title of a [`table`]'s column for the owners with these names.
pub fn owner_title<'a>(names: impl IntoIterator<Item = Option<&'a str>>) -> &'static str {
    if has_chosen_name(names) { "OWNER" } else { UNNAMED_OWNER_TITLE }
}

/// A cell below [`owner_title`]. An owner without a name is blank in a pipe, and `role/id` on a terminal.
pub fn owner_cell(name: Option<&str>, role_and_id: Option<&str>) -> String {
    let unnamed = || {
        let (role, id) = role_and_id.filter(|_| is_terminal())?.split_once('/')?;
        Some(format!("{role}/{}", short(id)))
    };
    name.map(str::to_owned).or_else(unnamed).unwrap_or_default()
}

/// Formats milliseconds as a duration, such as `1h 30m`.
pub fn span_text(ms: u64) -> String {
    duration_text(Duration::from_millis(ms))
}

/// Formats a duration, such as `1h 30m` or `7d`.
pub fn duration_text(duration: Duration) -> String {
    let in_days = SpanRound::new().largest(Unit::Day).days_are_24_hours();
    match Span::try_from(duration).and_then(|span| span.round(in_days)) {
        Ok(span) => format!("{span:#}"),
        // A span has at most 20,000 years.
        Err(_) => format!("{duration:?}"),
    }
}

/// Formats an estimated duration in whole seconds, such as `about 1m 30s`.
pub fn estimate_text(ms: u64) -> String {
    format!("about {}", span_text((ms.saturating_add(500) / 1_000).max(1) * 1_000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_have_no_lines_and_no_trailing_blanks() {
        let text = table(["ID", "STATE"], [["1".into(), "voter".into()], ["22".into(), "x".into()]]);
        assert_eq!(text, "ID  STATE\n1   voter\n22  x");
    }

    #[test]
    fn a_terminal_and_a_pipe_each_get_their_columns() {
        let text = || {
            table(["ID", "+HOST", "-SESSION", "CPU=FREE CPU", "+GPUS?"], [["1", "a", "s", "2", ""].map(str::to_owned)])
        };
        assert_eq!(text(), "ID  SESSION  CPU\n1   s        2");
        assert_eq!(as_on_terminal(text), "ID  HOST  FREE CPU\n1   a     2");
    }

    #[test]
    fn an_optional_column_needs_a_value() {
        let text = |owner: &str| table(["ID", "FOR?", "OWNER?", "END"], [["1", "", owner, ""].map(str::to_owned)]);
        assert_eq!(text(""), "ID  END\n1");
        assert_eq!(text("ana"), "ID  OWNER  END\n1   ana");
    }

    #[test]
    fn the_first_administrator_adds_no_column_to_a_pipe() {
        let text = |names: &[Option<&str>]| {
            let rows = names.iter().map(|name| ["1".to_owned(), owner_cell(*name, Some("user/0199-cd8a97ac"))]);
            table(["ID", owner_title(names.iter().copied())], rows)
        };

        assert_eq!(text(&[Some(FIRST_ADMIN), None]), "ID\n1\n1");
        assert_eq!(text(&[Some(FIRST_ADMIN), Some("ana")]), "ID  OWNER\n1   first-admin\n1   ana");
        assert_eq!(
            as_on_terminal(|| text(&[Some(FIRST_ADMIN), None])),
            "ID  OWNER\n1   first-admin\n1   user/cd8a97ac"
        );
    }

    #[test]
    fn a_value_neither_controls_the_terminal_nor_adds_a_row() {
        let value = || "\x1b[2J\nb".to_owned();
        assert_eq!(table(["WHY", "ID"], [[value(), "1".to_owned()]]), "WHY           ID\n\\u{1b}[2J\\nb  1");
        assert_eq!(fields(5, [("why", value())]), r"why  \u{1b}[2J\nb");
    }
}
