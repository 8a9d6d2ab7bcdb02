//! Signals and requeues running jobs. Only the Slurm commands inside a batch job can do that, so they are called
//! through `job exec`, and the caller needs the right to use it.

use hodei_slurm::{batch::DIRECTORY_VARIABLE, filter::Filter, row::State};

use super::table::Entry;
use crate::{client::Client, commands::job::exec::run_quietly, exit::Failure};

/// A running job, or a running task of an array.
pub struct RunningJob {
    /// The job's id in Slurm's notation.
    pub id: String,
    /// Hodei's selector for the job or task that runs the batch script.
    selector: String,
}

pub fn select(entries: &[Entry], filter: &Filter) -> Vec<RunningJob> {
    let mut running = Vec::new();
    for entry in entries {
        for row in filter.select(entry.rows.iter().filter(|row| row.state == State::Running)) {
            let task = row.array.as_ref().and_then(|array| array.tasks.first().copied());
            // In a gang, rank 0 runs the script.
            let task = task.or((row.nodes > 1).then_some(0));
            let selector = task.map_or_else(|| entry.id.clone(), |task| format!("{}[{task}]", entry.id));
            running.push(RunningJob { id: row.id(), selector });
        }
    }
    running
}

impl RunningJob {
    /// Runs the Slurm command `words[0]` inside the job, with the remaining words and the job's id as arguments.
    pub async fn call(&self, client: &Client, words: &[&str]) -> Result<(), Failure> {
        let script = format!(
            r#"[ -n "${DIRECTORY_VARIABLE}" ] && exec "${DIRECTORY_VARIABLE}/bin/$0" "$@"
            echo "this needs a job of sbatch, and an agent of Hodei 0.6" >&2; exit 1"#
        );
        let command = ["/bin/sh", "-c", &script].into_iter().chain(words.iter().copied()).chain([self.id.as_str()]);
        run_quietly(client, &self.selector, command.map(str::to_owned).collect()).await
    }
}
