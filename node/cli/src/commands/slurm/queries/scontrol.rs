//! `scontrol`.

use std::env;

use futures::StreamExt as _;
use hodei_proto::v1::{HoldJobRequest, JobSelector, ListJobsRequest, StartJobRequest};
use hodei_slurm::{
    VERSION,
    filter::{Filter, JobRef},
    getopt::{self, Opt, Until},
    hostlist,
    row::MIN_JOB_AGE_SECONDS,
    scontrol::{config, one_line_each, show_job, show_node, show_partition},
    squeue::INVALID_JOB,
};
use jiff::Timestamp;
use uuid::Uuid;

use super::{
    help, inside, nodes, print,
    squeue::report_invalid_job,
    table::{self, Entry, Scope},
    targets::{self, Target},
    update::Update,
};
use crate::{
    Global,
    commands::job::selection::concurrently,
    exit::{CommandResult, Failure, code},
    output,
};

const HELP: &str = "Usage: scontrol [--oneliner] COMMAND
  show job [ID]   show node [HOSTS]   show partition [NAME]   show config
  show hostnames [LIST]   show hostlist HOSTS   show hostlistsorted HOSTS
  hold IDS   release IDS   requeue IDS   ping   version
  update JobId=IDS [TimeLimit[+|-]=TIME] [ArrayTaskThrottle=N]
";
const OPTIONS: [Opt; 8] = [
    Opt::switch("all").short('a'),
    Opt::value("clusters").short('M'),
    Opt::switch("details").short('d'),
    Opt::switch("hide"),
    Opt::switch("local"),
    Opt::switch("oneliner").short('o'),
    Opt::switch("quiet").short('Q'),
    Opt::switch("verbose").short('v'),
];
/// The entities that `show` accepts, each with the length of its shortest abbreviation.
const ENTITIES: [(&str, usize); 8] = [
    ("jobs", 1),
    ("jobid", 4),
    ("nodes", 1),
    ("partitions", 2),
    ("config", 1),
    ("hostnames", 5),
    ("hostlist", 5),
    ("hostlistsorted", 9),
];

#[derive(Clone, Copy)]
enum HoldAction {
    Hold,
    Release,
}

pub async fn run(global: &Global, words: &[String]) -> CommandResult {
    if let Some(result) = help(words, HELP) {
        return result;
    }

    let parsed = getopt::parse(&OPTIONS, words, Until::End).map_err(|error| Failure::bad_input(error.to_string()))?;
    let Some((verb, rest)) = parsed.operands.split_first() else {
        return Err(Failure::bad_input("expected a command, such as `show job ID`"));
    };

    match verb.to_ascii_lowercase().as_str() {
        "sho" | "show" => show(global, &rest.join(" "), parsed.has("oneliner")).await,
        "hold" | "uhold" => change_hold(global, rest, HoldAction::Hold).await,
        "release" => change_hold(global, rest, HoldAction::Release).await,
        "update" => update(global, rest).await,
        "ping" => ping(global).await,
        "version" => output::line(VERSION).map(|()| 0),
        "requeue" => requeue(global, rest).await,
        _ => Err(Failure::bad_input(format!("invalid keyword, or one that Hodei lacks: {verb}"))),
    }
}

/// Runs `scontrol show`. `subject` is an entity with an optional name, such as `job 7` or `job=7`.
async fn show(global: &Global, subject: &str, is_one_line: bool) -> CommandResult {
    let (typed, name) = subject.split_once([' ', '=']).unwrap_or((subject, ""));
    let is_abbreviated =
        |(entity, min_len): &(&str, usize)| typed.len() >= *min_len && entity.starts_with(&typed.to_ascii_lowercase());
    let entity = ENTITIES.into_iter().find(is_abbreviated).map_or("", |(entity, _)| entity);
    let layout = |records: String| if is_one_line { one_line_each(&records) } else { records };

    match entity {
        "jobs" | "jobid" => show_jobs(global, name, layout).await,
        "nodes" => {
            let names = hosts(name)?;
            let mut nodes = nodes::read(&global.client()?).await?.nodes;
            if let Some(unknown) = names.iter().find(|name| nodes.iter().all(|node| node.name != **name)) {
                return Err(Failure::other(format!("Node {unknown} not found")));
            }

            nodes.retain(|node| names.is_empty() || names.contains(&node.name));
            print(|_| Ok(layout(nodes.iter().map(show_node).collect())))
        }
        "partitions" => {
            let cluster = nodes::read(&global.client()?).await?;
            let named = cluster.partitions.iter().filter(|partition| name.is_empty() || *partition == name);
            let records: String = named.map(|partition| show_partition(&cluster, partition)).collect();
            print(|_| if records.is_empty() { Err(format!("Partition {name} not found")) } else { Ok(layout(records)) })
        }
        "config" => print(|clock| Ok(config(clock))),
        "hostnames" => {
            let list =
                if name.is_empty() { env::var("SLURM_JOB_NODELIST").unwrap_or_default() } else { name.to_owned() };
            let names = non_empty_hosts(&list)?;
            output::line(&names.join("\n")).map(|()| 0)
        }
        "hostlist" | "hostlistsorted" => {
            let mut names = non_empty_hosts(name)?;
            if entity == "hostlistsorted" {
                names.sort_by_cached_key(|name| hostlist::sort_key(name));
            }
            output::line(&hostlist::compress(&names)).map(|()| 0)
        }
        _ => Err(Failure::bad_input(format!("invalid entity, or one that Hodei lacks: show {typed}"))),
    }
}

