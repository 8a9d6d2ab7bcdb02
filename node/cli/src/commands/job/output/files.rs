//! `job files`.

use hodei_api_types::json;
use hodei_bundle::Pattern;
use hodei_client::stdio::text_to_reader;
use hodei_proto::v1::{File, ListFilesRequest};
use hodei_state::{
    checkpoint::{CHECKPOINT_LEVEL, PROBATION_LEVEL},
    files::ATTEMPT_OUTPUTS_LEVEL,
};
use indicatif::HumanBytes;

use crate::{
    Global,
    client::Client,
    commands::{
        feature_level,
        job::{
            job_help,
            status::{get::get, show::shell_word},
            task_of,
        },
        transfer::{FileSet, Owner},
    },
    exit::{CommandResult, Failure},
    output::{self, Format},
};

/// List the output files of a job, an array or a pipeline.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The exit code is 1 if a pattern matches nothing, or if a job with outputs has not ended.\n--output json prints an array of objects: path, kind, size, mode, modified_at, target.\n\nExample:\n  hodei-node job files last\n  hodei-node job files sweep --task 7 '*.json'\n  hodei-node job files --pipeline release --inputs"
)]
pub struct Args {
    #[command(flatten)]
    files: Files,
}

/// The files that a command line names.
#[derive(Debug, clap::Args)]
pub struct Files {
    #[arg(value_name = "ID", help = concat!(job_help!(), "; omitted with --pipeline"), required_unless_present = "pipeline")]
    pub job: Option<String>,
    /// Only files that match, with or without the directory of their task or job: 'dist/*.deb', '**/*.json'
    #[arg(value_name = "PATTERN")]
    patterns: Vec<String>,
    /// The files of all jobs of this pipeline, in a directory for each job
    #[arg(long, value_name = "PIPELINE")]
    pipeline: Option<String>,
    /// Only this task of an array, by its number. By default, each task has a directory
    #[arg(long, value_name = "N", conflicts_with = "pipeline")]
    task: Option<u32>,
    /// The input files instead of the output files
    #[arg(long)]
    inputs: bool,
    /// The output files of this attempt. By default, those of the newest attempt with files, or of the successful one
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), conflicts_with_all = ["pipeline", "inputs"])]
    attempt: Option<u32>,
    /// The newest checkpoint instead of the output files, also while the job runs; =unconfirmed selects what a crash has left
    #[arg(long, value_name = "WHICH", num_args = 0..=1, require_equals = true, default_missing_value = "newest")]
    #[arg(conflicts_with_all = ["pipeline", "inputs", "attempt"])]
    checkpoint: Option<CheckpointChoice>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum CheckpointChoice {
    Newest,
    Unconfirmed,
}

impl Files {
    pub fn resolve(&self) -> Result<(Owner, Vec<Pattern>), Failure> {
        // With --pipeline, the first positional argument is a pattern instead of a job.
        let (owner, first) = match &self.pipeline {
            Some(pipeline) => (Owner::Pipeline(pipeline.clone()), self.job.as_ref()),
            None => (Owner::Job(task_of(self.job.as_deref().unwrap_or_default(), self.task)), None),
        };

        let patterns = first.into_iter().chain(&self.patterns).map(|text| Pattern::parse(text));
        let patterns = patterns.collect::<Result<_, _>>();
        Ok((owner, patterns.map_err(|error| Failure::bad_input(error.to_string()).with_field("pattern"))?))
    }

    /// The files that the flags select. Fails if a node might ignore a flag, and return other files.
    pub async fn file_set(&self, client: &Client) -> Result<FileSet, Failure> {
        if let Some(number) = self.attempt {
            feature_level::require(client, ATTEMPT_OUTPUTS_LEVEL, "--attempt").await?;
            return Ok(FileSet::Attempt(number));
        }
        if self.checkpoint == Some(CheckpointChoice::Unconfirmed) {
            feature_level::require(client, PROBATION_LEVEL, "--checkpoint=unconfirmed").await?;
            return Ok(FileSet::UnconfirmedCheckpoint);
        }
        if self.checkpoint.is_some() {
            feature_level::require(client, CHECKPOINT_LEVEL, "--checkpoint").await?;
            return Ok(FileSet::Checkpoint);
        }
        Ok(if self.inputs { FileSet::Inputs } else { FileSet::Outputs })
    }

    /// Adds a tip to a message about missing outputs, if the job has a checkpoint. `command` is what the user has run.
    pub async fn with_checkpoint_tip(&self, client: &Client, owner: &Owner, command: &str, message: String) -> String {
        let Owner::Job(job) = owner else { return message };
        if self.inputs || self.checkpoint.is_some() || !has_checkpoint(client, owner, job).await.unwrap_or_default() {
            return message;
        }

        let job = shell_word(job);
        format!("{message}\ntip: it has a checkpoint; did you mean `{command} {job} --checkpoint`?")
    }

    /// Mentions an unconfirmed checkpoint that is newer than the one that the flags select. A failed lookup is ignored.
    pub async fn mention_unconfirmed(&self, client: &Client, owner: &Owner) {
        let (Owner::Job(name), Some(CheckpointChoice::Newest)) = (owner, self.checkpoint) else { return };
        let Ok(job) = get(client, name, false).await else { return };

        let newest_ms = job.checkpoints.first().map_or(0, |checkpoint| checkpoint.saved_at_ms);
        if job.unconfirmed_checkpoint.is_some_and(|checkpoint| !checkpoint.lost && checkpoint.saved_at_ms > newest_ms) {
            output::note(format_args!(
                "the job has left newer files that may be incomplete; `--checkpoint=unconfirmed` selects them"
            ));
        }
    }

