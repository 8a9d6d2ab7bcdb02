//! Prepares the start of an attempt, and orders it.
//!
//! The steps have a fixed order, so that the next agent process can clean up after a crash at any point: a slot with
//! its watchdog, the cgroup, the intent on disk, the private directory, the inputs, the process.

mod command;
mod environment;
mod user;

use std::{
    ffi::CString,
    io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use hodei_proto::v1::{Checkpoint, JobOwner, JobSpec, OutputPolicy};
use nix::libc;

use super::{
    limits::Limiter,
    secrets::Secrets,
    slots::{Slot, Slots, Workspace, group_name},
    stable_dir,
    warm::{self, Identity},
};
use crate::{
    attempts::{
        files,
        lease_keeper::{Leases, TreeHandle},
    },
    host::{
        cgroup::Cgroup,
        container::Container,
        gpu::{self, GpuId},
        gpu_isolation::GpuIsolation,
        job_dir::{self, Access, gate},
        keys::KeySearch,
    },
    log::capture::WhenFull,
    process::{
        account::{Account, Accounts},
        owners::Owners,
        sandbox::Layout,
        spawn::Image,
        start_error::StartError,
    },
    slurm,
    store::{
        checkpoint::CheckpointDir,
        data_dir::{AttemptDirs, discard},
        intent::{AttemptOptions, Intent, Outputs, ResourceRequest},
        journal::{Journal, UnsyncedRecord},
        key::AttemptKey,
    },
    watchdog::{
        handle::OrderSender,
        launch::{Launch, WarmOptions},
        oom_score,
        reports::Reports,
        suspension::SuspensionLimits,
    },
};

/// The time between SIGTERM and SIGKILL if the job or its cancellation does not name one.
pub const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The private directory of a container's first job. Build tools record absolute paths, so the jobs of a pipeline need
/// the same one. The manual names it.
const FIRST_JOB_DIR: &str = "first";

/// A job as the node has sent it.
pub struct Job {
    pub spec: JobSpec,
    /// The resources that count against the worker's capacity. The memory in `spec` can differ, because it holds the
    /// limit to enforce if the node has sent a separate one.
    pub requested: ResourceRequest,
    /// `None` if the node's release does not send the owner.
    pub owner: Option<JobOwner>,
    pub secrets: Secrets,
    /// The node's reason why the job cannot be started; empty if there is none.
    pub cannot_start: String,
    /// How long the lease lasts after the last extension.
    pub lost_after: Duration,
    /// The job's checkpoints, newest first.
    pub resume_from: Vec<Checkpoint>,
    /// Whether the last attempt has failed with a checkpoint on probation, which `resume_from` now lacks.
    pub is_fallback: bool,
    /// See [`CheckpointDir::keeps_unconfirmed`].
    pub keeps_unconfirmed: bool,
    /// See [`hodei_proto::v1::RunJob::saves_changes`].
    pub saves_changes: bool,
    /// See [`Intent::always_uploads`].
    pub always_uploads: bool,
    /// See [`Intent::was_excused`].
    pub was_excused: bool,
}

/// Whose jobs run as their owners, and in sandboxes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    Off,
    /// Those that the node calls [confined](JobOwner::is_confined): the jobs of plain users.
    Users,
    All,
}

/// The settings that apply to all jobs of a session.
pub struct JobSettings {
    /// How long a job without a lease stays frozen. `None` if it is killed at once.
    pub max_frozen: Option<Duration>,
    pub session: String,
    /// The id of the worker, which jobs find in their environment.
    pub worker_id: String,
    pub limiter: Limiter,
    /// Set if jobs can open only their own GPUs.
    pub gpu_isolation: Option<GpuIsolation>,
    pub accounts: Accounts,
    pub isolation: Isolation,
    /// Set if any jobs are isolated.
    pub owners: Option<Owners>,
    pub keys: Arc<KeySearch>,
    /// The environment and working directory that jobs inherit from the agent's container.
    pub container: Option<Container>,
    /// Whether each job is the only job that runs in the agent's container.
    pub is_alone: bool,
    /// Whether the next job is the first one of the agent's container, and so gets a constant path.
    pub awaits_first_job: AtomicBool,
    /// The memory that the worker offers, in MiB.
    pub memory_mb: u64,
}

