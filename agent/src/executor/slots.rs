//! Slots and workspaces, which several jobs use one after the other. A slot is a watchdog with its guardian. A
//! workspace is a control group with an empty directory. Creating them takes several times as long as a short job.
//!
//! Each place of the agent has a slot, whose watchdog runs one job at a time. A job keeps its workspace until its
//! result is on disk. So the next job can run in another workspace while the agent still records the end of the last
//! one. The next job finds nothing of the last one:
//!
//! - The watchdog starts a job only when no child process is left, the control group is empty, and the end of the last
//!   job is noted.
//! - A slot that has run a job with secrets gets no other job, because the memory of the two processes held the
//!   secrets.
//! - The control group has no groups inside, has no limits, and was not killed. Otherwise the workspace gets another
//!   group.
//! - The directory is empty and has the same owner and mode. Otherwise it is removed. The directory is renamed after
//!   the attempt for each job, and back after the end. For a short job this would take longer than writing its records,
//!   so a queued attempt uses the directory under its old name.
//!
//! Unused slots end after some seconds, or with the agent.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::{MetadataExt as _, chown},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;

use crate::{
    cgroup::{Cgroup, CgroupRoot},
    data_dir::discard,
    disk,
    watchdog::{
        handle::{Program, WatchdogHandle},
        process::User,
    },
};

/// How long a slot waits for its next job before it ends.
pub const SLOT_IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// A control group gets no new job after this. Other agents remove empty groups that are much older.
const MAX_GROUP_AGE: Duration = Duration::from_secs(300);
/// A file system may date a change too early, but by less than this.
const FILE_TIME_TOLERANCE: Duration = Duration::from_secs(1);
/// The mode of a job's private directory.
const MODE: u32 = 0o700;

/// The slots by the numbers of their places.
pub struct Slots {
    dir: PathBuf,
    work: PathBuf,
    program: Program,
    cgroups: Option<CgroupRoot>,
    places: Mutex<BTreeMap<usize, CurrentSlot>>,
}

/// The slot of one place. It stays locked while the slot is created.
type CurrentSlot = Arc<Mutex<Option<Arc<Slot>>>>;

/// A watchdog with its guardian.
pub struct Slot {
    /// The name of its directory.
    pub id: String,
    pub watchdog: WatchdogHandle,
    dir: PathBuf,
    state: Mutex<State>,
}

struct State {
    /// The workspaces that no job uses.
    free: Vec<Workspace>,
    /// How many workspaces jobs use.
    used: usize,
    since: Instant,
    dirs: u32,
    groups: u32,
    is_closed: bool,
    /// Whether the slot's directory must stay for the next agent process.
    is_kept: bool,
}

/// A control group and an empty directory for one job.
#[derive(Default)]
pub struct Workspace {
    pub cgroup: Option<Cgroup>,
    /// When the workspace got the control group.
    grouped: Option<Instant>,
    /// The path of the empty directory. The directory may not exist yet.
    pub spare: PathBuf,
    /// The owner of the empty directory, if there is one.
    owner: Option<(u32, u32)>,
    /// When the empty directory was changed last, in seconds and nanoseconds.
    changed: Option<(i64, i64)>,
    /// When a job got the workspace last.
    given: Option<SystemTime>,
}

impl Slots {
    /// Creates the slots' directories in `dir`, and the jobs' directories in `work`.
    #[must_use]
    pub fn new(dir: PathBuf, work: PathBuf, program: Program, cgroups: Option<CgroupRoot>) -> Self {
        Self { dir, work, program, cgroups, places: Mutex::default() }
    }

    /// The slot of this place, and a workspace for one job. Blocking if one of them has to be created.
    pub fn take(&self, place: usize) -> io::Result<(Arc<Slot>, Workspace)> {
        let place = self.place(place);
        let mut current = place.lock();
        if let Some(slot) = &*current {
            if let Some(workspace) = slot.workspace(&self.work, self.cgroups.as_ref()) {
                return Ok((Arc::clone(slot), workspace));
            }
            if slot.close() {
                slot.end();
            }
        }
        let id = uuid::Uuid::now_v7().simple().to_string();
        let dir = self.dir.join(&id);
        disk::make_dir(&dir, 0o700)?;
        let watchdog = WatchdogHandle::start(&self.program.0, &dir, &id).inspect_err(|_| discard(&dir))?;
        let state = State {
            free: Vec::new(),
            used: 0,
            since: Instant::now(),
            dirs: 0,
            groups: 0,
            is_closed: false,
            is_kept: false,
        };
        let slot = Arc::new(Slot { id, watchdog, dir, state: Mutex::new(state) });
        *current = Some(Arc::clone(&slot));
        let workspace = slot.workspace(&self.work, self.cgroups.as_ref());
        Ok((slot, workspace.ok_or_else(|| io::Error::other("the watchdog exited right after its start"))?))
    }

    /// Like [`Slots::take`], but returns `None` if the slot does not exist or takes no jobs.
    pub fn take_ready(&self, place: usize) -> Option<(Arc<Slot>, Workspace)> {
        let place = self.place(place);
        let slot = Arc::clone(place.try_lock()?.as_ref()?);
        let workspace = slot.workspace(&self.work, self.cgroups.as_ref())?;
        Some((slot, workspace))
    }

    fn place(&self, place: usize) -> CurrentSlot {
        Arc::clone(self.places.lock().entry(place).or_default())
    }

    /// Removes the slots that nobody has used for `long`, and returns them. The caller must [end](Slot::end) them.
    #[must_use]
    pub fn unused(&self, long: Duration) -> Vec<Arc<Slot>> {
        let places: Vec<_> = self.places.lock().values().cloned().collect();
        let unused = |place: &CurrentSlot| place.try_lock()?.take_if(|slot| slot.is_unused(long));
        places.iter().filter_map(unused).collect()
    }
}

