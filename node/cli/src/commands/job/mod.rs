//! `job …`: submits, shows, follows and cancels jobs.

mod array;
mod attach;
pub mod cancel;
mod completeness;
pub mod ending;
mod exec;
pub mod explain;
pub mod failed_tasks;
mod follow;
pub mod get;
mod hold;
mod list;
mod logs;
pub mod merged;
pub mod options;
mod priority;
mod release;
mod retry;
pub mod run;
mod schema;
mod session;
mod several;
pub mod show;
pub mod submit;
mod tasks;
mod wait;

use clap::Subcommand;

pub use self::show::reason_text;

use hodei_proto::v1::JobSelector;

use crate::{Global, exit::CommandResult};

/// Jobs.
#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  hodei-node job run -- echo hello")]
pub enum Command {
    /// Submit a job, follow its output, exit with its exit code; Ctrl-C cancels it
    Run(Box<run::Args>),
    /// Submit a job
    Submit(Box<submit::Args>),
    /// Show jobs, newest first
    List(list::Args),
    /// Show jobs
    Get(get::Args),
    /// Show the tasks of an array
    Tasks(tasks::Args),
    /// Show a job's output
    Logs(logs::Args),
    /// Run a command inside a running job
    Exec(exec::Args),
    /// Return to a job that has a terminal
    Attach(attach::Args),
    /// Request that jobs be cancelled
    Cancel(cancel::Args),
    /// Show why a job waits, or why it runs where it does
    Explain(explain::Args),
    /// Change the priority of a job that has not ended
    Priority(priority::Args),
    /// Take jobs that wait out of the queue
    Hold(hold::Args),
    /// Start held jobs
    Release(release::Args),
    /// Run jobs again that have ended, as new jobs
    Retry(retry::Args),
    /// Wait until jobs have ended
    Wait(wait::Args),
    /// Print the JSON Schema of job files
    Schema(schema::Args),
}

impl Command {
    pub async fn run(self, global: &Global) -> CommandResult {
        match self {
            Self::Run(args) => args.run(global).await,
            Self::Submit(args) => args.run(global).await,
            Self::List(args) => args.run(global).await,
            Self::Get(args) => args.run(global).await,
            Self::Tasks(args) => args.run(global).await,
            Self::Logs(args) => args.run(global).await,
            Self::Exec(args) => args.run(global).await,
            Self::Attach(args) => args.run(global).await,
            Self::Cancel(args) => args.run(global).await,
            Self::Explain(args) => args.run(global).await,
            Self::Priority(args) => args.run(global).await,
            Self::Hold(args) => args.run(global).await,
            Self::Release(args) => args.run(global).await,
            Self::Retry(args) => args.run(global).await,
            Self::Wait(args) => args.run(global).await,
            Self::Schema(args) => args.run(),
        }
    }
}

/// The selector for what a user typed. The server finds the job.
fn selector(text: &str) -> Option<JobSelector> {
    Some(JobSelector { text: text.to_owned() })
}

/// The selector of a job, or of one of its tasks.
fn task_of(job: &str, task: Option<u32>) -> String {
    task.map_or_else(|| job.to_owned(), |task| format!("{job}[{task}]"))
}

/// The help of every argument that names a job.
macro_rules! job_help {
    () => {
        "A job's id, its name (the newest), at least four of its last hex digits, or `last`"
    };
}
use job_help;
