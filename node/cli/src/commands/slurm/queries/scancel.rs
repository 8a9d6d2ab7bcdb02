//! `scancel`.

use futures::{StreamExt as _, stream};
use hodei_api_types::error::code::{REFUSED, UNKNOWN_JOB};
use hodei_slurm::scancel::{Receivers, Request};
use nix::{sys::signal::Signal, unistd::Uid};

use super::{
    help,
    inside::{self, RunningJob},
    rows::CANCEL_REASON,
    table::{self, CONCURRENT_REQUESTS, Scope},
    targets::{self, Target},
};
use crate::{
    Global,
    client::Client,
    commands::job::{
        control::cancel::cancel,
        status::{ending::has_ended, get::get},
    },
    exit::{CommandResult, Failure, code},
    output,
};

const HELP: &str = "Usage: scancel [OPTIONS] [ID | ID_TASK | ID_[FIRST-LAST]]...
Cancels or signals jobs. Without ids and --user, it selects only your own.

  -n, --name=NAME     -u, --user=USER        --me                 -v, --verbose
  -t, --state=STATE   -p, --partition=NAME   -A, --account=TEAM   -w, --nodelist=HOSTS
  -s, --signal=NAME   -b, --batch            -f, --full
";

pub async fn run(global: &Global, words: &[String]) -> CommandResult {
    if let Some(result) = help(words, HELP) {
        return result;
    }

    let Request { filter, signal, is_verbose } = Request::parse(words).map_err(Failure::bad_input)?;
    let entries =
        table::read(global, Scope { filter: &filter, ended_since: None, has_details: false, has_task_limits: false })
            .await?;
    let (targets, missing) = targets::select(&entries, &filter)?;
    // As in Slurm, an unknown or ended job does not make the command fail.
    if is_verbose {
        for number in missing {
            output::note(format_args!("scancel: error: Kill job error on job id {number}: Invalid job id specified"));
        }
    }

    let client = &global.client()?;
    match signal {
        Some((signal, receivers)) => send_signal(client, &inside::select(&entries, &filter), signal, receivers).await,
        None => cancel_all(client, &targets, is_verbose).await,
    }
}

async fn cancel_all(client: &Client, targets: &[Target], is_verbose: bool) -> CommandResult {
    let mut exit = 0;

    // Cancel pending jobs first, or they would start on the workers that the running jobs free.
    let (pending, running): (Vec<_>, Vec<_>) = targets.iter().partition(|target| target.is_pending);
    for targets in [pending, running] {
        let requests = stream::iter(targets).map(|target| async move { (target, cancel_one(client, target).await) });
        let mut answers = requests.buffered(CONCURRENT_REQUESTS);
        while let Some((Target { id, .. }, answer)) = answers.next().await {
            match answer {
                Ok(()) if is_verbose => output::note(format_args!("scancel: Terminating job {id}")),
                Ok(()) => {}
                Err(failure) if failure.exit == code::UNREACHABLE => return Err(failure),
                Err(failure) => {
                    output::note(format_args!("scancel: error: Kill job error on job id {id}: {failure}"));
                    exit = code::FAILURE;
                }
            }
        }
    }
    Ok(exit)
}

async fn send_signal(client: &Client, jobs: &[RunningJob], signal: Signal, receivers: Receivers) -> CommandResult {
    let mut words = vec!["scancel", "--signal", signal.as_str()];
    words.extend(match receivers {
        Receivers::Tasks => None,
        Receivers::Script => Some("--batch"),
        Receivers::All => Some("--full"),
    });

    let words = &words;
    let requests = stream::iter(jobs).map(|job| async move { (job, job.call(client, words).await) });
    let mut answers = requests.buffered(CONCURRENT_REQUESTS);

    let mut exit = 0;
    while let Some((job, answer)) = answers.next().await {
        if let Err(failure) = answer {
            output::note(format_args!("scancel: error: Kill job error on job id {}: {failure}", job.id));
            exit = code::FAILURE;
        }
    }
    Ok(exit)
}

async fn cancel_one(client: &Client, target: &Target) -> Result<(), Failure> {
    match cancel(client, &target.selector, &format!("{CANCEL_REASON}{}", Uid::current())).await {
        Err(failure) if failure.code == UNKNOWN_JOB => Ok(()),
        // The job may have ended since it was listed.
        Err(failure) if failure.code == REFUSED && has_ended(&get(client, &target.selector, false).await?) => Ok(()),
        answer => answer.map(drop),
    }
}
