//! Workers as Firecracker virtual machines on the node's machine.
//!
//! Like a process worker ([`crate::process`]), a machine has a directory and a lock. Its process is Firecracker, or the
//! jailer, which execs Firecracker. To create a machine (`boot`):
//!
//! 1. A tap device on the bridge of this provider gets an address (`network`).
//! 2. The jail gets the kernel, a copy of the image's root file system, and a small read-only drive with the agent's
//!    settings (`drive`).
//! 3. Firecracker starts and is configured over its socket (`api`).
//!
//! `scripts/firecracker/build-rootfs.sh` builds root file systems from Docker images. Their init reads the drive, runs
//! the agent, and prints its exit code on the console, which is the worker's output.

mod api;
mod boot;
mod drive;
mod kind;
mod network;

use std::{
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
    time::{Duration, Instant},
};

use futures::FutureExt as _;
use tokio::time::sleep;

pub use self::kind::KIND;
use crate::{
    Capabilities, CreateStep, Exit, Failure, FailureKind, Health, ObservedWorker, OnCreateStep, Owner, Phase, Provider,
    ProviderFuture, WorkerEntry, WorkerHealth, WorkerLifecycle, WorkerLogs, WorkerNetwork, WorkerProviderIdentity,
    WorkerSpec,
    factory::refused,
    process::{POLL_INTERVAL, Processes, STOP_GRACE_PERIOD, WorkerDirectory, blocking, kill},
};

/// How long to wait for a concurrent call to boot a machine. After that, the node that made the call is presumed dead.
const BOOT_TIMEOUT: Duration = Duration::from_secs(30);
/// The prefix of the line in which init prints the agent's exit code.
const EXIT_CODE_MARKER: &str = "hodei-init: exit code ";
/// Marks the line with the cause of a kernel panic. Less useful lines follow it.
const PANIC_MARKER: &str = "Kernel panic";
/// How many lines the kernel may print while the guest shuts down.
const MAX_SHUTDOWN_LINES: u32 = 20;

/// Firecracker as a provider.
#[derive(Clone, Debug)]
pub struct Firecracker {
    options: Options,
    /// Manages the machines' directories.
    processes: Processes,
}

#[derive(Clone, Debug)]
pub struct Options {
    pub owner: Owner,
    pub binary: PathBuf,
    /// The path of the jailer. Without it, Firecracker runs with all rights of the node's user.
    pub jailer: Option<PathBuf>,
    /// An uncompressed kernel.
    pub kernel: PathBuf,
    /// The root file system of workers without an image, or a directory with one for each image.
    pub rootfs: PathBuf,
    /// The address of this machine on the network of its virtual machines, which is a /16.
    pub gateway: Ipv4Addr,
    /// Where the machines' files are kept.
    pub directory: PathBuf,
}

impl Firecracker {
    /// Creates the provider without starting any process.
    pub fn new(options: Options) -> Self {
        // The jailer uses the layout `<base directory>/<program name>/<machine>`.
        let name = options.binary.file_name().unwrap_or_default();
        let directory = options.directory.join(name);
        let processes = Processes::new(options.owner.clone(), options.binary.clone(), directory);
        Self { options, processes }
    }

