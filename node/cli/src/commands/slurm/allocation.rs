//! What `srun` and `salloc` share: a job that runs once, and whose streams are those of the command.
//!
//! A shepherd cancels the job when the command is gone: always for `srun`, and for `salloc` only while the job waits.

use hodei_api_types::jobfile::Retry;
use hodei_proto::v1::SubmitJobRequest;

use super::sbatch::{
    launch::Launch,
    options::Settings,
    request::{Request, Submitter},
    script::Script,
};
use crate::{
    client::Client,
    commands::job::{
        interactive::session::{
            InputMode,
            shepherd::{Order, Shepherd},
        },
        submission::run::{OwnJob, make_interactive},
    },
    exit::Failure,
};

/// With `-p`, bash passes the user's exported functions and `BASH_ENV` on without using them itself.
const SCRIPT: &str = "#!/bin/bash -p\nexec -- \"$@\"\n";

/// Translates the options of a job that is named after `program`.
pub fn request(
    settings: &Settings,
    program: &str,
    submitter: &Submitter,
    warnings: &mut Vec<String>,
) -> Result<Request, Failure> {
    let name = program.rsplit('/').next().unwrap_or(program);
    let mut request = Request::new(settings, name, submitter, warnings)?;
    // Allow only one attempt: Slurm requeues only the jobs of `sbatch`.
    request.file.retry = Retry { max_attempts: Some(1), ..Retry::default() };
    Ok(request)
}

/// Builds a batch script that executes `command` on the job's first machine.
pub fn launch(
    settings: &Settings,
    command: Vec<String>,
    request: &Request,
    mode: InputMode,
) -> Result<Launch, Failure> {
    let source = command.first().cloned().unwrap_or_default();
    let script = Script { text: SCRIPT.to_owned(), source, name: String::new(), arguments: command };
    let mut launch = Launch::new(settings, script, request)?;

    // The output goes to the job's log instead of a file, so that this process can follow it.
    "/dev/stdout".clone_into(&mut launch.batch.output);
    launch.batch.error = Some("/dev/stderr".to_owned());
    launch.batch.input = mode.input.then(|| "/dev/stdin".to_owned());
    launch.batch.appends = true;
    launch.batch.logs_in = false;
    Ok(launch)
}

/// Submits the job under a shepherd with this order. Returns `None` if a signal has interrupted that.
pub async fn submit(
    client: &Client,
    mut message: SubmitJobRequest,
    mode: InputMode,
    order: &Order,
) -> Result<Option<OwnJob>, Failure> {
    if let Some(spec) = message.job.as_mut().and_then(|job| job.spec.as_mut()) {
        make_interactive(spec, mode)?;
    }

    OwnJob::submit(client, message, Some(Shepherd::start(order)?)).await
}
