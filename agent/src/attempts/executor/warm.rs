//! Warm processes, from the agent's side: which attempt gets which process, and when an idle one has to go.
//!
//! Each warm process has a [`Slot`] of its own with one [`Workspace`]: its control groups, its sandbox and its directory. They
//! end with the process. An attempt holds that workspace until its result is on disk, as any attempt does. So the attempts of
//! a process never overlap, and each is recovered like any other. The [watchdog](crate::watchdog) freezes the process in between.
//!
//! The roster does not count idle processes. Instead, every attempt that needs a new process first evicts idle ones, the least
//! recently used first, until the rest fit beside the attempts that run.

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
        job_dir::{JobDir, Snapshot, User},
    },
    process::{account::Account, sandbox::Layout},
    store::{data_dir::discard, intent::Needs, key::AttemptKey},
};

pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The variable with the id of a warm process' slot.
pub const ID_VARIABLE: &str = "HODEI_WARM_ID";
/// How long an attempt waits for a process whose last attempt still delivers its outputs, before it starts a new one.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(500);
/// Another process than the awaited one may become free first.
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How the names of the agent's files in a private directory begin.
const OWN_PREFIX: &str = ".hodei-";
/// The variables of a spec whose values may differ between the attempts of a process.
const TASK_VARIABLES: [&str; 3] = ["HODEI_ARRAY_ID", "HODEI_TASK_ID", "HODEI_ENTRY"];

/// Whether a job's process may stay. In a function, the watchdog cannot tell which processes are the job's.
#[must_use]
pub fn may_stay(spec: &JobSpec) -> bool {
    !spec.warm.is_empty() && spec.secrets.is_empty() && spec.attended.is_none() && !function::lacks_prctl()
}

/// [`Needs::warm`]. It only guides the choice of GPUs; [`Identity`] decides which process an attempt gets.
#[must_use]
pub fn hash(spec: &JobSpec, owner: Option<&JobOwner>) -> Option<u64> {
    may_stay(spec).then(|| {
        let mut hasher = DefaultHasher::new();
        (&spec.warm, owner.map(|owner| &owner.id)).hash(&mut hasher);
        hasher.finish()
    })
}

/// The uploads that stay unpacked for the next attempt: all but the last.
#[must_use]
pub fn lasting_uploads(spec: &JobSpec) -> &[String] {
    spec.files.as_ref().and_then(|files| files.bundles.split_last()).map_or(&[], |(_, lasting)| lasting)
}

/// Everything in which the attempts of one process are equal.
#[derive(PartialEq)]
pub struct Identity {
    spec: JobSpec,
    owner: Option<JobOwner>,
    account: Option<Account>,
    sandbox: Option<Layout>,
    gpus: Vec<String>,
}

impl Identity {
    #[must_use]
    pub fn new(
        spec: &JobSpec,
        owner: Option<JobOwner>,
        account: Option<Account>,
        sandbox: Option<Layout>,
        gpus: Vec<String>,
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
            spec.env.get_mut(name).into_iter().for_each(String::clear);
        }
        Self { spec, owner, account, sandbox, gpus }
    }
}

/// What a [`Workspace`] keeps for its warm process.
#[derive(Default)]
pub struct Residence {
    /// Whether the process exists.
    pub is_reused: bool,
    /// The control groups that limit its resources.
    pub limits: Vec<Cgroup>,
    /// The lasting uploads, and the private directory with nothing but them.
    pub unpacked: Option<(Vec<String>, Snapshot)>,
    /// The files that belong to the process, relative to the private directory.
    pub kept: Vec<PathBuf>,
    /// The private directory as it was created.
    created: Option<Snapshot>,
}

impl Residence {
    /// Notes which entries of its working directory the process keeps. The agent's own files serve only one attempt.
    pub fn keep(&mut self, names: &[String]) {
        let has_folder = self.created.as_ref().is_some_and(|created| created.contains(Path::new(files::FOLDER)));
        let folder = Path::new(if has_folder { files::FOLDER } else { "" });
        self.kept = names.iter().filter(|name| !name.starts_with(OWN_PREFIX)).map(|name| folder.join(name)).collect();
    }

