//! Suggests the closest known name for a misspelled one.

/// The length and the number of compared names are bounded, because each comparison takes quadratic time.
const MAX_LENGTH: usize = 128;
const MAX_NAMES: usize = 5_000;

/// A suffix for an error message, such as `; did you mean build?`. It is empty if no name is similar.
pub(crate) fn hint<'a>(typed: &str, names: impl IntoIterator<Item = &'a str>) -> String {
    if typed.len() > MAX_LENGTH {
        return String::new();
    }

    let length = typed.chars().count();
    let typed = typed.to_lowercase();
    let candidates = names.into_iter().filter(|name| name.len().abs_diff(typed.len()) <= 8).take(MAX_NAMES);
    let scored = candidates.map(|name| (distance(&typed, &name.to_lowercase()), name));
    let closest = scored.filter(|(distance, _)| distance * 2 < length).min();
    closest.map_or_default(|(_, name)| format!("; did you mean {name}?"))
}

/// The Levenshtein distance, in characters.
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
