//! `job tasks`.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, BufReader, BufWriter, Seek as _},
};

use hodei_api_types::{
    json::{self, state},
    reason::reason_text,
};
use hodei_proto::v1::{JobState, ListTasksRequest, Task};
use tempfile::SpooledTempFile;

use super::{ending::is_final_state, get::get, show};
use crate::{
    Global,
    commands::job::{job_help, selector},
    exit::{CommandResult, Failure},
    output::{self, Cutoff, Format, LimitFlag, ListForms, ListPrinter, Table},
    pages::Pages,
};

const PAGE_SIZE: u32 = 1_000;
/// A larger CSV waits in a temporary file.
const MAX_CSV_BYTES_IN_MEMORY: usize = 8 << 20;

/// List the tasks of an array.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node job tasks scan --failed\n  hodei-node job tasks scan --output csv > results.csv\n  hodei-node job logs scan --task 7"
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
    #[command(flatten)]
    limit: LimitFlag,
}

fn table(tasks: &[Task]) -> Table<'static> {
    let rows = tasks.iter().map(|task| {
        [
            task.number.to_string(),
            state(task.state()).to_owned(),
            task.reason.as_ref().map_or_default(show::reason_text),
            duration(task),
            show::worker_cell(&task.hostname, &task.worker_id),
            output::short(&task.job_id),
            task.entry.as_deref().unwrap_or_default().replace(char::is_control, " "),
        ]
    });
    Table::new(["TASK", "STATE", "REASON", "TOOK=DURATION", "WORKER=HOST", "JOB", "ENTRY?"], rows)
}

/// The tasks as CSV. Each value that a task has reported becomes a column `values.NAME`, so the header needs all tasks.
struct Csv {
    value_names: BTreeSet<String>,
    /// For each task, a JSON array of its fixed cells and its values.
    spool: BufWriter<SpooledTempFile>,
}

impl Csv {
    const FIXED_COLUMNS: [&str; 9] =
        ["task", "entry", "state", "exit_code", "reason", "started_at", "finished_at", "worker_id", "job_id"];

    fn new() -> Self {
        Self { value_names: BTreeSet::new(), spool: BufWriter::new(SpooledTempFile::new(MAX_CSV_BYTES_IN_MEMORY)) }
    }

    fn add(&mut self, task: Task) -> io::Result<()> {
        let cells = [
            task.number.to_string(),
            task.entry.clone().unwrap_or_default(),
            state(task.state()).to_owned(),
            task.exit_code.map_or_default(|code| code.to_string()),
            task.reason.as_ref().map_or_default(reason_text),
            json::time(task.started_at_ms).unwrap_or_default(),
            json::time(task.finished_at_ms).unwrap_or_default(),
            task.worker_id,
            task.job_id,
        ];
        serde_json::to_writer(&mut self.spool, &(cells, &task.values))?;
        self.value_names.extend(task.values.into_keys());
        Ok(())
    }

    /// The header, and a record for each task.
    fn records(self) -> io::Result<impl Iterator<Item = io::Result<String>>> {
        let names = self.value_names;
        let value_columns = names.iter().map(|name| format!("values.{name}"));
        let header = output::csv_record(Self::FIXED_COLUMNS.map(str::to_owned).into_iter().chain(value_columns));

        let mut spool = self.spool.into_inner()?;
        spool.rewind()?;
        let tasks = serde_json::Deserializer::from_reader(BufReader::new(spool)).into_iter();
        let records = tasks.map(move |task| {
            let (cells, mut values): (Vec<String>, BTreeMap<String, String>) = task?;
            let values = names.iter().map(|name| values.remove(name).unwrap_or_default());
            Ok(output::csv_record(cells.into_iter().chain(values)))
        });
        Ok(std::iter::once(Ok(header)).chain(records))
    }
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
        // All pages are requested by id, because the name may resolve to a newer array meanwhile.
        let array = get(&client, &self.job, false).await?;
        let states = if self.failed { vec![JobState::Failed, JobState::Timeout] } else { self.state };
        let mut pages = Pages::new(&client, request(&array.id, &states));

        if global.output == Format::Csv {
            print_csv(pages, self.limit.cutoff(Format::Csv)).await?;
        } else {
            let forms = ListForms {
                plural: "tasks",
                table: &table,
                json: |task| json::value(json::Task::from(task)),
                id: |task| task.number.to_string(),
            };
            let mut list = ListPrinter::new(global.output, self.limit, forms);
            while list.wants_more()
                && let Some(page) = pages.next().await?
            {
                list.push(page.tasks)?;
            }
            list.finish()?;
        }

        if let Some(private) = show::private_text(&array) {
            output::note(format_args!("note: the entries, values and messages of the array are {private}"));
        }
        Ok(0)
    }
}

async fn print_csv(mut pages: Pages<'_, ListTasksRequest>, mut cutoff: Cutoff) -> Result<(), Failure> {
    let spool_failure = |error| Failure::other(format!("cannot keep the tasks in a temporary file: {error}"));

    let mut csv = Csv::new();
    while cutoff.wants_more()
        && let Some(page) = pages.next().await?
    {
        cutoff.take(page.tasks).into_iter().try_for_each(|task| csv.add(task)).map_err(spool_failure)?;
    }

    for record in csv.records().map_err(spool_failure)? {
        output::data(&record.map_err(spool_failure)?)?;
    }
    cutoff.note("tasks");
    Ok(())
}

/// The request for an array's tasks in these states, or in any state if there is none.
pub fn request(array: &str, states: &[JobState]) -> ListTasksRequest {
    let states = states.iter().map(|state| (*state).into()).collect();
    ListTasksRequest { array: selector(array), states, limit: PAGE_SIZE, ..Default::default() }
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
        let mut csv = Csv::new();
        csv.add(task(1, "a,\"b\"", "loss", "-0.5")).unwrap();
        csv.add(task(3, "=1+1", "note", "-2+3")).unwrap();

        assert_eq!(
            csv.records().unwrap().map(Result::unwrap).collect::<Vec<_>>(),
            [
                "task,entry,state,exit_code,reason,started_at,finished_at,worker_id,job_id,values.loss,values.note",
                r#"1,"a,""b""",Succeeded,,,,,,,-0.5,"#,
                "3,'=1+1,Succeeded,,,,,,,,'-2+3",
            ]
        );
    }
}
