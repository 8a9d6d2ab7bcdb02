//! Builds the agent from its parts, takes over from an earlier process, and runs one session.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    fs,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use hodei_proto::v1::{Capacity, RegisterRequest};
use parking_lot::Mutex;
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout},
};
use tokio_util::task::TaskTracker;
use tracing::Instrument as _;

use super::config;
use crate::{
    attempts::{
        capacity::WorkerCapacity,
        executor::{Executor, limits::Limiter, plan::JobSettings, slots::Slots},
        files::{Files, cache::Cache, nodes::Nodes},
        lease_keeper::LeaseKeeper,
        recover::{self, ExitedAttempt, LiveAttempt, Recovered},
        roster::{Heartbeat, Roster},
        shutdown::{Ending, Shutdown},
        usage,
    },
    host::{
        blocking_queue::{BlockingQueue, blocking},
        cgroup::{CgroupRoot, Mounts},
        clock::Boot,
        container::Container,
        error::Exit,
        gpu::Gpus,
        lifetime::Lifetime,
        metrics::{self, Metrics},
        procfs,
        shortage::Shortage,
    },
    link::{Dial, VERSION, renewal::IssueTime, servers::Servers},
    process::{account::Accounts, mirrors, spawn::Program},
    session::{Session, Shared, start_checks::StartChecks},
    store::data_dir::DataDir,
};

/// How long tasks that write to disk may take when the process ends.
const TASK_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// The label that says how the agent keeps the processes of a job together: `cgroup2`, `cgroup1` or `process-tree`.
pub const ISOLATION: &str = "hodei.isolation";
/// The label that says which resources of a job the agent can limit: `memory,cpu`, one of them, or `none`.
pub const LIMITS: &str = "hodei.limits";
/// The label that lists the users that jobs may run as. It is absent if jobs may run as any user.
pub const USERS: &str = "hodei.users";
/// The label that lists the lowest uids that every job can get, for `doctor`. It is absent if jobs run as their owners.
pub const UIDS: &str = "hodei.uids";
const MAX_UIDS: usize = 20;
/// The label that is `true` if jobs run as their owners, and in sandboxes. The scheduler relies on it.
pub const ISOLATE: &str = "hodei.isolate";
/// The label that says what an agent can do: since 2, it reads what jobs write for the cluster; since 3, it moves files;
/// since 4, it checks whether it could start a job, and exits when it is told to; since 5, it runs batch scripts and
/// forwards ports.
pub const KIND: (&str, &str) = ("hodei.agent", "5");
/// The longest value of a label.
const LONGEST_LABEL: usize = 256;

pub struct Options {
    /// The worker's id, from the certificate.
    pub worker_id: String,
    /// When the certificate in use was issued.
    pub issued: IssueTime,
    /// The addresses of the nodes to connect to first.
    pub servers: Vec<String>,
    /// How many jobs may run at the same time.
    pub capacity: u32,
    /// The cores and the memory for jobs; `None`: those of the machine.
    pub cpus: Option<u32>,
    pub memory_mb: Option<u32>,
    /// How long an attempt waits for free capacity before the agent gives it back.
    pub capacity_wait: Duration,
    /// The GPUs for jobs. More may appear.
    pub gpus: tokio::sync::watch::Receiver<Gpus>,
    /// Labels by which jobs select workers.
    pub labels: BTreeMap<String, String>,
    /// How long running jobs may continue after the agent is asked to stop.
    pub drain_timeout: Duration,
    pub lifetime: Lifetime,
    pub allows_exec: bool,
    /// The limit of the cache for inputs; `None`: it depends on the size of the disk.
    pub input_cache_mb: Option<u64>,
    pub accounts: Accounts,
    /// Whether jobs run as their owners, and in sandboxes.
    pub isolates: bool,
    /// The control group below which jobs get theirs, as a path from the top of the hierarchy; `None`: the agent's own.
    pub cgroup: Option<String>,
    pub watchdog: Program,
    /// The settings of the agent's container for jobs. `None` if the agent is not the first process of a container.
    pub container: Option<Container>,
    /// How long the agent continues without a job and without a node. `None`: without a limit.
    pub abandoned_after: Option<Duration>,
}

