//! Inspects a file without expanding it: whether it is a pipeline file, and which parameters it has.

use std::collections::BTreeMap;

use hodei_proto::v1::TemplateParam;
use serde::{Deserialize, de::IgnoredAny};

use super::file::Document;
use crate::jobfile::{Dialect, JobFileError, hidden, read};

/// Whether a file is meant as a pipeline file, and not as a job file.
#[must_use]
pub fn is_pipeline(text: &str) -> bool {
    #[derive(Deserialize)]
    struct TopLevelKeys {
        jobs: Option<IgnoredAny>,
        #[serde(flatten)]
        _others: BTreeMap<String, IgnoredAny>,
    }
    read::read::<TopLevelKeys>(text, "pipeline", Dialect::Current).is_ok_and(|keys| keys.jobs.is_some())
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
    fn what_can_be_chosen_is_known_without_a_run() {
        let shown = |param: &TemplateParam| {
            let TemplateParam { name, r#type: kind, description, default, one_of } = param;
            format!("{name} {kind} {default:?} {one_of:?} {description}")
        };
        let all: Vec<_> = params(PIPELINE).unwrap().iter().map(shown).collect();
        assert_eq!(all, [r#"channel string Some("beta") ["beta", "stable"] Who gets it"#, "wait duration None [] "]);
    }
}
