//! Warm processes, from the agent's side: which attempt gets which process, and when an idle one is evicted.
//!
//! Each warm process has a [`Slot`] of its own with one [`Workspace`]: its cgroups, its sandbox and its directory. They
//! end with the process. An attempt holds that workspace until its result is in the journal. So the attempts of a
//! process never overlap, and each is recovered like any other. The [watchdog](crate::watchdog) freezes the process in
//! between.
//!
//! The roster does not count idle processes. Instead, every attempt that needs a new process first evicts idle ones,
//! the least recently used first, until the rest fit beside the attempts that run.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use hodei_proto::v1::{JobFiles, JobOwner, JobSpec};
use parking_lot::{Mutex, MutexGuard};

use super::slots::{Slot, Slots, Workspace};
use crate::{
    attempts::{
        attempt::Attempt,
        files::{self, task::TASKS_FOLDER},
        roster::Roster,
    },
    host::{
        cgroup::Cgroup,
        function,
        gpu::GpuId,
        job_dir::{Access, FOLDER, JobDir, Snapshot, User},
    },
    process::{account::Account, sandbox::Layout},
    store::{data_dir::discard, intent::ResourceRequest, key::AttemptKey},
};

pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The variable with the id of a warm process's slot.
pub const ID_VARIABLE: &str = "HODEI_WARM_ID";
/// How long an attempt waits for a warm process whose previous attempt is still uploading outputs. After that, it
/// starts a new process.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(500);
/// How often an attempt that waits for one warm process checks whether another has become idle.
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The name prefix of the agent's own files in a private directory.
const OWN_PREFIX: &str = ".hodei-";
/// The variables of a spec whose values may differ between the attempts of a process.
const TASK_VARIABLES: [&str; 3] = ["HODEI_ARRAY_ID", "HODEI_TASK_ID", "HODEI_ENTRY"];

/// Whether a job's process may be kept warm. That is impossible in AWS Lambda, where the watchdog cannot tell which
/// processes belong to the job.
pub fn may_stay_warm(spec: &JobSpec) -> bool {
    !spec.warm.is_empty() && spec.secrets.is_empty() && spec.attended.is_none() && !function::lacks_prctl()
}

/// Hashes the job's `warm` key and owner for [`ResourceRequest::warm`]. The hash only guides the choice of GPUs;
/// [`Identity`] decides which process an attempt gets.
pub fn hash(spec: &JobSpec, owner: Option<&JobOwner>) -> Option<u64> {
    may_stay_warm(spec).then(|| {
        let mut hasher = DefaultHasher::new();
        (&spec.warm, owner.map(|owner| &owner.id)).hash(&mut hasher);
        hasher.finish()
    })
}

/// The uploaded bundles that stay unpacked in a warm process's directory between attempts: all but the job's last one.
pub fn retained_uploads(spec: &JobSpec) -> &[String] {
    spec.files.as_ref().and_then(|files| files.bundles.split_last()).map_or(&[], |(_, retained)| retained)
}

/// The properties that must be equal for attempts to share a warm process.
#[derive(PartialEq)]
pub struct Identity {
    spec: JobSpec,
    owner: Option<JobOwner>,
    account: Option<Account>,
    sandbox: Option<Layout>,
    gpus: Vec<GpuId>,
}

impl Identity {
    pub fn new(
        spec: &JobSpec,
        owner: Option<JobOwner>,
        account: Option<Account>,
        sandbox: Option<Layout>,
        gpus: Vec<GpuId>,
    ) -> Self {
        let first_upload = |files: &JobFiles| JobFiles {
            bundles: files.bundles.first().cloned().into_iter().collect(),
            ..JobFiles::default()
        };
        let mut spec = JobSpec {
            warm: spec.warm.clone(),
            command: spec.command.clone(),
            env: spec.env.clone(),
            resources: spec.resources.clone(),
            image: spec.image.clone(),
            working_directory: spec.working_directory.clone(),
            files: files::of(spec).map(first_upload),
            ..JobSpec::default()
        };

        for name in TASK_VARIABLES {
            if let Some(value) = spec.env.get_mut(name) {
                value.clear();
            }
        }
        Self { spec, owner, account, sandbox, gpus }
    }
}

