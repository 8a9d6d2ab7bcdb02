//! Escapes control characters, so that what one user has typed cannot control the terminal of another.
//!
//! Unlike [`super::printable`], this keeps combining marks and joiners, which ordinary text has in many languages.

use std::{borrow::Cow, fmt::Write as _};

/// Escapes the text of a table cell or a field. Newlines and tabs are escaped too, because they could forge a row.
pub fn one_line(text: &str) -> Cow<'_, str> {
    escape(text, is_control)
}

/// Escapes formatted text, but keeps its newlines and tabs. If the text is JSON, it still parses to the same value.
pub fn lines(text: &str) -> Cow<'_, str> {
    escape(text, |c| is_control(c) && !matches!(c, '\n' | '\t'))
}

/// Whether `c` is a control character, a Unicode line separator, or a control for bidirectional text.
fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escape(text: &str, is_escaped: fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(is_escaped) {
        return Cow::Borrowed(text);
    }

    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if !is_escaped(c) {
            escaped.push(c);
        } else if c < ' ' {
            escaped.extend(c.escape_debug());
        } else {
            // JSON strings may contain these characters unescaped. Use JSON's `\uXXXX`, so that JSON stays valid.
            let _ = write!(escaped, "\\u{:04x}", u32::from(c));
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_are_escaped() {
        assert_eq!(one_line("a\x1b[2J\r\n\t\u{9b}\u{202e}"), r"a\u{1b}[2J\r\n\t\u009b\u202e");
        assert_eq!(lines("a\x07\r\n\tb"), "a\\u{7}\\r\n\tb");

        let ordinary = "gru\u{308}n हिन्दी 👩\u{200d}🔬 'a' \"b\" C:\\new";
        assert_eq!(one_line(ordinary), ordinary);
    }

    #[test]
    fn json_keeps_its_meaning() {
        let value = serde_json::json!({ "reason": ('\0'..'\u{2100}').collect::<String>() });
        let printed = format!("{value:#}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&lines(&printed)).unwrap(), value);
    }
}