impl JobSettings {
    fn dir_access(&self) -> Access {
        if self.is_alone { Access::AllUsers } else { Access::Owner }
    }
}

/// Everything that is needed to start an attempt.
#[derive(Clone)]
pub struct Plan {
    pub key: AttemptKey,
    pub job: Arc<Job>,
    pub dirs: AttemptDirs,
    /// The attempt's GPUs; `None` if the agent does not restrict the GPUs of jobs.
    pub gpus: Option<Vec<GpuId>>,
    pub settings: Arc<JobSettings>,
    /// The id of the slot, if the job runs in a [`warm`] process that is kept for further attempts.
    pub warm_slot: Option<String>,
}

/// The slot and cgroups that an attempt holds while its process runs.
pub struct Allocation {
    /// The slot, which the attempt shares with those before and after it.
    pub slot: Arc<Slot>,
    /// The workspace, which only this attempt uses.
    pub workspace: Workspace,
    /// The cgroups that limit the attempt's resources.
    limits: Vec<Cgroup>,
}

/// An attempt that has its slot, and whose [`Intent`] is written to the journal.
pub struct PreparedAttempt {
    pub allocation: Allocation,
    pub intent: Intent,
    /// How far the preparation has got, or the error that prevents the start of the process.
    pub ready: Result<Readiness, StartError>,
}

pub enum Readiness {
    Ready(ProcessSpec),
    /// The private directory exists and belongs to this user. Fetch the inputs, then call [`Plan::process_spec`].
    AwaitsInputs(Option<Account>),
}

/// The input from which the watchdog starts the process.
pub struct ProcessSpec {
    image: Image,
    stdin: Option<OwnedFd>,
    pub masked: Vec<CString>,
    /// See [`files::inline`].
    pub task_file_base64: Option<String>,
}

impl Plan {
    /// The identity that a warm process must have to run this attempt; `None` if the job is not warm. Blocking.
    pub fn identity(&self) -> Option<Identity> {
        if !warm::may_stay_warm(&self.job.spec) {
            return None;
        }

        let user = self.user().ok()?;
        let layout = self.layout(user.as_ref());
        let gpus = self.gpus.clone().unwrap_or_default();
        Some(Identity::new(&self.job.spec, self.job.owner.clone(), user, layout, gpus))
    }

    /// Like [`Plan::prepare`], but uses the given slot of a warm process. All attempts of that process have the same
    /// private directory.
    pub fn prepare_warm(
        &mut self,
        (slot, workspace): (Arc<Slot>, Workspace),
        journal: &Journal,
    ) -> io::Result<(PreparedAttempt, UnsyncedRecord)> {
        self.dirs.private.clone_from(&workspace.reusable_dir);
        self.warm_slot = Some(slot.id.clone());
        self.prepare_in((slot, workspace), journal)
    }

    /// Takes a slot, writes the intent, and creates the job's directory and sandbox. Blocking.
    ///
    /// # Errors
    /// Fails if the slot cannot be created or the intent cannot be written. No process has been started then.
    pub fn prepare(
        &mut self,
        lane: usize,
        journal: &Journal,
        slots: &Slots,
    ) -> io::Result<(PreparedAttempt, UnsyncedRecord)> {
        self.prepare_in(slots.take(lane)?, journal)
    }

    /// Like [`Plan::prepare`], for an attempt that is queued behind a short job. Reuses the workspace's directory, and
    /// never starts a watchdog: returns `None` if the lane has none that accepts jobs.
    pub fn prepare_queued(
        &mut self,
        lane: usize,
        journal: &Journal,
        slots: &Slots,
    ) -> io::Result<Option<(PreparedAttempt, UnsyncedRecord)>> {
        let Some((slot, workspace)) = slots.take_ready(lane) else { return Ok(None) };
        self.dirs.private.clone_from(&workspace.reusable_dir);
        self.prepare_in((slot, workspace), journal).map(Some)
    }

