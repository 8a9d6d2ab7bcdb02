//! Suggests the command that takes a file, after another command has rejected it. Nothing acts on the suggestion.

use std::{fmt, path::Path};

use hodei_api_types::pipelinefile::{self, FileKind};
use serde::de::IgnoredAny;

use crate::commands::job::status::show::shell_word;

/// What the user wants to do with the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    Run,
    Submit,
    Check,
}

/// What a file appears to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    Job,
    Pipeline,
    /// Several jobs in JSON, for `--each`.
    Jobs,
    BatchScript,
    Script,
}

impl Content {
    pub fn of(text: &str) -> Option<Self> {
        match pipelinefile::kind(text) {
            Some(FileKind::Job) => Some(Self::Job),
            Some(FileKind::Pipeline) => Some(Self::Pipeline),
            None if has_many_objects(text) => Some(Self::Jobs),
            None if !text.starts_with("#!") => None,
            None if text.contains("\n#SBATCH") => Some(Self::BatchScript),
            None => Some(Self::Script),
        }
    }

    /// A line that names the command for this kind of file.
    pub fn tip(self, path: &Path, verb: Verb) -> String {
        let file = shell_word(&path.to_string_lossy());
        let (job_verb, pipeline_verb) = match verb {
            Verb::Run => ("run", "run"),
            Verb::Submit => ("submit", "submit"),
            Verb::Check => ("submit --dry-run", "check"),
        };

        let command = match self {
            Self::Job => format!("job {job_verb} -f {file}"),
            Self::Pipeline => format!("pipeline {pipeline_verb} -f {file}"),
            Self::Jobs => format!("job submit --each {file}"),
            Self::BatchScript => format!("sbatch {file}"),
            Self::Script => {
                let name = path.file_name().filter(|name| *name != "-").map(|name| name.to_string_lossy());
                match name {
                    Some(name) => format!("job {job_verb} --input-file {file} -- {}", shell_word(&format!("./{name}"))),
                    None => format!("job {job_verb} --input-file SCRIPT -- ./SCRIPT"),
                }
            }
        };
        format!("tip: did you mean `hodei-node {command}`?")
    }
}

/// Whether a file is a JSON array of objects, or several objects in a row.
fn has_many_objects(text: &str) -> bool {
    let text = text.trim_start();
    match text.strip_prefix('[') {
        Some(rest) => rest.trim_start().starts_with('{'),
        None => {
            let values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
            text.starts_with('{') && values.map_while(Result::ok).nth(1).is_some()
        }
    }
}

impl fmt::Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Job => "a job file",
            Self::Pipeline => "a pipeline file",
            Self::Jobs => "a list of jobs",
            Self::BatchScript => "a Slurm batch script",
            Self::Script => "a script",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_file_has_its_command() {
        for (text, verb, command) in [
            ("run = 'make'", Verb::Check, "job submit --dry-run -f 'my dir/a'"),
            ("jobs: {}", Verb::Submit, "pipeline submit -f 'my dir/a'"),
            ("{\"run\": \"a\"}\n{\"run\": \"b\"}", Verb::Run, "job submit --each 'my dir/a'"),
            ("[ {\"run\": \"a\"} ]", Verb::Run, "job submit --each 'my dir/a'"),
            ("#!/bin/sh\n#SBATCH -n 2\nmake", Verb::Run, "sbatch 'my dir/a'"),
            ("#!/bin/sh\nmake", Verb::Run, "job run --input-file 'my dir/a' -- ./a"),
        ] {
            let tip = Content::of(text).unwrap().tip(Path::new("my dir/a"), verb);
            assert_eq!(tip, format!("tip: did you mean `hodei-node {command}`?"));
        }

        for text in ["", "name: x", "{\"run\": ", "[env]", "make"] {
            assert_eq!(Content::of(text), None, "{text}");
        }
    }
}
