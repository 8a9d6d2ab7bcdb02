//! The entry point of `hodei-agent`. It sets up logging, the TLS provider and signal handling, and runs the agent.
//!
//! The same binary also serves as the agent's helper processes: the watchdog, the holder of the jobs' cgroup, the
//! wrappers for interactive jobs and `job exec`, the helpers that pack and unpack files as a job's user, and Slurm's
//! commands inside a batch job.

use std::{
    io::IsTerminal as _,
    process::ExitCode,
    time::{Duration, Instant},
};

use hodei_agent::{
    attempts::{files, shutdown::Shutdown},
    host::{error::FatalError, holder, lifetime, users},
    process::terminal::{self, interactive},
    slurm,
    startup::config::Config,
    watchdog,
};
use hodei_common::hangup;
use tokio::{
    runtime::{Builder, Runtime},
    signal::unix::{SignalKind, signal},
    sync::watch,
};
use tracing_subscriber::filter::LevelFilter;

/// With `--ends-in`, SIGTERMs within this period count as one, because a batch system and its script may each send one.
const SIGTERM_REPEAT_PERIOD: Duration = Duration::from_secs(1);

fn main() -> ExitCode {
    if let Some(code) = slurm::main() {
        return code;
    }

    // Helper processes must not set up anything that only an agent needs.
    match std::env::args_os().nth(1) {
        Some(command) if command == watchdog::COMMAND => watchdog::main(),
        Some(command) if command == holder::COMMAND => holder::main(),
        Some(command) if command == terminal::command::COMMAND => terminal::command::main(),
        Some(command) if command == interactive::COMMAND => interactive::main(),
        Some(command) if command == terminal::program::COMMAND => terminal::program::main(),
        Some(command) if command == files::task::COMMAND => files::task::main(),
        Some(command) if command == files::checkpoint::task::COMMAND => files::checkpoint::task::main(),
        _ => run_agent(),
    }
}

fn run_agent() -> ExitCode {
    users::use_built_in_services();
    let mut config = Config::read();
    let bootstrap_seconds = std::env::var("HODEI_BOOTSTRAP_SECONDS").ok().and_then(|seconds| seconds.parse().ok());
    config.ends_in = config.ends_in.map(|length| lifetime::after_bootstrap(length, bootstrap_seconds.unwrap_or(0)));

    log_to_stderr();
    if hodei_common::verify::crypto_provider().install_default().is_err() {
        return fail(&FatalError::other("another TLS provider is installed"));
    }
    let runtime = match runtime() {
        Ok(runtime) => runtime,
        Err(error) => return fail(&FatalError::other(format!("cannot start: {error}"))),
    };

    let ended = runtime.block_on(async {
        let (requests, shutdown) = Shutdown::new();
        let signals = tokio::spawn(count_signals(requests, config.ends_in.is_some()));
        let restart = tokio::spawn(exit_for_restart());
        let ended = hodei_agent::startup::run(config, shutdown).await;
        signals.abort();
        restart.abort();
        ended
    });
    runtime.shutdown_background();

    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(exit) => fail(&exit),
    }
}

fn runtime() -> std::io::Result<Runtime> {
    // One thread is enough, because the jobs do the work. With several threads, each job would cause additional
    // wake-ups.
    Builder::new_current_thread().thread_stack_size(1 << 20).enable_all().build()
}

fn fail(exit: &FatalError) -> ExitCode {
    eprintln!("hodei-agent: {exit}");
    ExitCode::from(exit.code)
}

fn log_to_stderr() {
    let level = std::env::var("HODEI_LOG").ok().filter(|level| !level.is_empty());
    let level = level.and_then(|level| level.parse().ok()).unwrap_or(LevelFilter::INFO);

    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()))
        .with_max_level(level)
        // If stderr is a file on a full disk, reporting a failed write would panic in the task that logs.
        .log_internal_errors(false)
        .init();
}

/// Exits on SIGUSR2 without any cleanup. The jobs continue under their watchdogs, and the next agent adopts them.
async fn exit_for_restart() {
    if let Ok(mut restart) = signal(SignalKind::user_defined2()) {
        restart.recv().await;
        tracing::info!("exiting for a restart; the next agent adopts the running jobs");
        std::process::exit(0);
    }
}

/// Counts shutdown requests: SIGTERM, SIGINT, and the closing of the agent's terminal. `is_allocation` says that the
/// agent runs with `--ends-in`; a quickly repeated SIGTERM is then ignored.
async fn count_signals(requests: watch::Sender<u32>, is_allocation: bool) {
    let (Ok(mut term), Ok(mut interrupt)) = (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) else {
        tracing::error!("cannot listen for signals: SIGTERM will not drain the agent");
        return;
    };

    let hangup_listener = hangup::terminal_closed();
    let terminal_closed = async {
        match hangup_listener {
            Ok(closed) => closed.await,
            Err(_) => std::future::pending().await,
        }
    };
    tokio::pin!(terminal_closed);

    let mut has_terminal = true;
    let mut first_term = None;
    loop {
        tokio::select! {
            _ = term.recv() => match first_term {
                None => first_term = Some(Instant::now()),
                Some(at) if is_allocation && at.elapsed() < SIGTERM_REPEAT_PERIOD => continue,
                Some(_) => {}
            },
            _ = interrupt.recv() => {}
            () = &mut terminal_closed, if has_terminal => has_terminal = false,
        }
        requests.send_modify(|count| *count += 1);
    }
}
