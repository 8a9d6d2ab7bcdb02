//! Builds the agent from its parts, takes over from an earlier process, and runs one session.

use std::{
    collections::BTreeMap,
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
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
        executor::{
            Executor,
            limits::Limiter,
            plan::{Isolation, JobSettings},
            slots::Slots,
        },
        files::{Files, cache::Cache, nodes::Nodes},
        health::HealthCheck,
        history::saver::Saver,
        lease_keeper::LeaseKeeper,
        recover::{self, ExitedAttempt, LiveAttempt, Recovered},
        roster::{HeartbeatTrigger, Roster},
        shutdown::{Shutdown, ShutdownMode, hand_back_checkpointed},
        usage,
    },
    host::{
        blocking_queue::{BlockingQueue, blocking},
        cgroup::{CgroupRoot, Mounts},
        clock::BootTime,
        container::Container,
        error::FatalError,
        gpu::Gpus,
        gpu_isolation::GpuIsolation,
        keys::KeySearch,
        lifetime::Lifetime,
        metrics::{self, Metrics},
        procfs,
        shortage::ShortageMonitor,
    },
    link::{Dial, VERSION, renewal::IssueTime, servers::Servers},
    process::{
        account::{Account, Accounts},
        mirrors,
        spawn::Program,
    },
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
/// The label that says whose jobs run as their owners, and in sandboxes: `true` for all, or `users`. The scheduler
/// relies on it.
pub const ISOLATE: &str = "hodei.isolate";
/// The label of an agent that cannot isolate jobs, and whose jobs could read keys when it started.
const READS_KEYS: &str = "hodei.reads-keys";
/// The label with the agent's capability level. Each level adds to the one before:
///
/// - 2: reads the values and progress that jobs write.
/// - 3: transfers files.
/// - 4: checks whether it could start a job, and exits on request.
/// - 5: runs batch scripts and forwards ports.
/// - 6: saves and restores checkpoints.
/// - 7: saves several directories, or the job's whole directory, as one checkpoint; reports each GPU.
/// - 8: keeps the jobs of plain users from the keys of nodes and administrators.
pub const KIND: (&str, &str) = ("hodei.agent", "8");
/// The label of an agent that runs a health check.
const HEALTH_CHECK: &str = "hodei.health-check";
/// The longest value of a label.
const MAX_LABEL_LEN: usize = 256;

pub struct Options {
    /// The worker's id, from the certificate.
    pub worker_id: String,
    pub cluster_id: String,
    /// When the certificate in use was issued.
    pub issued: IssueTime,
    /// The addresses of the nodes to connect to first.
    pub servers: Vec<String>,
    /// How many jobs may run at the same time.
    pub capacity: u32,
    /// The cores and the memory for jobs; `None`: those of the machine.
    pub cpus: Option<u32>,
    pub memory_mb: Option<u32>,
    /// How long an attempt waits for free capacity before the agent declines it.
    pub capacity_wait: Duration,
    /// The GPUs for jobs. They may change at any time.
    pub gpus: tokio::sync::watch::Receiver<Gpus>,
    /// Set if jobs can open only their own GPUs.
    pub gpu_isolation: Option<GpuIsolation>,
    /// Labels by which jobs select workers.
    pub labels: BTreeMap<String, String>,
    /// How long running jobs may continue after the agent is asked to stop.
    pub drain_timeout: Duration,
    /// See [`JobSettings::max_frozen`].
    pub max_frozen: Option<Duration>,
    pub lifetime: Lifetime,
    pub allows_exec: bool,
    /// The shell command that must succeed for the worker to take jobs.
    pub health_check: Option<String>,
    /// The limit of the cache for inputs; `None`: it depends on the size of the disk.
    pub input_cache_mb: Option<u64>,
    pub accounts: Accounts,
    pub isolation: Isolation,
    /// The parent cgroup of jobs, as a path from the root of the hierarchy. Defaults to the agent's own cgroup.
    pub cgroup: Option<String>,
    pub watchdog: Program,
    /// The container settings that jobs inherit. `None` if the agent is not the first process of a container.
    pub container: Option<Container>,
    /// How long the agent keeps running while it has no job and reaches no node. `None` means forever.
    pub abandoned_after: Option<Duration>,
}

