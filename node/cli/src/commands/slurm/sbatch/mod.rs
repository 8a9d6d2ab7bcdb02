//! `sbatch`: submits a Slurm batch script as an ordinary job. The cluster knows nothing of Slurm.
//!
//! ```text
//! #SBATCH lines (script) ─┐
//! SBATCH_* variables ─────┼─► Settings (options) ─► Request ─► + Launch ─► Submission
//! flags ──────────────────┘                             ▲
//!              workers and pools (placement), jobs (dependency)
//! ```
//!
//! The job's command is the script, and a variable tells the agent to run it as Slurm would ([`launch`]). Each option
//! is implemented, ignored because no result can depend on it, ignored with a warning, or rejected with its line number
//! ([`hodei_slurm::options`]). `salloc`, and `srun` outside a job, go through the same stages.

mod dependency;
mod features;
mod frozen;
pub(super) mod inherited;
mod input_variables;
pub mod launch;
pub mod options;
pub mod placement;
mod refusal;
pub mod request;
mod resources;
pub mod script;
mod singleton;
pub mod submission;
#[cfg(test)]
mod tests;
mod topology;

use std::{
    io::{self, IsTerminal as _},
    path::Path,
};

use hodei_api_types::json::SubmittedJob;
use hodei_proto::v1::{Job, JobSelector, JobState, ListTasksRequest};
use hodei_slurm::{VERSION, options::Command};
use hodei_state::validate::MAX_SPEC;

use self::{
    launch::{Form, Launch},
    options::{Flags, Settings},
    request::{Request, Submitter},
    script::Script,
    submission::Submission,
};
use crate::{
    Global,
    client::Client,
    commands::job::{
        status::{ending::exit_code, show::end_note, wait::wait_until_ended},
        submission::{file::read_text, submit::submit_quietly},
    },
    exit::{CommandResult, Failure, code},
    output::{self, Format},
};

/// The `field` of the error for a file that is not a valid batch script.
const SCRIPT: &str = "script";
/// The `field` of the error for options that Slurm cannot parse either.
const OPTIONS: &str = "options";

const USAGE: &str = "Usage: sbatch [OPTIONS] [SCRIPT [ARGUMENT]...]";
const HELP: &str = "Options, as flags, #SBATCH lines or SBATCH_* variables:
  -J -t -b -D -o -e -i --open-mode -a -d -H -A --nice --export --signal --requeue --no-requeue
  -N -n -c --ntasks-per-node --mincpus --mem --mem-per-cpu --tmp --exclusive -p -w -x -C
  --sockets-per-node --cores-per-socket --threads-per-core --hint
  --gres -G --gpus-per-node --gpus-per-task --ntasks-per-gpu --cpus-per-gpu --mem-per-gpu
  --wrap --parsable --quiet --wait --test-only --ignore-pbs --kill-on-invalid-dep=yes
-A charges the job to one of your teams, and -C names labels of workers.
--mail-type=END, FAIL or ALL sends you a message, if the cluster has notifications.
Options that cannot change a result are ignored, such as --qos, --mail-user and --comment.
--core-spec, --ntasks-per-socket and --spread-job are ignored with a warning. Any other option is an error.

Example:
  hodei-node sbatch train.sh --epochs 10
  hodei-node sbatch --parsable --gres=gpu:1 --wrap 'python train.py'";

/// Submit a Slurm batch script, to run in this directory with this environment.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub struct Args {
    /// Slurm's options, then the script and its arguments; without a script, it is read from stdin
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "SCRIPT")]
    words: Vec<String>,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        run(global, &self.words).await
    }
}

/// Parses the options and submits the script. Inside another batch job, a failure may also make that job fail; see
/// [`refusal`].
pub async fn run(global: &Global, words: &[String]) -> CommandResult {
    // A failed dry run must not fail the enclosing batch job. Parsing may fail too, so first guess from the raw words
    // whether this is a dry run, and refine the guess after each stage.
    let mut is_dry_run = words.iter().any(|word| ["--test-only", "--help", "-h"].contains(&word.as_str()));
    let running = async {
        let (flags, operands) = Flags::parse(Command::Sbatch, words, "the command line")?;
        if flags.has("help") {
            return output::line(&format!("{USAGE}\n\n{HELP}")).map(|()| 0);
        }
        if flags.has("version") {
            return output::line(VERSION).map(|()| 0);
        }

        // Correct the guess, which may have matched an argument of the script.
        is_dry_run = flags.has("test-only");
        let script = read_script(&flags, &operands)?;
        let submitter = Submitter::current()?;
        let (settings, warnings) = Settings::merge(&script, &submitter.variables, flags)?;
        is_dry_run = settings.has("test-only");
        submit(global, &settings, script, &submitter, warnings).await
    };

    let result = running.await;
    if let Err(failure) = &result
        && !is_dry_run
    {
        refusal::record(failure);
    }
    result
}

