//! Workers as processes on the node's machine. They outlive the node, which finds them again after a restart.
//!
//! Each worker has a directory (`directory`), and a shell that starts its agent and records the exit code (`start`).
//! The shell holds a lock on the agent's output file, which the agent and the watchdogs of its jobs inherit. So every
//! process that holds the lock belongs to the worker (`holders`), and the worker has exited once the lock is free. This
//! avoids storing pids, which could be reused.
//!
//! ```text
//! node ─ sh (holds the lock) ─ hodei-agent ─ guardian ─ watchdog ─ job
//!         └─► exit
//! ```
//!
//! Specs with an image or GPUs are rejected. Workers share the machine's memory, and the agent limits its jobs as on
//! any other machine.
//!
//! Workers and their jobs run as the node's user, so jobs can read the node's files, including its keys. Use this kind
//! only if all users who submit jobs are trusted.
//!
//! A node that runs as a systemd service needs `KillMode=process` in its unit. Otherwise systemd kills the workers when
//! the node stops.

mod directory;
mod holders;
mod kind;
mod start;

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    thread::{self, available_parallelism},
    time::{Duration, Instant},
};

use futures::FutureExt as _;

pub use self::kind::KIND;
use self::{directory::WorkerDirectories, holders::Signal};
pub(crate) use self::{directory::WorkerDirectory, start::launch};
use crate::{
    Capabilities, CreateStep, Failure, FailureKind, Health, ObservedWorker, OnCreateStep, Owner, Phase, Provider,
    ProviderFuture, WorkerEntry, WorkerHealth, WorkerLifecycle, WorkerLogs, WorkerNetwork, WorkerProviderIdentity,
    WorkerSpec, factory::refused,
};

/// The time between SIGTERM and SIGKILL.
pub(crate) const STOP_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// How long killed processes may take to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for another call to release a worker's lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The node's own machine as a provider.
#[derive(Clone, Debug)]
pub struct Processes {
    pub(crate) directories: WorkerDirectories,
    agent: PathBuf,
}

impl Processes {
    pub const fn new(owner: Owner, agent: PathBuf, directory: PathBuf) -> Self {
        Self { directories: WorkerDirectories { owner, directory }, agent }
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let this = self.clone();
        blocking(move || work(&this)).await
    }

    async fn create_worker(&self, spec: &WorkerSpec, steps: OnCreateStep<'_>) -> Result<ObservedWorker, Failure> {
        check_spec(spec)?;
        let worker = spec.worker.clone();
        let (directory, is_new) = self.blocking(move |this| this.directories.create(&worker)).await?;
        if is_new {
            steps(CreateStep::Created);
        }

        let spec = spec.clone();
        let (observed, started) = self.blocking(move |this| ensure_started(&directory, &this.agent, &spec)).await?;
        if started {
            steps(CreateStep::Started);
        }
        Ok(observed)
    }
}

/// Runs blocking work on the blocking pool. The work continues if the future is dropped.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let result = tokio::task::spawn_blocking(work).await;
    result.unwrap_or_else(|error| Err(refused(error.to_string())))
}

/// Rejects specs that need an image, GPUs, or more cores than the machine has.
fn check_spec(spec: &WorkerSpec) -> Result<(), Failure> {
    if !spec.image.is_empty() {
        return Err(refused(format!(
            "process workers have no image, but this one needs {}: use another provider for it",
            spec.image
        )));
    }
    if spec.size.gpus > 0 {
        let message = "process workers have no GPUs: run an agent on this machine for them";
        return Err(Failure::new(FailureKind::NoGpu, message));
    }

    let cores = cores();
    if spec.size.cpu_millis > cores * 1_000 {
        let message = format!("the node's machine has {cores} cores, and the worker needs {} m", spec.size.cpu_millis);
        return Err(Failure::new(FailureKind::Unschedulable, message));
    }
    Ok(())
}