/// Serves one session: takes over from an earlier process, runs jobs, and returns when the agent should exit.
pub async fn serve<D: Dial>(
    dir: Arc<DataDir>,
    dialer: D,
    options: Options,
    shutdown: Shutdown,
) -> Result<(), FatalError> {
    let start_error = |error: std::io::Error| FatalError::other(format!("cannot start: {error}"));
    let keeper = LeaseKeeper::start().map_err(start_error)?;

    // Recover the previous process's attempts, and detect how jobs can be isolated.
    let recovering = Arc::clone(&dir);
    let cgroup_path = options.cgroup.clone();
    let (recovered, cgroups, limiter) = spawn_blocking(move || recover_and_detect(&recovering, cgroup_path.as_deref()))
        .await
        .map_err(|error| FatalError::other(format!("cannot recover: {error}")))?
        .map_err(start_error)?;
    if cgroups.is_none() {
        tracing::warn!(
            "cannot create cgroups: if a job's watchdog and guardian both die, some of its processes may survive"
        );
    }
    if options.isolation != Isolation::Off {
        let owners = dir.owners();
        blocking(move || owners.migrate_homes()).await;
    }

    let id = dir.journal().session().to_string();
    let keys = Arc::new(KeySearch::new(options.cluster_id.clone()));
    let labels = worker_labels(&options, cgroups.as_ref(), &limiter, &keys).await;
    let gpus = options.gpus.borrow().clone();
    let registration = registration(&id, &options, gpus.offered.len(), labels, &recovered, &dir);

    // Build the agent's components.
    let capacity = registration.capacity.unwrap_or_default();
    let worker_capacity = WorkerCapacity::new(&capacity, gpus);
    let dialer = Arc::new(dialer);
    let servers = Servers::new(options.servers.clone(), &dir.known_cluster().peers);
    let files = Files {
        nodes: Nodes::new(Arc::clone(&dialer), servers.clone()),
        cache: Arc::new(Cache::new(options.input_cache_mb, capacity.storage_mb)),
        work: dir.work(),
        program: options.watchdog.clone(),
    };
    let settings = job_settings(id, &dir, &options, &recovered, limiter, keys, worker_capacity.memory_mb());
    if settings.is_alone {
        dir.allow_traversal();
    }
    let slots = Slots::new(dir.slots(), dir.work(), options.watchdog.clone(), cgroups);
    let shared =
        build_shared(&dir, &options, &keeper, &shutdown, ExecutorParts { settings, slots, worker_capacity, files });
    resume_attempts(&shared, recovered);

    let session = Session::new(Arc::clone(&shared), dialer, servers, registration);
    run_session(&session, &shared, &options, &shutdown).await
}

/// Runs the session until it fails or the agent has drained, and then cleans up.
async fn run_session<D: Dial>(
    session: &Session<D>,
    shared: &Shared,
    options: &Options,
    shutdown: &Shutdown,
) -> Result<(), FatalError> {
    let drained = async {
        tokio::select! {
            () = shutdown.due(&options.lifetime) => {}
            () = shared.dismissal.notified() => tracing::info!("the cluster has released this worker"),
        }
        let drain_timeout = options.drain_timeout.min(options.lifetime.remaining());
        shutdown.drain(&shared.roster, drain_timeout, options.lifetime.end, session.announce_drain(drain_timeout)).await
    };
    let early_announcement = async { session.announce_drain(options.lifetime.remaining()).await };
    let drained_early = hand_back_checkpointed(&shared.roster, &options.lifetime, early_announcement);
    let ended = tokio::select! {
        exit = session.run() => Err(exit),
        exit = session.wait_until_abandoned(options.abandoned_after) => Err(exit),
        ending = drained => Ok(ending),
        () = drained_early, if options.lifetime != Lifetime::UNLIMITED => Ok(ShutdownMode::Drained),
        never = check_health(shared.executor.health_check.as_ref()) => match never {},
        never = follow_gpus(shared) => match never {},
        never = usage::sample_processes(&shared.roster) => match never {},
        never = usage::sample_gpus(&shared.roster) => match never {},
        never = shared.executor.histories.run(&shared.executor.files.nodes, &shared.roster) => match never {},
        never = refresh_mirrors(&shared.executor.settings), if options.isolation != Isolation::Off => match never {},
    };

    // No job may outlive an orderly exit. The next agent process reports the jobs that are killed here.
    shared.leases.kill_all();
    if ended == Ok(ShutdownMode::Immediate) {
        return Ok(());
    }

    session.unregister().await;
    let unused =
        [shared.executor.slots.remove_idle(Duration::ZERO), shared.executor.warm.remove_idle(Duration::ZERO)].concat();
    shared.tasks.spawn_blocking(move || unused.iter().for_each(|slot| slot.shut_down()));
    shared.tasks.close();
    let _ = timeout(TASK_SHUTDOWN_TIMEOUT, shared.tasks.wait()).await;
    ended.map(|_| ())
}

async fn check_health(health_check: Option<&HealthCheck>) -> ! {
    match health_check {
        Some(health_check) => health_check.run().await,
        None => std::future::pending().await,
    }
}

