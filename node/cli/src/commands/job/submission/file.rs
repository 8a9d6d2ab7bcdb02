//! Reads job files, pipeline files and env files, and resolves the keys of a job file that refer to this machine.
//!
//! A relative path in a job file starts at the file's directory, so the file means the same wherever it is submitted.

use std::{
    collections::BTreeMap,
    env,
    fs::File,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use hodei_api_types::{
    jobfile::{self, JobFile, JobFileError, LocalKeys, encoding, env_file},
    pipelinefile,
};
use hodei_client::bounded;

use super::{
    file_hint::{Content, Verb},
    options::from_now,
};
use crate::{client::Client, commands::feature_level, exit::Failure, output};

/// The size limit of a job file. The cluster would reject a larger job anyway.
const MAX_FILE_BYTES: u64 = 8 << 20;

/// A job file whose `env_file` and `start_at` have been applied.
#[derive(Debug, Default)]
pub struct LocalJob {
    pub file: JobFile,
    /// Its paths are valid in the current directory.
    pub keys: LocalKeys,
}

impl LocalJob {
    /// Reads a job file; `-` is stdin.
    pub fn read(path: &Path, verb: Verb) -> Result<Self, Failure> {
        let (text, _name) = read_text(path, "job")?;
        let (file, keys) =
            jobfile::parse_local(&text).map_err(|bad| rejection(path, &text, bad, Content::Job, verb))?;
        Self::resolve(file, keys, path)
    }

    /// Resolves the local keys of the job file at `path`.
    pub fn resolve(mut file: JobFile, mut keys: LocalKeys, path: &Path) -> Result<Self, Failure> {
        let entries = keys.entries.iter_mut().filter(|entries| entries.as_os_str() != "-");
        for written in keys.send.iter_mut().chain(&mut keys.input_file).chain(&mut keys.env_file).chain(entries) {
            *written = locate(written, path);
        }

        let mut variables = read_env_files("env_file", &keys.env_file)?;
        variables.append(&mut file.env);
        file.env = variables;

        if let Some(delay) = keys.start_delay {
            let invalid = |problem| Failure::bad_input(format!("start_at: {problem}")).with_field("start_at");
            file.start_at = Some(from_now(delay.0).map_err(invalid)?);
        }
        Ok(Self { file, keys })
    }
}

/// The path that a job file means by `written`. `~` is the home directory, as a shell expands it in a flag.
fn locate(written: &Path, job_file: &Path) -> PathBuf {
    if let Some((home, rest)) = env::home_dir().zip(written.strip_prefix("~").ok()) {
        return home.join(rest);
    }

    // Stdin and pipes, such as /dev/fd/63, have no directory of their own.
    let is_stream = job_file.starts_with("/dev/stdin") || job_file.starts_with("/dev/fd") || !job_file.is_file();
    let directory = job_file.parent().filter(|_| !is_stream);
    directory.unwrap_or(Path::new("")).join(written)
}

/// Reads env files, of which later ones override earlier ones. `field` is the flag or key that names them.
pub fn read_env_files(field: &str, paths: &[PathBuf]) -> Result<BTreeMap<String, String>, Failure> {
    let mut variables = BTreeMap::new();
    for path in paths {
        let name = output::printable(&path.to_string_lossy());
        let invalid = |problem: String| Failure::bad_input(format!("{field}: {problem}")).with_field(field);
        let bytes = File::open(path)
            .and_then(|file| bounded::read(file, MAX_FILE_BYTES))
            .map_err(|error| invalid(format!("cannot read {name}: {error}")))?;
        let parsed = encoding::decode(&bytes)
            .and_then(|text| env_file::parse(&text, |variable| env::var(variable).ok()))
            .map_err(|bad| invalid(format!("{name}: {bad}")))?;
        variables.extend(parsed);
    }
    Ok(variables)
}

/// Reads a text file, or stdin for `-`. Returns its content and its name. `kind`, such as "job", appears in errors.
pub fn read_text(path: &Path, kind: &str) -> Result<(String, String), Failure> {
    let name = display_name(path);
    let bytes = bounded::read_file_or_stdin(path, MAX_FILE_BYTES).map_err(|error| match error.kind() {
        ErrorKind::FileTooLarge => Failure::bad_input(format!("{name}: expected a {kind} file of at most 8 MiB")),
        _ => Failure::bad_input(format!("cannot read {name}: {error}")),
    })?;
    let text = encoding::decode(&bytes).map_err(|bad| bad_file(&bad, format!("{name}: {bad}")))?;
    Ok((text, name))
}

fn display_name(path: &Path) -> String {
    if path.as_os_str() == "-" { "standard input".to_owned() } else { path.display().to_string() }
}

/// The error for a file that is not valid as `expected`. If the file is of another kind, the error says so, and names
/// the command for that kind.
pub fn rejection(path: &Path, text: &str, bad: JobFileError, expected: Content, verb: Verb) -> Failure {
    let name = display_name(path);
    let bad = bad.with_suggestion();
    let message = match Content::of(text).filter(|found| *found != expected) {
        Some(found) => format!("{name}: expected {expected}, but this is {found}\n{}", found.tip(path, verb)),
        None => format!("{name}: {bad}"),
    };
    bad_file(&bad, message)
}

/// The error for an invalid job file, with the offending field if it is known.
pub fn bad_file(bad: &JobFileError, message: String) -> Failure {
    let failure = Failure::bad_input(message);
    match bad {
        JobFileError::Field { field, .. } => failure.with_field(field),
        JobFileError::Syntax(_) => failure,
    }
}

/// Fails if a pipeline file has a key such as `memory`, and the cluster may have nodes that do not know it.
pub async fn check_pipeline_level(client: &Client, text: &str) -> Result<(), Failure> {
    match pipelinefile::first_flag_key(text) {
        Some(key) => feature_level::require(client, jobfile::FLAG_KEYS_LEVEL, &format!("the key {key}")).await,
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn paths_start_at_the_job_file_and_env_overrides_env_files() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        fs::write(at("a.env"), "\u{feff}A=a\r\nB=a\r\nC=a\r\n").unwrap();
        fs::write(at("b.env"), "B=b\nC=b").unwrap();
        fs::write(at("job"), "send: [src, /srv]\nentries: '-'\nenv_file: [a.env, b.env]\nenv: {C: job}").unwrap();

        let LocalJob { file, keys } = LocalJob::read(&at("job"), Verb::Run).unwrap();
        assert_eq!(file.env.into_values().collect::<Vec<_>>(), ["a", "b", "job"]);
        assert_eq!(keys.send, [at("src"), "/srv".into()]);
        assert_eq!(keys.entries, Some("-".into()));

        for stream in ["-", "/dev/stdin", "/dev/fd/63"] {
            assert_eq!(locate(Path::new("src"), Path::new(stream)), Path::new("src"));
        }
    }

    #[test]
    fn a_file_of_another_kind_gets_its_command_instead_of_a_list_of_keys() {
        let text = "name: ci\njobs: {a: {run: make}}";
        let bad = jobfile::parse_local(text).unwrap_err();
        assert_eq!(
            rejection(Path::new("ci.yaml"), text, bad, Content::Job, Verb::Run).message,
            "ci.yaml: expected a job file, but this is a pipeline file\n\
             tip: did you mean `hodei-node pipeline run -f ci.yaml`?"
        );

        let text = "run: make\ntimout: 1h";
        let bad = jobfile::parse_local(text).unwrap_err();
        assert_eq!(
            rejection(Path::new("a.yaml"), text, bad, Content::Job, Verb::Run).message,
            "a.yaml: timout: unknown field `timout`; did you mean timeout?"
        );
    }
}