    /// Creates the worker's directory and boots its machine, or waits while a concurrent call boots it. A machine that
    /// fails to boot is removed.
    async fn create_worker(&self, spec: &WorkerSpec, steps: OnCreateStep<'_>) -> Result<ObservedWorker, Failure> {
        let image = self.options.image(spec)?;
        let directories = self.processes.directories.clone();
        let worker = spec.worker.clone();
        let (directory, is_new) = blocking(move || directories.create(&worker)).await?;
        if is_new {
            steps(CreateStep::Created);
        }

        let started_at = Instant::now();
        loop {
            let observed = observe(&directory)?;
            if observed.phase != Phase::Created {
                return Ok(observed);
            }

            if let Some(lock) = directory.lock()? {
                if let Err(failure) = self.boot(&directory, lock, &image, spec).await {
                    self.remove(&directory.record.id).await?;
                    return Err(failure);
                }
                steps(CreateStep::Started);
                return observe(&directory);
            }

            // Another call holds the lock and is booting the machine.
            if started_at.elapsed() > BOOT_TIMEOUT {
                self.remove(&directory.record.id).await?;
                return Err(refused("the machine was started, but its node died before configuring it"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn stop_worker(&self, id: &str) -> Result<(), Failure> {
        let directories = self.processes.directories.clone();
        let id = id.to_owned();
        let Some(directory) = blocking(move || directories.with_id(&id)).await? else { return Ok(()) };

        // On Ctrl-Alt-Del, init stops the agent. If the request fails, the machine has already exited or is killed
        // below.
        if let Err(failure) = api::send_action(&boot::jail(&directory), "SendCtrlAltDel").await {
            tracing::debug!(%failure, "cannot ask a machine to shut down");
        }

        let started_at = Instant::now();
        while directory.is_locked()? {
            if started_at.elapsed() > STOP_GRACE_PERIOD {
                return blocking(move || kill(&directory).map(drop)).await;
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn remove(&self, id: &str) -> Result<(), Failure> {
        let directories = self.processes.directories.clone();
        let id = id.to_owned();
        blocking(move || {
            let Some(directory) = directories.with_id(&id)? else { return Ok(()) };
            let Some(_lock) = kill(&directory)? else { return Ok(()) };
            network::remove(&directory.record.id)?;
            directories.remove(&directory)
        })
        .await
    }
}

/// A machine's status. It stays `Created` until Firecracker is fully configured, even though its process runs.
fn observe(directory: &WorkerDirectory) -> Result<ObservedWorker, Failure> {
    let mut observed = directory.observe()?;
    match observed.phase {
        Phase::Running if !boot::is_booted(directory) => observed.phase = Phase::Created,
        // Firecracker exited cleanly, so the guest has shut down. The agent's exit code is on the console.
        Phase::Exited(Exit { code: 0, .. }) => {
            let console = directory.tail(MAX_SHUTDOWN_LINES);
            let exit_line = console.iter().rposition(|line| line.contains(EXIT_CODE_MARKER));
            let code = exit_line.and_then(|at| console[at].rsplit_once(EXIT_CODE_MARKER)?.1.trim().parse().ok());
            observed.phase = Phase::Exited(Exit { code: code.unwrap_or(1), out_of_memory: false });

            if code != Some(0) {
                let console = &console[..exit_line.unwrap_or(console.len())];
                let panic = console.iter().rfind(|line| line.contains(PANIC_MARKER));
                observed.message = panic.or(console.last()).cloned().unwrap_or_default();
            }
        }
        _ => {}
    }
    Ok(observed)
}

impl WorkerProviderIdentity for Firecracker {
    fn kind(&self) -> &'static str {
        KIND.name
    }

    fn name(&self) -> &str {
        &self.options.owner.provider
    }

    fn capabilities(&self) -> ProviderFuture<'_, Capabilities> {
        self.processes.capabilities()
    }
}

impl WorkerLifecycle for Firecracker {
    fn create<'a>(&'a self, spec: &'a WorkerSpec, steps: OnCreateStep<'a>) -> ProviderFuture<'a, ObservedWorker> {
        self.create_worker(spec, steps).boxed()
    }

    fn status<'a>(&'a self, worker: &'a str) -> ProviderFuture<'a, Option<ObservedWorker>> {
        let directories = self.processes.directories.clone();
        let worker = worker.to_owned();
        blocking(move || directories.named(&worker)?.map(|directory| observe(&directory)).transpose()).boxed()
    }

    fn stop<'a>(&'a self, id: &'a str) -> ProviderFuture<'a, ()> {
        self.stop_worker(id).boxed()
    }

    fn destroy<'a>(&'a self, id: &'a str) -> ProviderFuture<'a, ()> {
        self.remove(id).boxed()
    }

    fn list(&self) -> ProviderFuture<'_, Vec<WorkerEntry>> {
        self.processes.list()
    }
}

impl WorkerHealth for Firecracker {
    fn check(&self) -> ProviderFuture<'_, Health> {
        async {
            let started_at = Instant::now();
            let version = self.options.check().await?;
            Ok(Health { version, latency: started_at.elapsed() })
        }
        .boxed()
    }
}

impl WorkerLogs for Firecracker {
    fn tail<'a>(&'a self, id: &'a str, lines: u32) -> ProviderFuture<'a, Vec<String>> {
        async move {
            let mut console = self.processes.tail(id, lines.saturating_add(MAX_SHUTDOWN_LINES)).await?;
            let exit_line = console.iter().rposition(|line| line.contains(EXIT_CODE_MARKER));
            console.truncate(exit_line.unwrap_or(console.len()));
            console.drain(..console.len().saturating_sub(lines as usize));
            Ok(console)
        }
        .boxed()
    }
}

impl WorkerNetwork for Firecracker {
    fn machine_address(&self) -> ProviderFuture<'_, Option<IpAddr>> {
        let gateway = self.options.gateway;
        blocking(move || network::bridge(gateway).map(|()| Some(gateway.into()))).boxed()
    }
}

impl Provider for Firecracker {}

impl Options {
    /// The root file system for a worker. Fails if Firecracker cannot run the worker.
    fn image(&self, spec: &WorkerSpec) -> Result<PathBuf, Failure> {
        if spec.size.gpus > 0 {
            return Err(Failure::new(FailureKind::NoGpu, "Firecracker's machines have no GPUs"));
        }
        if spec.size.cpu_millis > boot::MAX_CORES * 1_000 {
            let message = format!("Firecracker's machines have at most {} cores", boot::MAX_CORES);
            return Err(Failure::new(FailureKind::Unschedulable, message));
        }

        match (self.rootfs.is_dir(), &*spec.image) {
            (false, "") => Ok(self.rootfs.clone()),
            (false, image) => {
                let message = format!("{image}: all workers have the root file system {}", self.rootfs.display());
                Err(Failure::new(FailureKind::ImageMissing, message))
            }
            (true, "") => Err(refused("rootfs is a directory, so the pool needs an image; or set rootfs to a file")),
            (true, image) => self.image_file(image),
        }
    }

    /// The file of an image, as `scripts/firecracker/build-rootfs.sh` names it.
    fn image_file(&self, image: &str) -> Result<PathBuf, Failure> {
        let path = self.rootfs.join(format!("{}.ext4", image.replace('/', "_")));
        if path.is_file() {
            return Ok(path);
        }
        let message = format!("{} is missing: run scripts/firecracker/build-rootfs.sh {image}", path.display());
        Err(Failure::new(FailureKind::ImageMissing, message))
    }
}