/// Periodically updates the mirrors of `/etc` that the jobs of generated accounts see.
async fn refresh_mirrors(settings: &Arc<JobSettings>) -> ! {
    loop {
        let settings = Arc::clone(settings);
        blocking(move || {
            if let Some(owners) = &settings.owners {
                owners.mirrors.refresh();
            }
        })
        .await;
        tokio::time::sleep(mirrors::REFRESH_INTERVAL).await;
    }
}

/// Recovers the attempts of an earlier process, and detects the cgroups and limits that this process can use. Blocking.
fn recover_and_detect(
    dir: &DataDir,
    cgroup_path: Option<&str>,
) -> std::io::Result<(Recovered, Option<CgroupRoot>, Limiter)> {
    let mounts = Mounts::read().with_configured(cgroup_path)?;
    let recovered = dir.reserve().retry_when_full(|| recover::recover(dir))?;

    let cgroups = CgroupRoot::detect_in(&mounts);
    let limiter = Limiter::detect(&mounts, cgroups.as_ref());
    for root in cgroups.iter().chain(limiter.roots()) {
        root.sweep(&recovered.stale_cgroups);
    }
    Ok((recovered, cgroups, limiter))
}

/// Adds the recovered attempts to the roster, and spawns tasks for the unfinished ones.
fn resume_attempts(shared: &Arc<Shared>, recovered: Recovered) {
    for attempt in recovered.ended {
        shared.roster.insert(Arc::new(attempt));
    }
    for alive in recovered.alive {
        adopt(shared, alive);
    }
    for exited in recovered.exited {
        resume_outputs(shared, exited);
    }
    for (key, reason) in recovered.declined {
        shared.roster.decline(key, reason);
    }
}

/// Passes each scan of the GPUs to the roster.
async fn follow_gpus(shared: &Shared) -> ! {
    let mut scans = shared.gpus.clone();
    while scans.changed().await.is_ok() {
        let scan = scans.borrow_and_update().clone();
        shared.roster.change_gpus(|gpus| gpus.set_scan(scan));
    }
    std::future::pending().await
}

/// Continues an attempt of an earlier process. Its deadline stays as it is until the leader extends the lease in this
/// session.
fn adopt(shared: &Arc<Shared>, alive: LiveAttempt) {
    let LiveAttempt { attempt, live_job, deadline, intent } = alive;
    let gpus = shared.roster.inspect_gpus(|gpus| intent.gpu_ids(|name| gpus.resolve(name)));
    let attempt = Arc::new(attempt.with_gpus(gpus));
    shared.leases.adopt(attempt.key, intent.options.lost_after, deadline);
    shared.roster.insert(Arc::clone(&attempt));

    let executor = Arc::clone(&shared.executor);
    let span = attempt.key.span();
    shared.tasks.spawn(async move { executor.adopt(attempt, live_job, intent).await }.instrument(span));
}

/// Uploads the outputs of an earlier process's attempt. The attempt has no process, but it is added to the lease table
/// because its `lost_after` determines the heartbeat interval.
fn resume_outputs(shared: &Arc<Shared>, ExitedAttempt { attempt, intent, exit }: ExitedAttempt) {
    let attempt = Arc::new(attempt);
    shared.leases.adopt(attempt.key, intent.options.lost_after, BootTime::now());
    shared.leases.mark_ended(attempt.key);
    shared.roster.insert(Arc::clone(&attempt));

    let executor = Arc::clone(&shared.executor);
    let span = attempt.key.span();
    shared.tasks.spawn(async move { executor.resume_outputs(attempt, intent, exit).await }.instrument(span));
}

fn job_settings(
    id: String,
    dir: &DataDir,
    options: &Options,
    recovered: &Recovered,
    limiter: Limiter,
    keys: Arc<KeySearch>,
    memory_mb: u64,
) -> JobSettings {
    // An attempt of an earlier agent process may still use the first job's directory.
    let is_unused = recovered.alive.is_empty() && recovered.exited.is_empty() && !recovered.may_have_unknown_processes;

    JobSettings {
        session: id,
        max_frozen: options.max_frozen,
        worker_id: options.worker_id.clone(),
        limiter,
        gpu_isolation: options.gpu_isolation.clone(),
        accounts: options.accounts.clone(),
        isolation: options.isolation,
        owners: (options.isolation != Isolation::Off).then(|| dir.owners()),
        keys,
        container: options.container.clone(),
        is_alone: options.container.is_some() && options.capacity == 1,
        awaits_first_job: (options.container.is_some() && is_unused).into(),
        memory_mb,
    }
}

struct ExecutorParts {
    settings: JobSettings,
    slots: Slots,
    worker_capacity: WorkerCapacity,
    files: Files,
}

