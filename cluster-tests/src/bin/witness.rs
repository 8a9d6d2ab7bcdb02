//! The program of test jobs. It records when it runs, so that tests know which attempts ran at the same time.
//!
//! `witness DIR --for-ms N` appends `start`, a `beat` every 10 ms, and `end` to
//! `DIR/witness-JOB.jsonl`, as lines of a history with times of `CLOCK_MONOTONIC`. It also prints lines from a seed on
//! both streams. As a warm process, it does all that for each attempt.
//!
//! `witness DIR --train` instead records which checkpoint it finds, and writes new ones until it gets SIGTERM.

use std::{
    collections::HashMap,
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    os::fd::RawFd,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use clap::Parser;
use cluster_tests::{
    history::{Body, Content, Mark, MarkKind, Note, Record, Training, Version, now_ns, seeded::Lines},
    workload::training,
};
use nix::sys::{
    signal::{SigSet, Signal},
    socket::{MsgFlags, recv, send},
};
use serde::Deserialize;
use serde_json::json;

const BEAT_INTERVAL: Duration = Duration::from_millis(10);
/// How long a checkpoint stays half written.
const WRITE_DURATION: Duration = Duration::from_millis(300);
/// How long a checkpoint stays complete before the next one overwrites it.
const STEP_DURATION: Duration = Duration::from_millis(1_100);

#[derive(Debug, Parser)]
#[command(about = "A job that records when it runs")]
struct Options {
    /// The folder for the records
    dir: PathBuf,
    /// How many milliseconds the job runs
    #[arg(long, default_value_t = 0)]
    for_ms: u64,
    /// Write checkpoints until SIGTERM
    #[arg(long)]
    train: bool,
    /// How many lines the job prints every 10 ms
    #[arg(long, default_value_t = 1)]
    lines: u64,
    /// The job's exit code
    #[arg(long, default_value_t = 0)]
    code: u8,
}

struct Witness {
    job: String,
    attempt: u32,
    fence: u64,
    worker: String,
    marks: File,
    lines: u64,
    is_reused: bool,
}

type Variables = HashMap<String, String>;

#[derive(Deserialize)]
struct NextAttempt {
    variables: Variables,
}

fn main() -> anyhow::Result<ExitCode> {
    let options = Options::parse();
    let mut variables: Variables = std::env::vars().collect();
    let mut is_reused = false;
    if options.train {
        train(Witness::new(&options.dir, &variables, is_reused)?)?;
        return Ok(ExitCode::SUCCESS);
    }

    loop {
        let code = attempt(&options, Witness::new(&options.dir, &variables, is_reused)?)?;
        let Some(socket) = variables.get("HODEI_WARM_FD") else { return Ok(code.into()) };
        let answer = json!({"attempt": variables["HODEI_WARM_ATTEMPT"], "exit_code": code});
        let Some(next) = exchange(socket.parse()?, &format!("{answer}\n"))? else { return Ok(code.into()) };
        variables.extend(next.variables);
        is_reused = true;
    }
}

/// Sends the result of one attempt to the agent, and waits for the next attempt. `None` if this warm process must exit.
fn exchange(socket: RawFd, answer: &str) -> anyhow::Result<Option<NextAttempt>> {
    send(socket, answer.as_bytes(), MsgFlags::empty())?;
    let mut line = Vec::new();
    let mut buffer = [0; 4096];
    while !line.ends_with(b"\n") {
        match recv(socket, &mut buffer, MsgFlags::empty())? {
            0 => return Ok(None),
            len => line.extend_from_slice(&buffer[..len]),
        }
    }
    Ok(serde_json::from_slice(&line)?)
}

/// Runs one attempt, and returns its exit code.
fn attempt(options: &Options, mut witness: Witness) -> anyhow::Result<u8> {
    witness.mark(MarkKind::Start)?;
    let begun = Instant::now();
    // If the output pipe breaks, keep running without it, as a job that rarely prints would.
    let mut has_reader = true;
    while begun.elapsed() < Duration::from_millis(options.for_ms) {
        witness.mark(MarkKind::Beat)?;
        has_reader = has_reader && witness.print(options.lines).is_ok();
        thread::sleep(BEAT_INTERVAL);
    }
    witness.mark(MarkKind::End)?;
    Ok(options.code)
}

/// Writes each checkpoint slowly and in place, so that a kill or a careless copy tears it.
fn train(mut witness: Witness) -> anyhow::Result<()> {
    // Receive SIGTERM on a separate thread, so that it never interrupts a write.
    let signals = SigSet::from(Signal::SIGTERM);
    signals.thread_block()?;
    let (stop, stopped) = mpsc::channel();
    thread::spawn(move || stop.send(signals.wait()));

    let attempt = witness.attempt;
    let path = Path::new(training::DIRECTORY).join(training::FILE);
    let found = if path.exists() { training::decode(&witness.job, &fs::read(&path)?) } else { Content::Empty };
    witness.note(Note::Training(Training::Resumed { attempt, found }))?;

    for step in 1..u32::MAX {
        let version = Version { attempt, step };
        witness.note(Note::Training(Training::Written(version)))?;
        let bytes = training::encode(&witness.job, version);
        let (first_half, second_half) = bytes.split_at(bytes.len() / 2);

        let mut file = File::create(&path)?;
        file.write_all(first_half)?;
        thread::sleep(WRITE_DURATION);
        file.write_all(second_half)?;
        drop(file);

        // Two of three attempts save in parts. The padding comes second, so that no checkpoint has nothing else.
        if step == 1 {
            let padding_bytes = if attempt.is_multiple_of(3) { 0 } else { training::PADDING_BYTES };
            File::create(path.with_file_name(training::PADDING_FILE))?.set_len(padding_bytes)?;
        }

        if stopped.recv_timeout(STEP_DURATION).is_ok() {
            break;
        }
    }
    Ok(())
}

impl Witness {
    fn new(dir: &Path, variables: &Variables, is_reused: bool) -> anyhow::Result<Self> {
        let variable = |name: &str| variables.get(name).cloned().with_context(|| format!("{name} is not set"));
        let job = variable("HODEI_JOB_ID")?;
        let marks = dir.join(format!("witness-{job}.jsonl"));
        Ok(Self {
            attempt: variable("HODEI_ATTEMPT")?.parse()?,
            fence: variable("HODEI_FENCE")?.parse()?,
            worker: variable("HODEI_WORKER_ID").unwrap_or_default(),
            marks: OpenOptions::new().append(true).create(true).open(marks)?,
            lines: 0,
            is_reused,
            job,
        })
    }

    fn mark(&mut self, mark: MarkKind) -> anyhow::Result<()> {
        // Only lines that were flushed are counted. So a beat tells how many lines the log must hold, even if the
        // attempt is killed before its end.
        let lines = matches!(mark, MarkKind::Beat | MarkKind::End).then_some(self.lines);
        let attempt = self.attempt;
        let fence = self.fence;
        let worker = self.worker.clone();
        self.note(Note::Witness(Mark { mark, attempt, fence, worker, lines, is_reused: self.is_reused }))
    }

    /// Appends a note with a single write, so that notes of two attempts cannot mix.
    fn note(&mut self, note: Note) -> anyhow::Result<()> {
        let mut line = serde_json::to_vec(&Record::new(now_ns(), 0, &self.job, Body::Note(note)))?;
        line.push(b'\n');
        self.marks.write_all(&line)?;
        Ok(())
    }

    /// Prints numbered lines. Every fourth line goes to stderr, and the others to stdout.
    fn print(&mut self, lines: u64) -> io::Result<()> {
        let generator = Lines { job: self.job.clone(), attempt: self.attempt };
        for _ in 0..lines {
            // Stdout (1) and stderr (2) number their lines separately.
            let (stream, number) = match self.lines % 4 {
                3 => (2, self.lines / 4),
                place => (1, self.lines / 4 * 3 + place),
            };
            let line = generator.line(stream, number);
            if stream == 1 {
                writeln!(io::stdout(), "{line}")?;
            } else {
                writeln!(io::stderr(), "{line}")?;
            }
            self.lines += 1;
        }
        io::stdout().flush()
    }
}
