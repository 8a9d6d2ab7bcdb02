//! `sacct`.

use hodei_slurm::sacct::Query;
use jiff::Timestamp;
use nix::unistd::Uid;

use super::{
    help, print,
    table::{self, Scope},
};
use crate::{
    Global,
    commands::slurm::time,
    exit::{CommandResult, Failure},
    output::local_zone,
};

const HELP: &str = "Usage: sacct [OPTIONS]
Lists your jobs of today, also those that have ended.

  -j, --jobs=IDS        --name=NAMES            -u, --user=USERS    -a, --allusers
  -s, --state=LIST      -r, --partition=NAMES   -A, --accounts=TEAMS -N, --nodelist=HOSTS
  -S, --starttime=TIME  -E, --endtime=TIME      -T, --truncate
  -o, --format=jobid,state%20   -e, --helpformat   -b, --brief   -l, --long   --units=[KMGTP]
  -X, --allocations     --array   -n, --noheader   -p, --parsable   -P, --parsable2   --delimiter=TEXT
";

pub async fn run(global: &Global, words: &[String]) -> CommandResult {
    if let Some(result) = help(words, HELP) {
        return result;
    }

    let now = Timestamp::now();
    let zone = local_zone();
    let read_time = |text: &str| time::past(text, now, &zone).map(Timestamp::as_second);
    let format = std::env::var("SACCT_FORMAT").ok();
    let mut query = Query::parse(words, format.as_deref(), now.as_second(), &read_time).map_err(Failure::bad_input)?;
    if let Some(fields) = query.help() {
        return print(|_| Ok(fields));
    }

    query.filter.only_mine &= !Uid::current().is_root();
    let scope = Scope {
        filter: &query.filter,
        ended_since: Some(query.since),
        has_details: query.needs_details(),
        has_task_limits: false,
    };
    let rows = table::rows(global, scope).await?;
    print(|clock| Ok(query.render(&rows, clock)))
}
