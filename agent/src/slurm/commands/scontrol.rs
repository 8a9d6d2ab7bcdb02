//! `scontrol` inside a batch job: describes and requeues this job.

use std::fs;

use hodei_slurm::{
    getopt::{self, Opt, Until},
    hostlist, scontrol,
};
use tokio::signal::unix::{SignalKind, signal};

use super::{Call, Outcome, print, print_error, queries};
use crate::slurm::{clock::clock, protocol::Request};

const OPTIONS: [Opt; 5] = [
    Opt::switch("all").short('a'),
    Opt::switch("details").short('d'),
    Opt::switch("oneliner").short('o'),
    Opt::switch("quiet").short('Q'),
    Opt::switch("verbose").short('v'),
];
/// The fields of `update` that can be ignored, because they do not affect the job's results.
const HARMLESS_FIELDS: [&str; 8] = ["job", "jobid", "comment", "name", "jobname", "mailtype", "mailuser", "nice"];
/// The commands of Slurm's `scontrol`, which also accepts their abbreviations.
const VERBS: &str = "\
    cancel_reboot create delete hold holdu notify power reboot reconfigure release requeuehold resume setdebugflags \
    show shutdown suspend takeover token top uhold update wait_job write";

pub async fn run(call: Call) -> Outcome {
    let Ok(parsed) = getopt::parse(&OPTIONS, &call.words, Until::End) else { return queries::ask(&call) };
    let verb = parsed.operands.first().map_or_default(|verb| verb.to_ascii_lowercase());
    let rest = parsed.operands.get(1..).unwrap_or_default();
    let words: Vec<_> = rest.iter().flat_map(|word| word.splitn(2, '=')).collect();

    match (verb.as_str(), &words[..]) {
        ("show", [noun, names @ ..]) => show(&call, &noun.to_ascii_lowercase(), names, parsed.has("oneliner")),
        ("requeue", [.., id]) if call.job.has_id(id) && rest.len() == 1 => requeue(call).await,
        ("write", ["batch_script", id, file @ ..]) if call.job.has_id(id) => {
            write_script(&call, id, file.first().copied())
        }
        ("update", _) => update(&call, rest),
        ("notify", _) => ignore(&call),
        ("" | "show" | "ping" | "version" | "listpids" | "help", _) => queries::ask(&call),
        ("hold" | "uhold" | "release" | "requeue", _) => call.delegate(),
        _ if VERBS.split(' ').any(|known| known.starts_with(&verb)) => Err(call.refusal()),
        _ => Err(format!("invalid keyword: {verb}").into()),
    }
}

fn write_script(call: &Call, id: &str, file: Option<&str>) -> Outcome {
    let script = fs::read_to_string(call.directory.script())?;
    match file {
        Some("-") => return print(&script),
        Some(file) => fs::write(file, script)?,
        None => fs::write(format!("slurm-{id}.sh"), script)?,
    }
    Ok(0)
}

/// Requeues this job. The job gets SIGTERM when the connection closes, just before this process exits. This process
/// must survive the signal, because callers such as submitit check its exit code.
async fn requeue(mut call: Call) -> Outcome {
    // This ignores SIGTERM from now on, because Tokio never removes a signal handler.
    drop(signal(SignalKind::terminate())?);
    call.member.ask(Request::Requeue).await.map(|_| 0)
}

fn show(call: &Call, noun: &str, names: &[&str], is_one_line: bool) -> Outcome {
    let is_own = |id: &&str| call.job.has_id(id) || *id == call.job.variable("SLURM_ARRAY_JOB_ID");
    match (noun, names) {
        ("hostname" | "hostnames", [] | [_]) => {
            let list = names.first().copied().unwrap_or(call.job.variable("SLURM_JOB_NODELIST"));
            let hosts = hostlist::expand(list).map_err(|expected| format!("{list}: {expected}"))?;
            print(&hosts.into_iter().map(|host| host + "\n").collect::<String>())
        }
        ("job" | "jobs" | "jobid", [] | [_]) if names.iter().all(is_own) => {
            let record = scontrol::show_job(&queries::row(&call.job), &clock());
            print(&if is_one_line { scontrol::one_line_each(&record) } else { record })
        }
        ("conf" | "config", []) => print(&scontrol::config(&clock())),
        _ => queries::ask(call),
    }
}

fn update(call: &Call, fields: &[String]) -> Outcome {
    let names = fields.iter().filter_map(|field| Some(field.split_once('=')?.0.to_ascii_lowercase()));
    let is_own = fields.iter().any(|field| field.rsplit('=').next().is_some_and(|id| call.job.has_id(id)));
    let mut changes = names.filter(|name| !HARMLESS_FIELDS.contains(&name.as_str()) && !name.ends_with("comment"));

    match changes.next() {
        None => ignore(call),
        // Slurm does not let users extend their limit, so scripts expect an error here. It must not fail the job.
        Some(name) if is_own && name.starts_with("timelimit") => {
            let mut command = call.hodei_node_command().ok_or_else(|| call.missing_hodei_node_error())?;
            Ok(u8::from(!command.status()?.success()))
        }
        Some(name) if name.starts_with("timelimit") || name == "arraytaskthrottle" => call.delegate(),
        Some(_) => Err(call.refusal()),
    }
}

fn ignore(call: &Call) -> Outcome {
    print_error(&format!("scontrol: ignored in Hodei: {}", call.words.join(" ")));
    Ok(0)
}