async fn submit(
    global: &Global,
    settings: &Settings,
    script: Script,
    submitter: &Submitter,
    mut warnings: Vec<String>,
) -> CommandResult {
    let mut request = Request::new(settings, &script.name, submitter, &mut warnings)?;
    request.file.env.insert("ENVIRONMENT".to_owned(), "BATCH".to_owned());
    let launch = Launch::new(settings, script, &request)?;

    let client = global.client()?;
    let mut submission = Submission::prepare(global, &client, settings, request, warnings).await?;
    let Submission { request, fleet, warnings, .. } = &mut submission;
    let form = launch.add_to(request, settings, fleet, warnings)?;
    if form == Form::Frozen {
        warnings.push("until the upgrade is finished, few of Slurm's commands work inside this job".to_owned());
    }

    let message = submission.message(settings)?;
    if settings.has("test-only") {
        output::warn(&submission.warnings);
        return submission::explain(global, &client, message).await;
    }

    let answer = submit_quietly(&client, message).await?;

    // Print the number before any warning: some tools read it from the first line of stdout and stderr combined.
    let number = submission.number.to_string();
    let line = if settings.has("parsable") { number.clone() } else { format!("Submitted batch job {number}") };
    let is_silent = settings.has("quiet") && !settings.has("parsable") && global.output == Format::Table;
    if !is_silent {
        output::print_value(global.output, &line, SubmittedJob::from(&answer), &number)?;
    }
    output::warn(&submission.warnings);
    output::warn(&answer.warnings);

    if settings.has("wait") { wait(&client, answer.id, settings.has("array")).await } else { Ok(0) }
}

fn read_script(flags: &Flags, operands: &[String]) -> Result<Script, Failure> {
    match (flags.wrapped(), operands) {
        (Some(command), []) => Ok(Script::wrapping(command)),
        (Some(_), _) => {
            Err(Failure::bad_input("--wrap: cannot be combined with a script or arguments").with_field("--wrap"))
        }
        (None, []) if io::stdin().is_terminal() => {
            Err(Failure::bad_input("expected a script, or --wrap (more with --help)").with_code("usage"))
        }
        (None, _) => {
            let path = operands.first().map_or("-", String::as_str);
            let (text, source) = read_text(Path::new(path), SCRIPT).map_err(|failure| failure.with_field(SCRIPT))?;
            // Check the size before parsing, because parsed directives take many times their size in memory.
            if text.len() > MAX_SPEC {
                return Err(
                    Failure::bad_input("command: expected at most 1 MiB for the whole job").with_field("command")
                );
            }
            if text.lines().next().is_some_and(|line| line.trim_end().contains('\r')) {
                let message = format!("{source}: its lines end in CR alone; convert them with tr '\\r' '\\n'");
                return Err(Failure::bad_input(message).with_field(SCRIPT));
            }

            let name = Path::new(path).file_name().and_then(|name| name.to_str()).filter(|name| *name != "-");
            let arguments = operands.iter().skip(1).cloned().collect();
            Ok(Script { text, source, name: name.unwrap_or("sbatch").to_owned(), arguments })
        }
    }
}

/// Waits for the job and returns its exit code. As in Slurm, an array has the highest exit code of its tasks.
async fn wait(client: &Client, id: String, is_array: bool) -> CommandResult {
    let ended = wait_until_ended(client, vec![Job { id: id.clone(), ..Job::default() }]).await?;
    if let Some(reason) = ended.iter().find_map(|job| end_note(job.reason.as_ref())) {
        output::note(format_args!("hodei: {reason}"));
    }

    let mut highest = ended.iter().map(exit_code).max().unwrap_or(code::FAILURE);
    let array = Some(JobSelector { text: id });
    let states = vec![JobState::Failed.into()];
    let mut request = ListTasksRequest { array, states, limit: 1_000, ..Default::default() };
    while highest != 0 && is_array {
        let page = client.read(&request).await?;
        highest = page.tasks.iter().filter_map(|task| u8::try_from(task.exit_code?).ok()).fold(highest, u8::max);
        if page.next_page_token.is_empty() {
            break;
        }
        request.page_token = page.next_page_token;
    }
    Ok(highest)
}
