//! Starts the batch script. As in Slurm, it writes directly to its output files.

use std::{
    env,
    ffi::OsString,
    fs::{self, File},
    io::{self, IsTerminal as _, Write as _},
    os::{fd::AsFd as _, unix::fs::MetadataExt as _},
    path::{Path, PathBuf},
    process::Stdio,
    time::{SystemTime, UNIX_EPOCH},
};

use hodei_slurm::{batch::Batch, scancel::Receivers};
use nix::sys::signal::{Signal, kill};

use super::{bash, log_copy::LogCopy};
use crate::{
    process::{
        owners::{ACCOUNT_ADVICE, GENERATED_PREFIX},
        sessions,
        terminal::program,
    },
    slurm::{
        exec::{self, Leader},
        output_files,
        protocol::{InheritedLimits, Job, Machine},
        variables::{Allocation, Variables},
    },
};

pub struct Script {
    pub leader: Leader,
    stderr: File,
    copies: Vec<LogCopy>,
}

impl Script {
    pub fn start(allocation: &Allocation, batch: &Batch, machines: Vec<Machine>) -> io::Result<(Self, Job)> {
        let text = String::from_utf8_lossy(&fs::read(allocation.directory.script())?).into_owned();
        let mut variables = allocation.script_variables(batch, &machines);
        let directory = env::current_dir()?;

        // Open the standard streams.
        let stdout_path = output_files::expand(&batch.output, &variables);
        let stderr_path = output_files::expand(batch.error.as_ref().unwrap_or(&batch.output), &variables);
        let add_context = |error| {
            let user = variables.text("SLURM_JOB_USER").unwrap_or_default();
            let advice = if user.starts_with(GENERATED_PREFIX) { format!("; {ACCOUNT_ADVICE}") } else { String::new() };
            io::Error::other(format!(
                "{user} {error}; in {} on {}{advice}",
                directory.display(),
                allocation.machine.name
            ))
        };
        let (stdout, stderr, copies) = open_outputs(&stdout_path, &stderr_path, batch.appends).map_err(add_context)?;
        let stdin = open_input(batch, &variables).map_err(add_context)?;

        // Start the interpreter.
        let interpreter = interpreter(&text);
        let login = bash::prepare(&allocation.directory, &interpreter, batch, &mut variables)?;
        let limits = InheritedLimits::of_this_process();
        let mut command = exec::command(&limits, login.iter().map(String::as_str).chain(interpreter));
        command.arg(allocation.directory.script()).args(&batch.arguments).envs(&variables.0);
        command.stdin(stdin).stdout(stdout).stderr(stderr.try_clone()?);
        let mut leader = Leader::spawn(&mut command)?;
        leader.has_terminal = io::stdin().is_terminal();

        // Describe the job for Slurm's commands.
        variables.set("SLURM_TASK_PID", leader.pid());
        let job = Job {
            stdout: directory.join(stdout_path).display().to_string(),
            stderr: directory.join(stderr_path).display().to_string(),
            ..describe(allocation, batch, machines, &variables)?
        };
        Ok((Self { leader, stderr, copies }, job))
    }

    /// Starts the single task of an `srun` in the script's place. It does not get the script's variables, because with
    /// a node list, `mpirun` would see an allocation of one slot.
    pub fn start_task(allocation: &Allocation, batch: &Batch, words: &[OsString]) -> io::Result<(Self, Job)> {
        let mut variables = allocation.environment.clone();
        variables.add_commands_to_path(&allocation.directory);
        let mut leader = Leader::spawn(program::with_inherited_streams(words).env_clear().envs(&variables.0))?;
        leader.has_terminal = io::stdin().is_terminal();

        let machines = vec![allocation.machine.clone()];
        let job_variables = allocation.script_variables(batch, &machines);
        let job = Job { is_single_task: true, ..describe(allocation, batch, machines, &job_variables)? };
        let stderr = io::stderr().as_fd().try_clone_to_owned()?.into();
        Ok((Self { leader, stderr, copies: Vec::new() }, job))
    }

    /// Whether the script and all other processes of its session have exited.
    pub fn is_gone(&self) -> bool {
        self.leader.exit_code().is_some() && sessions::is_empty(self.leader.pid())
    }

    pub fn signal(&self, signal: i32, receivers: Receivers) {
        match Signal::try_from(signal) {
            Ok(signal) if receivers == Receivers::All => self.leader.signal(signal),
            signal => drop(kill(self.leader.pid(), signal.ok())),
        }
    }

    /// Writes a message from Hodei to the script's stderr.
    pub fn report(&self, message: &str) {
        self.write_line(&format!("hodei: {message}"));
    }

    pub fn write_line(&self, line: &str) {
        let _ = (&self.stderr).write_all(format!("{line}\n").as_bytes());
    }

    /// Copies the rest of the output to the log. Blocking.
    pub fn close(self) {
        for copy in self.copies {
            copy.finish();
        }
    }
}

/// Describes a job that starts now, without its output files.
fn describe(allocation: &Allocation, batch: &Batch, machines: Vec<Machine>, variables: &Variables) -> io::Result<Job> {
    Ok(Job {
        batch: batch.clone(),
        machines,
        variables: variables.of_slurm(),
        submitted_at: allocation.submitted_at().unwrap_or(0),
        started_at: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs().cast_signed(),
        directory: env::current_dir()?.display().to_string(),
        ..Job::default()
    })
}

fn open_input(batch: &Batch, variables: &Variables) -> io::Result<Stdio> {
    match batch.input.as_deref() {
        None => Ok(Stdio::null()),
        // Opening a terminal again would make it the controlling terminal of this process.
        Some("/dev/stdin") => Ok(Stdio::inherit()),
        Some(pattern) => output_files::open_input(&output_files::expand(pattern, variables)).map(Stdio::from),
    }
}

/// The program of the `#!` line and its one argument, as the kernel reads them.
fn interpreter(script: &str) -> Vec<&str> {
    let line = script.lines().next().and_then(|line| line.strip_prefix("#!")).unwrap_or("/bin/sh");
    line.trim().splitn(2, [' ', '\t']).map(str::trim).collect()
}

/// Opens the script's stdout and stderr, and starts copying each distinct file to the log. Output for a device, such as
/// `/dev/null`, goes only to the log.
fn open_outputs(stdout: &Path, stderr: &Path, appends: bool) -> io::Result<(File, File, Vec<LogCopy>)> {
    // For each distinct output file: its path, its device and inode, and the log stream to copy it to.
    let mut copied: Vec<(PathBuf, (u64, u64), File)> = Vec::new();
    let mut open = |path: &Path, log: File| -> io::Result<File> {
        if path.starts_with("/dev/fd") || fs::metadata(path).is_ok_and(|meta| !meta.is_file() && !meta.is_dir()) {
            return Ok(log);
        }

        let file = output_files::create(path, appends)?;
        let identity = file.metadata().map(|meta| (meta.dev(), meta.ino()))?;
        if copied.iter().all(|(_, earlier, _)| *earlier != identity) {
            copied.push((path.to_owned(), identity, log));
        }
        Ok(file)
    };

    let stdout = open(stdout, io::stdout().as_fd().try_clone_to_owned()?.into())?;
    let stderr = open(stderr, io::stderr().as_fd().try_clone_to_owned()?.into())?;
    let copies = copied.into_iter().map(|(path, _, log)| LogCopy::start(path, log)).collect::<io::Result<_>>()?;
    Ok((stdout, stderr, copies))
}
