//! Aligns the columns of a table, and fits them into a terminal.
//!
//! No value is truncated. While a table is too wide:
//!
//! 1. Its secondary columns are omitted, from the right.
//! 2. Its last column wraps, if that leaves the column a readable width.
//! 3. Its widest column is folded: the column leaves the grid, and each of its values is printed below its row. The first
//!    column identifies the row, so it is never folded.
//!
//! ```text
//! ID  STATE
//! 1   Pending
//!     REASON: waiting for resources
//! 2   Running
//! ```

use std::{borrow::Cow, iter};

use unicode_width::UnicodeWidthStr;

const COLUMN_GAP: usize = 2;
const FOLD_INDENT: &str = "    ";
/// Prose in a narrower column is harder to read than below its row.
const MIN_WRAPPED_WIDTH: usize = 30;

pub(super) struct Column<'a> {
    title: &'a str,
    cells: Vec<Cow<'a, str>>,
    width: usize,
    is_secondary: bool,
}

impl<'a> Column<'a> {
    pub(super) fn new(title: &'a str, cells: Vec<Cow<'a, str>>) -> Self {
        let widest_cell = cells.iter().map(|cell| cell.width()).max().unwrap_or(0);
        Self { title, cells, width: widest_cell.max(title.width()).max(1), is_secondary: false }
    }

    pub(super) fn secondary(self) -> Self {
        Self { is_secondary: true, ..self }
    }

    /// The width that the column needs if it wraps.
    fn wrapped_width(&self) -> usize {
        let words = self.cells.iter().flat_map(|cell| cell.split(' '));
        let widest_word = words.map(UnicodeWidthStr::width).max().unwrap_or(0);
        self.width.min(widest_word.max(self.title.width()).max(MIN_WRAPPED_WIDTH))
    }
}

/// Renders columns of equal length, without a final newline.
pub(super) fn table(columns: &[Column], max_width: Option<usize>) -> String {
    let max_width = max_width.unwrap_or(usize::MAX);
    let mut grid: Vec<_> = columns.iter().collect();
    while grid_width(&grid) > max_width
        && let Some(secondary) = grid.iter().rposition(|column| column.is_secondary)
    {
        grid.remove(secondary);
    }

    let mut folded = Vec::new();
    while !can_fit(&grid, max_width)
        && let Some(widest) = (1..grid.len()).max_by_key(|&index| grid[index].width)
    {
        folded.insert(0, grid.remove(widest));
    }

    let row_count = columns.first().map_or(0, |column| column.cells.len());
    let mut lines = vec![grid_line(&grid, |column| column.title)];
    for row in 0..row_count {
        lines.extend(row_lines(&grid, row, max_width));
        lines.extend(folded_lines(&folded, row, max_width));
    }
    lines.join("\n")
}

/// Renders the header and some rows of a long table. No column is narrower than in `widths`, which this updates.
pub(super) fn block(mut columns: Vec<Column>, widths: &mut Vec<usize>) -> Vec<String> {
    for (column, earlier) in columns.iter_mut().zip(&*widths) {
        column.width = column.width.max(*earlier);
    }
    *widths = columns.iter().map(|column| column.width).collect();
    table(&columns, None).split('\n').map(str::to_owned).collect()
}

fn grid_width(grid: &[&Column]) -> usize {
    width_with_gaps(grid).saturating_sub(COLUMN_GAP)
}

fn width_with_gaps(columns: &[&Column]) -> usize {
    columns.iter().map(|column| column.width + COLUMN_GAP).sum()
}

/// Whether the grid fits, if necessary by wrapping its last column.
fn can_fit(grid: &[&Column], max_width: usize) -> bool {
    let fits_wrapped =
        |(last, others): (&&Column, &[&Column])| width_with_gaps(others) + last.wrapped_width() <= max_width;
    grid_width(grid) <= max_width || grid.split_last().is_some_and(fits_wrapped)
}

