//! `srun` outside a job: submits a job, follows its output, and exits with its code. As in Slurm, the job ends with
//! this process. Inside a job, the agent provides `srun`.
//!
//! A single task is the job's command, as with `job run --here`. Several tasks, or an option that only steps have,
//! result in a batch job with one overlapping step. With `--jobid`, the step runs in an existing job instead.

use std::{env, future::pending};

use hodei_api_types::jobfile::{self, Shell};
use hodei_proto::v1::SubmitJobRequest;
use hodei_slurm::{
    VERSION,
    batch::{Batch, TASK_VARIABLE},
    mpi,
    options::Command,
};
use tokio::signal::unix::{SignalKind, signal};

use super::{
    allocation, immediate,
    queries::inside::{self, RunningJob},
    sbatch::{
        launch::Launch,
        options::{Flags, Settings},
        placement::Fleet,
        request::{Request, Submitter},
        submission::{self, Submission},
    },
};
use crate::{
    Global,
    client::Client,
    commands::job::{
        interactive::session::{InputMode, shepherd::Order, terminal},
        status::ending::CANCELLED,
        submission::{here, run::Notes},
    },
    exit::{CommandResult, Failure},
    output,
};

const HELP: &str = "Usage: srun [OPTIONS] COMMAND [ARGUMENT]...

Run a command as a job, in this directory and with this environment. Ctrl-C or a hang-up cancels it.

Options:
  -J -t -b -D -o -e -i --open-mode -d -H -A --nice --export --signal
  -N -n -c --ntasks-per-node --mincpus --mem --mem-per-cpu --tmp --exclusive -p -w -x -C
  --gres -G --gpus-per-node --gpus-per-task --ntasks-per-gpu --cpus-per-gpu --mem-per-gpu
  --pty --jobid --overlap --label --kill-on-bad-exit --wait --mpi --gpu-bind --immediate --test-only
Options that cannot change a result are ignored, such as --qos, --cpu-bind and --unbuffered. Any other is an error.

Example:
  srun --gres=gpu:1 --pty bash
  srun -N 2 --label hostname
  srun --jobid=48151623 --overlap --pty bash";

/// Options that change the tasks' streams. With one of them, even a single task runs as a Slurm job step.
const STREAM_OPTIONS: [&str; 4] = ["error", "input", "label", "output"];
/// Options that are repeated on the command line of the agent's `srun`, which does not inherit them from its job.
const STEP_OPTIONS: [&str; 10] =
    ["cpus-per-task", "error", "input", "kill-on-bad-exit", "label", "mpi", "open-mode", "output", "pty", "wait"];

pub async fn run(global: &Global, words: &[String]) -> CommandResult {
    if names_job(words) {
        return run_in_job(global, words).await;
    }

    // `SLURM_JOB_ID` means `--jobid`, unless it is stale or comes from a real Slurm.
    let exported_id = exported_job_id().filter(|_| has_command(words));
    if let Some(id) = &exported_id
        && inside::is_unfinished(global, id).await?
    {
        let mut words = words.to_vec();
        words.insert(0, format!("--jobid={id}"));
        return run_in_job(global, &words).await;
    }

    let (flags, command) = Flags::parse(Command::Srun, words, "the command line")?;
    if flags.has("help") || flags.has("version") {
        return output::line(if flags.has("help") { HELP } else { VERSION }).map(|()| 0);
    }
    if flags.has_value("mpi", "list") {
        return output::line(mpi::TYPES.trim_end()).map(|()| 0);
    }
    let Some((program, arguments)) = command.split_first() else {
        return Err(Failure::bad_input("expected a command (more with --help)"));
    };

    let submitter = Submitter::current()?;
    let settings = Settings::without_script(Command::Srun, &submitter.variables, flags);
    let mut warnings = Vec::new();
    let request = allocation::request(&settings, program, &submitter, &mut warnings)?;
    if let Some(id) = exported_id.filter(|_| !settings.has("quiet")) {
        warnings.push(format!("SLURM_JOB_ID: job {id} is unknown or has ended, so this is a new job"));
    }
    check_terminal(&settings)?;
    if request.resources.tasks > 1 {
        settings.read("mpi", mpi::is_enabled)?;
    }

    let client = global.client()?;
    let mut submission = Submission::prepare(global, &client, &settings, request, warnings).await?;
    let Submission { request, fleet, warnings, number, .. } = &mut submission;
    let mode = input_mode(&settings, request, fleet)?;
    if request.resources.tasks > 1 || settings.has("signal") || stream_option(&settings).is_some() {
        step(&settings, &command, request, mode)?.add_to(request, &settings, fleet, warnings)?;
    } else {
        run_directly(request, *number, Shell { cmd: program.clone(), args: arguments.to_vec() });
    }

    let message = submission.message(&settings)?;
    output::warn(&submission.warnings);
    if settings.has("test-only") {
        return submission::explain(global, &client, message).await;
    }
    let running = Box::pin(run_job(&client, &submission.id, message, mode));
    immediate::limit(&client, &settings, &submission.id, running).await
}

/// Submits the job, relays its input and output, and returns its exit code.
async fn run_job(client: &Client, id: &str, message: SubmitJobRequest, mode: InputMode) -> CommandResult {
    let order = Order::Cancel { job: id.to_owned() };
    let Some(job) = allocation::submit(client, message, mode, &order).await? else { return Ok(CANCELLED) };

    tokio::select! {
        end = job.follow(client, mode, Notes::Minimal) => Ok(end?.exit),
        never = survive_user_signals() => match never {},
    }
}

