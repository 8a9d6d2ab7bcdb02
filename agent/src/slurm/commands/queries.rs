//! Queries inside a batch job. Queries about this job are answered here, with the output formats of `hodei_slurm`.

use std::{
    fs,
    os::unix::fs::{FileTypeExt as _, MetadataExt as _},
    path::Path,
    process::Stdio,
};

use hodei_slurm::{
    OUTAGE,
    filter::JobRef,
    row::{Array, Row, State},
    squeue::Query,
};

use super::{Call, Outcome, print, print_error};
use crate::slurm::{clock::clock, protocol::Job};

/// The query commands that `hodei-node` implements.
const DELEGATED_QUERIES: [&str; 6] = ["sacct", "scontrol", "seff", "sinfo", "squeue", "sstat"];

pub fn squeue(call: &Call) -> Outcome {
    let is_about_this_job = named_jobs(call).all(|id| call.job.has_id(id));
    match Query::parse(&call.words) {
        Ok(query) if is_about_this_job && !query.jobs().is_empty() && query.interval.is_none() => {
            print(&query.render(&[row(&call.job)], &clock())?)
        }
        _ => ask(call),
    }
}

/// Delegates a query to `hodei-node`.
///
/// A query can fail here that succeeds in Slurm, for example on a worker without `hodei-node` or without the user's
/// identity. If its output was only meant for the job's log, it exits with 0, so that it does not abort a script with
/// `set -e`. An outage is always an error, as in Slurm.
pub fn ask(call: &Call) -> Outcome {
    let failure_code = u8::from(!is_informational(call));
    let is_known = DELEGATED_QUERIES.contains(&call.name.as_str());
    let Some(mut command) = call.hodei_node_command().filter(|_| is_known) else {
        let reason =
            if is_known { call.missing_hodei_node_error() } else { "Hodei does not have this command".to_owned() };
        print_error(&format!("{}: error: {reason}", call.name));
        return Ok(failure_code);
    };

    let output = command.stderr(Stdio::piped()).spawn()?.wait_with_output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    errors.lines().for_each(print_error);

    if output.status.success() {
        return Ok(0);
    }
    Ok(if errors.contains(OUTAGE) { 1 } else { failure_code })
}

/// The job ids among the arguments, as in `1,2`, `--jobs=1` or `-j1`.
pub fn named_jobs(call: &Call) -> impl Iterator<Item = &str> {
    // Commas in brackets, as in `7_[1,2]`, are part of the id.
    let items =
        call.words.iter().flat_map(|word| word.split(if word.contains('[') { &['='][..] } else { &[',', '='] }));
    let ids =
        items.map(|item| item.strip_prefix('-').and_then(|flags| flags.split_once('j')).map_or(item, |(_, id)| id));
    ids.filter(|id| !id.is_empty() && JobRef::list(id).is_ok())
}

/// Whether the query's output is only meant for people to read later, so that its failure can be ignored. That holds
/// if it names no other job, and stdout is the job's own output, or a file that saves the job's statistics. If the
/// query names another job, the script may rely on the exit code.
fn is_informational(call: &Call) -> bool {
    let Ok(stdout) = fs::metadata("/proc/self/fd/1") else { return false };
    let is_stdout =
        |path: &str| fs::metadata(path).is_ok_and(|meta| (meta.dev(), meta.ino()) == (stdout.dev(), stdout.ino()));
    let job = &call.job;
    let is_own = |id: &str| job.has_id(id.split('.').next().unwrap_or(id)) || id == job.variable("SLURM_ARRAY_JOB_ID");

    // For example, `sacct -j $SLURM_JOB_ID > stats.txt`.
    let is_statistics = call.name != "squeue" && call.name != "scontrol" && named_jobs(call).next().is_some();
    let is_output_file = stdout.is_file() && (is_statistics || is_stdout(&job.stdout) || is_stdout(&job.stderr));

    let script_stdout = format!("/proc/{}/fd/1", job.variable("SLURM_TASK_PID"));
    let is_output_pipe = stdout.file_type().is_fifo() && call.rank == 0 && is_stdout(&script_stdout);

    named_jobs(call).all(is_own) && (is_output_file || is_output_pipe)
}

pub fn row(job: &Job) -> Row {
    let text = |name| job.variable(name).to_owned();
    let number = |name| job.variable(name).parse::<u64>().ok();
    let first = job.machines.first().cloned().unwrap_or_default();
    let task = job.variable("SLURM_ARRAY_TASK_ID").parse().ok();

    Row {
        number: number("SLURM_JOB_ID").unwrap_or_default(),
        array: number("SLURM_ARRAY_JOB_ID").zip(task).map(|(array, task)| Array::task(array, task)),
        name: text("SLURM_JOB_NAME"),
        user: text("SLURM_JOB_USER"),
        uid: job.variable("SLURM_JOB_UID").parse().ok(),
        user_aliases: vec![text("SLURM_JOB_USER"), text("SLURM_JOB_UID")],
        is_mine: true,
        account: text("SLURM_JOB_ACCOUNT"),
        partition: text("SLURM_JOB_PARTITION"),
        state: State::Running,
        restarts: job.variable("SLURM_RESTART_COUNT").parse().unwrap_or(0),
        submitted_at: job.submitted_at,
        started_at: Some(job.started_at),
        limit_seconds: job.batch.limit_seconds,
        hosts: job.machines.iter().map(|machine| machine.name.clone()).collect(),
        nodes: job.machines.len() as u64,
        cpus: job.machines.iter().map(|machine| machine.cores).sum(),
        tasks: number("SLURM_NTASKS").unwrap_or(job.machines.len() as u64),
        cpus_per_task: number("SLURM_CPUS_PER_TASK").unwrap_or(1),
        memory_mb: first.memory_mb,
        gpus: first.gpus.len() as u64,
        command: Path::new(job.variable("SLURM_SUBMIT_DIR")).join(&job.batch.source).display().to_string(),
        work_dir: job.directory.clone(),
        stdout: job.stdout.clone(),
        stderr: job.stderr.clone(),
        ..Row::default()
    }
}
