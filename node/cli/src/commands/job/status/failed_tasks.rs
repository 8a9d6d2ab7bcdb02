//! Names the failed tasks of an array that has ended.

use hodei_proto::v1::{Job, JobState};

use super::{get::get, show, tasks};
use crate::{client::Client, commands::job::task_of, output};

const MAX_LISTED_TASKS: usize = 5;

/// Lists the first failed tasks and their entries on stderr. Prints nothing for a job without failed tasks.
/// `name` identifies the array, if the command reports on other jobs too.
pub async fn report(client: &Client, job: &Job, name: Option<&str>) {
    let Some(array) = job.array.as_ref().filter(|array| array.failed > 0) else { return };
    let noun = if job.spec.as_ref().is_some_and(|spec| spec.machines > 0) { "rank" } else { "task" };
    let of_array = name.map_or_default(|name| format!(" of {name}"));

    // Ignore errors: the job has ended, so an outage must not change the exit code.
    let failed = tasks::list(client, &job.id, &[JobState::Failed, JobState::Timeout], MAX_LISTED_TASKS).await;
    for task in failed.unwrap_or_default() {
        let task_job = get(client, &task_of(&job.id, Some(task.number)), false).await.ok();
        let entry = task_job.as_ref().and_then(show::entry).map_or_default(|entry| format!(" ({entry})"));
        let reason = task.reason.as_ref().map_or_default(|reason| format!(": {}", show::reason_text(reason)));
        output::note(format_args!("hodei: {noun} {}{entry}{of_array} failed{reason}", task.number));
    }

    output::note(format_args!(
        "hodei: {} of {} {noun}s{of_array} failed; `hodei-node job tasks {} --failed` lists them",
        array.failed, array.tasks, job.id
    ));
}