    /// The message for a job or pipeline that has no files.
    pub fn no_files_message(&self, owner: &Owner) -> String {
        let missing = match (self.inputs, self.checkpoint.is_some()) {
            (true, _) => "input files",
            (_, true) => "files in its checkpoint",
            _ => "output files",
        };
        format!("{owner} has no {missing}")
    }
}

impl Args {
    /// Prints the files as they arrive, because an array may have millions.
    pub async fn run(self, global: &Global) -> CommandResult {
        let (owner, patterns) = self.files.resolve()?;
        let client = global.client()?;
        let format = global.output;
        let set = self.files.file_set(&client).await?;
        let request = |patterns: &[Pattern]| ListFilesRequest {
            files: Some(owner.selector(set)),
            patterns: patterns.iter().map(Pattern::to_string).collect(),
        };

        // `is_empty` stays true until the first file is printed, so it also tells `format_entry` to print the header.
        let mut is_empty = true;
        let mut has_reader = true;
        let mut on_files = |files: &[File]| {
            let mut text = String::new();
            for file in files {
                text += &format_entry(file, format, is_empty);
                is_empty = false;
            }
            has_reader = text_to_reader(&text)?;
            Ok(has_reader)
        };
        let unfinished = client.list_files(request(&patterns), &mut on_files).await?;
        if !has_reader {
            return Ok(0);
        }
        if format == Format::Json {
            text_to_reader(if is_empty { "[]\n" } else { "\n]\n" })?;
        }

        // Find the patterns that match no file. The list does not say which pattern a file has matched. So if there are
        // several patterns, ask for each of them separately.
        let mut unmatched = Vec::new();
        for pattern in &patterns {
            let has_match = if is_empty {
                false
            } else if patterns.len() == 1 {
                true
            } else {
                has_files(&client, request(std::slice::from_ref(pattern))).await?
            };
            if !has_match {
                unmatched.push(pattern);
            }
        }
        if let Err(failure) = owner.check_complete(unfinished, &unmatched) {
            let message =
                self.files.with_checkpoint_tip(&client, &owner, "hodei-node job files", failure.message).await;
            return Err(Failure { message, ..failure });
        }

        if is_empty && format == Format::Table {
            let message = self.files.no_files_message(&owner);
            let message = self.files.with_checkpoint_tip(&client, &owner, "hodei-node job files", message).await;
            output::note(format_args!("hodei: {message}"));
        }
        Ok(0)
    }
}

/// The pattern of the first required output that the job has not returned.
pub async fn first_missing_output(client: &Client, owner: &Owner) -> Result<Option<String>, Failure> {
    let Owner::Job(job) = owner else { return Ok(None) };
    let files = get(client, job, false).await?.spec.and_then(|spec| spec.files).unwrap_or_default();

    for output in files.outputs.into_iter().filter(|output| !output.optional) {
        let request =
            ListFilesRequest { files: Some(owner.selector(FileSet::Outputs)), patterns: vec![output.path.clone()] };
        if !has_files(client, request).await? {
            return Ok(Some(output.path));
        }
    }
    Ok(None)
}

async fn has_checkpoint(client: &Client, owner: &Owner, job: &str) -> Result<bool, Failure> {
    // Ask the spec first, because a node that knows no checkpoints would list the outputs instead.
    let files = get(client, job, false).await?.spec.and_then(|spec| spec.files).unwrap_or_default();
    let request = ListFilesRequest { files: Some(owner.selector(FileSet::Checkpoint)), patterns: Vec::new() };
    Ok(!files.checkpoint.is_empty() && has_files(client, request).await?)
}

async fn has_files(client: &Client, request: ListFilesRequest) -> Result<bool, Failure> {
    let mut is_empty = true;
    let mut on_files = |files: &[File]| {
        is_empty &= files.is_empty();
        Ok(is_empty)
    };

    client.list_files(request, &mut on_files).await?;
    Ok(!is_empty)
}

/// Formats one file of the list, preceded by the header or separator that it needs.
fn format_entry(file: &File, format: Format, is_first: bool) -> String {
    let path = output::printable(&file.path);
    match (format, file.kind.as_str()) {
        (Format::Json, _) => format!("{}\n  {}", if is_first { "[" } else { "," }, json::value(json::File::from(file))),
        (Format::Quiet, "directory") => String::new(),
        (Format::Quiet, _) => format!("{path}\n"),
        (Format::Table | Format::Csv, kind) => {
            let (size, name) = match kind {
                "directory" => (String::new(), format!("{path}/")),
                "link" => (String::new(), format!("{path} -> {}", output::printable(&file.target))),
                _ => (HumanBytes(file.size).to_string(), path),
            };
            format!("{}{size:>11}  {name}\n", if is_first { "       SIZE  NAME\n" } else { "" })
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        files: Files,
    }

    #[test]
    fn with_a_pipeline_every_argument_is_a_pattern() {
        let resolve = |line: &str| {
            let (owner, patterns) = Line::try_parse_from(line.split(' ')).unwrap().files.resolve().unwrap();
            (owner.to_string(), patterns.len())
        };
        assert_eq!(resolve("files a b --task 7"), ("job a[7]".to_owned(), 1));
        assert_eq!(resolve("files a b --pipeline p"), ("pipeline p".to_owned(), 2));
    }

    #[test]
    fn names_cannot_control_the_terminal() {
        let link =
            File { path: "a\n\u{1b}[2J".into(), kind: "link".into(), target: "\u{202e}ü".into(), ..File::default() };
        assert_eq!(format_entry(&link, Format::Table, false).trim(), r"a\n\u{1b}[2J -> \u{202e}ü");
    }
}
