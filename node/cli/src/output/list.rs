//! Prints long lists. A program gets the whole list unless it sets `--limit`, and only a table on a terminal is cut.
//!
//! A [`ListPrinter`] holds about [`BLOCK_ROWS`] items, so its memory does not grow with the list. In a pipe, a longer
//! table is printed in blocks. Its header cannot wait for the last row, so it has every column that some row could need.

use std::mem;

use hodei_client::failure::Failure;
use serde_json::Value;

use super::{Format, Table, UNNAMED_OWNER_TITLE, is_terminal, layout, line_to_reader, note};

/// How many rows a table on a terminal has by default.
const TERMINAL_ROWS: usize = 100;
const BLOCK_ROWS: usize = 1_000;

#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct LimitFlag {
    /// Show at most this many [default: all, but a table on a terminal is cut]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
}

impl LimitFlag {
    pub fn cutoff(self, format: Format) -> Cutoff {
        let default = (format == Format::Table && is_terminal()).then_some(TERMINAL_ROWS);
        Cutoff::new(self.limit.map(|limit| limit as usize).or(default))
    }
}

/// Ends a list at its limit, and tells whether the list was longer.
#[derive(Debug)]
pub struct Cutoff {
    limit: usize,
    taken: usize,
    is_cut: bool,
}

impl Cutoff {
    pub fn new(limit: Option<usize>) -> Self {
        Self { limit: limit.unwrap_or(usize::MAX), taken: 0, is_cut: false }
    }

    /// How many items to request, up to `max`. One item beyond the limit shows that the list is cut.
    pub fn page_size(&self, max: u32) -> u32 {
        u32::try_from(self.limit).map_or(max, |limit| limit.saturating_add(1).min(max))
    }

    /// Returns those of the next items that are within the limit.
    pub fn take<T>(&mut self, mut items: Vec<T>) -> Vec<T> {
        let left = self.limit - self.taken;
        self.is_cut |= items.len() > left;
        items.truncate(left);
        self.taken += items.len();
        items
    }

    pub fn wants_more(&self) -> bool {
        !self.is_cut
    }

    /// Says on stderr that the list of `plural` is cut, if it is.
    pub fn note(&self, plural: &str) {
        if self.is_cut {
            let shown = self.taken;
            note(format_args!("hodei: there are more {plural} than the {shown} shown; raise `--limit` to see them"));
        }
    }
}

/// How the items of a list look in each [`Format`].
pub struct ListForms<'a, T> {
    /// What the items are, such as `jobs`.
    pub plural: &'static str,
    pub table: &'a dyn Fn(&[T]) -> Table<'static>,
    pub json: fn(&T) -> Value,
    pub id: fn(&T) -> String,
}

/// Prints a list while its pages arrive.
pub struct ListPrinter<'a, T> {
    forms: ListForms<'a, T>,
    format: Format,
    pub cutoff: Cutoff,
    /// The items that are not printed yet.
    pending: Vec<T>,
    /// The widths of the table's columns in the blocks so far. They never shrink, so that the blocks align.
    widths: Vec<usize>,
    has_begun: bool,
    has_reader: bool,
}

impl<'a, T> ListPrinter<'a, T> {
    pub fn new(format: Format, limit: LimitFlag, forms: ListForms<'a, T>) -> Self {
        let cutoff = limit.cutoff(format);
        Self { forms, format, cutoff, pending: Vec::new(), widths: Vec::new(), has_begun: false, has_reader: true }
    }

    pub fn wants_more(&self) -> bool {
        self.has_reader && self.cutoff.wants_more()
    }

    pub fn push(&mut self, items: Vec<T>) -> Result<(), Failure> {
        if let Some(block) = self.add(items) {
            self.has_reader = line_to_reader(&block)?;
        }
        Ok(())
    }

    /// Prints the end of the list. If a command fails before that, its JSON stays incomplete, and so is invalid.
    pub fn finish(mut self) -> Result<(), Failure> {
        let rest = self.last_block();
        if self.has_reader && !rest.is_empty() {
            line_to_reader(&rest)?;
        }
        self.cutoff.note(self.forms.plural);
        Ok(())
    }