/// Builds the executor, and the state that the session's tasks share.
fn build_shared(
    dir: &Arc<DataDir>,
    options: &Options,
    keeper: &LeaseKeeper,
    shutdown: &Shutdown,
    parts: ExecutorParts,
) -> Arc<Shared> {
    let ExecutorParts { settings, slots, worker_capacity, files } = parts;
    let roster = Arc::new(Roster::new(worker_capacity));
    roster.change_gpus(|gpus| gpus.set_isolating(options.gpu_isolation.is_some()));

    // A resource shortage may clear the input cache, and is reported with an immediate heartbeat.
    let cache = Arc::clone(&files.cache);
    let clear_cache = Arc::new(move || cache.clear());
    let heartbeats = Arc::clone(&roster);
    let on_change = Arc::new(move || heartbeats.schedule_heartbeat(HeartbeatTrigger::Requested));
    let shortage = ShortageMonitor::new(dir.work(), dir.homes(), dir.reserve(), clear_cache, on_change)
        .with_gpu_isolation(options.gpu_isolation.clone());

    let executor = Executor {
        histories: Saver::default(),
        dir: Arc::clone(dir),
        settings: Arc::new(settings),
        slots: Arc::new(slots),
        warm: Arc::default(),
        leases: keeper.leases(),
        roster: Arc::clone(&roster),
        shutdown: shutdown.clone(),
        capacity_wait: options.capacity_wait,
        health_check: options.health_check.clone().map(|command| HealthCheck::new(command, shortage.clone())),
        shortage,
        disk_queue: BlockingQueue::default(),
        files: Arc::new(files),
    };

    Arc::new(Shared {
        gpus: options.gpus.clone(),
        reports_gpus: AtomicBool::new(false),
        issued: options.issued.clone(),
        dir: Arc::clone(dir),
        leases: keeper.leases(),
        roster,
        executor: Arc::new(executor),
        metrics: Metrics::new(dir.work()),
        sequence: AtomicU64::new(0),
        last_leader_reply: Mutex::new(Instant::now()),
        allows_exec: options.allows_exec,
        lifetime: options.lifetime,
        start_checks: StartChecks::default(),
        dismissal: tokio::sync::Notify::new(),
        tasks: TaskTracker::new(),
    })
}

/// The configured labels, plus the built-in ones that describe the agent.
async fn worker_labels(
    options: &Options,
    cgroups: Option<&CgroupRoot>,
    limiter: &Limiter,
    keys: &Arc<KeySearch>,
) -> BTreeMap<String, String> {
    let isolation = cgroups.map_or("process-tree", CgroupRoot::kind);
    let (isolate, users) = match options.isolation {
        Isolation::All => ("true", String::new()),
        Isolation::Users => ("users", options.accounts.names().join(",")),
        Isolation::Off => ("", options.accounts.names().join(",")),
    };
    let may_expose_keys = options.isolation == Isolation::Off && options.container.is_none();
    let reads_keys = if may_expose_keys && jobs_read_keys(options, keys).await { "true" } else { "" };

    // The scheduler trusts `ISOLATE`, so `--label` must not set it.
    let mut labels = options.labels.clone();
    labels.remove(ISOLATE);
    if options.health_check.is_some() {
        labels.insert(HEALTH_CHECK.to_owned(), "true".to_owned());
    }

    let built_in = [
        KIND,
        (ISOLATION, isolation),
        (LIMITS, limiter.kinds()),
        (USERS, &users),
        (ISOLATE, isolate),
        (READS_KEYS, reads_keys),
    ];
    for (key, value) in built_in {
        if !value.is_empty() && value.len() <= MAX_LABEL_LEN {
            labels.insert(key.to_owned(), value.to_owned());
        }
    }
    labels
}

/// Whether a job that names no user could read the keys of a node or an administrator now.
async fn jobs_read_keys(options: &Options, keys: &Arc<KeySearch>) -> bool {
    let accounts = options.accounts.clone();
    let keys = Arc::clone(keys);
    blocking(move || {
        let Ok(user) = accounts.resolve("") else { return false };
        keys.in_shared_account(user.as_ref().map(Account::with_home)).is_ok_and(|key| key.is_some())
    })
    .await
}

fn registration(
    id: &str,
    options: &Options,
    gpus: usize,
    labels: BTreeMap<String, String>,
    recovered: &Recovered,
    dir: &DataDir,
) -> RegisterRequest {
    let kernel =
        |name: &str| fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default().trim().to_owned();
    let (memory_mb, storage_mb) = metrics::capacity(&dir.work());
    // Name the previous session only if all its processes are accounted for. The cluster relies on this: if an attempt
    // of the named session is neither in `adopted` nor in `dead`, the cluster concludes that it never had a process.
    let previous = dir.journal().previous_session().filter(|_| !recovered.may_have_unknown_processes);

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
        adopted: recovered.adopted.clone(),
        dead: recovered.dead.clone(),
        previous_session_id: previous.map_or_default(|id| id.to_string()),
    }
}
