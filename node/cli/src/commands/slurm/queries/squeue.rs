//! `squeue`.

use hodei_slurm::{
    row::MIN_JOB_AGE_SECONDS,
    squeue::{INVALID_JOB, Query},
};
use jiff::Timestamp;

use super::{
    help, print,
    table::{self, Scope},
    with_variables,
};
use crate::{
    Global,
    exit::{CommandResult, Failure, code},
    output,
};

const HELP: &str = "Usage: squeue [OPTIONS]
Lists the jobs that are pending or running.

  -j, --jobs=IDS      -n, --name=NAMES        -u, --user=USERS    --me
  -t, --states=LIST   -p, --partition=NAMES   -A, --account=TEAMS -w, --nodelist=HOSTS
  -o, --format='%i %T'   -O, --Format=jobid,state   -l, --long    --start
  -h, --noheader      -r, --array             -S, --sort=FIELDS
";
const VARIABLES: [(&str, &str); 8] = [
    ("SQUEUE_ACCOUNT", "account"),
    ("SQUEUE_FORMAT2", "Format"),
    ("SQUEUE_FORMAT", "format"),
    ("SQUEUE_NAMES", "name"),
    ("SQUEUE_PARTITION", "partition"),
    ("SQUEUE_SORT", "sort"),
    ("SQUEUE_STATES", "states"),
    ("SQUEUE_USERS", "user"),
];

pub async fn run(global: &Global, words: &[String]) -> CommandResult {
    if let Some(result) = help(words, HELP) {
        return result;
    }

    let query = Query::parse(&with_variables(&VARIABLES, words)).map_err(Failure::bad_input)?;
    // If job ids are given, also read recently ended jobs. They are not shown, but must not be reported as invalid ids.
    let needs_ended = !query.jobs().is_empty() || query.filter.states.iter().flatten().any(|state| state.has_ended());
    let ended_since = needs_ended.then(|| Timestamp::now().as_second() - MIN_JOB_AGE_SECONDS);
    let has_task_limits = query.shows_limits();
    let scope = Scope { filter: &query.filter, ended_since, has_details: query.needs_details(), has_task_limits };

    let rows = table::rows(global, scope).await?;
    print(|clock| query.render(&rows, clock)).or_else(report_invalid_job)
}

/// Prints the error for an invalid job id exactly as Slurm does, because tools match the whole line.
pub(super) fn report_invalid_job(failure: Failure) -> CommandResult {
    if failure.message != INVALID_JOB {
        return Err(failure);
    }
    output::note(format_args!("slurm_load_jobs error: {INVALID_JOB}"));
    Ok(code::FAILURE)
}