    /// Applies the resource limits, writes the intent, and creates the job's directory and sandbox in the given slot.
    /// Returns the attempt, and the journal record that the caller must sync before the start.
    ///
    /// Fails only if the intent cannot be written. Other errors, such as an unknown user, are returned in
    /// [`PreparedAttempt::ready`].
    fn prepare_in(
        &mut self,
        (slot, mut workspace): (Arc<Slot>, Workspace),
        journal: &Journal,
    ) -> io::Result<(PreparedAttempt, UnsyncedRecord)> {
        // A warm process keeps the limits of its first attempt.
        let limits = match &mut workspace.warm_state {
            Some(warm_state) => {
                if !warm_state.is_reused {
                    warm_state.limits =
                        self.apply_limits(&format!("{}-limits", group_name(&slot.id)), workspace.cgroup.as_ref());
                }
                warm_state.limits.clone()
            }
            None => self.apply_limits(&self.key.full_name(), workspace.cgroup.as_ref()),
        };

        if self.settings.awaits_first_job.swap(false, Ordering::Relaxed) {
            self.set_private_dir(&mut workspace, self.dirs.private.with_file_name(FIRST_JOB_DIR));
        }
        let user = self.user();
        if self.settings.owners.is_some()
            && let Ok(user) = &user
        {
            self.choose_parent_dir(&mut workspace, user.as_ref());
        }
        let has_dir = user.as_ref().is_ok_and(|user| self.claim_stable_dir(user.as_ref()));

        crate::failpoint!("agent::before-intent");
        let mut intent =
            Intent::new(self.key, &self.settings.session, self.attempt_options(), workspace.cgroup.as_ref(), &limits)
                .in_slot(&slot.id)
                .with_private_dir(&self.dirs.private)
                .with_resources(self.job.requested, self.gpus.as_deref().unwrap_or_default());
        intent.was_excused = self.job.was_excused;
        if let Ok(user) = &user {
            let ids = user.as_ref().map(|user| &user.ids);
            intent.outputs = Outputs::of(&self.job.spec, ids);
            intent.checkpoint = CheckpointDir::of(&self.job.spec, ids, self.job.keeps_unconfirmed).map(Box::new);
            intent.always_uploads = self.job.always_uploads && intent.has_uploads();
        }

        let mut allocation = Allocation { slot, workspace, limits };
        match journal.write_intent(&intent) {
            Ok(written) => {
                let ready = user.and_then(|user| self.prepare_workspace(&mut allocation, user, has_dir));
                Ok((PreparedAttempt { allocation, intent, ready }, written))
            }
            Err(error) => {
                self.release(allocation);
                Err(error)
            }
        }
    }

    /// Puts an isolated job's private directory inside its user's [`gate`] directory, and any other job's outside: a
    /// reusable directory may still have the path of an earlier job.
    fn choose_parent_dir(&mut self, workspace: &mut Workspace, user: Option<&Account>) {
        let work = job_dir::work_dir_of(&self.dirs.private);
        let mut private =
            if self.owners().is_some() { gate::path(work, user.map(|user| &user.ids)) } else { work.to_owned() };
        private.extend(self.dirs.private.file_name());
        self.set_private_dir(workspace, private);
    }

    /// Moves a job with checkpoints to its [stable directory](stable_dir). Returns whether that has been created.
    fn claim_stable_dir(&mut self, user: Option<&Account>) -> bool {
        let has_checkpoints = files::of(&self.job.spec).is_some_and(|files| !files.checkpoint.is_empty());
        if !has_checkpoints || self.dirs.private.ends_with(FIRST_JOB_DIR) {
            return false;
        }

        let owner = self.job.owner.as_ref().map_or("", |owner| &owner.id);
        let ids = user.map(|user| &user.ids);
        let claimed = stable_dir::claim(&self.dirs.private, owner, &self.job.spec, ids, self.settings.dir_access());
        let Some(private) = claimed else { return false };
        self.dirs.private = private;
        true
    }

    /// Changes the path of the private directory, before it is created.
    fn set_private_dir(&mut self, workspace: &mut Workspace, private: PathBuf) {
        if self.dirs.private == workspace.reusable_dir {
            workspace.set_reusable_dir(&private);
        }
        self.dirs.private = private;
    }