/// Keeps SIGUSR1 and SIGUSR2 from killing this process, and with it the job. Their sender usually wants a checkpoint.
async fn survive_user_signals() -> ! {
    let (Ok(mut first), Ok(mut second)) = (signal(SignalKind::user_defined1()), signal(SignalKind::user_defined2()))
    else {
        pending::<!>().await
    };

    loop {
        let name = tokio::select! {
            _ = first.recv() => "SIGUSR1",
            _ = second.recv() => "SIGUSR2",
        };
        output::note(format_args!(
            "srun: warning: {name} is ignored; only an srun inside a job passes it to its tasks"
        ));
    }
}

/// Whether the options include `--jobid`, even if another one is invalid.
fn names_job(words: &[String]) -> bool {
    match Command::Step.parse(words) {
        Ok(options) => options.has("jobid"),
        Err(_) => Command::Srun.parse(words).is_err_and(|error| error.word.starts_with("--jobid")),
    }
}

fn has_command(words: &[String]) -> bool {
    let mut readings = [Command::Srun, Command::Step].into_iter().filter_map(|command| command.parse(words).ok());
    readings.any(|options| !options.operands.is_empty())
}

/// The value of `SLURM_JOB_ID` outside a job. Inside a job, the agent's `srun` has already decided on a new job.
fn exported_job_id() -> Option<String> {
    env::var("SLURM_JOB_ID").ok().filter(|id| !id.is_empty() && env::var_os("HODEI_JOB_ID").is_none())
}

async fn run_in_job(global: &Global, words: &[String]) -> CommandResult {
    let options = Command::Step.parse(words).map_err(|error| Failure::bad_input(format!("with --jobid, {error}")))?;
    let tty = options.has("pty");
    if tty {
        terminal::check()?;
    }

    let job = RunningJob::find(global, options.get("jobid").unwrap_or_default()).await?;
    job.run_step(global, words, InputMode { input: tty || here::is_stdin_redirected(), tty }).await
}

fn stream_option(settings: &Settings) -> Option<&'static str> {
    STREAM_OPTIONS.into_iter().find(|name| settings.has(name))
}

fn check_terminal(settings: &Settings) -> Result<(), Failure> {
    match stream_option(settings) {
        _ if !settings.has("pty") => Ok(()),
        Some(name) => Err(Failure::bad_input(format!("--pty: cannot be combined with --{name}")).with_field("--pty")),
        None => terminal::check(),
    }
}

/// Builds the batch script that runs the command as a step. The step overlaps, so its tasks can start further steps.
fn step(settings: &Settings, command: &[String], request: &Request, mode: InputMode) -> Result<Launch, Failure> {
    let word = |name: &str| match settings.text(name)? {
        "" => Some(format!("--{name}")),
        value => Some(format!("--{name}={value}")),
    };
    let mut words = vec!["srun".to_owned(), "--overlap".to_owned()];
    if request.resources.tasks == 1 && !settings.has("mpi") {
        words.push("--mpi=none".to_owned());
    }
    words.extend(STEP_OPTIONS.into_iter().filter_map(word));
    words.push("--".to_owned());
    words.extend_from_slice(command);

    let mut launch = allocation::launch(settings, words, request, mode)?;
    launch.batch.keeps_exit_code = mode.tty;
    launch.agent_feature = Some("srun with several tasks, files, labels or a signal");
    if mode.tty {
        launch.interactive_feature = Some("--pty with several tasks or a signal");
    } else if mode.input && request.resources.machines > 1 {
        launch.interactive_feature = Some("stdin for several machines");
    }
    Ok(launch)
}

fn input_mode(settings: &Settings, request: &Request, fleet: &Fleet) -> Result<InputMode, Failure> {
    if settings.has("pty") {
        return Ok(InputMode { input: true, tty: true });
    }

    // On several machines, leave the input of an enclosing shell loop alone.
    let has_input = here::is_stdin_redirected() && !settings.has("input");
    let can_send =
        request.resources.machines == 1 || (here::is_stdin_meant_for_job() && fleet.supports_interactive(request));
    if has_input && !can_send {
        here::check_unsent_input().map_err(|_| {
            Failure::bad_input("stdin for several machines needs Hodei 0.7 everywhere; use --input=FILE")
        })?;
    }
    Ok(InputMode { input: has_input && can_send, tty: false })
}

/// Runs the command as the job itself, without a batch script. The variable with Slurm's node list stays unset, so MPI
/// libraries do not look for a Slurm allocation.
fn run_directly(request: &mut Request, number: u32, command: Shell) {
    let file = &mut request.file;
    let mut set = |names: &str, value: u64| {
        file.env.extend(names.split(' ').map(|name| (format!("SLURM_{name}"), value.to_string())));
    };
    set("JOB_ID", number.into());
    set("NODEID PROCID LOCALID GTIDS", 0);
    set("NTASKS NPROCS", 1);
    if !request.resources.is_exclusive {
        set("CPUS_ON_NODE JOB_CPUS_PER_NODE", request.resources.cores);
    }

    let batch = Batch {
        umask: request.umask,
        memory_mb: request.resources.memory_mb,
        is_exclusive: request.resources.is_exclusive,
        keeps_exit_code: true,
        ..request.inherited.batch()
    };
    file.env.insert(TASK_VARIABLE.to_owned(), batch.encode());

    file.env.extend(file.working_directory.clone().map(|directory| ("PWD".to_owned(), directory)));
    let lacks_input = false;
    file.command = Some(here::wrap(jobfile::Command::Shell(command), lacks_input));
}
