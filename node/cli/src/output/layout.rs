//! Aligns the columns of a table, and fits them into a terminal.
//!
//! Nothing is truncated. While a table is too wide, its widest column is folded: the column leaves the grid, and each
//! of its values is printed below its row. The first column identifies the row, so it is never folded.
//!
//! ```text
//! ID  STATE
//! 1   Pending
//!     REASON: waiting for resources
//! 2   Running
//! ```

use std::{borrow::Cow, iter};

use unicode_width::UnicodeWidthStr as _;

const COLUMN_GAP: usize = 2;
const FOLD_INDENT: &str = "    ";

pub(super) struct Column<'a> {
    title: &'a str,
    cells: Vec<Cow<'a, str>>,
    width: usize,
}

impl<'a> Column<'a> {
    pub(super) fn new(title: &'a str, cells: Vec<Cow<'a, str>>) -> Self {
        let widest_cell = cells.iter().map(|cell| cell.width()).max().unwrap_or(0);
        Self { title, cells, width: widest_cell.max(title.width()).max(1) }
    }
}

/// Renders columns of equal length, without a final newline.
pub(super) fn table(columns: &[Column], max_width: Option<usize>) -> String {
    let max_width = max_width.unwrap_or(usize::MAX);
    let mut grid: Vec<_> = columns.iter().collect();
    let mut folded = Vec::new();
    while grid_width(&grid) > max_width
        && let Some(widest) = (1..grid.len()).max_by_key(|&index| grid[index].width)
    {
        folded.insert(0, grid.remove(widest));
    }

    let row_count = columns.first().map_or(0, |column| column.cells.len());
    let mut lines = vec![grid_line(&grid, |column| column.title)];
    for row in 0..row_count {
        lines.push(grid_line(&grid, |column| &column.cells[row]));
        lines.extend(folded_lines(&folded, row, max_width));
    }
    lines.join("\n")
}

fn grid_width(grid: &[&Column]) -> usize {
    let with_gaps: usize = grid.iter().map(|column| column.width + COLUMN_GAP).sum();
    with_gaps.saturating_sub(COLUMN_GAP)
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
#[must_use]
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
    fn no_width_loses_a_value_or_overflows_needlessly() {
        let longest_word = FOLD_INDENT.len() + "resources".len();
        for width in 1..50 {
            let text = jobs(Some(width));

            assert!(text.lines().all(|line| line.width() <= width.max(longest_word)), "{width}:\n{text}");
            assert!(jobs(None).split_whitespace().all(|word| text.contains(word)), "{width}:\n{text}");
        }
    }
}
