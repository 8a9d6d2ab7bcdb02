//! The agent runs jobs on one machine for a Hodei cluster.
//!
//! **Terms.**
//!
//! - A *worker* is an installed agent. Its certificate identifies it.
//! - A *session* is one process of a worker.
//! - A *stream* connects the session to one node, its *gateway*. A stream can break at any time. The session then opens
//!   another one, to any node.
//! - An *attempt* is one try at running a job. Its *fence* distinguishes it from every other attempt.
//! - A *lease* says until when an attempt may run.
//!
//! **Data flow.** [`run`] does this:
//!
//! 1. It locks the data directory ([`data_dir`]). On the first start it exchanges a token for a certificate
//!    ([`trust::enrol`]).
//! 2. It takes over the jobs of an earlier process ([`recover`]) and opens a session ([`session`]).
//! 3. The node sends `RunJob`. The [`roster`] and the lease table ([`lease`]) admit the attempt, and the [`executor`]
//!    runs it, captures its output ([`log`]), moves its [`files`] and writes its result to disk.
//! 4. When the stream has room, the agent derives the next message from the state of its attempts. So nothing is lost
//!    with a stream, and no queue grows.
//! 5. When the node has acknowledged the end of an attempt, the agent forgets the attempt.
//!
//! **What ends a job.**
//!
//! - Its main process exits.
//! - Its [`watchdog`], a separate process, kills it: when its timeout passes, when its lease expires, on an order of
//!   the agent, or when the watchdog gets SIGTERM.
//! - If the watchdog has died, the watchdog's guardian kills the job. If both have died, this agent process or the next
//!   one does.
//! - If the watchdog is stopped or stuck, the [`lease_keeper`] kills the job.
//!
//! A job outlives its agent for as long as its lease lasts. The next agent on the same data directory adopts the job.
//! Only if the agent is the first process of a container, its end is the end of all jobs ([`container`]).
//!
//! **Layers.** Each of these uses only those before it:
//!
//! 1. [`clock`], [`disk`], [`socket`] and [`cgroup`] know nothing of jobs.
//! 2. [`log`] handles the output of a job. [`intent`] describes an attempt before its start, and [`journal`] stores
//!    this.
//! 3. [`watchdog`] starts one job at a time and ends it. [`lease_keeper`] tells the watchdogs when leases are extended
//!    or lost.
//! 4. [`executor`] runs attempts, and [`recover`] takes over those of an earlier process.
//! 5. [`session`] talks to a node.
//!
//! **Files of jobs.** The agent never follows a path that a job could write with its own rights ([`job_dir`]).
//!
//! **Identity.** The agent renews its certificate while it runs ([`trust::renewal`]). An expired certificate does not
//! lock the agent out.

pub mod attempt;
pub mod blocking_queue;
pub mod capacity;
pub mod cgroup;
pub mod clock;
pub mod config;
pub mod container;
pub mod data_dir;
pub mod decline;
pub mod disk;
pub mod error;
pub mod executor;
pub mod files;
pub mod gpu;
pub mod holder;
pub mod intent;
pub mod job_dir;
pub mod journal;
mod kernel_file;
pub mod key;
pub mod lease;
pub mod lease_keeper;
pub mod lifetime;
pub mod log;
pub mod metrics;
pub mod recover;
pub mod reserve;
pub mod roster;
pub mod session;
pub mod shortage;
pub mod shutdown;
pub mod socket;
pub mod terminal;
pub mod trust;
mod usage;
pub mod users;
pub mod watchdog;

use std::{
    collections::BTreeMap,
    fs,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

pub use hodei_common::{armed, failpoint, seal};
use hodei_proto::v1::{Capacity, RegisterRequest};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{Instant, timeout},
};
use tokio_util::task::TaskTracker;
use tracing::Instrument as _;