/// Serves one session: takes over from an earlier process, runs jobs, and returns when this process is to end.
pub async fn serve<D: Dial>(dir: Arc<DataDir>, dialer: D, options: Options, shutdown: Shutdown) -> Result<(), Exit> {
    let failed = |error: std::io::Error| Exit::other(format!("cannot start: {error}"));
    let keeper = LeaseKeeper::start().map_err(failed)?;
    let recovering = Arc::clone(&dir);
    let given = options.cgroup.clone();
    let (found, cgroups, limiter) = spawn_blocking(move || find(&recovering, given.as_deref()))
        .await
        .map_err(|error| Exit::other(format!("cannot recover: {error}")))?
        .map_err(failed)?;
    if cgroups.is_none() {
        tracing::warn!(
            "cannot create cgroups: if a job's watchdog and guardian both die, some of its processes may survive"
        );
    }
    if options.isolates {
        let owners = dir.owners();
        blocking(move || owners.adopt_homes()).await;
    }
    let id = dir.journal().session().to_string();
    let isolation = cgroups.as_ref().map_or("process-tree", CgroupRoot::kind);
    let (isolate, users) =
        if options.isolates { ("true", String::new()) } else { ("", options.accounts.names().join(",")) };
    let accounts = Some(options.accounts.clone()).filter(|_| !options.isolates);
    let uids = blocking(move || accounts.as_ref().map(Accounts::uids).unwrap_or_default()).await;
    let uids = uids.iter().take(MAX_UIDS).map(u32::to_string).collect::<Vec<_>>().join(",");
    let own = [(ISOLATION, isolation), (LIMITS, limiter.kinds()), (USERS, &users), (ISOLATE, isolate), (UIDS, &uids)];
    let gpus = options.gpus.borrow().ids.clone();
    let registration = registration(&id, &options, gpus.len(), &own, &found, &dir);
    let capacity = registration.capacity.unwrap_or_default();
    let room = WorkerCapacity::new(&capacity, gpus);
    let dialer = Arc::new(dialer);
    let servers = Servers::new(options.servers.clone(), &dir.remembered().peers);
    let files = Files {
        nodes: Nodes::new(Arc::clone(&dialer), servers.clone()),
        cache: Arc::new(Cache::new(options.input_cache_mb, capacity.storage_mb)),
        work: dir.work(),
        program: options.watchdog.clone(),
    };
    let shared = share(id, &dir, &options, (&keeper, &shutdown), (cgroups, limiter), room, files);
    found.ended.into_iter().for_each(|attempt| shared.roster.insert(Arc::new(attempt)));
    found.alive.into_iter().for_each(|alive| take_over(&shared, alive));
    found.exited.into_iter().for_each(|exited| resume_outputs(&shared, exited));
    found.declined.into_iter().for_each(|(key, why)| shared.roster.decline(key, why));
    let session = Session::new(Arc::clone(&shared), dialer, servers, registration);
    let drained = async {
        tokio::select! {
            () = shutdown.due(&options.lifetime) => {}
            () = shared.dismissal.notified() => tracing::info!("the cluster has released this worker"),
        }
        let patience = options.drain_timeout.min(options.lifetime.left());
        shutdown.drain(&shared.roster, patience, options.lifetime.end, session.announce_drain(patience)).await
    };
    let ended = tokio::select! {
        exit = session.run() => Err(exit),
        exit = session.abandoned(options.abandoned_after) => Err(exit),
        ending = drained => Ok(ending),
        never = usage::sample_peaks(&shared.roster) => match never {},
        never = refresh_mirrors(&shared.executor.settings), if options.isolates => match never {},
    };
    // After an orderly end no job runs on. The next process reports the jobs that are killed here.
    keeper.leases().kill_all();
    if ended == Ok(Ending::AtOnce) {
        return Ok(());
    }
    session.unregister().await;
    let unused = [shared.executor.slots.unused(Duration::ZERO), shared.executor.warm.unused(Duration::ZERO)].concat();
    shared.tasks.spawn_blocking(move || unused.iter().for_each(|slot| slot.end()));
    shared.tasks.close();
    let _ = timeout(TASK_SHUTDOWN_TIMEOUT, shared.tasks.wait()).await;
    ended.map(|_| ())
}

/// Brings changes of the machine to the running jobs of generated accounts.
async fn refresh_mirrors(settings: &Arc<JobSettings>) -> Infallible {
    loop {
        let settings = Arc::clone(settings);
        blocking(move || settings.owners.iter().for_each(|owners| owners.mirrors.refresh())).await;
        tokio::time::sleep(mirrors::REFRESH_INTERVAL).await;
    }
}

/// Finds the attempts of an earlier process, and the control groups and limits that this process can use. Blocking.
fn find(dir: &DataDir, given: Option<&str>) -> std::io::Result<(Recovered, Option<CgroupRoot>, Limiter)> {
    let mounts = Mounts::read().with(given)?;
    let found = dir.reserve().retry_when_full(|| recover::recover(dir))?;
    let cgroups = CgroupRoot::best_of(&mounts);
    let limiter = Limiter::detect(&mounts, cgroups.as_ref());
    cgroups.iter().chain(limiter.roots()).for_each(|root| root.sweep(&found.unbegun));
    Ok((found, cgroups, limiter))
}

