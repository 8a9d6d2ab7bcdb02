//! Lists of host names with ranges, such as `a,gpu[01-03,7]`.

use crate::values::{ParseResult, number};

const MAX_HOSTS: usize = 10_000;

/// Expands a list such as `a,gpu[01-03,7]` into host names.
pub fn expand(text: &str) -> ParseResult<Vec<String>> {
    const EXPECTED: &str = "expected at most 10,000 host names, such as a,gpu[01-03,7]";
    let mut in_brackets = false;
    let items = text.split(|character| {
        in_brackets = (in_brackets || character == '[') && character != ']';
        character == ',' && !in_brackets
    });

    let mut hosts = Vec::new();
    for item in items.filter(|item| !item.is_empty()) {
        let Some((prefix, rest)) = item.split_once('[') else {
            hosts.push(item.to_owned());
            continue;
        };
        let (ranges, suffix) = rest.split_once(']').filter(|(_, suffix)| !suffix.contains('[')).ok_or(EXPECTED)?;
        for range in ranges.split(',') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let (from, to) = number(first).zip(number(last)).filter(|(from, to)| from <= to).ok_or(EXPECTED)?;
            // Pad with zeros to the width of `first`. Stop one name past the limit, which the final check rejects.
            let names = (from..=to).map(|number| format!("{prefix}{number:00$}{suffix}", first.len()));
            hosts.extend(names.take((MAX_HOSTS + 1).saturating_sub(hosts.len())));
        }
    }

    (hosts.len() <= MAX_HOSTS && !text.contains('/')).then_some(hosts).ok_or(EXPECTED)
}

/// Compresses host names into a list with ranges, and keeps their order. Addresses are not compressed, because MPI
/// libraries cannot parse ranges in them.
pub fn compress(names: &[impl AsRef<str>]) -> String {
    let names: Vec<_> = names.iter().map(|name| split(name.as_ref())).collect();
    let share_prefix = |a: &(&str, &str), b: &(&str, &str)| a.0 == b.0 && !a.1.is_empty() && !b.1.is_empty();
    let group = |group: &[(&str, &str)]| match group {
        [(prefix, digits)] => format!("{prefix}{digits}"),
        _ => format!("{}[{}]", group[0].0, ranges(group)),
    };
    names.chunk_by(share_prefix).map(group).collect::<Vec<_>>().join(",")
}

/// The key that sorts `n2` before `n10`.
pub fn sort_key(name: &str) -> (String, usize, String) {
    let (prefix, digits) = split(name);
    (prefix.to_owned(), digits.len(), digits.to_owned())
}

/// Splits a name into its prefix and its trailing digits.
fn split(name: &str) -> (&str, &str) {
    let (prefix, digits) = name.split_at(name.trim_end_matches(|last: char| last.is_ascii_digit()).len());
    if prefix.is_empty() || prefix.contains(['.', ':']) || number(digits).is_none() {
        (name, "")
    } else {
        (prefix, digits)
    }
}

fn ranges(group: &[(&str, &str)]) -> String {
    let follows = |a: &(&str, &str), b: &(&str, &str)| {
        number(a.1).is_some_and(|before| format!("{:01$}", before + 1, a.1.len()) == b.1)
    };
    let range = |run: &[(&str, &str)]| match run {
        [first, .., last] => format!("{}-{}", first.1, last.1),
        _ => run[0].1.to_owned(),
    };
    group.chunk_by(follows).map(range).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_keeps_its_names_and_their_order() {
        for list in ["a", "a,gpu[01-03,7],b1", "n[9-11,3]", "10.0.0.1,10.0.0.2", "n[1,1]", "a,a", "n[09-10]", ""] {
            assert_eq!(compress(&expand(list).unwrap()), list);
        }
    }
}