use crate::{
    blocking_queue::BlockingQueue,
    capacity::WorkerCapacity,
    cgroup::{CgroupRoot, Mounts},
    config::Config,
    container::Container,
    data_dir::DataDir,
    error::Exit,
    executor::{Executor, account::Accounts, limits::Limiter, slots::Slots},
    files::{Files, cache::Cache, nodes::Nodes},
    lease_keeper::LeaseKeeper,
    lifetime::Lifetime,
    metrics::Metrics,
    recover::{ExitedAttempt, LiveAttempt, Recovered},
    roster::{Heartbeat, Roster},
    session::{
        Session, Shared,
        link::{Dial, Servers, VERSION},
    },
    shortage::Shortage,
    shutdown::{Ending, Shutdown},
    trust::{
        enrol,
        identity::Identity,
        renewal::{self, IssueTime, Renewal},
        tls,
    },
    watchdog::handle::Program,
};

/// How long tasks that write to disk may take when the process ends.
const TASK_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The label that says how the agent keeps the processes of a job together: `cgroup2`, `cgroup1` or `process-tree`.
pub const ISOLATION: &str = "hodei.isolation";

/// The label that says which resources of a job the agent can limit: `memory,cpu`, one of them, or `none`.
pub const LIMITS: &str = "hodei.limits";
/// The label that lists the users that jobs may run as. It is absent if jobs may run as any user.
pub const USERS: &str = "hodei.users";
/// The label that says what an agent can do: since 2, it reads what jobs write for the cluster; since 3, it moves files.
pub const KIND: (&str, &str) = ("hodei.agent", "3");
/// The longest value of a label.
const LONGEST_LABEL: usize = 256;

/// How long an agent that a provider has started continues without a job and without a node.
const ABANDONED_AGENT_TIMEOUT: Duration = Duration::from_secs(600);
const CAPACITY_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the agent, from its configuration to the end of the process.
pub async fn run(mut config: Config, shutdown: Shutdown) -> Result<(), Exit> {
    // An agent that somebody else runs in a container gives jobs the same environment as on a machine.
    let container = Container::of_this_process().filter(|_| config.is_provisioned());
    let servers = config.servers();
    if servers.is_empty() {
        return Err(Exit::bad_input("--server names no node"));
    }
    let lifetime = match config.ends_in {
        None => Lifetime::UNLIMITED,
        Some(Duration::ZERO) => return Err(Exit::bad_input("--ends-in: expected a duration above zero")),
        Some(length) => Lifetime::new(clock::Boot::now(), length, config.drain_timeout),
    };
    config.accounts().check().map_err(|(flag, why)| Exit::bad_input(format!("{flag}: {}", why.message)))?;
    let existed = config.data_dir.exists();
    // An agent that has its certificate starts without the file, too.
    if let Err(why) = config.read_token_file()
        && !is_enrolled(&config)
    {
        return Err(Exit::bad_input(why));
    }
    check_token_before_writing(&config)?;
    let dir = Arc::new(DataDir::open(&config.data_dir)?);
    if let Some(open) = config.accounts().by_default.and_then(|_| dir.open_to_others()) {
        tracing::warn!(dir = %open.display(), "another user can replace the agent's files; let only the agent's user write here");
    }
    let identity = tokio::select! {
        identity = identify(&config, &dir, &servers) => identity,
        () = shutdown.due(&lifetime) => return Ok(()),
    };
    let identity = identity.inspect_err(|_| {
        if !existed && !dir.pki().exists() {
            // The cluster refused the agent: remove the directory that this start has created.
            let _ = fs::remove_dir_all(&config.data_dir);
        }
    })?;
    let worker_id = identity.worker_id.clone();
    let gpus = config.gpus.clone();
    let gpus = spawn_blocking(move || gpus.resolve())
        .await
        .map_err(|error| Exit::other(format!("cannot look for GPUs: {error}")))?;
    let certificate = identity.certificate.clone();
    let (renewed, tls) = watch::channel(tls::client_config(identity)?);
    let issued = IssueTime::of(&certificate);
    let renewal = Renewal::new(Arc::clone(&dir), servers.clone(), certificate, renewed, issued.clone());
    let options = Options {
        worker_id,
        issued,
        servers,
        capacity: config.capacity(),
        cpus: config.cpus,
        memory_mb: config.memory_mb,
        capacity_wait: CAPACITY_WAIT_TIMEOUT,
        gpus,
        labels: config.labels(),
        drain_timeout: config.drain_timeout,
        lifetime,
        allows_exec: !config.no_exec,
        input_cache_mb: config.input_cache_mb,
        accounts: config.accounts(),
        cgroup: config.cgroup.clone(),
        watchdog: Program::default(),
        container,
        abandoned_after: config.is_provisioned().then_some(ABANDONED_AGENT_TIMEOUT),
    };
    tokio::select! {
        ended = serve(dir, tls::TlsDialer::new(tls), options, shutdown) => ended,
        () = renewal.run() => unreachable!("it never ends"),
    }
}

