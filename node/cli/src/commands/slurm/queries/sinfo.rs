//! `sinfo`.

use hodei_slurm::sinfo::Query;

use super::{help, nodes, print, with_variables};
use crate::{
    Global,
    exit::{CommandResult, Failure},
};

const HELP: &str = "Usage: sinfo [OPTIONS]
Lists the partitions and their workers.

  -p, --partition=NAMES   -n, --nodes=HOSTS   -t, --states=LIST   -r, --responding   -d, --dead
  -o, --format='%P %N'    -O, --Format=partition,nodelist         -e, --exact        -S, --sort=FIELDS
  -N, --Node   -l, --long   -s, --summarize   -R, --list-reasons  -h, --noheader
";
const VARIABLES: [(&str, &str); 3] =
    [("SINFO_FORMAT", "format"), ("SINFO_PARTITION", "partition"), ("SINFO_SORT", "sort")];

pub async fn run(global: &Global, words: &[String]) -> CommandResult {
    if let Some(result) = help(words, HELP) {
        return result;
    }

    let query = Query::parse(&with_variables(&VARIABLES, words)).map_err(Failure::bad_input)?;
    let cluster = nodes::read(&global.client()?).await?;
    print(|clock| query.render(&cluster, clock))
}
