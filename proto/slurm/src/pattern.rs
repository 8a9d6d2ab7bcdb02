//! The patterns of file names, such as `logs/%x-%4a.out`.

const MAX_WIDTH: usize = 10;

/// Expands a pattern into a file name. `value` is called with the letter and the width of each placeholder. If it
/// returns `None`, the placeholder stays. A backslash anywhere in the pattern disables all placeholders.
pub fn expand(pattern: &str, value: &dyn Fn(char, usize) -> Option<String>) -> String {
    if pattern.contains('\\') {
        return pattern.replace('\\', "");
    }

    let mut path = String::new();
    let mut rest = pattern;
    while let Some((before, after)) = rest.split_once('%') {
        let (digits, after) = after.split_at(after.find(|next: char| !next.is_ascii_digit()).unwrap_or(after.len()));
        let mut characters = after.chars();
        let width = digits.parse().unwrap_or(0).min(MAX_WIDTH);

        path += before;
        match characters.next().and_then(|letter| value(letter, width)) {
            Some(value) => {
                path += &value;
                rest = characters.as_str();
            }
            None => {
                path += &format!("%{digits}");
                rest = after;
            }
        }
    }
    path + rest
}