/// Refuses a missing or malformed token before the data directory is created.
fn check_token_before_writing(config: &Config) -> Result<(), Exit> {
    if is_enrolled(config) {
        return Ok(());
    }
    match config.token.as_deref().filter(|token| !token.trim().is_empty()) {
        Some(token) => enrol::parse_token(token).map(drop),
        None => Err(Exit::bad_input(format!(
            "{} holds no identity yet: the first start needs --token or HODEI_TOKEN",
            config.data_dir.display()
        ))),
    }
}

fn is_enrolled(config: &Config) -> bool {
    config.data_dir.join("pki").join(trust::identity::CERT).exists()
}

async fn identify(config: &Config, dir: &Arc<DataDir>, servers: &[String]) -> Result<Identity, Exit> {
    let token = config.token.as_deref().unwrap_or_default();
    if let Some(identity) = Identity::load(&dir.pki())? {
        identity.check_token(token)?;
        dir.check_worker(&identity.worker_id)?;
        let new = token.parse().is_ok_and(|token| enrol::is_new(&dir.pki(), &token));
        if !new || !renewal::is_removed(dir, &identity, servers).await {
            return Ok(identity);
        }
        tracing::info!(worker = identity.worker_id, "the cluster has removed this agent; it enrols with its new token");
        dir.set_worker(None)?;
        let pki = dir.pki();
        // Remove the certificate first: without it there is no identity, even if a crash leaves the other files.
        fs::remove_file(pki.join(trust::identity::CERT))
            .and_then(|()| fs::remove_dir_all(&pki))
            .map_err(|error| Exit::bad_input(format!("{}: {error}", pki.display())))?;
    }
    let wish = config.worker_id.map(|id| id.to_string()).unwrap_or_default();
    let identity = enrol::enrol(&dir.pki(), token, servers, &wish).await?;
    dir.set_worker(Some(&identity.worker_id))?;
    Ok(identity)
}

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
    /// The GPUs for jobs, by the names that CUDA has for them; at most 1,024.
    pub gpus: Vec<String>,
    /// Labels by which jobs select workers.
    pub labels: BTreeMap<String, String>,
    /// How long running jobs may continue after the agent is asked to stop.
    pub drain_timeout: Duration,
    pub lifetime: Lifetime,
    pub allows_exec: bool,
    /// The limit of the cache for inputs; `None`: it depends on the size of the disk.
    pub input_cache_mb: Option<u64>,
    pub accounts: Accounts,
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
    let (recovering, given) = (Arc::clone(&dir), options.cgroup.clone());
    let (found, cgroups, limiter) = spawn_blocking(move || find(&recovering, given.as_deref()))
        .await
        .map_err(|error| Exit::other(format!("cannot recover: {error}")))?
        .map_err(failed)?;
    if cgroups.is_none() {
        tracing::warn!(
            "cannot create cgroups: if a job's watchdog and guardian both die, some of its processes may survive"
        );
    }
    let id = dir.journal().session().to_string();
    let isolation = cgroups.as_ref().map_or("process-tree", CgroupRoot::kind);
    let users = options.accounts.names().join(",");
    let own = [(ISOLATION, isolation), (LIMITS, limiter.kinds()), (USERS, &users)];
    let registration = registration(&id, &options, own, &found, &dir);
    let capacity = registration.capacity.unwrap_or_default();
    let room = WorkerCapacity::new(&capacity, options.gpus.clone());
    let (dialer, servers) = (Arc::new(dialer), Servers::new(options.servers.clone(), &dir.remembered().peers));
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
        shutdown.due(&options.lifetime).await;
        let patience = options.drain_timeout.min(options.lifetime.left());
        shutdown.drain(&shared.roster, patience, options.lifetime.end, session.announce_drain(patience)).await
    };
    let ended = tokio::select! {
        exit = session.run() => Err(exit),
        exit = session.abandoned(options.abandoned_after) => Err(exit),
        ending = drained => Ok(ending),
    };
    // After an orderly end no job runs on. The next process reports the jobs that are killed here.
    keeper.leases().kill_all();
    if ended == Ok(Ending::AtOnce) {
        return Ok(());
    }
    session.unregister().await;
    let unused = shared.executor.slots.unused(Duration::ZERO);
    shared.tasks.spawn_blocking(move || unused.iter().for_each(|slot| slot.end()));
    shared.tasks.close();
    let _ = timeout(TASK_SHUTDOWN_TIMEOUT, shared.tasks.wait()).await;
    ended.map(|_| ())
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
    let (executor, span) = (Arc::clone(&shared.executor), attempt.key.span());
    shared.tasks.spawn(async move { executor.adopt(attempt, live_job, intent).await }.instrument(span));
}

