//! Checks the configuration, gets the agent's identity, and starts to [serve](mod@serve).

pub mod config;
pub mod serve;
pub mod services;

use std::{fs, sync::Arc, time::Duration};

use hodei_common::certificate;
use nix::{
    sys::resource::{Resource, getrlimit, setrlimit},
    unistd::{geteuid, getpid},
};
use tokio::{sync::watch, task::spawn_blocking};

use self::{
    config::Config,
    serve::{Options, serve},
};
use crate::{
    attempts::{executor::plan::Isolation, shutdown::Shutdown},
    host::{
        clock::BootTime,
        container::{self, Container},
        error::FatalError,
        function, gpu,
        gpu_isolation::GpuIsolation,
        lifetime::Lifetime,
    },
    link::{
        enroll,
        identity::Identity,
        renewal::{self, IssueTime, Renewal},
        tls,
    },
    process::{sandbox, spawn::Program, start_error::StartErrorKind},
    store::data_dir::{CERT, DataDir},
};

/// How long a provisioned agent keeps running while it has no job and reaches no node.
const ABANDONED_AGENT_TIMEOUT: Duration = Duration::from_secs(600);
/// [`ABANDONED_AGENT_TIMEOUT`] for AWS Lambda, where an agent is billed by the millisecond and replaced in a second.
const ABANDONED_FUNCTION_TIMEOUT: Duration = Duration::from_secs(60);
const CAPACITY_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the agent, from its configuration to the end of the process.
pub async fn run(mut config: Config, shutdown: Shutdown) -> Result<(), FatalError> {
    let (container, abandoned_after) = if config.function {
        function::enter(getpid()).map_err(|error| FatalError::bad_input(format!("--function: {error}")))?;
        (Some(Container::of_function()), ABANDONED_FUNCTION_TIMEOUT)
    } else {
        // Only a provisioned agent passes its container's settings on to jobs. Any other behaves as on a plain machine.
        (Container::of_this_process().filter(|_| config.is_provisioned()), ABANDONED_AGENT_TIMEOUT)
    };

    let servers = config.servers();
    if servers.is_empty() {
        return Err(FatalError::bad_input("--server names no node"));
    }
    let lifetime = match config.ends_in {
        None => Lifetime::UNLIMITED,
        Some(Duration::ZERO) => return Err(FatalError::bad_input("--ends-in: expected a duration above zero")),
        Some(length) => Lifetime::new(BootTime::now(), length, config.drain_timeout),
    };
    check_accounts(&config)?;

    // A provisioned container needs no sandboxes: it serves one owner, and its jobs run as the image's user.
    let wanted_isolation = match (config.isolate, geteuid().is_root()) {
        _ if container.is_some() => Isolation::Off,
        (true, true) => Isolation::All,
        (true, false) => return Err(FatalError::bad_input("--isolate: the agent must run as root")),
        (false, true) => Isolation::Users,
        (false, false) => Isolation::Off,
    };

    container::create_data_parent(&config.data_dir)
        .map_err(|error| FatalError::other(format!("data directory {}: {error}", config.data_dir.display())))?;

    let visible = std::env::var(gpu::environment::VISIBLE_DEVICES).ok();
    let selection = config.gpus.clone().within(visible.as_deref());
    let mut scanner = gpu::Scanner::new("/", selection).remembering_in(&config.data_dir);
    let (initial_gpus, scanner) = spawn_blocking(move || (scanner.scan(), scanner))
        .await
        .map_err(|error| FatalError::other(format!("cannot detect GPUs: {error}")))?;
    let (gpu_sender, gpus) = watch::channel(initial_gpus);
    let gpu_isolation = config.isolate_gpus.then(|| GpuIsolation::new(gpus.clone(), config.cgroup.as_deref()));
    let gpu_isolation =
        gpu_isolation.transpose().map_err(|error| FatalError::bad_input(format!("--isolate-gpus: {error}")))?;

    let dir_existed = config.data_dir.exists();
    load_token(&mut config)?;
    let dir = Arc::new(DataDir::open(&config.data_dir)?);
    let isolation = prepare_isolation(&config, &dir, wanted_isolation)?;

    let enrolling = async {
        services::wait_for(&config.wait_for_service).await?;
        load_or_enroll(&config, &dir, &servers).await
    };
    let enrollment = tokio::select! {
        identity = enrolling => identity,
        () = shutdown.due(&lifetime) => return Ok(()),
    };
    let was_refused = enrollment.is_err() && !dir_existed && !dir.pki().exists();
    if was_refused {
        // The cluster refused the agent: remove the directory that this start has created.
        let _ = fs::remove_dir_all(&config.data_dir);
    }
    let identity = enrollment?;

    let worker_id = identity.worker_id.clone();

    // The dialer picks up each renewed certificate through this channel.
    let (tls_sender, tls_receiver) = watch::channel(tls::client_config(identity.clone())?);
    let dialer = tls::TlsDialer::new(tls_receiver);
    let issued = IssueTime::of(&identity.certificate);
    let removed_cas = dialer.removed_cas();
    let renewal = Renewal::new(Arc::clone(&dir), servers.clone(), &identity, removed_cas, tls_sender, issued.clone());

    let options = Options {
        worker_id,
        cluster_id: certificate::parts(&identity.certificate.uri).map_or_default(|[cluster, ..]| cluster.to_owned()),
        issued,
        servers,
        capacity: config.capacity(),
        cpus: config.cpus,
        memory_mb: config.memory_mb,
        capacity_wait: CAPACITY_WAIT_TIMEOUT,
        max_frozen: Some(config.max_frozen).filter(|limit| !limit.is_zero() && !config.function),
        gpus,
        gpu_isolation,
        health_check: config.health_check.clone(),
        labels: config.labels(),
        drain_timeout: config.drain_timeout,
        lifetime,
        allows_exec: !config.no_exec,
        input_cache_mb: config.input_cache_mb,
        accounts: config.accounts(),
        isolation,
        cgroup: config.cgroup.clone(),
        watchdog: Program::default(),
        container,
        abandoned_after: config.is_provisioned().then_some(abandoned_after),
    };

    tokio::select! {
        ended = serve(dir, dialer, options, shutdown) => ended,
        never = scanner.watch(gpu_sender) => match never {},
        () = renewal.run() => unreachable!("it never ends"),
    }
}

