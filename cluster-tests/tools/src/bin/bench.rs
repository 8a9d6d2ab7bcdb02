//! Measures Hodei beside etcd and prints a report. `scripts/bench.sh` builds what it needs and runs it.

use std::{env, path::PathBuf, time::Duration};

use clap::{Args, Parser, Subcommand};
use hodei_tools::bench::{
    backup, checkpoint, failover, files, fleet, http, images, logs, machine, nomad, noop, squeue, started, submit,
    table,
};

/// The allocator that nodes use, so that the clients cost no more than they do.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Debug, Parser)]
#[command(about = "Measures Hodei beside etcd on this machine")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Runs all measurements below and describes the machine
    All(Options),
    /// Durable writes per second, compared with etcd
    Submit(Options),
    /// The time from submission to the first instruction of the job's process
    Started(Options),
    /// Jobs that do nothing, on one agent with two slots
    Noop(Options),
    /// The same as tasks of one array
    Array(Options),
    /// The same with tasks that print one line, and the time to read all lines
    Print(Options),
    /// One job and short tasks, compared with Nomad. Needs root
    Nomad(Options),
    /// The time from kill -9 of the leader to the next accepted write
    Failover(Options),
    /// Jobs in images, compared with `docker run`. Needs root and a Docker engine
    Images(Options),
    /// The HTTP API: submissions compared with gRPC, a page of a long list of jobs, and logs
    Http(Options),
    /// The output of jobs and their terminals: lines per second, and delays
    Logs(Options),
    /// Files in and out of jobs, compared with rsync over ssh. Needs root
    Files(Options),
    /// Saving a large file as a checkpoint, compared with returning it as an output. No part of `all`
    Checkpoint(Options),
    /// Slurm's `squeue` and `sacct` of many jobs
    Squeue(Options),
    /// A backup of many jobs, and its restore
    Backup(Options),
    /// Large fleets of real and of simulated workers. No part of `all`
    Fleet(fleet::Plan),
    /// Prints the time repeatedly. The jobs of `http` and `logs` run this
    #[command(hide = true)]
    Ticker {
        /// How many times
        lines: u64,
        /// Milliseconds between two lines
        pause: u64,
    },
    /// Writes its own start time to a file. The jobs of `started` run this
    #[command(hide = true)]
    Witness {
        /// The file
        file: PathBuf,
    },
}

#[derive(Args, Debug)]
struct Options {
    /// The numbers of clients with which `submit` measures
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256")]
    clients: Vec<usize>,
    /// The number of rounds of each measurement
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Seconds of each measurement, after one second of warm-up
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// The number of starts, pages, lines and keys that are timed
    #[arg(long, default_value_t = 300)]
    samples: usize,
    /// The number of jobs in each round of `noop` and `squeue`
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(2..))]
    jobs: u32,
    /// Their program. /bin/echo makes jobs of one line
    #[arg(long, default_value = noop::PROGRAM)]
    program: String,
    /// How often `failover` kills the leader
    #[arg(long, default_value_t = 10)]
    kills: usize,
    /// How many workers `images` creates
    #[arg(long, default_value_t = 100)]
    workers: usize,
    /// The number of jobs in the list that `http` reads, and in the backup
    #[arg(long, default_value_t = 1_000_000)]
    listed: u64,
    /// The number of lines in the log that `http` and `logs` read
    #[arg(long, default_value_t = 2_000_000)]
    lines: u64,
    /// The size of the large file of `files` and `checkpoint`, in MiB
    #[arg(long, default_value_t = 1_024)]
    mib: u32,
    /// Measures Hodei without etcd
    #[arg(long)]
    without_etcd: bool,
    /// A directory with another build of hodei-node and hodei-agent, which `submit`, `noop` and `array` measure in turns
    #[arg(long, value_name = "DIR", value_parser = |dir: &str| std::fs::canonicalize(dir))]
    beside: Option<PathBuf>,
    /// Lets `noop`, `array` and `print` also measure the isolated jobs of a plain user. Needs root
    #[arg(long)]
    plain_user: bool,
}

fn main() -> std::io::Result<()> {
    // Take the time before anything else: the witness reports it.
    let begun = started::now();
    match Cli::parse().command {
        Command::Witness { file } => return started::witness(begun, &file),
        Command::All(options) => run(|| async {
            describe();
            submissions(&options).await;
            starts(&options).await;
            noops(&options, &options.program, false).await;
            noops(&options, &options.program, true).await;
            noops(&options, noop::PRINTING_PROGRAM, true).await;
            outages(&options).await;
            workers(&options).await;
            api(&options).await;
            output(&options).await;
            listings(&options).await;
            backups(&options).await;
            println!("\nload average afterwards: {}", machine::load());
        }),
        Command::Submit(options) => run(|| submissions(&options)),
        Command::Started(options) => run(|| starts(&options)),
        Command::Noop(options) => run(|| noops(&options, &options.program, false)),
        Command::Array(options) => run(|| noops(&options, &options.program, true)),
        Command::Print(options) => run(|| noops(&options, noop::PRINTING_PROGRAM, true)),
        Command::Nomad(options) => run(|| beside_nomad(&options)),
        Command::Failover(options) => run(|| outages(&options)),
        Command::Images(options) => run(|| workers(&options)),
        Command::Http(options) => run(|| api(&options)),
        Command::Logs(options) => run(|| output(&options)),
        Command::Files(options) => run(|| transfers(&options)),
        Command::Checkpoint(options) => run(|| checkpoints(&options)),
        Command::Squeue(options) => run(|| listings(&options)),
        Command::Backup(options) => run(|| backups(&options)),
        Command::Fleet(plan) => run(|| async {
            describe();
            fleet::run(&plan).await;
        }),
        Command::Ticker { lines, pause } => return http::ticker(lines, Duration::from_millis(pause)),
    }
    Ok(())
}