/// Uploads the outputs of an attempt of an earlier process. Its lease only sets the pace of heartbeats.
fn resume_outputs(shared: &Arc<Shared>, ExitedAttempt { attempt, intent, exit }: ExitedAttempt) {
    let attempt = Arc::new(attempt);
    shared.leases.adopt(attempt.key, intent.terms.lost_after, clock::Boot::now());
    shared.leases.ended(attempt.key);
    shared.roster.insert(Arc::clone(&attempt));
    let (executor, span) = (Arc::clone(&shared.executor), attempt.key.span());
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
    let roster = Arc::new(Roster::new(room));
    let heartbeats = Arc::clone(&roster);
    let executor = Executor {
        dir: Arc::clone(dir),
        session: id.clone(),
        worker_id: options.worker_id.clone(),
        slots: Arc::new(Slots::new(dir.slots(), dir.work(), options.watchdog.clone(), cgroups)),
        limiter,
        leases: keeper.leases(),
        roster: Arc::clone(&roster),
        shutdown: shutdown.clone(),
        accounts: options.accounts.clone(),
        capacity_wait: options.capacity_wait,
        has_gpus: !options.gpus.is_empty(),
        container: options.container.clone(),
        is_alone: options.container.is_some() && options.capacity == 1,
        shortage: Shortage::new(dir.work(), dir.reserve(), Arc::clone(&files.cache), move || {
            heartbeats.heartbeat(Heartbeat::Asked);
        }),
        disk_queue: BlockingQueue::default(),
        files,
    };
    Arc::new(Shared {
        id,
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
        tasks: TaskTracker::new(),
    })
}

fn registration(
    id: &str,
    options: &Options,
    own: [(&str, &str); 3],
    found: &Recovered,
    dir: &DataDir,
) -> RegisterRequest {
    let kernel =
        |name: &str| fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default().trim().to_owned();
    let (memory_mb, storage_mb) = metrics::capacity(&dir.work());
    let previous = dir.journal().previous().filter(|_| !found.doubt);
    let mut labels = options.labels.clone();
    labels.insert(KIND.0.to_owned(), KIND.1.to_owned());
    // A label without a value is left out, and so is one whose value is longer than labels may be.
    let own = own.into_iter().filter(|(_, value)| (1..=LONGEST_LABEL).contains(&value.len()));
    labels.extend(own.map(|(key, value)| (key.to_owned(), value.to_owned())));
    RegisterRequest {
        session_id: id.to_owned(),
        capacity: Some(Capacity {
            slots: options.capacity,
            cpu_millis: u64::from(options.cpus.unwrap_or_else(config::cores)) * 1_000,
            memory_mb: options.memory_mb.map_or(memory_mb, u64::from),
            storage_mb,
            gpu: u32::try_from(options.gpus.len()).expect("a bounded number"),
        }),
        labels,
        version: VERSION.to_owned(),
        architecture: std::env::consts::ARCH.to_owned(),
        kernel: kernel("osrelease"),
        hostname: kernel("hostname"),
        boot_id: intent::boot_id(),
        adopted: found.adopted.clone(),
        dead: found.dead.clone(),
        previous_session_id: previous.map(|id| id.to_string()).unwrap_or_default(),
    }
}