/// Runs `scontrol show job` for the jobs in `ids`, or for all jobs if `ids` is empty.
async fn show_jobs(global: &Global, ids: &str, layout: impl Fn(String) -> String) -> CommandResult {
    let filter = Filter { jobs: JobRef::list(ids).map_err(Failure::bad_input)?, ..Filter::default() };
    let now = Timestamp::now().as_second();
    let scope = Scope {
        filter: &filter,
        ended_since: Some(now - MIN_JOB_AGE_SECONDS),
        has_details: true,
        has_task_limits: true,
    };
    let all_rows = table::rows(global, scope).await?;
    let rows = filter.select(all_rows.iter().filter(|row| !row.is_forgotten(now)));

    let result = print(|clock| {
        if !rows.is_empty() {
            Ok(layout(rows.iter().map(|row| show_job(row, clock)).collect()))
        } else if ids.is_empty() {
            Ok("No jobs in the system\n".to_owned())
        } else {
            Err(INVALID_JOB.to_owned())
        }
    });
    result.or_else(report_invalid_job)
}

fn hosts(list: &str) -> Result<Vec<String>, Failure> {
    let list = list.replace(char::is_whitespace, ",");
    hostlist::expand(&list).map_err(|problem| Failure::bad_input(format!("{list}: {problem}")))
}

fn non_empty_hosts(list: &str) -> Result<Vec<String>, Failure> {
    let names = hosts(list)?;
    if names.is_empty() {
        return Err(Failure::bad_input("host list is empty"));
    }
    Ok(names)
}

/// Parses the job ids in `words`, and reads those jobs that have not ended.
async fn read_named(global: &Global, words: &[String]) -> Result<(Filter, Vec<Entry>), Failure> {
    let list = words.join(",").to_ascii_lowercase().replace("jobid=", "").replace("job=", "");
    let filter = Filter { jobs: JobRef::list(&list).map_err(Failure::bad_input)?, ..Filter::default() };
    if filter.jobs.is_empty() {
        return Err(Failure::bad_input("expected job ids"));
    }

    let entries =
        table::read(global, Scope { filter: &filter, ended_since: None, has_details: false, has_task_limits: false })
            .await?;
    Ok((filter, entries))
}

async fn requeue(global: &Global, words: &[String]) -> CommandResult {
    let (filter, entries) = read_named(global, words).await?;
    let client = global.client()?;

    let mut errors = Vec::new();
    for named in &filter.jobs {
        let running = inside::select(&entries, &filter.with_jobs(vec![named.clone()]));
        if running.is_empty() {
            let advice = "`hodei-node job retry` runs an ended job again, with a new id";
            errors.push(format!("job {} is not running; {advice}", named.number));
        }
        for job in running {
            if let Err(failure) = job.call(&client, &["scontrol", "requeue"]).await {
                errors.push(format!("job {}: {failure}", job.id));
            }
        }
    }
    Ok(report(&errors))
}

/// Prints the errors, and returns the exit code.
fn report(errors: &[String]) -> u8 {
    for error in errors {
        output::note(format_args!("scontrol: error: {error}"));
    }
    if errors.is_empty() { 0 } else { code::FAILURE }
}

/// Holds or releases the jobs in `words`.
async fn change_hold(global: &Global, words: &[String], action: HoldAction) -> CommandResult {
    let (filter, entries) = read_named(global, words).await?;
    let (targets, missing) = targets::select(&entries, &filter)?;
    let mut errors: Vec<_> = missing.iter().map(|number| format!("{INVALID_JOB} for job {number}")).collect();

    let client = global.client()?;
    let mut answers = concurrently(targets.into_iter().map(async |Target { id, selector, .. }| {
        let job = Some(JobSelector { text: selector });
        let answer = match action {
            HoldAction::Hold => client.write(&HoldJobRequest { job }).await.map(drop),
            HoldAction::Release => {
                let request = StartJobRequest { id: Uuid::now_v7().to_string(), job, ..Default::default() };
                client.write(&request).await.map(drop)
            }
        };
        (id, answer)
    }));

    while let Some((id, answer)) = answers.next().await {
        match answer {
            Err(failure) if failure.exit == code::UNREACHABLE => return Err(failure),
            Err(failure) => errors.push(format!("job {id}: {failure}")),
            Ok(()) => {}
        }
    }
    Ok(report(&errors))
}

async fn update(global: &Global, words: &[String]) -> CommandResult {
    let update = Update::parse(words).map_err(Failure::bad_input)?;
    let (filter, entries) = read_named(global, &update.jobs).await?;
    let (targets, missing) = targets::select(&entries, &filter)?;
    let mut errors: Vec<_> = missing.iter().map(|number| format!("{INVALID_JOB} for job {number}")).collect();

    let client = global.client()?;
    for (update, Target { id, selector, .. }) in update.steps(&entries, targets) {
        match update.apply(&client, selector).await {
            Err(failure) if failure.exit == code::UNREACHABLE => return Err(failure),
            Err(failure) => errors.push(format!("job {id}: {failure}")),
            Ok(()) => {}
        }
    }
    Ok(report(&errors))
}

/// The cluster is up if it answers a read, for which it needs a quorum.
async fn ping(global: &Global) -> CommandResult {
    let answer = global.client()?.read(&ListJobsRequest { limit: 1, brief: true, ..Default::default() }).await;
    let status = if answer.is_ok() { "UP" } else { "DOWN" };
    output::line(&format!("Slurmctld(primary) at {} is {status}", hodei_slurm::CLUSTER))?;
    answer.map(|_| 0)
}
