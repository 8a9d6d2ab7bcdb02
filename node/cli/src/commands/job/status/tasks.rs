//! `job tasks`.

use std::collections::BTreeSet;

use hodei_api_types::{
    json::{self, state},
    reason::reason_text,
};
use hodei_proto::v1::{JobState, ListTasksRequest, Task};
use serde::Serialize;

use super::{ending::is_final_state, get::get, show};
use crate::{
    Global,
    client::Client,
    commands::job::{job_help, selector},
    exit::{CommandResult, Failure},
    output::{self, Format, Output},
};

const PAGE_SIZE: u32 = 1_000;

/// List the tasks of an array.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node job tasks scan --failed\n  hodei-node job tasks scan --output csv --limit 1000000 > results.csv\n  hodei-node job logs scan --task 7"
)]
pub struct Args {
    #[arg(value_name = "ID", help = job_help!())]
    job: String,
    /// Only tasks in this state; may be repeated
    #[arg(long, value_name = "S", value_delimiter = ',', value_parser = super::list::state)]
    state: Vec<JobState>,
    /// Only tasks that failed or timed out
    #[arg(long, conflicts_with = "state")]
    failed: bool,
    /// Show at most this many tasks
    #[arg(long, value_name = "N", default_value_t = PAGE_SIZE, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    limit: u32,
}

struct Tasks(Vec<Task>);

impl Output for Tasks {
    fn table(&self) -> String {
        let rows = self.0.iter().map(|task| {
            [
                task.number.to_string(),
                state(task.state()).to_owned(),
                task.reason.as_ref().map_or_default(show::reason_text),
                duration(task),
                show::worker_cell(&task.hostname, &task.worker_id),
                output::short(&task.job_id),
            ]
        });

        if self.0.iter().all(|task| task.entry.is_none()) {
            return output::table(["TASK", "STATE", "REASON", "TOOK=DURATION", "WORKER=HOST", "JOB"], rows);
        }

        let rows = rows.zip(&self.0).map(|([number, state, reason, took, worker, job], task)| {
            let entry = task.entry.as_deref().unwrap_or_default().replace(char::is_control, " ");
            [number, state, reason, took, worker, job, entry]
        });
        output::table(["TASK", "STATE", "REASON", "TOOK=DURATION", "WORKER=HOST", "JOB", "ENTRY"], rows)
    }

    fn json(&self) -> impl Serialize {
        self.0.iter().map(json::Task::from).collect::<Vec<_>>()
    }

    fn quiet(&self) -> String {
        self.0.iter().map(|task| task.number.to_string()).collect::<Vec<_>>().join("\n")
    }
}

/// Formats a header and a record for each task. The values that tasks have reported become columns `values.NAME`.
fn csv(tasks: &[Task]) -> impl Iterator<Item = String> {
    let names: BTreeSet<_> = tasks.iter().flat_map(|task| task.values.keys()).collect();
    let fixed_columns =
        ["task", "entry", "state", "exit_code", "reason", "started_at", "finished_at", "worker_id", "job_id"];
    let header = fixed_columns.map(str::to_owned).into_iter().chain(names.iter().map(|name| format!("values.{name}")));
    let header = output::csv_record(header);

    let record = move |task: &Task| {
        let fixed_columns = [
            task.number.to_string(),
            task.entry.clone().unwrap_or_default(),
            state(task.state()).to_owned(),
            task.exit_code.map_or_default(|code| code.to_string()),
            task.reason.as_ref().map_or_default(reason_text),
            json::time(task.started_at_ms).unwrap_or_default(),
            json::time(task.finished_at_ms).unwrap_or_default(),
            task.worker_id.clone(),
            task.job_id.clone(),
        ];
        let values = names.iter().map(|name| task.values.get(*name).cloned().unwrap_or_default());
        output::csv_record(fixed_columns.into_iter().chain(values))
    };

    std::iter::once(header).chain(tasks.iter().map(record))
}

/// The run time of an ended task. On a terminal, a running task also shows its run time so far.
fn duration(task: &Task) -> String {
    if output::is_terminal() && task.state() != JobState::Pending {
        let [start, end] = [task.started_at_ms, task.finished_at_ms].map(json::time);
        return output::duration_between(start.as_ref(), end.as_ref());
    }

    let took = task.finished_at_ms.checked_sub(task.started_at_ms);
    let took = took.filter(|_| task.started_at_ms > 0 && is_final_state(task.state()));
    took.map_or_default(|ms| format!("{}.{} s", ms / 1_000, ms % 1_000 / 100))
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let is_csv = global.output == Format::Csv;
        let limit = self.limit as usize;

        let states = if self.failed { vec![JobState::Failed, JobState::Timeout] } else { self.state };
        let mut tasks = list(&client, &self.job, &states, limit.saturating_add(1)).await?;
        let is_truncated = tasks.len() > limit;
        tasks.truncate(limit);

        // Entries and values may be missing because the caller may not read them.
        if tasks.iter().all(|task| task.entry.is_none() && task.values.is_empty())
            && let Some(private) = show::private_text(&get(&client, &self.job, false).await?)
        {
            output::note(format_args!("note: the entries, values and messages of the array are {private}"));
        }

        if is_csv {
            for record in csv(&tasks) {
                output::data(&record)?;
            }
        } else {
            output::print(global.output, &Tasks(tasks))?;
        }
        if is_truncated {
            output::note_more(limit, "tasks");
        }
        Ok(0)
    }
}

pub(in crate::commands::job) async fn list(
    client: &Client,
    array: &str,
    states: &[JobState],
    limit: usize,
) -> Result<Vec<Task>, Failure> {
    let states = states.iter().map(|state| (*state).into()).collect();
    let mut message = ListTasksRequest { array: selector(array), states, limit: PAGE_SIZE, ..Default::default() };

    let mut tasks = Vec::new();
    loop {
        let page = client.read(&message).await?;
        tasks.extend(page.tasks);
        if page.next_page_token.is_empty() || tasks.len() >= limit {
            tasks.truncate(limit);
            return Ok(tasks);
        }
        message.page_token = page.next_page_token;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csv_has_entries_and_values_and_no_formulas() {
        let task = |number, entry: &str, name: &str, value: &str| Task {
            number,
            state: JobState::Succeeded.into(),
            entry: Some(entry.to_owned()),
            values: [(name.to_owned(), value.to_owned())].into(),
            ..Task::default()
        };
        let tasks = [task(1, "a,\"b\"", "loss", "-0.5"), task(3, "=1+1", "note", "-2+3")];
        assert_eq!(
            csv(&tasks).collect::<Vec<_>>(),
            [
                "task,entry,state,exit_code,reason,started_at,finished_at,worker_id,job_id,values.loss,values.note",
                r#"1,"a,""b""",Succeeded,,,,,,,-0.5,"#,
                "3,'=1+1,Succeeded,,,,,,,,'-2+3",
            ]
        );
    }
}
