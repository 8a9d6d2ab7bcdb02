//! The list that says which variables of a job were captured from its submitter's environment.
//!
//! The list contains either the names, or `*` followed by exceptions: `["*", "!RATE"]` means all variables but `RATE`.
//! So a spec need not repeat the names of a large environment.

use std::collections::{BTreeMap, BTreeSet};

const ALL: &str = "*";
const EXCEPT: char = '!';

type Variables = BTreeMap<String, String>;

/// Expands a stored list such as `["*", "!RATE"]` into the names of the captured variables. If the job really has a
/// variable named `*`, the list is read as literal names.
pub fn names(list: &[String], env: &Variables) -> BTreeSet<String> {
    if env.contains_key(ALL) || !list.iter().any(|entry| entry == ALL) {
        return list.iter().cloned().collect();
    }

    let exceptions: BTreeSet<_> = list.iter().filter_map(|entry| entry.strip_prefix(EXCEPT)).collect();
    env.keys().filter(|name| !exceptions.contains(name.as_str())).cloned().collect()
}

/// Encodes variable names as a list, either literally or as `*` with exceptions, whichever is shorter.
pub fn list(names: &BTreeSet<String>, env: &Variables) -> Vec<String> {
    let exceptions = env.keys().filter(|name| !names.contains(*name)).map(|name| format!("{EXCEPT}{name}"));
    let pattern: Vec<_> = std::iter::once(ALL.to_owned()).chain(exceptions).collect();
    if pattern.len() < names.len() && !env.contains_key(ALL) { pattern } else { names.iter().cloned().collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_choice_of_variables_has_a_list_that_means_it() {
        let all = ["A", "B", "C", "D", "!A", "*"];
        for count in 0..=all.len() {
            let env: Variables = all[..count].iter().map(|name| ((*name).to_owned(), String::new())).collect();
            for choice in 0..1 << count {
                let chosen = env.keys().enumerate().filter(|(at, _)| choice & 1 << at != 0);
                let chosen = chosen.map(|(_, name)| name.clone()).collect();
                let listed = list(&chosen, &env);
                assert_eq!(names(&listed, &env), chosen, "{listed:?}");
                assert!(count == all.len() || listed.len() <= 1 + count - chosen.len(), "{listed:?}");
            }
        }
    }
}
