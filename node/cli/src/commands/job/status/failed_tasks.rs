//! Names the failed tasks of an array that has ended.

use futures::future::join_all;
use hodei_proto::v1::{Job, JobState};

use super::{get::get, show, tasks};
use crate::{client::Client, commands::job::task_of, pages::Pages};

const MAX_LISTED_TASKS: usize = 5;

/// The lines for stderr that name the first failed tasks and their entries. Empty for a job without failed tasks.
/// `name` identifies the array, if the command reports on other jobs too.
pub async fn notes(client: &Client, job: &Job, name: Option<&str>) -> Vec<String> {
    let Some(array) = job.array.as_ref().filter(|array| array.failed > 0) else { return Vec::new() };
    let noun = if job.spec.as_ref().is_some_and(|spec| spec.machines > 0) { "rank" } else { "task" };
    let of_array = name.map_or_default(|name| format!(" of {name}"));

    // Ignore errors: the job has ended, so an outage must not change the exit code.
    let mut pages = Pages::new(client, tasks::request(&job.id, &[JobState::Failed, JobState::Timeout]));
    let mut failed = Vec::new();
    while failed.len() < MAX_LISTED_TASKS
        && let Ok(Some(page)) = pages.next().await
    {
        failed.extend(page.tasks);
    }

    let mut notes = join_all(failed.into_iter().take(MAX_LISTED_TASKS).map(async |task| {
        let task_job = get(client, &task_of(&job.id, Some(task.number)), false).await.ok();
        let entry = task_job.as_ref().and_then(show::entry).map_or_default(|entry| format!(" ({entry})"));
        let reason = task.reason.as_ref().map_or_default(|reason| format!(": {}", show::reason_text(reason)));
        format!("hodei: {noun} {}{entry}{of_array} failed{reason}", task.number)
    }))
    .await;

    notes.push(format!(
        "hodei: {} of {} {noun}s{of_array} failed; `hodei-node job tasks {} --failed` lists them",
        array.failed, array.tasks, job.id
    ));
    notes
}