/// The state that a [`Workspace`] keeps for its warm process between attempts.
#[derive(Default)]
pub struct WarmState {
    /// Whether the process already exists from an earlier attempt.
    pub is_reused: bool,
    /// The cgroups that limit the process's resources.
    pub limits: Vec<Cgroup>,
    /// The digests of the [`retained_uploads`], and a snapshot of the private directory with only those unpacked.
    pub unpacked: Option<(Vec<String>, Snapshot)>,
    /// The files that belong to the process, relative to the private directory.
    pub kept: Vec<PathBuf>,
    /// Whether the process has asked to get its next task file [inline](files::inline).
    pub takes_task_file: bool,
    /// The private directory as it was created.
    created: Option<Snapshot>,
}

impl WarmState {
    /// Records which entries of its working directory the process keeps. The agent's own files are never kept.
    pub fn keep(&mut self, names: &[String]) {
        let folder = Path::new(FOLDER);
        self.kept = names.iter().filter(|name| !name.starts_with(OWN_PREFIX)).map(|name| folder.join(name)).collect();
    }

    /// Resets the private directory, except for the kept files. Does nothing if the job's [`retained_uploads`] are
    /// already unpacked there. Blocking.
    pub fn prepare_dir(
        &mut self,
        private: &Path,
        spec: &JobSpec,
        user: Option<&User>,
        access: Access,
    ) -> io::Result<()> {
        let retained = retained_uploads(spec);
        if self.unpacked.as_ref().is_some_and(|(uploads, _)| uploads == retained) {
            return Ok(());
        }

        self.unpacked = None;
        if self.kept.is_empty() {
            discard(private);
            JobDir::create(private, user, access)?;
            self.created = Some(Snapshot::take(private, &[])?);
        } else if !self.leave_only_kept(private) {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }

        if retained.is_empty() {
            self.unpacked = snapshot(private, spec, &self.kept);
        }
        Ok(())
    }

    /// Removes what an attempt has added to the private directory. If this returns false, the caller must remove all of
    /// it. Blocking.
    pub fn clear(&mut self, private: &Path) -> bool {
        if let Some((_, snapshot)) = &self.unpacked
            && snapshot.restore(private, &self.kept)
        {
            return true;
        }

        self.unpacked = None;
        !self.kept.is_empty() && self.leave_only_kept(private)
    }

    fn leave_only_kept(&self, private: &Path) -> bool {
        self.created.as_ref().is_some_and(|created| created.restore(private, &self.kept))
    }
}

/// Takes the snapshot for [`WarmState::unpacked`]. Returns `None` if the uploads contain per-task files, which the next
/// attempt cannot reuse. Blocking.
pub fn snapshot(private: &Path, spec: &JobSpec, kept: &[PathBuf]) -> Option<(Vec<String>, Snapshot)> {
    let snapshot = Snapshot::take(private, kept).ok()?;
    let has_task_files = snapshot.contains(&Path::new(FOLDER).join(TASKS_FOLDER));
    (!has_task_files).then(|| (retained_uploads(spec).to_vec(), snapshot))
}

/// The warm processes, the least recently used first. The lock is held during an eviction, so that no attempt starts
/// before the resources are free.
#[derive(Default)]
pub struct WarmProcesses(Mutex<Vec<WarmProcess>>);

struct WarmProcess {
    identity: Identity,
    needs: ResourceRequest,
    slot: Arc<Slot>,
    /// The process's latest attempt.
    attempt: AttemptKey,
}

impl WarmProcesses {
    /// Finds a warm process with this `identity`, or evicts idle ones until a new process fits. Returns the slot for a
    /// warm attempt, and `None` for an attempt without an identity. Blocking.
    pub fn admit(
        &self,
        attempt: &Attempt,
        identity: Option<Identity>,
        roster: &Roster,
        slots: &Slots,
    ) -> io::Result<Option<(Arc<Slot>, Workspace)>> {
        let mut processes = self.0.lock();
        if let Some(found) = identity.as_ref().and_then(|identity| reuse(&mut processes, attempt.key, identity, roster))
        {
            return Ok(Some(found));
        }

        evict_for(&mut processes, attempt, roster);
        let Some(identity) = identity else { return Ok(None) };
        let (slot, workspace) = slots.take_for_warm_process()?;
        processes.push(WarmProcess { identity, needs: attempt.request, slot: Arc::clone(&slot), attempt: attempt.key });
        Ok(Some((slot, workspace)))
    }

    /// Like [`Slots::remove_idle`], for the slots of warm processes.
    pub fn remove_idle(&self, idle_time: Duration) -> Vec<Arc<Slot>> {
        let Some(mut processes) = self.0.try_lock() else { return Vec::new() };
        processes.retain(|process| !process.slot.is_closed());
        processes.extract_if(.., |process| process.slot.close_if_idle(idle_time)).map(|process| process.slot).collect()
    }
}

