//! The form of a batch job for agents before 0.6: shell scripts in the job's spec emulate Slurm. Do not change them.
//!
//! The job's command is `launch.sh`, preceded by assignments of the variables that it reads.

use hodei_api_types::jobfile::{self, Command, Duration};
use hodei_slurm::batch::{Batch, GRACE_SECONDS, REQUEUE_CODE};

use super::{options::Settings, request::Request, script::Script};

/// With `-p`, bash passes the user's functions and `BASH_ENV` on to the script without using them itself.
const INTERPRETER: &str = "/bin/bash -p";
const LAUNCH: &str = include_str!("launch.sh");
const SRUN: &str = include_str!("srun.sh");
const SCONTROL: &str = include_str!("scontrol.sh");
const COMMANDS: &str = include_str!("commands.sh");
const OUTPUT: &str = include_str!("output.sh");
/// Answers `--version`, which batch scripts often call for their logs.
const VERSION: &str = r#"[[ $* != --version && $* != -V ]] || exec echo "slurm (Hodei)""#;
/// How long the launcher may take to exit after the grace period.
const EXIT_SECONDS: u64 = 5;
/// Runs a command in a login shell. Puts Slurm's commands back into PATH, which the profile may have replaced.
const LOGIN: [&str; 4] = ["/bin/bash", "-lc", r#"PATH=$HODEI_SLURM_DIR/bin:$PATH; exec "$@""#, "bash"];

/// Gives a job its command, and the variables that a newer agent would set.
pub fn add_to(request: &mut Request, settings: &Settings, script: &Script, batch: &Batch, warnings: &mut Vec<String>) {
    let missing = request.output_directories(batch).into_iter().filter(|directory| !directory.is_dir());
    warnings.extend(missing.map(|directory| {
        format!("{} is not a directory; the job fails unless it can write its output there", directory.display())
    }));

    let Request { file, resources, .. } = request;
    let mut set = |names: &str, value: u64| {
        file.env.extend(names.split(' ').map(|name| (format!("SLURM_{name}"), value.to_string())));
    };
    set("NODEID PROCID LOCALID GTIDS", 0);
    set("CPUS_ON_NODE JOB_CPUS_PER_NODE", resources.cores);
    if resources.gpus > 0 {
        set("GPUS_ON_NODE", resources.gpus);
    }

    // A job that the agent stops for its timeout cannot requeue itself. So if the script may want to requeue,
    // `launch.sh` enforces the time limit, and the agent's timeout is extended to leave it time for that.
    let may_requeue = settings.has("requeue") || settings.has("signal") || script.text.contains("requeue");
    let enforces_limit = !batch.no_requeue && may_requeue && batch.limit_seconds > 0;
    if enforces_limit {
        file.timeout = Some(Duration((batch.limit_seconds + GRACE_SECONDS + EXIT_SECONDS) * 1_000));
    }
    file.command = Some(command(script, batch, enforces_limit));
}

/// Builds the job's script: assignments of the `hodei_*` shell variables, followed by `launch.sh`, which reads them.
fn command(script: &Script, batch: &Batch, enforces_limit: bool) -> Command {
    let Batch { output, umask, appends, limit_seconds: limit, .. } = batch;
    let error = batch.error.as_ref().unwrap_or(output);
    let notice = batch.notice.filter(|_| *limit > 0).map(|notice| {
        // Send the warning of `--signal` after one second at the earliest, so that the script can install its trap.
        let delay = limit.saturating_sub(notice.seconds_before).max(1);
        let target = if notice.is_for_script { "script" } else { "tasks" };
        vec![delay.to_string(), notice.signal.to_string(), target.to_owned()]
    });
    let notice = notice.unwrap_or_default();

    let common = format!("hodei_grace={GRACE_SECONDS} hodei_requeues={}\n{OUTPUT}", !batch.no_requeue);
    let login = if batch.logs_in { &LOGIN[..] } else { &[] };
    let content = [
        // `job get` shows the first line.
        format!("# sbatch {}", script.source.escape_debug()),
        format!("hodei_script={} hodei_source={}", quoted(&[&script.text]), quoted(&[&script.source])),
        format!("hodei_interpreter=({} {})", quoted(login), quoted(&script.interpreter().unwrap_or_default())),
        format!("hodei_output={} hodei_error={}", quoted(&[output]), quoted(&[error])),
        format!("hodei_appends={appends} hodei_umask={umask:03o} hodei_notice=({})", quoted(&notice)),
        format!("hodei_limit={limit} hodei_keeps_time={enforces_limit} hodei_requeue_code={REQUEUE_CODE}"),
        format!("hodei_commands={}", quoted(&[COMMANDS])),
        format!("hodei_header={}", quoted(&[format!("#!{INTERPRETER}\n{VERSION}\n{common}")])),
        format!("hodei_srun={} hodei_scontrol={}", quoted(&[SRUN]), quoted(&[SCONTROL])),
        format!("set -- {}\n{common}{LAUNCH}", quoted(&script.arguments)),
    ];
    Command::Script(jobfile::Script { interpreter: Some(INTERPRETER.to_owned()), content: content.join("\n") })
}

/// Quotes each word for a shell, and joins them.
fn quoted(words: &[impl AsRef<str>]) -> String {
    words.iter().map(|word| format!("'{}'", word.as_ref().replace('\'', r"'\''"))).collect::<Vec<_>>().join(" ")
}
