//! Names the failed tasks of an array that has ended.

use hodei_proto::v1::{Job, JobState};

use super::{get::get, show, task_of, tasks};
use crate::{client::Client, output};

const MAX_NAMED: usize = 5;

/// Says on stderr which tasks have failed, with their entries. Says nothing for any other job.
pub async fn tell(client: &Client, job: &Job) {
    let Some(array) = job.array.as_ref().filter(|array| array.failed > 0) else { return };
    let noun = if job.spec.as_ref().is_some_and(|spec| spec.machines > 0) { "rank" } else { "task" };
    // The job has ended, so an outage must not change the exit code.
    let failed = tasks::list(client, &job.id, &[JobState::Failed, JobState::Timeout], MAX_NAMED).await;
    for task in failed.unwrap_or_default() {
        let own = get(client, &task_of(&job.id, Some(task.number)), false).await.ok();
        let entry = own.as_ref().and_then(show::entry).map(|entry| format!(" ({entry})")).unwrap_or_default();
        let why = task.reason.as_ref().map(|reason| format!(": {}", show::reason_text(reason))).unwrap_or_default();
        output::note(format_args!("hodei: {noun} {}{entry} failed{why}", task.number));
    }
    let failed = array.failed;
    let all = array.tasks;
    let id = &job.id;
    output::note(format_args!(
        "hodei: {failed} of {all} {noun}s failed; `hodei-node job tasks {id} --failed` lists them"
    ));
}