/// The grid's part of a row: one line, or several if the last cell wraps.
fn row_lines(grid: &[&Column], row: usize, max_width: usize) -> Vec<String> {
    let line = grid_line(grid, |column| &column.cells[row]);
    let Some((last, others)) = grid.split_last().filter(|_| line.width() > max_width) else { return vec![line] };

    let indent = width_with_gaps(others);
    let mut prefix = grid_line(others, |column| &column.cells[row]);
    let mut lines = Vec::new();
    for part in wrap(&last.cells[row], max_width.saturating_sub(indent)) {
        let padding = " ".repeat(indent - prefix.width());
        lines.push(format!("{prefix}{padding}{part}"));
        prefix.clear();
    }
    lines
}

fn grid_line<'a>(grid: &[&'a Column<'a>], cell_of: impl Fn(&'a Column<'a>) -> &'a str) -> String {
    let mut line = String::new();
    for column in grid {
        let cell = cell_of(column);
        line.push_str(cell);
        line.extend(iter::repeat_n(' ', column.width - cell.width() + COLUMN_GAP));
    }
    line.trim_end().to_owned()
}

fn folded_lines(folded: &[&Column], row: usize, max_width: usize) -> Vec<String> {
    let with_value = folded.iter().filter(|column| !column.cells[row].is_empty());
    let fields: Vec<_> = with_value.map(|column| format!("{}: {}", column.title, column.cells[row])).collect();

    let lines = wrap(&fields.join("  "), max_width.saturating_sub(FOLD_INDENT.len()));
    lines.iter().map(|line| format!("{FOLD_INDENT}{line}")).collect()
}

/// Breaks text into lines at spaces. A word that is wider than a line stays whole, so that it can be copied.
pub fn wrap(text: &str, max_width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.width() + word.width() < max_width => line.extend([" ", word]),
            _ if word.is_empty() => {}
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn jobs(max_width: Option<usize>) -> String {
        let column = |title, cells: [&'static str; 2]| Column::new(title, cells.map(Cow::from).to_vec());
        let columns = [
            column("ID", ["1", "2"]),
            column("NAME", ["学習率", "b"]),
            column("REASON", ["waiting for resources", ""]),
            column("STATE", ["Pending", "Running"]),
        ];
        table(&columns, max_width)
    }

    #[test]
    fn a_table_that_fits_exactly_is_not_folded() {
        assert_eq!(jobs(Some(42)), jobs(None));
        assert_ne!(jobs(Some(41)), jobs(None));
    }

    #[test]
    fn the_widest_column_moves_below_its_row() {
        let expected = [
            "ID  NAME    STATE",
            "1   学習率  Pending",
            "    REASON: waiting for",
            "    resources",
            "2   b       Running",
        ];
        assert_eq!(jobs(Some(24)), expected.join("\n"));
    }

    #[test]
    fn secondary_columns_are_omitted_before_any_is_folded() {
        let column = |title, cell: &'static str| Column::new(title, vec![cell.into()]);
        let columns = [
            column("ID", "1"),
            column("HOST", "gpu-1.example.org"),
            column("LABELS", "zone=a").secondary(),
            column("VERSION", "0.7.0").secondary(),
        ];

        assert_eq!(table(&columns, Some(30)), "ID  HOST               LABELS\n1   gpu-1.example.org  zone=a");
        assert_eq!(table(&columns, Some(25)), "ID  HOST\n1   gpu-1.example.org");
    }

    #[test]
    fn prose_in_the_last_column_wraps_within_it() {
        let verdict = "busy with train (5399412b): needs 2 GPUs, has 0 GPUs free";
        let columns = [
            Column::new("HOST", vec!["a".into(), "b".into()]),
            Column::new("VERDICT", vec![verdict.into(), "fits".into()]),
        ];

        let expected =
            ["HOST  VERDICT", "a     busy with train (5399412b): needs 2", "      GPUs, has 0 GPUs free", "b     fits"];
        assert_eq!(table(&columns, Some(42)), expected.join("\n"));
    }

    #[test]
    fn no_width_loses_a_value_or_overflows_needlessly() {
        let longest_word = FOLD_INDENT.len() + "resources".len();
        for width in 1..50 {
            let text = jobs(Some(width));

            assert!(text.lines().all(|line| line.width() <= width.max(longest_word)), "{width}:\n{text}");
            assert!(jobs(None).split_whitespace().all(|word| text.contains(word)), "{width}:\n{text}");
        }
    }
}
