//! Suggests the closest known name for a misspelled one.

/// Longer names get no hint, and no more names are compared, because each comparison takes quadratic time.
const MAX_LENGTH: usize = 128;
const MAX_NAMES: usize = 5_000;

/// `; did you mean build?`, or nothing if no name is similar.
pub(super) fn hint<'a>(typed: &str, names: impl IntoIterator<Item = &'a str>) -> String {
    if typed.len() > MAX_LENGTH {
        return String::new();
    }
    let (typed, length) = (typed.to_lowercase(), typed.chars().count());
    let near = names.into_iter().filter(|name| name.len().abs_diff(typed.len()) <= 8).take(MAX_NAMES);
    let near =
        near.map(|name| (distance(&typed, &name.to_lowercase()), name)).filter(|(distance, _)| distance * 2 < length);
    near.min().map(|(_, name)| format!("; did you mean {name}?")).unwrap_or_default()
}

/// How many characters have to be inserted, removed or replaced (Levenshtein).
fn distance(a: &str, b: &str) -> usize {
    let mut row: Vec<usize> = (0..=b.chars().count()).collect();
    for (at, from) in a.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = at + 1;
        for (column, to) in b.chars().enumerate() {
            let replaced = diagonal + usize::from(from != to);
            diagonal = row[column + 1];
            row[column + 1] = replaced.min(diagonal + 1).min(row[column] + 1);
        }
    }
    row.last().copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_similar_name_is_proposed() {
        let names = ["publish", "build", "built"];
        assert_eq!(hint("biuld", names), "; did you mean build?");
        assert_eq!(hint("BUILD", names), "; did you mean build?");
        assert_eq!(hint("deploy", names), "");
        assert_eq!(hint("a", ["b"]), "");
    }
}