    /// Orders the watchdog to start the process, if the lease has not expired. From then on, the lease keeper guards
    /// the lease. The intent must be durable.
    ///
    /// # Errors
    /// The process was not started.
    pub fn order(
        &self,
        allocation: &Allocation,
        ready: ProcessSpec,
        leases: &Leases,
    ) -> Result<(OrderSender, Reports), StartError> {
        crate::failpoint!("agent::after-intent");
        let deadline = leases.deadline(self.key).ok_or_else(StartError::lease_expired)?;

        let duration_if_set = |ms: u64| (ms > 0).then(|| Duration::from_millis(ms));
        let dir = |group: &Cgroup| group.dir().to_owned();
        let sandbox = allocation.workspace.sandbox.as_ref().map(|sandbox| &sandbox.handle);
        let warm_state = allocation.workspace.warm_state.as_ref();
        let launch = Launch {
            image: ready.image,
            cgroup: allocation.workspace.cgroup.as_ref().map(dir),
            limits: allocation.limits.iter().map(dir).collect(),
            is_alone: self.settings.is_alone,
            deadline,
            suspension: (self.settings.max_frozen)
                .map(|total| SuspensionLimits { total, without_agent: self.job.lost_after }),
            timeout: duration_if_set(self.job.spec.timeout_ms),
            setup_timeout: self.setup_timeout(),
            warm: warm_state
                .map(|warm_state| WarmOptions { is_reused: warm_state.is_reused, idle_timeout: warm::IDLE_TIMEOUT }),
            task_file_base64: ready.task_file_base64,
            grace: duration_if_set(self.job.spec.grace_period_ms).unwrap_or(DEFAULT_GRACE_PERIOD),
            masked: ready.masked,
            private: self.dirs.private.clone(),
            is_isolated: sandbox.is_some(),
            no_new_privs: sandbox.is_some_and(|sandbox| sandbox.no_new_privs),
            memory_permille: oom_score::requested_permille(self.job.requested.memory_mb, self.settings.memory_mb),
            checkpoint: CheckpointDir::watchdog_settings(&self.job.spec),
        };

        let name = self.key.full_name();
        let watchdog = &allocation.slot.watchdog;
        let reports = watchdog.reports(Some(&name));
        crate::failpoint!("agent::before-spawn");
        let namespaces = sandbox.into_iter().flat_map(|sandbox| sandbox.namespaces.iter());
        watchdog.launch(&name, &launch, namespaces.chain(&ready.stdin))?;
        crate::failpoint!("agent::after-spawn");

        let orders = watchdog.orders(Some(&name));
        // From now on, the lease keeper tells the watchdog of lease extensions, and kills the process tree if the lease
        // is lost. It works even if the async runtime is stuck.
        leases.watch(
            self.key,
            TreeHandle::new(orders.clone(), allocation.workspace.cgroup.clone()).into(),
            Some(deadline),
        );
        Ok((orders, reports))
    }

    /// Releases the resources of an attempt that was not started. Blocking.
    pub fn release(&self, Allocation { slot, mut workspace, limits }: Allocation) {
        if workspace.warm_state.is_some() {
            slot.evict();
            let _ = slot.close();
        }

        limits.iter().for_each(Cgroup::remove);
        if !workspace.clear(&self.dirs.private) {
            discard(&self.dirs.private);
        }

        workspace.discard_cgroup_if_dirty(self.is_limited());
        let must_shut_down = slot.release(workspace);
        if must_shut_down {
            slot.shut_down();
        }
    }

    /// Whether the job's cgroup may have limits.
    pub fn is_limited(&self) -> bool {
        self.job.spec.resources.as_ref().is_some_and(|resources| resources.memory_mb > 0 || resources.cpu_millis > 0)
    }

    /// How long the job may take to report on a socket that its setup is done. Interactive jobs have no such timeout,
    /// because their wrapper process does not pass the socket on to the program.
    fn setup_timeout(&self) -> Option<Duration> {
        let JobSpec { setup_timeout_ms, attended, .. } = &self.job.spec;
        (*setup_timeout_ms > 0 && attended.is_none()).then(|| Duration::from_millis(*setup_timeout_ms))
    }