/// Processes die with the thread that started them, so the main thread starts all of them.
fn run<F: Future<Output = ()>>(task: impl FnOnce() -> F) {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    runtime.expect("a runtime can be built").block_on(task());
}

fn describe() {
    println!("## Machine\n");
    for (name, value) in machine::describe(&env::temp_dir()) {
        println!("- {name}: {value}");
    }
    println!("- load average before: {}", machine::load());
}

async fn submissions(options: &Options) {
    let plan = submit::Plan {
        clients: options.clients.clone(),
        rounds: options.rounds,
        warm_up: Duration::from_secs(1),
        measured: Duration::from_secs(options.seconds),
        without_etcd: options.without_etcd,
        beside: options.beside.clone(),
    };
    let rows = submit::run(&plan).await;
    println!("\n## Durable writes of {} bytes, three members, one request in flight per client\n", submit::SIZE);
    print!("{}", table::submissions(&rows));
    println!(
        "\nMedians of {} rounds of {} s each; a client is a connection. CPU: processor time per write, of all members + clients.",
        plan.rounds, options.seconds
    );
}

async fn starts(options: &Options) {
    let figures = started::run(options.samples).await;
    println!("\n## Submission to the first instruction of the job's process, three idle nodes, one agent\n");
    print!("{}", table::started(&figures));
}

async fn noops(options: &Options, program: &str, is_array: bool) {
    let plan = noop::Plan {
        jobs: options.jobs,
        rounds: options.rounds,
        program: program.to_owned(),
        is_array,
        beside: options.beside.clone(),
        with_plain_user: options.plain_user,
    };
    let figures = noop::run(&plan).await;
    let what = if is_array { "tasks in one array" } else { "jobs from a file" };
    println!("\n## {} {what}, each {}, three nodes, one agent of {} slots\n", plan.jobs, plan.program, noop::SLOTS);
    print!("{}", table::noop(&figures));
    println!(
        "\nMedians of {} rounds, in turns. Overhead: time of a slot per job, less that of starting the process alone. Start: \
         from assignment to the committed start; end: from there to the committed end; rest: until the slot's next \
         assignment. CPU: processor time per job, of the nodes + the agent + its children, the job itself among them.",
        plan.rounds
    );
    if figures.hyperqueue.is_none() && plan.beside.is_none() && !plan.with_plain_user {
        println!("HyperQueue was not measured: there is neither `hq` on the PATH nor the Python package `hyperqueue`.");
    }
}

async fn transfers(options: &Options) {
    let plan = files::Plan { rounds: options.rounds, mib: options.mib, tasks: options.jobs };
    let table = files::run(plan, &env::current_dir().expect("there is a working directory")).await;
    println!("\n## Files, three nodes, one agent; the large file has {} MiB\n\n{table}", plan.mib);
}

async fn checkpoints(options: &Options) {
    let table = checkpoint::run(options.mib, options.rounds).await;
    println!("\n## A file of {} MiB as a checkpoint and as an output, three nodes, one agent\n\n{table}", options.mib);
    println!("Medians of {} rounds, in turns, from the submission to the job's end.", options.rounds);
}

async fn beside_nomad(options: &Options) {
    let (jobs, rounds) = (options.jobs, options.rounds);
    let program = noop::PROGRAM.to_owned();
    let plan = noop::Plan { jobs, rounds, program, is_array: true, beside: None, with_plain_user: false };
    let table = nomad::run(&plan).await;
    println!("\n## Beside Nomad, three servers and one worker\n\n{table}");
    println!(
        "Medians of {rounds} rounds, in turns. Hodei: {jobs} tasks, {} at once. Nomad: {} tasks, {} at once.",
        noop::SLOTS,
        nomad::TASKS,
        nomad::CONCURRENCY
    );
}

async fn outages(options: &Options) {
    let outages = failover::run(options.kills).await;
    println!("\n## kill -9 of the leader to the first answered write, default timeouts\n");
    print!("{}", table::failover(&outages));
}

async fn workers(options: &Options) {
    let figures = images::run(options.workers).await;
    println!("\n## Jobs in images, one node beside a Docker engine, {} in turns\n", options.workers);
    print!("{}", table::images(&figures));
}

async fn api(options: &Options) {
    let plan = http::Plan {
        rounds: options.rounds,
        measured: Duration::from_secs(options.seconds),
        jobs: options.listed,
        samples: options.samples,
        lines: options.lines,
    };
    let figures = http::run(plan).await;
    println!("\n## HTTP API, {} jobs in the list, a log of {} lines\n", plan.jobs, plan.lines);
    print!("{}", table::http(&figures));
}

async fn output(options: &Options) {
    let rates = logs::rates(options.lines, options.rounds).await;
    println!("\n## {} lines of {} bytes, from one job to one reader\n", options.lines, logs::LINE);
    println!("{}", table::rates(&rates));
    print!("{}", table::delays(&logs::delays(options.samples).await));
}

async fn listings(options: &Options) {
    let table = squeue::run(options.jobs, options.rounds).await;
    println!("\n## Slurm's commands on {} jobs, three nodes\n\n{table}", options.jobs);
}

async fn backups(options: &Options) {
    let figures = backup::run(options.listed, options.rounds).await;
    println!("\n## Backup of {} waiting jobs, one node, to a directory\n", options.listed);
    print!("{}", table::backup(&figures));
}
