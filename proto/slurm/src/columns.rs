//! The formats that `squeue` and `sinfo` share: `-o '%.8i %j'` and `-O jobid:.8,name`.

use std::iter::repeat_n;

use crate::values::number;

const DEFAULT_WIDTH: usize = 20;
const MAX_WIDTH: u64 = 10_000;

/// A field that a column can show. `V` computes its value.
pub(crate) struct Field<V> {
    /// The field's letter in `-o`; a space if it has none.
    pub letter: char,
    /// The field's name in `-O`.
    pub name: &'static str,
    pub title: &'static str,
    pub value: V,
}

pub(crate) struct Column<V: 'static> {
    pub field: &'static Field<V>,
    /// The width in characters. If 0, values are neither padded nor truncated.
    pub width: usize,
    is_right_aligned: bool,
    suffix: String,
}

pub(crate) struct Format<V: 'static> {
    prefix: String,
    pub columns: Vec<Column<V>>,
}

impl<V> Format<V> {
    /// Parses the value of `-o`.
    pub fn parse_letters(fields: &'static [Field<V>], text: &str) -> Result<Self, String> {
        if text.eq_ignore_ascii_case("%all") {
            let all: Vec<_> =
                fields.iter().filter(|field| field.letter != ' ').map(|field| format!("%{}", field.letter)).collect();
            return Self::parse_letters(fields, &all.join("|"));
        }

        let mut parts = text.split('%');
        let prefix = parts.next().unwrap_or_default().to_owned();
        let column = |part: &str| {
            let (width, is_right_aligned, rest) = layout(part)?;
            let field = fields.iter().find(|field| field.letter != ' ' && rest.starts_with(field.letter));
            let field =
                field.ok_or_else(|| format!("Invalid format specification, or one that Hodei lacks: %{part}"))?;
            Ok(Column { field, width, is_right_aligned, suffix: rest[1..].to_owned() })
        };
        Ok(Self { prefix, columns: parts.filter(|part| !part.is_empty()).map(column).collect::<Result<_, String>>()? })
    }

    /// Parses the value of `-O`.
    pub fn parse_names(fields: &'static [Field<V>], text: &str) -> Result<Self, String> {
        let column = |part: &str| {
            let (name, (width, is_right_aligned, suffix)) = match part.split_once(':') {
                Some((name, rest)) => (name, layout(rest)?),
                None => (part, (DEFAULT_WIDTH, false, "")),
            };
            let field = fields.iter().find(|field| field.name.eq_ignore_ascii_case(name));
            let field =
                field.ok_or_else(|| format!("Invalid format specification, or one that Hodei lacks: {name}"))?;
            Ok(Column { field, width, is_right_aligned, suffix: suffix.to_owned() })
        };
        let columns = text.split(',').filter(|part| !part.is_empty()).map(column).collect::<Result<_, String>>()?;
        Ok(Self { prefix: String::new(), columns })
    }

    /// Appends a line with the text that `cell` returns for each field. Fields whose letter is in `uncut` are not
    /// truncated.
    pub fn line(&self, output: &mut String, uncut: &str, cell: impl Fn(&Field<V>) -> String) {
        output.push_str(&self.prefix);
        for column in &self.columns {
            let text = cell(column.field);
            let width = if uncut.contains(column.field.letter) { column.width.max(text.len()) } else { column.width };
            pad(output, &text, width, column.is_right_aligned);
            output.push_str(&column.suffix);
        }
        output.push('\n');
    }
}

/// Parses a specification such as `.8i` into the width, whether the column is right-aligned, and the remaining text.
fn layout(text: &str) -> Result<(usize, bool, &str), String> {
    let unsigned = text.strip_prefix(['.', '-']).unwrap_or(text);
    let rest = unsigned.trim_start_matches(|character: char| character.is_ascii_digit());
    let digits = &unsigned[..unsigned.len() - rest.len()];
    let width = if digits.is_empty() { Some(0) } else { number(digits).filter(|width| *width <= MAX_WIDTH) };
    let width = width.ok_or_else(|| format!("{text}: expected a width of at most 10,000"))?;
    Ok((width as usize, text.starts_with('.'), rest))
}

/// Appends the text, truncated or padded to `width` characters. A width of 0 leaves the text as it is.
pub(crate) fn pad(output: &mut String, text: &str, width: usize, is_right_aligned: bool) {
    let text = text.char_indices().nth(width).filter(|_| width > 0).map_or(text, |(end, _)| &text[..end]);
    let spaces = repeat_n(' ', width.saturating_sub(text.chars().count()));
    if is_right_aligned {
        output.extend(spaces);
        output.push_str(text);
    } else {
        output.push_str(text);
        output.extend(spaces);
    }
}
