//! What `schedule put` keeps of the work that a schedule has: all that the command does not name.

use hodei_proto::v1::ScheduledWork;

/// The sources of a bundle, as flag and as key of a job file, in the order in which a job unpacks the bundles.
const SOURCES: [[&str; 2]; 2] = [["--send", "send"], ["--input-file", "input_file"]];

/// The `bundle_sources` of an upload. The arguments tell whether `--send` and `--input-file` have paths: from the flags
/// alone, and together with the job file's keys.
pub fn sources(by_flags: [bool; 2], used: [bool; 2]) -> Vec<String> {
    let kinds = (0..SOURCES.len()).filter(|kind| used[*kind]);
    kinds.map(|kind| SOURCES[kind][usize::from(!by_flags[kind])].to_owned()).collect()
}

/// Fills in what `new` does not name. Also returns whether anything of `old` was kept.
pub fn merge(mut new: ScheduledWork, old: ScheduledWork) -> (ScheduledWork, bool) {
    let named = new.clone();
    let replaces_file = !new.file.is_empty() || !new.template.is_empty();
    if !replaces_file {
        new.file = old.file;
        new.template = old.template;
    }
    for (name, value) in old.params {
        new.params.entry(name).or_insert(value);
    }

    // A schedule of an earlier release or of the HTTP API has no sources. Only two bundles reveal them by their order.
    let old_sources = match (old.bundle_sources.len(), old.bundles.len()) {
        (0, 2) => sources([true; 2], [true; 2]),
        (_, count) => old.bundle_sources.into_iter().chain(std::iter::repeat(String::new())).take(count).collect(),
    };
    let is_kept = |source: &str| match kind(source) {
        Some(old_kind) => {
            let is_uploaded = named.bundle_sources.iter().any(|source| kind(source) == Some(old_kind));
            let is_of_old_file = replaces_file && !source.starts_with("--");
            !is_uploaded && !is_of_old_file
        }
        None => named.bundles.is_empty(),
    };

    let kept = old.bundles.into_iter().zip(old_sources).filter(|(_, source)| is_kept(source));
    let mut bundles: Vec<_> = kept.chain(new.bundles.into_iter().zip(new.bundle_sources)).collect();
    bundles.sort_by_key(|(_, source)| kind(source));
    (new.bundles, new.bundle_sources) = bundles.into_iter().unzip();

    let has_kept = new != named;
    (new, has_kept)
}

fn kind(source: &str) -> Option<usize> {
    SOURCES.iter().position(|names| names.contains(&source))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Work with a file, and with bundles that are written as `DIGEST:SOURCE`.
    fn work(file: &str, bundles: &str) -> ScheduledWork {
        let pairs = bundles.split_whitespace().filter_map(|bundle| bundle.split_once(':'));
        let (bundles, bundle_sources) = pairs.map(|(digest, source)| (digest.to_owned(), source.to_owned())).unzip();
        ScheduledWork { file: file.to_owned(), bundles, bundle_sources, ..ScheduledWork::default() }
    }

    #[test]
    fn an_upload_replaces_only_the_files_of_its_flag() {
        for (old, new, expected) in [
            ("a:--send b:--input-file", "", "a:--send b:--input-file"),
            ("a:--send b:--input-file", "c:--send", "c:--send b:--input-file"),
            ("b:--input-file", "c:--send", "c:--send b:--input-file"),
            ("a:send", "c:--input-file", "a:send c:--input-file"),
            ("a:", "", "a:"),
            ("a:", "c:--send", "c:--send"),
        ] {
            assert_eq!(merge(work("", new), work("old", old)), (work("old", expected), true), "{old} and {new}");
        }
    }

    #[test]
    fn a_file_replaces_what_the_old_file_has_described() {
        let merged = |old| merge(work("new", ""), work("old", old));

        assert_eq!(merged("a:send b:--input-file"), (work("new", "b:--input-file"), true));
        assert_eq!(merged("a:send"), (work("new", ""), false));
    }
}
