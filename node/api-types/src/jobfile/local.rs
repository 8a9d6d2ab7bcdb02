//! Local keys: the keys of a job file that only the command line resolves, because they refer to its disk, its
//! environment, its clock or the submission.
//!
//! [`parse_local`] takes them out of the file. [`JobFile::check`] rejects a file that still has one, so a node never
//! looks for such a path on its own disk, and never ignores the key.

use std::path::PathBuf;

use super::{
    Array, Dialect, Duration, JobFile, JobFileError,
    flag_keys::both_given,
    flag_values::{Repeated, Start},
    hidden, read,
};

/// The local keys of a job file, with its paths as they are written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalKeys {
    pub send: Vec<PathBuf>,
    pub input_file: Vec<PathBuf>,
    pub env_file: Vec<PathBuf>,
    pub entries: Option<PathBuf>,
    pub here: bool,
    pub hold: Option<bool>,
    pub pipeline: Option<String>,
    /// `start_at`, if it is a delay.
    pub start_delay: Option<Duration>,
}

/// Parses a job file for the command line. The caller resolves the local keys, and then checks the job again.
pub fn parse_local(text: &str) -> Result<(JobFile, LocalKeys), JobFileError> {
    hidden::parse_with_diagnosis(text, |text| {
        let mut file: JobFile = read::read(text, "job", Dialect::Current)?;
        let keys = file.take_local_keys()?;

        // The tasks of an array may still come from `entries` or a flag. An empty team overrides `HODEI_TEAM`.
        let array = file.array.take_if(|array| array.tasks_key().is_none());
        let team = file.team.take_if(|team| team.is_empty());
        file.check()?;
        file.array = file.array.or(array);
        file.team = file.team.or(team);
        Ok((file, keys))
    })
}

impl JobFile {
    fn take_local_keys(&mut self) -> Result<LocalKeys, JobFileError> {
        let paths = |key: &str, paths: Option<Repeated<PathBuf>>| {
            let paths = paths.map_or_else(Vec::new, |Repeated(paths)| paths);
            let has_empty_path = paths.iter().any(|path| path.as_os_str().is_empty());
            if has_empty_path { Err(JobFileError::field(key, "expected a path")) } else { Ok(paths) }
        };

        if self.entries.is_some()
            && let Some(other) = self.array.as_ref().and_then(Array::tasks_key)
        {
            return Err(both_given("entries", if self.spelling.has("array") { "array" } else { other }));
        }
        if self.pipeline.as_deref() == Some("") {
            return Err(JobFileError::field("pipeline", "expected a pipeline's name or id"));
        }

        Ok(LocalKeys {
            send: paths("send", self.send.take())?,
            input_file: paths("input_file", self.input_file.take())?,
            env_file: paths("env_file", self.env_file.take())?,
            entries: paths("entries", self.entries.take().map(|path| Repeated(vec![path.into()])))?.pop(),
            here: self.here.take().unwrap_or_default(),
            hold: self.hold.take(),
            pipeline: self.pipeline.take(),
            start_delay: if let Some(Start::After(delay)) = self.start.take() { Some(delay) } else { None },
        })
    }

    pub(super) fn reject_local_keys(&self) -> Result<(), JobFileError> {
        if self.start.is_some() {
            let problem =
                "expected a time such as 2027-03-28T02:30:00+01:00; only `job submit` and `job run` take a delay";
            return Err(JobFileError::field("start_at", problem));
        }

        let upload = "upload the files, and name them in `bundles`";
        let keys = [
            ("send", self.send.is_some(), upload),
            ("input_file", self.input_file.is_some(), upload),
            ("env_file", self.env_file.is_some(), "use `env`"),
            ("entries", self.entries.is_some(), "use `array.entries`"),
            ("here", self.here.is_some(), "use `working_directory` and `env`"),
            ("hold", self.hold.is_some(), "use the request's `hold`"),
            ("pipeline", self.pipeline.is_some(), "use the request's `pipeline_id`"),
        ];
        let Some((key, _, advice)) = keys.into_iter().find(|(_, is_given, _)| *is_given) else { return Ok(()) };
        let problem = format!("expected no such key here, because only the command line resolves it: {advice}");
        Err(JobFileError::field(key, problem))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobfile::{parse, parse_stored};

    #[test]
    fn only_the_command_line_accepts_local_keys() {
        for line in ["send: .", "input_file: a", "env_file: a", "entries: a", "here: true", "hold: true", "pipeline: p"]
        {
            let (key, _) = line.split_once(':').unwrap();
            for error in [parse(line).unwrap_err(), parse_stored(line).unwrap_err()] {
                assert!(error.to_string().starts_with(&format!("{key}: expected no such key here")), "{error}");
            }

            let (file, keys) = parse_local(line).unwrap();
            assert_eq!(file, JobFile::default(), "{line}");
            assert_ne!(keys, LocalKeys::default(), "{line}");
        }

        assert!(parse("start_at: 2h").unwrap_err().to_string().starts_with("start_at: expected a time"));
        assert_eq!(parse_local("start_at: 2h").unwrap().1.start_delay, Some(Duration(7_200_000)));
    }

    #[test]
    fn invalid_local_keys_are_named() {
        for (text, expected) in [
            ("send: [a, '']", "send: expected a path"),
            ("entries: a\narray: 1-2", "entries: expected either entries or array, not both"),
            ("entries: a\narray: {entries: [b]}", "entries: expected either entries or array.entries, not both"),
        ] {
            assert_eq!(parse_local(text).unwrap_err().to_string(), expected);
        }
    }
}
