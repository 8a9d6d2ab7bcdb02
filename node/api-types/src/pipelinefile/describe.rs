//! Inspects a file without expanding it: whether it is a pipeline file, and which parameters it has.

use std::collections::BTreeMap;

use hodei_proto::v1::TemplateParam;
use serde::{Deserialize, de::IgnoredAny};

use super::file::Document;
use crate::jobfile::{Dialect, JobFileError, flag_keys, hidden, read};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    Job,
    Pipeline,
}

/// The top-level keys that tell job files and pipeline files apart.
#[derive(Deserialize)]
struct TopLevelKeys {
    jobs: Option<IgnoredAny>,
    run: Option<IgnoredAny>,
    command: Option<IgnoredAny>,
    #[serde(flatten)]
    _others: BTreeMap<String, IgnoredAny>,
}

/// Whether a file is meant as a pipeline file, and not as a job file.
pub fn is_pipeline(text: &str) -> bool {
    read::read::<TopLevelKeys>(text, "pipeline", Dialect::Current).is_ok_and(|keys| keys.jobs.is_some())
}

/// The kind of a file, for hints. `None` if the file has the keys of both kinds or of neither.
pub fn kind(text: &str) -> Option<FileKind> {
    let keys: TopLevelKeys = read::read(text, "pipeline", Dialect::Current).ok()?;
    match (keys.jobs, keys.run.or(keys.command)) {
        (Some(_), None) => Some(FileKind::Pipeline),
        (None, Some(_)) => Some(FileKind::Job),
        _ => None,
    }
}

/// The path of the first key that needs [`flag_keys::FLAG_KEYS_LEVEL`], such as `jobs.build.memory`.
pub fn first_flag_key(text: &str) -> Option<String> {
    let Document { file, .. } = read::read(text, "pipeline", Dialect::Current).ok()?;
    let jobs = file.jobs.iter().map(|(name, job)| (format!("jobs.{name}"), job));
    let mut tables = [("defaults".to_owned(), &file.defaults)].into_iter().chain(jobs);
    tables.find_map(|(path, job)| Some(format!("{path}.{}", flag_keys::first_flag_key(job.0.as_object()?)?)))
}

/// The parameters of a pipeline file, in the order of their names.
///
/// # Errors
/// The file is not a valid pipeline file.
pub fn params(text: &str) -> Result<Vec<TemplateParam>, JobFileError> {
    let Document { file, .. } =
        hidden::parse_with_diagnosis(text, |text| read::read(text, "pipeline", Dialect::Current))?;
    file.params.iter().map(|(name, param)| param.to_proto(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIPELINE: &str = r#"
        name = "release"
        params.channel = {one_of = ["beta", "stable"], default = "beta", description = "Who gets it"}
        params.wait = {type = "duration"}
        jobs.build.run = "make"
    "#;

    #[test]
    fn jobs_make_a_file_a_pipeline() {
        assert!(is_pipeline(PIPELINE));
        assert!(is_pipeline("name: x\njobs: {a: {run: make}}\n"));
        assert!(!is_pipeline("name = \"x\"\nrun = \"make\"\n"));
        assert!(!is_pipeline("make"));
    }

    #[test]
    fn a_file_has_a_kind_only_if_its_keys_leave_no_doubt() {
        assert_eq!(kind(PIPELINE), Some(FileKind::Pipeline));
        assert_eq!(kind("run: make"), Some(FileKind::Job));
        assert_eq!([kind("name: x"), kind("run: make\njobs: 4"), kind("make")], [None; 3]);
    }

    #[test]
    fn what_can_be_chosen_is_known_without_a_run() {
        let shown = |param: &TemplateParam| {
            let TemplateParam { name, r#type: kind, description, default, one_of } = param;
            format!("{name} {kind} {default:?} {one_of:?} {description}")
        };
        let all: Vec<_> = params(PIPELINE).unwrap().iter().map(shown).collect();
        assert_eq!(all, [r#"channel string Some("beta") ["beta", "stable"] Who gets it"#, "wait duration None [] "]);
    }
}