impl Slot {
    /// A workspace for a job; `None` if the slot takes no more jobs.
    fn workspace(&self, work: &Path, root: Option<&CgroupRoot>) -> Option<Workspace> {
        let mut state = self.state.lock();
        if state.is_closed || !self.watchdog.is_alive() {
            return None;
        }
        state.used += 1;
        let mut workspace = state.free.pop().unwrap_or_default();
        if workspace.owner.is_none() {
            // The old directory may still exist, so use a new name.
            state.dirs += 1;
            workspace.spare = work.join(format!("{}-{}", self.id, state.dirs));
        }
        if workspace.cgroup.is_none() || workspace.grouped.is_none_or(|at| at.elapsed() > MAX_GROUP_AGE) {
            state.groups += 1;
            let name = format!("{}-{}", group_name(&self.id), state.groups);
            drop(state);
            workspace.regroup(root, &name);
        }
        Some(workspace)
    }

    /// Takes a workspace back. Returns whether the caller must [end](Self::end) the slot now.
    #[must_use]
    pub fn put(&self, workspace: Workspace) -> bool {
        let mut state = self.state.lock();
        state.free.push(workspace);
        state.freed()
    }

    /// A job leaves something for the next agent process: the slot gets no further job, and its directory stays.
    /// Returns whether the caller must [end](Self::end) the slot now.
    #[must_use]
    pub fn keep(&self) -> bool {
        let mut state = self.state.lock();
        (state.is_closed, state.is_kept) = (true, true);
        state.freed()
    }

    /// Closes the slot for further jobs. Returns whether the caller must [end](Self::end) the slot now.
    #[must_use]
    pub fn close(&self) -> bool {
        let mut state = self.state.lock();
        !std::mem::replace(&mut state.is_closed, true) && state.used == 0
    }

    fn is_unused(&self, long: Duration) -> bool {
        let mut state = self.state.lock();
        let is_unused = state.used == 0 && !state.is_closed && state.since.elapsed() >= long;
        state.is_closed |= is_unused;
        is_unused
    }

    /// Ends the watchdog and its guardian, and removes their files and control groups. Blocking.
    pub fn end(&self) {
        self.watchdog.end();
        let mut state = self.state.lock();
        for workspace in state.free.drain(..) {
            workspace.cgroup.iter().for_each(Cgroup::remove);
            if workspace.owner.is_some() {
                discard(&workspace.spare);
            }
        }
        if !state.is_kept {
            discard(&self.dir);
        }
    }
}

impl State {
    fn freed(&mut self) -> bool {
        self.used -= 1;
        self.since = Instant::now();
        self.is_closed && self.used == 0
    }
}

impl Workspace {
    fn regroup(&mut self, root: Option<&CgroupRoot>, name: &str) {
        self.cgroup.take().iter().for_each(Cgroup::remove);
        self.grouped = Some(Instant::now());
        let Some(root) = root else { return };
        match root.create(name) {
            Ok(cgroup) => self.cgroup = Some(cgroup),
            Err(error) => tracing::warn!(%error, "cannot create a cgroup for a job"),
        }
    }

    /// Gives a job its private directory, which belongs to `user`.
    pub fn prepare_dir(&mut self, private: &Path, user: Option<&User>) -> io::Result<()> {
        self.given = Some(SystemTime::now());
        let own = || (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
        let owner = user.map_or_else(own, |user| (user.uid, user.gid));
        let before = self.owner.take();
        if before == Some(owner) && (private == self.spare || fs::rename(&self.spare, private).is_ok()) {
            return Ok(());
        }
        if before.is_some() {
            // A process of another user may still have the directory open.
            discard(&self.spare);
        }
        if fs::symlink_metadata(private).is_ok() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        disk::make_dir(private, MODE)?;
        if user.is_some() { chown(private, Some(owner.0), Some(owner.1)) } else { Ok(()) }
    }

    /// Takes the private directory back if it is empty and unchanged. Returns whether it was taken back. Otherwise the
    /// caller must remove it.
    pub fn clear(&mut self, private: &Path) -> bool {
        let Ok(meta) = fs::symlink_metadata(private) else { return false };
        let changed = (meta.ctime(), meta.ctime_nsec());
        let is_untouched =
            || self.changed == Some(changed) && self.given.is_some_and(|given| is_long_before(changed, given));
        let is_empty = || fs::read_dir(private).is_ok_and(|mut entries| entries.next().is_none());
        let is_unchanged = is_untouched() || (meta.is_dir() && meta.mode() & 0o7777 == MODE && is_empty());
        let taken = is_unchanged && (private == self.spare || fs::rename(private, &self.spare).is_ok());
        self.owner = taken.then(|| (meta.uid(), meta.gid()));
        self.changed = taken.then_some(changed);
        taken
    }

    /// Removes the control group if another job cannot use it. `changed` says that the group has limits or was killed
    /// by the watchdog.
    pub fn check_group(&mut self, changed: bool) {
        // Each group inside adds a link to the directory.
        let has_groups = |group: &Cgroup| fs::metadata(group.dir()).map_or(true, |meta| meta.nlink() > 2);
        if self.cgroup.as_ref().is_some_and(|group| changed || group.was_killed() || has_groups(group)) {
            self.cgroup.take().iter().for_each(Cgroup::remove);
        }
    }
}

fn is_long_before((seconds, _): (i64, i64), moment: SystemTime) -> bool {
    let since = moment.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(seconds).is_ok_and(|seconds| Duration::from_secs(seconds + 1) + FILE_TIME_TOLERANCE < since)
}

/// The prefix of the names of a slot's control groups.
#[must_use]
pub fn group_name(id: &str) -> String {
    format!("slot-{id}")
}
