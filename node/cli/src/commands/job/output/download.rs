//! `job download`.

use std::path::PathBuf;

use hodei_api_types::{convert::checkpoints, json, reason::was_killed_after_grace};
use hodei_proto::v1::GetPipelineRequest;

use super::files::{Files, first_missing_output};
use crate::{
    Global,
    client::Client,
    commands::{
        confirm,
        job::status::get::get,
        transfer::{
            FileSet, Owner,
            fetch::{Download, Downloaded, check_writable},
            files_text,
        },
    },
    exit::{CommandResult, Failure},
    output,
};

/// Download the output files of a job, an array or a pipeline.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Files of the same name are overwritten, and nothing is deleted. The exit code is 1 if there is no file, if a pattern\nmatches nothing, if files are lost or missing, or if a job with outputs has not ended; the other files are downloaded.\nIf a job is being cancelled, the download waits for its files.\n\nExample:\n  hodei-node job download last 'dist/*' --to out\n  hodei-node job download sweep --task 7\n  hodei-node job download train --checkpoint\n  hodei-node job download --pipeline release 'build/dist/*.deb'"
)]
pub struct Args {
    #[command(flatten)]
    files: Files,
    /// The directory to write to; it is created if necessary
    #[arg(long, value_name = "DIR", default_value = ".")]
    to: PathBuf,
}

impl Args {
    /// Downloads all available files, and only then fails if others are missing.
    pub async fn run(self, global: &Global) -> CommandResult {
        let (owner, patterns) = self.files.resolve()?;
        check_writable("--to", &self.to)?;

        let client = global.client()?;
        let set = self.files.file_set(&client).await?;
        if confirm::can_prompt() {
            self.confirm_owner(global, &client, &owner).await?;
        }

        self.files.mention_unconfirmed(&client, &owner).await;

        let exact_directories = checkpoint_directories(&client, &owner, set).await?;
        let download = Download { to: self.to, set, patterns, exact_directories };
        let downloaded = download.run(&client, &owner).await?;
        let mut availability = downloaded.check_gone(&owner);
        if downloaded.bundles == 0 && downloaded.unfinished == 0 && availability.is_ok() {
            let message = self.files.no_files_message(&owner);
            return Err(Failure::other(
                self.files.with_checkpoint_tip(&client, &owner, "hodei-node job download", message).await,
            ));
        }

        if global.output != output::Format::Quiet {
            downloaded.report_attempt();
        }
        if let Some(link) = downloaded.dangling.first() {
            let count = downloaded.dangling.len();
            let link = output::printable(&link.to_string_lossy());
            output::note(format_args!("warning: links whose targets were not kept: {count}, such as {link}"));
        }

        // Files may be missing because they are gone, a job failed or has not ended, or a pattern matches nothing.
        if availability.is_ok() && downloaded.unsuccessful > 0 {
            let wants_all = download.patterns.is_empty();
            availability = check_unsuccessful(&client, &owner, &downloaded, wants_all).await;
        }
        let unmatched: Vec<_> = download
            .patterns
            .iter()
            .zip(downloaded.matched)
            .filter(|(_, matched)| !matched)
            .map(|(pattern, _)| pattern)
            .collect();
        let completeness = availability.and(owner.check_complete(downloaded.unfinished, &unmatched));

        // Report the downloaded files even if others are missing.
        let Downloaded { files, bytes, .. } = downloaded;
        if completeness.is_ok() || files > 0 {
            let to = download.to.display().to_string();
            let text = format!("downloaded {} to {to}", files_text(files, bytes));
            output::print_value(global.output, &text, json::DownloadSummary { to, files, bytes }, "")?;
        }
        let Err(failure) = completeness else { return Ok(0) };
        let message = self.files.with_checkpoint_tip(&client, &owner, "hodei-node job download", failure.message).await;
        Err(Failure { message, ..failure })
    }

    /// Asks before a name selects another user's work. A failed lookup is ignored, because the download reports it.
    async fn confirm_owner(&self, global: &Global, client: &Client, owner: &Owner) -> Result<(), Failure> {
        let named_owner = match owner {
            Owner::Job(_) => {
                let text = self.files.job.as_deref().unwrap_or_default();
                let job = get(client, text, false).await.ok();
                let array_name = text.rsplit_once('[').map_or(text, |(name, _task)| name);
                job.filter(|job| job.name == text || job.name == array_name).and_then(|job| job.submitted_by)
            }
            Owner::Pipeline(text) => {
                let request = GetPipelineRequest { pipeline: text.clone(), limit: 1, ..GetPipelineRequest::default() };
                let pipeline = client.read(&request).await.ok().and_then(|response| response.pipeline);
                pipeline.filter(|pipeline| pipeline.name == *text).and_then(|pipeline| pipeline.created_by)
            }
        };
        confirm::download(global, &owner.to_string(), named_owner.as_ref()).await
    }
}

/// The directories of the checkpoint that is downloaded, if any, relative to the folder of its bundle.
async fn checkpoint_directories(client: &Client, owner: &Owner, set: FileSet) -> Result<Vec<String>, Failure> {
    let (Owner::Job(selector), FileSet::Checkpoint | FileSet::UnconfirmedCheckpoint) = (owner, set) else {
        return Ok(Vec::new());
    };

    // A task's job may be removed, but its array has the same directories.
    let whole =
        selector.strip_suffix(']').and_then(|task| task.rsplit_once('[')).map_or(selector.as_str(), |(array, _)| array);
    let files = get(client, whole, false).await?.spec.and_then(|spec| spec.files).unwrap_or_default();
    let directories = checkpoints::directories(&files);

    // The bundle of a single directory has that directory as its folder.
    Ok(if directories.len() > 1 { directories } else { vec![String::new()] })
}

/// Checks a download from jobs that did not succeed. Fails if requested files are missing, and otherwise only warns.
/// `wants_all` is true if the user gave no patterns.
async fn check_unsuccessful(
    client: &Client,
    owner: &Owner,
    downloaded: &Downloaded,
    wants_all: bool,
) -> Result<(), Failure> {
    let incomplete = |reason| Err(Failure::other(format!("the files of {owner} are incomplete: {reason}")));
    if downloaded.is_fallback {
        return incomplete(format!("it has no final outputs; `--attempt {}` accepts these", downloaded.attempt));
    }
    if downloaded.incomplete > 0 {
        return incomplete(format!("{} of its jobs or tasks did not succeed", downloaded.incomplete));
    }
    if wants_all && let Some(pattern) = first_missing_output(client, owner).await? {
        return incomplete(format!("nothing matches the required output {pattern:?}"));
    }

    // No file is missing, but a job that was stopped may have left one half written.
    let reason = match owner {
        Owner::Job(job) => {
            get(client, job, false).await.ok().filter(|job| job.array.is_none()).and_then(|job| job.reason)
        }
        Owner::Pipeline(_) => None,
    };
    let risk = "so a file that it was writing may be incomplete";
    let warning = match reason {
        Some(reason) if was_killed_after_grace(&reason) => format!("was killed after its grace period, {risk}"),
        Some(reason) if reason.kind == "timeout" => format!("timed out, {risk}"),
        // The job handled the signal and exited cleanly.
        Some(reason) if reason.kind == "cancelled" && reason.signal.is_none() => return Ok(()),
        Some(reason) if reason.kind == "cancelled" => format!("was stopped by a signal, {risk}"),
        _ => "did not succeed; a retry has an id and files of its own".to_owned(),
    };
    output::note(format_args!("warning: {owner} {warning}"));
    Ok(())
}
