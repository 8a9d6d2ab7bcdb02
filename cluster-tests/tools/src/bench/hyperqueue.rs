//! Runs HyperQueue for comparison, through its command `hq` or else through its Python package.

use std::{
    fmt::Write as _,
    fs,
    io::{self, BufRead as _, BufReader, Write as _},
    path::Path,
    process::{Command, Output, Stdio},
    time::{Duration, Instant},
};

use cluster_tests::{proc::Proc, wait};
use tempfile::TempDir;

use super::{
    cpu,
    noop::{PROGRAM, Plan, Round, SLOTS, per_job},
};

const HQ: &str = "hq";
/// The script that runs the tasks with the Python package.
const TASKS: &str = include_str!("tasks.py");
/// How long the server may take to answer.
const START_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
pub enum HyperQueue {
    /// The command is on the PATH.
    Command,
    /// Python has the package.
    Package,
}

impl HyperQueue {
    pub fn find() -> Option<Self> {
        let works = |command: &mut Command| command.output().is_ok_and(|output| output.status.success());
        if works(Command::new(HQ).arg("--version")) {
            Some(Self::Command)
        } else {
            works(Command::new("python3").args(["-c", "import hyperqueue"])).then_some(Self::Package)
        }
    }

    /// Runs a program as many tasks of one job.
    ///
    /// # Panics
    /// If a task fails.
    pub async fn run(self, plan: &Plan) -> Round {
        match self {
            Self::Command => by_command(plan).await,
            Self::Package => by_package(&plan.program, plan.jobs),
        }
    }
}

async fn by_command(&Plan { jobs, is_array, ref program, .. }: &Plan) -> Round {
    let dir = tempfile::Builder::new().prefix("hq-bench-").tempdir().expect("a temporary directory");
    let of = |args: &[&str]| {
        let mut command = Command::new(HQ);
        command.arg("--server-dir").arg(dir.path().join("server")).args(args).current_dir(dir.path());
        command
    };
    let server = Proc::spawn("server", &mut of(&["server", "start", "--host", "127.0.0.1"]), dir.path());
    wait::until_true("the server answers", START_TIMEOUT, || async { ok(&mut of(&["server", "info"])).is_ok() }).await;
    let worker = Proc::spawn("worker", &mut of(&["worker", "start", "--cpus", &SLOTS.to_string()]), dir.path());
    let connected = async || ok(&mut of(&["worker", "list"])).is_ok_and(|list| list.contains("RUNNING"));
    wait::until_true("the worker is there", START_TIMEOUT, connected).await;
    let mut submit = if is_array {
        let output: &[&str] =
            if program == PROGRAM { &["--stdout", "none", "--stderr", "none"] } else { &["--stream", "."] };
        of(&[&["submit", "--array", &format!("1-{jobs}")], output, &[program]].concat())
    } else {
        of(&["job", "submit-file", &definition(&dir, program, jobs).to_string_lossy()])
    };
    let (server, worker) = (server.pid().to_string(), worker.pid().to_string());
    let cpu = || [cpu::own(&server), cpu::own(&worker), cpu::of_descendants(&worker)];
    let before = cpu();
    let begun = Instant::now();
    ok(&mut submit).expect("the server takes the job");
    ok(&mut of(&["job", "wait", "all"])).expect("every task succeeds");
    let took = begun.elapsed();
    let after = cpu();
    let spent = [after[0] - before[0], after[1] - before[1], after[2] - before[2]];
    Round { cpu_us: per_job(spent, jobs), ..Round::of(jobs, took) }
}

/// One job with many single tasks, not an array. This comes closest to separate jobs without starting a client for
/// each.
fn definition(dir: &TempDir, program: &str, jobs: u32) -> std::path::PathBuf {
    let mut text = "name = \"noop\"\n".to_owned();
    for _ in 0..jobs {
        write!(text, "[[task]]\ncommand = [\"{program}\"]\nstdout = \"none\"\nstderr = \"none\"\n")
            .expect("a String takes everything");
    }
    let path = Path::join(dir.path(), "noop.toml");
    fs::write(&path, text).expect("a file can be written");
    path
}

fn ok(command: &mut Command) -> io::Result<String> {
    let Output { status, stdout, stderr } = command.stdin(Stdio::null()).output()?;
    if status.success() {
        return Ok(String::from_utf8_lossy(&stdout).into_owned());
    }
    Err(io::Error::other(format!("{command:?}: {status}: {}", String::from_utf8_lossy(&stderr))))
}

/// With the package, server and worker are threads of one process.
fn by_package(program: &str, jobs: u32) -> Round {
    let mut python = Command::new("python3");
    python.args(["-c", TASKS, program, &jobs.to_string(), &SLOTS.to_string()]);
    let mut python = python
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("python3 can be started");
    let pid = python.id().to_string();
    let (mut say, hear) = (python.stdin.take().expect("a pipe"), python.stdout.take().expect("a pipe"));
    let mut said = BufReader::new(hear).lines();
    let mut until = |word: &str| {
        assert!(said.any(|line| line.is_ok_and(|line| line == word)), "HyperQueue ended before it was {word}");
    };
    until("ready");
    let cpu = || [0.0, cpu::own(&pid), cpu::of_descendants(&pid)];
    let before = cpu();
    let begun = Instant::now();
    say.write_all(b"\n").expect("the process reads");
    until("done");
    let took = begun.elapsed();
    let after = cpu();
    drop(say);
    assert!(python.wait().expect("a child can be waited for").success(), "HyperQueue ends in order");
    let spent = [after[0] - before[0], after[1] - before[1], after[2] - before[2]];
    Round { cpu_us: per_job(spent, jobs), ..Round::of(jobs, took) }
}