/// Checks the users named in flags. At the first start, an unknown user is probably a typo, and is an error. Later it
/// only causes a warning: the account may be deleted or its directory service down, and other users' jobs must still
/// run.
fn check_accounts(config: &Config) -> Result<(), FatalError> {
    for (flag, error) in config.accounts().unusable() {
        if error.kind == StartErrorKind::NotPermitted || !is_enrolled(config) {
            return Err(FatalError::bad_input(format!("{flag}: {}", error.message)));
        }
        tracing::warn!("{flag}: {}; no job can run as this user", error.message);
    }
    Ok(())
}

/// Tests that jobs can be isolated here, before enrollment consumes the token, and returns whose jobs will be. This
/// blocks, which is harmless so early.
fn prepare_isolation(config: &Config, dir: &DataDir, wanted: Isolation) -> Result<Isolation, FatalError> {
    if wanted == Isolation::Off {
        return Ok(Isolation::Off);
    }

    let open_dir = dir.open_to_others();
    let tested = match &open_dir {
        // Without a flag, nobody has accepted that another user could gain root through the agent's files.
        Some(open) if wanted == Isolation::Users => Err(format!("another user can write to {}", open.display())),
        _ => sandbox::self_test(&Program::default(), &dir.owners(), &dir.work()),
    };
    if let Some(open) = open_dir.filter(|_| config.isolate || config.job_user.is_some()) {
        tracing::warn!(dir = %open.display(), "another user can replace the agent's files; let only the agent's user write here");
    }

    match tested {
        Ok(()) => {
            // Raise the limit of open files, because each sandbox uses ten descriptors.
            let limits = getrlimit(Resource::RLIMIT_NOFILE);
            let _ = limits.and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
            Ok(wanted)
        }
        Err(reason) if wanted == Isolation::All => Err(FatalError::bad_input(format!("--isolate: {reason}"))),
        Err(reason) => {
            tracing::info!(
                reason,
                "cannot isolate jobs, so this worker runs only those of administrators or of its team"
            );
            Ok(Isolation::Off)
        }
    }
}

/// Reads the token file, and rejects a missing or malformed token before the data directory is created. An enrolled
/// agent needs no token.
fn load_token(config: &mut Config) -> Result<(), FatalError> {
    let file_read = config.read_token_file();
    if is_enrolled(config) {
        return Ok(());
    }

    file_read.map_err(FatalError::bad_input)?;
    match config.token.as_deref().filter(|token| !token.trim().is_empty()) {
        Some(token) => enroll::parse_token(token).map(drop),
        None => Err(FatalError::bad_input(format!(
            "{} holds no identity yet: the first start needs --token or HODEI_TOKEN",
            config.data_dir.display()
        ))),
    }
}

fn is_enrolled(config: &Config) -> bool {
    config.data_dir.join("pki").join(CERT).exists()
}

/// Loads the agent's identity. Enrolls if there is none, or if the cluster has removed the worker and the token is new.
async fn load_or_enroll(config: &Config, dir: &Arc<DataDir>, servers: &[String]) -> Result<Identity, FatalError> {
    let token = config.token.as_deref().unwrap_or_default();
    if let Some(identity) = Identity::load(&dir.pki())? {
        identity.check_token(token)?;
        dir.check_worker(&identity.worker_id)?;

        let is_new_token = token.parse().is_ok_and(|token| enroll::is_new_token(&dir.pki(), &token));
        if !is_new_token {
            return Ok(identity);
        }
        if !renewal::is_removed(dir, &identity, servers).await {
            let advice = format!("run `hodei-node worker remove {}` and restart the agent", identity.worker_id);
            tracing::warn!("the new token and its team have no effect on an enrolled agent; to use them, {advice}");
            return Ok(identity);
        }

        tracing::info!(worker = identity.worker_id, "the cluster has removed this agent; enrolling with the new token");
        dir.set_worker(None)?;
        let pki = dir.pki();
        // Remove the certificate first: without it there is no identity, even if a crash leaves the other files.
        fs::remove_file(pki.join(CERT))
            .and_then(|()| fs::remove_dir_all(&pki))
            .map_err(|error| FatalError::bad_input(format!("{}: {error}", pki.display())))?;
    }

    let requested_id = config.worker_id.map_or_default(|id| id.to_string());
    let identity = enroll::enroll(&dir.pki(), token, servers, &requested_id).await?;
    dir.set_worker(Some(&identity.worker_id))?;
    Ok(identity)
}
