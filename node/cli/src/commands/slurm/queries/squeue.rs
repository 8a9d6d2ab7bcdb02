//! `squeue`.

use hodei_client::stdio::text_to_reader;
use hodei_proto::v1::{GetSchedulingDecisionRequest, JobSelector};
use hodei_slurm::{
    row::{MIN_JOB_AGE_SECONDS, Row, State},
    squeue::{INVALID_JOB, Query},
};
use jiff::Timestamp;
use tokio::time::sleep;

use super::{
    help, print,
    table::{self, Entry, Scope},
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
  -h, --noheader      -r, --array             -S, --sort=FIELDS   -i, --iterate=SECONDS
";
/// For how many jobs `--start` asks the leader, which computes each estimate separately.
const MAX_ESTIMATES: usize = 100;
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
    loop {
        let exit_code = show(global, &query).await?;
        let Some(interval) = query.interval.filter(|_| exit_code == 0) else { return Ok(exit_code) };

        let has_reader = text_to_reader("\n")?;
        if !has_reader {
            return Ok(0);
        }
        sleep(interval).await;
    }
}

async fn show(global: &Global, query: &Query) -> CommandResult {
    // If job ids are given, also read recently ended jobs. They are not shown, but must not be reported as invalid ids.
    let needs_ended = !query.jobs().is_empty() || query.filter.states.iter().flatten().any(|state| state.has_ended());
    let ended_since = needs_ended.then(|| Timestamp::now().as_second() - MIN_JOB_AGE_SECONDS);
    let has_task_limits = query.shows_limits();
    let scope = Scope { filter: &query.filter, ended_since, has_details: query.needs_details(), has_task_limits };

    let mut entries = table::read(global, scope).await?;
    if query.needs_estimates {
        add_expected_starts(global, &mut entries).await?;
    }

    let rows: Vec<_> = entries.into_iter().flat_map(|entry| entry.rows).collect();
    print(|clock| query.render(&rows, clock)).or_else(report_invalid_job)
}

/// Gives the oldest jobs that wait for resources the start that `job explain` expects.
async fn add_expected_starts(global: &Global, entries: &mut [Entry]) -> Result<(), Failure> {
    let client = global.client()?;
    let awaits_resources = |row: &Row| row.state == State::Pending && row.reason == "Resources";

    for entry in entries.iter_mut().filter(|entry| entry.rows.iter().any(awaits_resources)).take(MAX_ESTIMATES) {
        let request = GetSchedulingDecisionRequest { job: Some(JobSelector { text: entry.id.clone() }), spec: None };
        let start_at_ms = match client.read(&request).await {
            Ok(decision) => decision.start_at_ms,
            Err(failure) if failure.exit == code::UNREACHABLE => return Err(failure),
            // The job is private, or has started meanwhile.
            Err(_) => continue,
        };
        for row in entry.rows.iter_mut().filter(|row| awaits_resources(row)) {
            row.started_at = (start_at_ms > 0).then_some(start_at_ms / 1_000);
        }
    }
    Ok(())
}

/// Prints the error for an invalid job id exactly as Slurm does, because tools match the whole line.
pub(super) fn report_invalid_job(failure: Failure) -> CommandResult {
    if failure.message != INVALID_JOB {
        return Err(failure);
    }
    output::note(format_args!("slurm_load_jobs error: {INVALID_JOB}"));
    Ok(code::FAILURE)
}