    /// Limits the job's resources if this is possible. Otherwise only the scheduler's accounting keeps jobs within
    /// their limits.
    fn apply_limits(&self, name: &str, cgroup: Option<&Cgroup>) -> Vec<Cgroup> {
        let Some(resources) = &self.job.spec.resources else { return Vec::new() };
        self.settings.limiter.apply(name, cgroup, resources).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot limit the resources of this attempt");
            Vec::new()
        })
    }

    /// The settings of the job that the agent needs while the job runs.
    pub fn attempt_options(&self) -> AttemptOptions {
        let drop = self.job.spec.output_policy() == OutputPolicy::Drop;
        AttemptOptions {
            lost_after: self.job.lost_after,
            when_full: if drop { WhenFull::Drop } else { WhenFull::Block },
            has_terminal: self.job.spec.attended.as_ref().is_some_and(|attended| attended.tty),
            has_secrets: !self.job.spec.secrets.is_empty(),
            batch: slurm::Role::of(&self.job.spec.env),
        }
    }

    /// Confines the job to its GPUs, and creates its private directory and sandbox.
    fn prepare_workspace(
        &self,
        allocation: &mut Allocation,
        user: Option<Account>,
        has_dir: bool,
    ) -> Result<Readiness, StartError> {
        let Allocation { slot, workspace, .. } = allocation;
        let gpus = self.gpus.as_deref().unwrap_or_default();
        gpu::check_unchanged(Path::new("/"), gpus).map_err(|error| StartError::shortage("a GPU", &error))?;
        if let Some(isolation) = &self.settings.gpu_isolation {
            let confined = isolation.confine(workspace.cgroup.as_ref(), gpus);
            confined.map_err(|error| StartError::shortage("GPU isolation", &error))?;
        }

        let ids = user.as_ref().map(|user| &user.ids);
        let is_reused = workspace.warm_state.as_ref().is_some_and(|warm_state| warm_state.is_reused);
        let access = self.settings.dir_access();
        let created = match &mut workspace.warm_state {
            Some(warm_state) => warm_state.prepare_dir(&self.dirs.private, &self.job.spec, ids, access),
            None if has_dir => Ok(()),
            None => workspace.prepare_dir(&self.dirs.private, ids, access),
        };

        created.map_err(|error| match &user {
            // An earlier attempt may have left conflicting files. Retry with a new process, which gets a new directory.
            _ if is_reused => StartError::watchdog_closed(),
            // In a container, the agent may not be permitted to change owners, or the user's id may not exist.
            Some(user) if matches!(error.raw_os_error(), Some(libc::EPERM | libc::EINVAL)) => {
                StartError::not_permitted(format!("user {}: {error}", user.login.name))
            }
            _ => StartError::shortage("private directory", &error),
        })?;

        if !is_reused && let Some(owners) = self.owners() {
            workspace.sandbox =
                self.layout(user.as_ref()).map(|layout| slot.sandbox(layout, &owners.mirrors)).transpose()?;
        }

        if files::has_inputs(&self.job.spec) {
            return Ok(Readiness::AwaitsInputs(user));
        }
        self.process_spec(user.as_ref()).map(Readiness::Ready)
    }

    /// The sandbox of the job, if it is isolated.
    fn layout(&self, user: Option<&Account>) -> Option<Layout> {
        let owners = self.owners()?;
        let requested = Path::new(&self.job.spec.working_directory);
        Some(Layout::new(user, job_dir::work_dir_of(&self.dirs.private), &owners.homes, requested))
    }

    /// Resolves the job's program, environment and secrets. Blocking.
    pub fn process_spec(&self, user: Option<&Account>) -> Result<ProcessSpec, StartError> {
        Ok(ProcessSpec {
            image: self.image(user)?,
            stdin: self.job.secrets.stdin()?,
            masked: self.job.secrets.masked()?,
            task_file_base64: None,
        })
    }
}
