//! The folders in which the outputs of a pipeline's jobs arrive.
//!
//! | job | in a download of the pipeline | in a job with an input from the whole matrix |
//! | --- | --- | --- |
//! | `build` | `build` | |
//! | `test/linux` | `test/linux` | `linux` |
//! | `test/linux/3.12` | `test/linux,3.12` | `linux,3.12` |
//!
//! Matrix values are arbitrary strings. So all values of a combination are joined into one folder name, in which `%`
//! escapes `%`, `,` and a leading `.`. As a result, no folder is `..`, and the folders of two combinations never
//! collide or nest.

/// The relative folder for the outputs of the job with this name.
pub fn folder_of(name: &str) -> String {
    match name.split_once('/') {
        Some((job, combination)) => format!("{}/{}", file_name(job), file_name(combination)),
        None => file_name(name),
    }
}

/// The last path component of [`folder_of`].
pub(crate) fn folder_of_combination(name: &str) -> String {
    file_name(name.split_once('/').map_or(name, |(_, combination)| combination))
}

fn file_name(text: &str) -> String {
    let escape = if text.is_empty() || text.starts_with('.') { "%" } else { "" };
    format!("{escape}{}", text.replace('%', "%%").replace(',', "%,").replace('/', ","))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_name_has_a_safe_folder_of_its_own() {
        assert_eq!(["build", "test/linux/3.12", "test/.."].map(folder_of), ["build", "test/linux,3.12", "test/%.."]);
        let mut names = vec!["job/".to_owned()];
        let mut folders = BTreeSet::new();
        for _ in 0..=4 {
            for folder in names.iter().map(|name| folder_of(name)) {
                let below = folder.strip_prefix("job/").unwrap();
                assert!(!["", ".", ".."].contains(&below) && !below.contains('/'), "{folder}");
                assert!(folders.insert(folder.clone()), "{folder} twice");
            }
            names = names.iter().flat_map(|name| "a./,%".chars().map(move |next| format!("{name}{next}"))).collect();
        }
    }
}
