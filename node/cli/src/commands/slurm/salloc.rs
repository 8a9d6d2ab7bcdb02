//! `salloc`: a batch job whose script is the user's shell or command. Unlike in Slurm, it runs on the job's first
//! machine, where the job's `srun` is. So a job that has started outlives this process, and `job attach` returns to it.

use std::io::{self, IsTerminal as _};

use hodei_slurm::{VERSION, options::Command};

use super::{
    allocation, immediate, job_directory,
    queries::limit_seconds,
    sbatch::{
        options::{Flags, Settings},
        request::Submitter,
        submission::{self, Submission},
    },
};
use crate::{
    Global,
    client::Client,
    commands::job::{
        interactive::session::{InputMode, shepherd::Order},
        status::{
            ending::{CANCELLED, has_ended},
            get::get,
            show::end_note,
        },
        submission::{
            here,
            run::{Notes, OwnJob},
        },
    },
    exit::{CommandResult, Failure},
    output,
};

const HELP: &str = "Usage: salloc [OPTIONS] [COMMAND [ARGUMENT]...]

Allocate machines, and run your shell or a command on the first. There, srun starts tasks on all of them.
The job keeps its machines if you close the terminal, so give it a --time.

Options:
  -J -t -b -D -d -H -A --nice --export --signal
  -N -n -c --ntasks-per-node --mincpus --mem --mem-per-cpu --tmp --exclusive -p -w -x -C
  --gres -G --gpus-per-node --gpus-per-task --ntasks-per-gpu --cpus-per-gpu --mem-per-gpu
  --gpu-bind --immediate --no-shell --quiet --test-only
Options that cannot change a result are ignored, such as --qos and --bell. Any other is an error.

Example:
  salloc -N 2 -n 8 -t 60
  salloc --no-shell --gres=gpu:1 -t 60";

/// The command that holds an allocation without a shell. Not every `sleep` accepts `infinity`.
const IDLE_COMMAND: [&str; 2] = ["/bin/sleep", "2147483647"];
const GRANTED: &str = "salloc: Granted job allocation";

pub async fn run(global: &Global, words: &[String]) -> CommandResult {
    let (flags, operands) = Flags::parse(Command::Salloc, words, "the command line")?;
    if flags.has("help") || flags.has("version") {
        return output::line(if flags.has("help") { HELP } else { VERSION }).map(|()| 0);
    }
    if job_directory().is_some() {
        return Err(Failure::other("not available inside a job; use srun or sbatch"));
    }

    let submitter = Submitter::current()?;
    let settings = Settings::without_script(Command::Salloc, &submitter.variables, flags);
    let mut warnings = Vec::new();
    let name = operands.first().map_or("interactive", String::as_str);
    let request = allocation::request(&settings, name, &submitter, &mut warnings)?;
    let mode = input_mode(&settings, &operands);
    let mut launch = allocation::launch(&settings, command(&settings, &operands, &submitter)?, &request, mode)?;
    launch.batch.keeps_exit_code = true;
    launch.agent_feature = Some("salloc");
    launch.interactive_feature = Some("salloc");
    if !settings.has("quiet") {
        // The script prints this line itself, so that it precedes the command's output.
        let notice = format!("\necho \"{GRANTED} $SLURM_JOB_ID\" >&2\n");
        launch.script.text = launch.script.text.replacen('\n', &notice, 1);
    }

    let client = global.client()?;
    let mut submission = Submission::prepare(global, &client, &settings, request, warnings).await?;
    let Submission { request, fleet, warnings, .. } = &mut submission;
    launch.add_to(request, &settings, fleet, warnings)?;
    let message = submission.message(&settings)?;
    output::warn(&submission.warnings);

    if settings.has("test-only") {
        return submission::explain(global, &client, message).await;
    }

    let running = async {
        let order = Order::CancelUnlessStarted { job: submission.id.clone() };
        let Some(job) = allocation::submit(&client, message, mode, &order).await? else { return Ok(CANCELLED) };
        if !settings.has("quiet") {
            warn_if_unlimited(&client, &job.id, submission.number).await;
        }

        if settings.has("no-shell") {
            allocate(&client, job, submission.number).await
        } else {
            job.follow(&client, mode, Notes::Minimal).await.map(|end| end.exit)
        }
    };
    immediate::limit(&client, &settings, &submission.id, Box::pin(running)).await
}

/// Asks the cluster, because a job without `--time` may have got a default from its limits.
async fn warn_if_unlimited(client: &Client, id: &str, number: u32) {
    if get(client, id, false).await.is_ok_and(|job| limit_seconds(&job) == 0) {
        output::note(format_args!(
            "salloc: warning: the job has no time limit, and keeps its machines even if you close the terminal; \
             use --time, or end it with `scancel {number}`"
        ));
    }
}

fn command(settings: &Settings, operands: &[String], submitter: &Submitter) -> Result<Vec<String>, Failure> {
    match (settings.has("no-shell"), operands) {
        (true, []) => Ok(IDLE_COMMAND.map(str::to_owned).into()),
        (true, _) => Err(Failure::bad_input("--no-shell: cannot be combined with a command").with_field("--no-shell")),
        (false, []) => {
            let shell = submitter.variables.get("SHELL").filter(|shell| !shell.is_empty());
            Ok(vec![shell.map_or("/bin/sh", String::as_str).to_owned()])
        }
        (false, _) => Ok(operands.to_vec()),
    }
}

fn input_mode(settings: &Settings, operands: &[String]) -> InputMode {
    if settings.has("no-shell") {
        return InputMode::NONE;
    }

    // A terminal would merge the redirected streams of a command, and change their line ends.
    let shows_output = io::stdout().is_terminal() && io::stderr().is_terminal();
    let tty = io::stdin().is_terminal() && (operands.is_empty() || shows_output);
    InputMode { input: tty || here::is_stdin_redirected(), tty }
}

/// Returns once the job runs. Until then, a signal cancels it.
async fn allocate(client: &Client, job: OwnJob, number: u32) -> CommandResult {
    let Some(job) = job.leave_when_started(client, &format!("job {number}")).await? else { return Ok(CANCELLED) };
    if has_ended(&job) {
        let reason = end_note(job.reason.as_ref()).unwrap_or_else(|| format!("see `hodei-node job logs {number}`"));
        let reason = output::one_line(&reason);
        return Err(Failure::other(format!("Job allocation {number} has been revoked: {reason}")));
    }
    output::note(format_args!("{GRANTED} {number}"));
    Ok(0)
}