/// Continues an attempt of an earlier process. Its deadline stays as it is until the leader extends the lease in this
/// session.
fn take_over(shared: &Arc<Shared>, alive: LiveAttempt) {
    let LiveAttempt { attempt, live_job, deadline, intent } = alive;
    let attempt = Arc::new(attempt);
    shared.leases.adopt(attempt.key, intent.terms.lost_after, deadline);
    shared.roster.insert(Arc::clone(&attempt));
    let executor = Arc::clone(&shared.executor);
    let span = attempt.key.span();
    shared.tasks.spawn(async move { executor.adopt(attempt, live_job, intent).await }.instrument(span));
}

/// Uploads the outputs of an attempt of an earlier process. Its lease only sets the pace of heartbeats.
fn resume_outputs(shared: &Arc<Shared>, ExitedAttempt { attempt, intent, exit }: ExitedAttempt) {
    let attempt = Arc::new(attempt);
    shared.leases.adopt(attempt.key, intent.terms.lost_after, Boot::now());
    shared.leases.ended(attempt.key);
    shared.roster.insert(Arc::clone(&attempt));
    let executor = Arc::clone(&shared.executor);
    let span = attempt.key.span();
    shared.tasks.spawn(async move { executor.resume_outputs(attempt, intent, exit).await }.instrument(span));
}

fn share(
    id: String,
    dir: &Arc<DataDir>,
    options: &Options,
    (keeper, shutdown): (&LeaseKeeper, &Shutdown),
    (cgroups, limiter): (Option<CgroupRoot>, Limiter),
    room: WorkerCapacity,
    files: Files,
) -> Arc<Shared> {
    let memory_mb = room.memory_mb();
    let roster = Arc::new(Roster::new(room));
    let heartbeats = Arc::clone(&roster);
    let cache = Arc::clone(&files.cache);
    let changed = Arc::new(move || heartbeats.heartbeat(Heartbeat::Asked));
    let executor = Executor {
        dir: Arc::clone(dir),
        settings: Arc::new(JobSettings {
            session: id,
            worker_id: options.worker_id.clone(),
            limiter,
            accounts: options.accounts.clone(),
            owners: options.isolates.then(|| dir.owners()),
            container: options.container.clone(),
            is_alone: options.container.is_some() && options.capacity == 1,
            memory_mb,
        }),
        slots: Arc::new(Slots::new(dir.slots(), dir.work(), options.watchdog.clone(), cgroups)),
        warm: Arc::default(),
        leases: keeper.leases(),
        roster: Arc::clone(&roster),
        shutdown: shutdown.clone(),
        capacity_wait: options.capacity_wait,
        shortage: Shortage::new(dir.work(), dir.homes(), dir.reserve(), Arc::new(move || cache.clear()), changed),
        disk_queue: BlockingQueue::default(),
        files,
    };
    Arc::new(Shared {
        gpus: options.gpus.clone(),
        issued: options.issued.clone(),
        dir: Arc::clone(dir),
        leases: keeper.leases(),
        roster,
        executor: Arc::new(executor),
        metrics: Metrics::new(dir.work()),
        sequence: AtomicU64::new(0),
        answered: Mutex::new(Instant::now()),
        allows_exec: options.allows_exec,
        lifetime: options.lifetime,
        start_checks: StartChecks::default(),
        dismissal: tokio::sync::Notify::new(),
        tasks: TaskTracker::new(),
    })
}

fn registration(
    id: &str,
    options: &Options,
    gpus: usize,
    own: &[(&str, &str)],
    found: &Recovered,
    dir: &DataDir,
) -> RegisterRequest {
    let kernel =
        |name: &str| fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default().trim().to_owned();
    let (memory_mb, storage_mb) = metrics::capacity(&dir.work());
    let previous = dir.journal().previous().filter(|_| !found.doubt);
    let mut labels = options.labels.clone();
    labels.remove(ISOLATE);
    labels.insert(KIND.0.to_owned(), KIND.1.to_owned());
    // A label without a value is left out, and so is one whose value is longer than labels may be.
    let own = own.iter().copied().filter(|(_, value)| (1..=LONGEST_LABEL).contains(&value.len()));
    labels.extend(own.map(|(key, value)| (key.to_owned(), value.to_owned())));
    RegisterRequest {
        session_id: id.to_owned(),
        capacity: Some(Capacity {
            slots: options.capacity,
            cpu_millis: u64::from(options.cpus.unwrap_or_else(config::cores)) * 1_000,
            memory_mb: options.memory_mb.map_or(memory_mb, u64::from),
            storage_mb,
            gpu: u32::try_from(gpus).expect("a bounded number"),
        }),
        labels,
        version: VERSION.to_owned(),
        architecture: std::env::consts::ARCH.to_owned(),
        kernel: kernel("osrelease"),
        hostname: kernel("hostname"),
        boot_id: procfs::boot_id(),
        adopted: found.adopted.clone(),
        dead: found.dead.clone(),
        previous_session_id: previous.map(|id| id.to_string()).unwrap_or_default(),
    }
}
