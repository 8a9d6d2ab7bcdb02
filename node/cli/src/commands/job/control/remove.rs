//! `job remove`.

use std::time::Duration;

use hodei_api_types::error::code::UNKNOWN_JOB;
use hodei_proto::v1::RemoveJobRequest;
use hodei_state::ids::JobId;
use serde::Serialize;

use super::confirmation::Confirmation;
use crate::{
    Global,
    commands::job::{selection::Jobs, status::get::get},
    exit::{CommandResult, Failure},
};

/// The minimum request timeout for a removal, which may have to archive a large job first.
pub const REMOVAL_TIMEOUT: Duration = Duration::from_secs(120);

/// Remove ended jobs with their output and files, and free the space. Only their owners and administrators may.
#[derive(Debug, clap::Args)]
#[command(
    mut_arg("task", |task| task.hide(true)),
    after_help = "Example:\n  hodei-node job remove train\n  hodei-node job list --state failed -o quiet | hodei-node job remove -"
)]
pub struct Args {
    #[command(flatten)]
    jobs: Jobs,
    /// Also delete the record and the logs in the archive
    #[arg(long)]
    from_archive: bool,
}

/// Fails if a node of an earlier release has ignored `--from-archive`.
pub fn check_archive(was_asked: bool, is_done: bool, subject: &str) -> Result<(), Failure> {
    if was_asked && !is_done {
        return Err(Failure::other(format!(
            "{subject} is removed, but stays in the archive: the node needs an upgrade"
        )));
    }
    Ok(())
}

#[derive(Serialize)]
struct Removed {
    id: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = &global.client()?;
        let from_archive = self.from_archive;

        // Resolve names first: once a job is removed, its name refers to an older job.
        let find = async |job: String| match get(client, &job, false).await {
            // The archive may hold an array's tasks without the array's own record, so accept a full id anyway.
            Err(failure) if from_archive && failure.code == UNKNOWN_JOB && job.parse::<JobId>().is_ok() => Ok(job),
            found => found.map(|job| job.id),
        };
        let jobs = self.jobs.into_selection(client).await?.resolve(find).await?;

        let client = &global.client()?.with_min_timeout(REMOVAL_TIMEOUT);
        let remove_one = async |id: String| {
            // The job's name can only be read before the removal.
            let confirmation = Confirmation::new(client, id.clone(), "is removed", Removed { id: id.clone() }).await;
            let answer = client.write(&RemoveJobRequest { id: id.clone(), from_archive }).await?;
            check_archive(from_archive, answer.from_archive, &format!("job {id}"))?;
            Ok(confirmation)
        };
        jobs.run_each(global.output, remove_one).await
    }
}
