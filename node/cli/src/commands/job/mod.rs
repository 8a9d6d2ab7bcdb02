//! `job …`: submits, shows, follows and cancels jobs.

pub mod control;
pub mod interactive;
pub mod output;
pub mod selection;
pub mod status;
pub mod submission;

use clap::Subcommand;

use self::{
    control::{cancel, hold, mark, priority, release, remove, retry, update},
    interactive::{attach, exec, forward},
    output::{download, files, logs},
    status::{explain, get, list, tasks, wait},
    submission::{run, schema, submit},
};
pub use self::{output::logs::past_time, status::show::reason_text};

use hodei_proto::v1::JobSelector;

use crate::{Global, exit::CommandFuture};

/// Run and manage jobs.
#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  hodei-node job run -- echo hello")]
pub enum Command {
    /// Run a job and show its output until it ends; Ctrl-C cancels it
    Run(Box<run::Args>),
    /// Submit a job without waiting for it
    Submit(Box<submit::Args>),
    /// List jobs, newest first
    List(list::Args),
    /// Show the details of jobs
    Get(get::Args),
    /// List the tasks of an array
    Tasks(tasks::Args),
    /// Show a job's output
    Logs(logs::Args),
    /// List a job's output files
    Files(files::Args),
    /// Download a job's output files
    Download(download::Args),
    /// Run a command inside a running job
    Exec(exec::Args),
    /// Attach to the terminal of a running job
    Attach(attach::Args),
    /// Forward a local port to a running job
    Forward(forward::Args),
    /// Cancel jobs
    Cancel(cancel::Args),
    /// Explain why a job is pending, or why its worker was chosen
    Explain(explain::Args),
    /// Change the timeout, priority, resources or progress of unfinished jobs
    Update(update::Args),
    /// Change the priority of an unfinished job
    #[command(hide = true)]
    Priority(priority::Args),
    /// Hold pending jobs so that they do not start
    Hold(hold::Args),
    /// Release held jobs
    Release(release::Args),
    /// Mark held or waiting jobs as succeeded or failed, without running them
    Mark(mark::Args),
    /// Retry finished jobs as new jobs
    Retry(retry::Args),
    /// Remove ended jobs with their output and files
    Remove(remove::Args),
    /// Wait until jobs have ended
    Wait(wait::Args),
    /// Print the JSON Schema of job files
    Schema(schema::Args),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Run(args) => Box::pin(args.run(global)),
            Self::Submit(args) => Box::pin(args.run(global)),
            Self::List(args) => Box::pin(args.run(global)),
            Self::Get(args) => Box::pin(args.run(global)),
            Self::Tasks(args) => Box::pin(args.run(global)),
            Self::Logs(args) => Box::pin(args.run(global)),
            Self::Files(args) => Box::pin(args.run(global)),
            Self::Download(args) => Box::pin(args.run(global)),
            Self::Exec(args) => Box::pin(args.run(global)),
            Self::Attach(args) => Box::pin(args.run(global)),
            Self::Forward(args) => Box::pin(args.run(global)),
            Self::Cancel(args) => Box::pin(args.run(global)),
            Self::Explain(args) => Box::pin(args.run(global)),
            Self::Update(args) => Box::pin(args.run(global)),
            Self::Priority(args) => Box::pin(args.run(global)),
            Self::Hold(args) => Box::pin(args.run(global)),
            Self::Release(args) => Box::pin(args.run(global)),
            Self::Mark(args) => Box::pin(args.run(global)),
            Self::Retry(args) => Box::pin(args.run(global)),
            Self::Remove(args) => Box::pin(args.run(global)),
            Self::Wait(args) => Box::pin(args.run(global)),
            Self::Schema(args) => Box::pin(async move { args.run() }),
        }
    }
}

/// Builds the selector for a job argument. The server resolves it to a job.
fn selector(text: &str) -> Option<JobSelector> {
    Some(JobSelector { text: super::slurm::numbers::translate(text) })
}

/// The selector of a job, or of one of its tasks.
fn task_of(job: &str, task: Option<u32>) -> String {
    task.map_or_else(|| job.to_owned(), |task| format!("{job}[{task}]"))
}

/// The help of every argument that names a job.
macro_rules! job_help {
    () => {
        "A job's name or id, four or more of the id's last digits, or `last` for the job that you submitted last"
    };
}
use job_help;