    /// Makes the private directory anew but for the kept files, unless it has the job's lasting uploads. Blocking.
    pub fn prepare_dir(&mut self, private: &Path, spec: &JobSpec, user: Option<&User>) -> io::Result<()> {
        let lasting = lasting_uploads(spec);
        if self.unpacked.as_ref().is_some_and(|(uploads, _)| uploads == lasting) {
            return Ok(());
        }
        self.unpacked = None;
        if self.kept.is_empty() {
            discard(private);
            JobDir::create(private, files::of(spec).map(|_| files::FOLDER), user)?;
            self.created = Some(Snapshot::take(private, &[])?);
        } else if !self.leave_only_kept(private) {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        if lasting.is_empty() {
            self.unpacked = snapshot(private, spec, &self.kept);
        }
        Ok(())
    }

    /// Removes what an attempt has added to the private directory. If this returns false, the caller must remove all of it. Blocking.
    pub fn clear(&mut self, private: &Path) -> bool {
        self.unpacked.take_if(|(_, snapshot)| !snapshot.restore(private, &self.kept));
        self.unpacked.is_some() || (!self.kept.is_empty() && self.leave_only_kept(private))
    }

    fn leave_only_kept(&self, private: &Path) -> bool {
        self.created.as_ref().is_some_and(|created| created.restore(private, &self.kept))
    }
}

/// [`Residence::unpacked`] for a directory that has just got the lasting uploads. `None` if tasks get different files of them. Blocking.
#[must_use]
pub fn snapshot(private: &Path, spec: &JobSpec, kept: &[PathBuf]) -> Option<(Vec<String>, Snapshot)> {
    let snapshot = Snapshot::take(private, kept).ok()?;
    (!snapshot.contains(&Path::new(files::FOLDER).join(TASKS_FOLDER)))
        .then(|| (lasting_uploads(spec).to_vec(), snapshot))
}

/// The warm processes, the least recently used first. The lock is held during an eviction, so that no attempt overtakes it.
#[derive(Default)]
pub struct WarmProcesses(Mutex<Vec<WarmProcess>>);

struct WarmProcess {
    identity: Identity,
    needs: Needs,
    slot: Arc<Slot>,
    /// Its newest attempt.
    attempt: AttemptKey,
}

impl WarmProcesses {
    /// Finds a process for an attempt with an `identity`, or makes room for a new one. Returns the slot, unless the attempt is
    /// cold. Blocking.
    pub fn admit(
        &self,
        attempt: &Attempt,
        identity: Option<Identity>,
        roster: &Roster,
        slots: &Slots,
    ) -> io::Result<Option<(Arc<Slot>, Workspace)>> {
        let mut all = self.0.lock();
        if let Some(found) = identity.as_ref().and_then(|identity| reuse(&mut all, attempt.key, identity, roster)) {
            return Ok(Some(found));
        }
        make_room(&mut all, attempt, roster);
        let Some(identity) = identity else { return Ok(None) };
        let (slot, workspace) = slots.take_for_warm_process()?;
        all.push(WarmProcess { identity, needs: attempt.needs, slot: Arc::clone(&slot), attempt: attempt.key });
        Ok(Some((slot, workspace)))
    }

    /// As [`Slots::unused`].
    #[must_use]
    pub fn unused(&self, long: Duration) -> Vec<Arc<Slot>> {
        let Some(mut all) = self.0.try_lock() else { return Vec::new() };
        all.retain(|process| !process.slot.is_closed());
        all.extract_if(.., |process| process.slot.is_unused(long)).map(|process| process.slot).collect()
    }
}

/// Takes an idle process, or one that is about to be.
fn reuse(
    all: &mut MutexGuard<'_, Vec<WarmProcess>>,
    attempt: AttemptKey,
    identity: &Identity,
    roster: &Roster,
) -> Option<(Arc<Slot>, Workspace)> {
    let until = Instant::now() + HANDOVER_TIMEOUT;
    loop {
        let like = || all.iter().enumerate().rev().filter(|(_, it)| it.identity == *identity && it.slot.takes_jobs());
        if let Some((at, workspace)) = like().find_map(|(at, process)| Some((at, process.slot.take_idle()?))) {
            let process = all.remove(at);
            let slot = Arc::clone(&process.slot);
            all.push(WarmProcess { attempt, ..process });
            return Some((slot, workspace));
        }
        let running = roster.running();
        let (_, ending) = like().find(|(_, process)| !process.is_among(&running)).filter(|_| Instant::now() < until)?;
        let slot = Arc::clone(&ending.slot);
        MutexGuard::unlocked(all, || slot.await_idle(HANDOVER_POLL_INTERVAL));
    }
}

/// Evicts the idle processes that have a GPU of the attempt, or do not fit beside it.
fn make_room(all: &mut Vec<WarmProcess>, attempt: &Attempt, roster: &Roster) {
    all.retain(|process| !process.slot.is_closed());
    if all.is_empty() {
        return;
    }
    let mut running = roster.running();
    // A warm attempt that is still to come here may take an idle process. If not, it makes room for itself.
    running.retain(|other| {
        other.key == attempt.key || other.needs.warm.is_none() || all.iter().any(|it| it.attempt == other.key)
    });
    loop {
        let mut idle = all.iter().enumerate().filter(|(_, process)| !process.is_among(&running));
        let needs =
            running.iter().map(|other| other.needs).chain(idle.clone().map(|(_, process)| process.idle_needs()));
        let fits = roster.could_hold_all(needs);
        let has_gpu = |process: &WarmProcess| process.identity.gpus.iter().any(|gpu| attempt.gpus().contains(gpu));
        let victim = idle.clone().find(|(_, process)| has_gpu(process)).or_else(|| idle.next().filter(|_| !fits));
        let Some((at, _)) = victim else { return };
        let slot = all.remove(at).slot;
        slot.evict();
        if slot.close() {
            slot.end();
        }
    }
}

impl WarmProcess {
    fn is_among(&self, attempts: &[Arc<Attempt>]) -> bool {
        attempts.iter().any(|attempt| attempt.key == self.attempt)
    }

    /// A frozen process uses no CPU, and keeps its memory whether it has asked for it or not.
    fn idle_needs(&self) -> Needs {
        Needs { cpu_millis: 0, gpu: 0, memory_mb: self.needs.memory_mb.max(self.slot.idle_memory_mb()), ..self.needs }
    }
}