    /// Returns the lines to print now. At least one item stays pending, so a block never ends the list.
    fn add(&mut self, items: Vec<T>) -> Option<String> {
        self.pending.extend(self.cutoff.take(items));
        let fits_terminal_as_whole = self.format == Format::Table && is_terminal();
        if self.pending.len() <= BLOCK_ROWS || fits_terminal_as_whole {
            return None;
        }

        let last = self.pending.split_off(self.pending.len() - 1);
        let items = mem::replace(&mut self.pending, last);
        Some(self.block(&items) + if self.format == Format::Json { "," } else { "" })
    }

    fn last_block(&mut self) -> String {
        let items = mem::take(&mut self.pending);
        match self.format {
            Format::Table | Format::Csv if !self.has_begun => (self.forms.table)(&items).render(),
            Format::Json if items.is_empty() => "[]".to_owned(),
            Format::Json => self.block(&items) + "\n]",
            _ => self.block(&items),
        }
    }

    fn block(&mut self, items: &[T]) -> String {
        let is_first = !mem::replace(&mut self.has_begun, true);
        let mut lines: Vec<_> = match self.format {
            Format::Quiet => return items.iter().map(self.forms.id).collect::<Vec<_>>().join("\n"),
            Format::Json => {
                let objects = items.iter().map(|item| format!("  {:#}", (self.forms.json)(item)).replace('\n', "\n  "));
                vec!["[".to_owned(), objects.collect::<Vec<_>>().join(",\n")]
            }
            Format::Table | Format::Csv => {
                let mut table = (self.forms.table)(items);
                for title in &mut table.header {
                    *title = if *title == UNNAMED_OWNER_TITLE { "OWNER" } else { title.trim_end_matches('?') };
                }
                layout::block(table.columns(), &mut self.widths)
            }
        };

        // The first line is the table's header, or the bracket that opens the array.
        lines.split_off(usize::from(!is_first)).join("\n")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::output::as_on_terminal;

    const PAGE: usize = 700;

    /// Lists the numbers below `count`. Only the number 2,000 has a team.
    fn printed(format: Format, limit: Option<u32>, count: usize) -> (String, bool) {
        let row = |number: &usize| [number.to_string(), if *number == 2_000 { "web" } else { "" }.to_owned()];
        let forms = ListForms {
            plural: "numbers",
            table: &|numbers| Table::new(["ID", "TEAM?"], numbers.iter().map(row)),
            json: |number| json!({ "id": number }),
            id: usize::to_string,
        };
        let mut printer = ListPrinter::new(format, LimitFlag { limit }, forms);

        let mut blocks = Vec::new();
        for page in Vec::from_iter(0..count).chunks(PAGE) {
            blocks.extend(printer.add(page.to_vec()));
            assert!(printer.pending.len() <= BLOCK_ROWS);
        }
        blocks.push(printer.last_block());
        (blocks.join("\n"), printer.cutoff.is_cut)
    }

    #[test]
    fn a_program_gets_the_whole_list() {
        for count in [0, 1, BLOCK_ROWS, 2 * PAGE, 3_000] {
            let all = Value::from_iter((0..count).map(|id| json!({ "id": id })));
            let ids: Vec<_> = (0..count).map(|id| id.to_string()).collect();

            assert_eq!(as_on_terminal(|| printed(Format::Json, None, count)), (format!("{all:#}"), false));
            assert_eq!(as_on_terminal(|| printed(Format::Quiet, None, count)), (ids.join("\n"), false));
            assert_eq!(printed(Format::Table, None, count).0.lines().count(), count + 1);
        }
    }

    #[test]
    fn a_long_table_has_the_columns_of_its_later_rows() {
        let (table, _) = printed(Format::Table, None, 3_000);
        let lines: Vec<_> = table.lines().collect();

        assert_eq!([lines[0], lines[2_001]], ["ID    TEAM", "2000  web"]);
        assert_eq!(printed(Format::Table, None, 2).0, "ID\n0\n1");
    }

    #[test]
    fn only_a_limit_or_a_terminal_cuts_a_list() {
        let rows = |limit, count| {
            let (table, is_cut) = as_on_terminal(|| printed(Format::Table, limit, count));
            (table.lines().count() - 1, is_cut)
        };

        assert_eq!([rows(None, 100), rows(None, 101), rows(Some(150), 151)], [(100, false), (100, true), (150, true)]);
        assert_eq!(printed(Format::Quiet, Some(2), 3_000), ("0\n1".to_owned(), true));
    }
}