/// Starts the agent unless another call has. Returns whether this call did. Blocking.
fn ensure_started(
    directory: &WorkerDirectory,
    agent: &Path,
    spec: &WorkerSpec,
) -> Result<(ObservedWorker, bool), Failure> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        let observed = directory.observe()?;
        if observed.phase != Phase::Created {
            return Ok((observed, false));
        }

        if let Some(lock) = directory.lock()? {
            // Check again under the lock: another call may have started the agent, which may have exited already.
            if directory.observe()?.phase == Phase::Created {
                start::agent(directory, lock, agent, spec)?;
                return Ok((directory.observe()?, true));
            }
        } else if Instant::now() >= deadline {
            return Err(refused(format!("{} is locked, and no agent runs in it", directory.path.display())));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Sends SIGTERM to the agent, and SIGKILL after the grace period. Blocking.
fn terminate(directory: &WorkerDirectory) -> Result<(), Failure> {
    holders::signal(directory, Signal::SIGTERM);
    let deadline = Instant::now() + STOP_GRACE_PERIOD;
    while directory.is_locked()? {
        if Instant::now() >= deadline {
            return kill(directory).map(drop);
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Kills all processes of a worker, and returns the lock so that no new one can start. `None`: another call has removed
/// the worker. Blocking.
pub(crate) fn kill(directory: &WorkerDirectory) -> Result<Option<fs::File>, Failure> {
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        match directory.lock() {
            Ok(Some(lock)) => return Ok(Some(lock)),
            Ok(None) if Instant::now() >= deadline => {
                return Err(refused(format!("processes of {} still run after SIGKILL", directory.path.display())));
            }
            Ok(None) => holders::signal(directory, Signal::SIGKILL),
            Err(_) if !directory.path.exists() => return Ok(None),
            Err(failure) => return Err(failure),
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn cores() -> u64 {
    available_parallelism().map_or(1, |cores| cores.get() as u64)
}

/// The machine's total memory, in bytes.
fn memory() -> Option<u64> {
    let read = fs::read_to_string("/proc/meminfo").ok()?;
    let kib: u64 = read.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

/// Converts a file system error into a failure.
pub(crate) fn io_failure(path: &Path, error: &io::Error) -> Failure {
    let kind = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => FailureKind::DiskFull,
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => FailureKind::NotAllowed,
        _ => FailureKind::Refused,
    };
    Failure::new(kind, format!("{}: {error}", path.display()))
}

impl WorkerProviderIdentity for Processes {
    fn kind(&self) -> &'static str {
        KIND.name
    }

    fn name(&self) -> &str {
        &self.directories.owner.provider
    }

    fn capabilities(&self) -> ProviderFuture<'_, Capabilities> {
        let architecture = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };

        let capabilities = Capabilities {
            cpu_millis: Some(cores() * 1_000),
            memory: memory(),
            gpus: Some(0),
            architectures: [architecture.to_owned()].into(),
            ..Capabilities::default()
        };
        async { Ok(capabilities) }.boxed()
    }
}

impl WorkerLifecycle for Processes {
    fn create<'a>(&'a self, spec: &'a WorkerSpec, steps: OnCreateStep<'a>) -> ProviderFuture<'a, ObservedWorker> {
        self.create_worker(spec, steps).boxed()
    }

    fn status<'a>(&'a self, worker: &'a str) -> ProviderFuture<'a, Option<ObservedWorker>> {
        let worker = worker.to_owned();
        self.blocking(move |this| this.directories.named(&worker)?.map(|directory| directory.observe()).transpose())
            .boxed()
    }

    fn stop<'a>(&'a self, id: &'a str) -> ProviderFuture<'a, ()> {
        let id = id.to_owned();
        self.blocking(move |this| this.directories.with_id(&id)?.map_or(Ok(()), |directory| terminate(&directory)))
            .boxed()
    }

    fn destroy<'a>(&'a self, id: &'a str) -> ProviderFuture<'a, ()> {
        let id = id.to_owned();
        self.blocking(move |this| {
            let Some(directory) = this.directories.with_id(&id)? else { return Ok(()) };
            let Some(_lock) = kill(&directory)? else { return Ok(()) };
            this.directories.remove(&directory)
        })
        .boxed()
    }

    fn list(&self) -> ProviderFuture<'_, Vec<WorkerEntry>> {
        self.blocking(|this| {
            this.directories.clean();
            let own = this.directories.all()?.into_iter().filter(|directory| this.directories.owns(directory));
            Ok(own.map(|directory| WorkerEntry { id: directory.record.id, worker: directory.record.worker }).collect())
        })
        .boxed()
    }
}

impl WorkerHealth for Processes {
    fn check(&self) -> ProviderFuture<'_, Health> {
        self.blocking(|this| {
            let started_at = Instant::now();
            start::check_executable(&this.agent)?;
            let system = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
            Ok(Health { version: format!("Linux {}", system.trim()), latency: started_at.elapsed() })
        })
        .boxed()
    }
}

impl WorkerLogs for Processes {
    fn tail<'a>(&'a self, id: &'a str, lines: u32) -> ProviderFuture<'a, Vec<String>> {
        let id = id.to_owned();
        self.blocking(move |this| Ok(this.directories.with_id(&id)?.map_or_default(|directory| directory.tail(lines))))
            .boxed()
    }
}

impl WorkerNetwork for Processes {
    fn machine_address(&self) -> ProviderFuture<'_, Option<IpAddr>> {
        async { Ok(Some(Ipv4Addr::LOCALHOST.into())) }.boxed()
    }
}

impl Provider for Processes {}