/// Takes a matching idle process, or waits briefly for one whose attempt is finishing.
fn reuse(
    processes: &mut MutexGuard<'_, Vec<WarmProcess>>,
    attempt: AttemptKey,
    identity: &Identity,
    roster: &Roster,
) -> Option<(Arc<Slot>, Workspace)> {
    let deadline = Instant::now() + HANDOVER_TIMEOUT;
    loop {
        let is_match = |process: &WarmProcess| process.identity == *identity && process.slot.takes_jobs();
        let candidates = || processes.iter().enumerate().rev().filter(|(_, process)| is_match(process));
        let idle_process = candidates().find_map(|(index, process)| Some((index, process.slot.take_idle()?)));
        if let Some((index, workspace)) = idle_process {
            // Move the process to the end, as the most recently used.
            let process = processes.remove(index);
            let slot = Arc::clone(&process.slot);
            processes.push(WarmProcess { attempt, ..process });
            return Some((slot, workspace));
        }

        // A busy process whose attempt no longer runs will be idle soon.
        let running = roster.running();
        let (_, ending) = candidates().find(|(_, process)| !process.is_among(&running))?;
        if Instant::now() >= deadline {
            return None;
        }
        let slot = Arc::clone(&ending.slot);
        MutexGuard::unlocked(processes, || slot.await_idle(HANDOVER_POLL_INTERVAL));
    }
}

/// Evicts the idle processes that must leave the attempt's GPUs, or that do not fit beside the running attempts.
fn evict_for(processes: &mut Vec<WarmProcess>, attempt: &Attempt, roster: &Roster) {
    processes.retain(|process| !process.slot.is_closed());
    if processes.is_empty() {
        return;
    }

    // Ignore other warm attempts that have no process yet. Each will either reuse an idle process or evict for itself.
    let mut running = roster.running();
    running.retain(|other| {
        other.key == attempt.key
            || other.request.warm.is_none()
            || processes.iter().any(|process| process.attempt == other.key)
    });

    while let Some(index) = next_to_evict(processes, &running, attempt, roster) {
        let slot = processes.remove(index).slot;
        slot.evict();
        let must_shut_down = slot.close();
        if must_shut_down {
            slot.shut_down();
        }
    }
}

/// The index of the idle process to evict next. Processes on the attempt's GPUs come first, unless their fractions fit.
/// After those comes the least recently used process, as long as the idle processes do not fit beside the `running`
/// attempts.
fn next_to_evict(
    processes: &[WarmProcess],
    running: &[Arc<Attempt>],
    attempt: &Attempt,
    roster: &Roster,
) -> Option<usize> {
    let is_idle = |process: &WarmProcess| !process.is_among(running);
    let running_requests = running.iter().map(|other| other.request);
    let idle_requests = processes.iter().filter(|process| is_idle(process)).map(WarmProcess::idle_request);
    let all_fit = roster.could_hold_all(running_requests.chain(idle_requests));

    let has_gpu = |process: &WarmProcess| overlap(&process.identity.gpus, attempt.gpus());
    let holds_gpu = |process: &WarmProcess| is_idle(process) && has_gpu(process);
    let neighbours = running.iter().filter(|other| other.key != attempt.key && overlap(other.gpus(), attempt.gpus()));
    let idle_shares = processes.iter().filter(|process| holds_gpu(process)).map(|process| process.needs.gpu_share);
    let shares = neighbours.map(|other| other.request.gpu_share).chain(idle_shares);
    let fractions_fit = attempt.request.gpu_share.is_some_and(|share| share.fits_beside(shares));

    let gpu_holder = if fractions_fit { None } else { processes.iter().position(holds_gpu) };
    let least_recently_used = if all_fit { None } else { processes.iter().position(is_idle) };
    gpu_holder.or(least_recently_used)
}

fn overlap(gpus: &[GpuId], others: &[GpuId]) -> bool {
    gpus.iter().any(|gpu| others.iter().any(|other| other.is_same(gpu)))
}

impl WarmProcess {
    fn is_among(&self, attempts: &[Arc<Attempt>]) -> bool {
        attempts.iter().any(|attempt| attempt.key == self.attempt)
    }

    /// The resources that the process occupies while it is frozen: no CPU or GPU, and the larger of its requested and
    /// its measured memory.
    fn idle_request(&self) -> ResourceRequest {
        ResourceRequest {
            cpu_millis: 0,
            gpu: 0,
            memory_mb: self.needs.memory_mb.max(self.slot.idle_memory_mb()),
            ..self.needs
        }
    }
}
