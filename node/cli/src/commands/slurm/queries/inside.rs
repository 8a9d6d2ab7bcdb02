//! Signals and requeues running jobs, and starts steps in them. Only the Slurm commands inside a job can do that, so
//! they are called through `job exec`, and the caller needs the right to use it.

use hodei_slurm::{
    batch::{CALLER_VARIABLE, DIRECTORY_VARIABLE},
    filter::{Filter, JobRef},
    row::{Row, State},
};

use super::{
    table::{self, Entry, Scope},
    targets,
};
use crate::{
    Global,
    client::Client,
    commands::{
        job::{
            interactive::{
                exec::{run_quietly, run_resumably},
                session::InputMode,
            },
            submission::here::{self, Environment},
        },
        slurm::sbatch::inherited::users_slurm_variables,
    },
    exit::{CommandResult, Failure},
};

/// A running job, or a running task of an array.
pub struct RunningJob {
    /// The job's id in Slurm's notation.
    pub id: String,
    /// Hodei's selector for the job or task that runs the batch script.
    pub(super) selector: String,
    pub(super) row: Row,
}

pub fn select(entries: &[Entry], filter: &Filter) -> Vec<RunningJob> {
    let mut running = Vec::new();
    for entry in entries {
        for row in filter.select(entry.rows.iter().filter(|row| row.state == State::Running)) {
            let task = row.array.as_ref().and_then(|array| array.tasks.first().copied());
            // In a gang, rank 0 runs the script.
            let task = task.or((row.nodes > 1).then_some(0));
            let selector = task.map_or_else(|| entry.id.clone(), |task| format!("{}[{task}]", entry.id));
            running.push(RunningJob { id: row.id(), selector, row });
        }
    }
    running
}

/// Whether this is the id of a pending or running job.
pub async fn is_unfinished(global: &Global, id: &str) -> Result<bool, Failure> {
    let Some(jobs) = JobRef::list(id).ok().filter(|jobs| jobs.len() == 1) else { return Ok(false) };
    let filter = Filter { jobs, ..Filter::default() };

    let scope = Scope { filter: &filter, ended_since: None, has_details: false, has_task_limits: false };
    let rows = table::rows(global, scope).await?;
    Ok(filter.select(rows.iter()).iter().any(|row| !row.state.has_ended()))
}

impl RunningJob {
    /// Finds the one running job or task with this id.
    pub async fn find(global: &Global, id: &str) -> Result<Self, Failure> {
        let reject = |problem: &str| {
            Failure::other(format!("Unable to confirm allocation for job {id}: {problem}")).with_field("--jobid")
        };
        let jobs = JobRef::list(id).ok().filter(|jobs| jobs.len() == 1);
        let filter = Filter { jobs: jobs.ok_or_else(|| reject("Invalid job id specified"))?, ..Filter::default() };

        let scope = Scope { filter: &filter, ended_since: None, has_details: false, has_task_limits: false };
        let entries = table::read(global, scope).await?;
        let (unfinished, _) = targets::select(&entries, &filter)?;
        let mut running = select(&entries, &filter);
        match running.len() {
            0 if unfinished.is_empty() => Err(reject("Invalid job id specified; the job is unknown or has ended")),
            0 => Err(reject("Job is pending execution")),
            1 => Ok(running.remove(0)),
            _ => Err(reject(&format!("expected one task of the array, such as {}", running[0].id))),
        }
    }

    /// Runs the job's `srun` with these arguments, and with the directory, umask and environment of this process.
    pub async fn run_step(&self, global: &Global, words: &[String], mode: InputMode) -> CommandResult {
        // The environment does not travel in the arguments, which all users of a worker can read.
        let mut environment = Environment::current();
        environment.sent.extend(users_slurm_variables(here::variables()));
        let json = serde_json::to_string(&environment.sent).expect("strings can be encoded");
        let env = vec![format!("{CALLER_VARIABLE}={json}")];

        // An old node or agent drops that variable. A job that has only just started may not listen yet.
        let umask = here::umask();
        let script = format!(
            r#"fail() {{ echo "srun: error: --jobid: $1" >&2; exit 1; }}
            [ -n "${CALLER_VARIABLE}" ] || fail "needs Hodei 0.7 on the nodes and the job's workers"
            [ -n "${DIRECTORY_VARIABLE}" ] || fail "expected a job of sbatch, salloc or srun; use hodei-node job exec"
            for try in 1 2 3 4 5; do [ -S "${DIRECTORY_VARIABLE}/socket" ] || sleep 1; done
            cd "$0" 2> /dev/null || fail "the job cannot enter the directory $0"
            umask {umask:03o}
            exec "${DIRECTORY_VARIABLE}/bin/srun" "$@""#
        );
        let mut command = vec!["/bin/sh".to_owned(), "-c".to_owned(), script, here::directory()?];
        command.extend_from_slice(words);
        run_resumably(global, &self.selector, command, env, mode).await
    }

    /// Runs the Slurm command `words[0]` inside the job, with the remaining words and the job's id as arguments.
    pub async fn call(&self, client: &Client, words: &[&str]) -> Result<(), Failure> {
        let script = format!(
            r#"[ -n "${DIRECTORY_VARIABLE}" ] && [ -e "${DIRECTORY_VARIABLE}/bin/$0" ] &&
            exec "${DIRECTORY_VARIABLE}/bin/$0" "$@"
            echo "this needs a job of sbatch, and an agent of Hodei 0.6" >&2; exit 1"#
        );
        let command = ["/bin/sh", "-c", &script].into_iter().chain(words.iter().copied()).chain([self.id.as_str()]);
        run_quietly(client, &self.selector, command.map(str::to_owned).collect()).await
    }
}
