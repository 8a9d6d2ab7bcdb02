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
//! - Only queued jobs of the same user share the directory, and only while it is [`Untouched`]: a new one would slow them
//!   down by a tenth. The [`Folder`] of jobs with files is emptied. Every other job gets a new directory.
//! - A [`Sandbox`] gets another job only if it is empty, and a new one for that job would look the same.
//!
//! Unused slots end after some seconds, or with the agent. A [warm process](super::warm) has a slot that belongs to no place.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex};

use super::warm::Residence;
use crate::{
    host::{
        cgroup::{Cgroup, CgroupRoot},
        disk,
        job_dir::{Folder, JobDir, Untouched, User},
    },
    process::{
        mirrors::Mirrors,
        not_started::NotStarted,
        sandbox::{Layout, Sandbox},
        spawn::Program,
    },
    store::data_dir::discard,
    watchdog::{guardian, handle::WatchdogHandle, recovery_timeout::RecoveryTimeout},
};

/// How long a slot waits for its next job before it ends.
pub const SLOT_IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// A control group gets no new job after this. Other agents remove empty groups that are much older.
const MAX_GROUP_AGE: Duration = Duration::from_secs(300);
/// Enough for the queued jobs of one owner, or for a few owners whose jobs alternate.
const MAX_FREE_SANDBOXES: usize = 12;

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
    /// The scratch directories of its sandboxes are in this directory.
    scratch: PathBuf,
    state: Mutex<State>,
    /// Signalled when a workspace is given back.
    freed: Condvar,
}

struct State {
    /// The workspaces that no job uses.
    free: Vec<Workspace>,
    /// The empty sandboxes that no job uses, the oldest first.
    sandboxes: Vec<Sandbox>,
    /// How many workspaces jobs use.
    used: usize,
    since: Instant,
    dirs: u32,
    groups: u32,
    is_closed: bool,
    /// Whether the slot's directory must stay for the next agent process.
    is_kept: bool,
    /// The peak memory of its warm process in the last attempt.
    idle_memory_mb: u64,
}

/// A control group and an empty directory for one job.
#[derive(Default)]
pub struct Workspace {
    pub cgroup: Option<Cgroup>,
    /// When the workspace got the control group.
    grouped: Option<Instant>,
    /// The path of the empty directory. The directory may not exist yet.
    pub spare: PathBuf,
    /// The state in which the empty directory was created, if there is one.
    created: Option<(Untouched, Option<Folder>)>,
    /// The sandbox of the present job.
    pub sandbox: Option<Sandbox>,
    /// Set if the workspace belongs to a warm process.
    pub residence: Option<Residence>,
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
        let (slot, workspace) = self.create()?;
        *current = Some(Arc::clone(&slot));
        Ok((slot, workspace))
    }

    /// A new slot with its only workspace. Blocking.
    pub fn take_for_warm_process(&self) -> io::Result<(Arc<Slot>, Workspace)> {
        let (slot, workspace) = self.create()?;
        Ok((slot, Workspace { residence: Some(Residence::default()), ..workspace }))
    }

    fn create(&self) -> io::Result<(Arc<Slot>, Workspace)> {
        let id = uuid::Uuid::now_v7().simple().to_string();
        let dir = self.dir.join(&id);
        disk::make_dir(&dir, 0o700)?;
        let watchdog = WatchdogHandle::start(&self.program.0, &dir, &id).inspect_err(|_| discard(&dir))?;
        let state = State {
            free: Vec::new(),
            sandboxes: Vec::new(),
            used: 0,
            since: Instant::now(),
            dirs: 0,
            groups: 0,
            is_closed: false,
            is_kept: false,
            idle_memory_mb: 0,
        };
        let scratch = self.work.join(scratch_name(&id));
        let slot = Arc::new(Slot { id, watchdog, dir, scratch, state: Mutex::new(state), freed: Condvar::new() });
        let Some(workspace) = slot.workspace(&self.work, self.cgroups.as_ref()) else {
            slot.end();
            return Err(io::Error::other("the watchdog exited right after its start"));
        };
        Ok((slot, workspace))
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
        if workspace.created.is_none() {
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

    /// The workspace of the slot's warm process, if no attempt has it.
    pub(super) fn take_idle(&self) -> Option<Workspace> {
        let mut state = self.state.lock();
        let workspace = if state.is_closed { None } else { state.free.pop() }?;
        state.used += 1;
        Some(workspace)
    }

    /// Waits until no attempt has the workspace. Blocking.
    pub(super) fn await_idle(&self, timeout: Duration) {
        let mut state = self.state.lock();
        if state.used > 0 {
            self.freed.wait_for(&mut state, timeout);
        }
    }

    pub(super) fn idle_memory_mb(&self) -> u64 {
        self.state.lock().idle_memory_mb
    }

    pub(super) fn set_idle_memory_mb(&self, mb: u64) {
        self.state.lock().idle_memory_mb = mb;
    }

    /// Kills the warm process if it is idle, and waits for its end. If the watchdog is stuck, its guardian does it. Blocking.
    pub(super) fn evict(&self) {
        if !self.watchdog.evict() {
            self.watchdog.kill();
            let _ = guardian::outlast(&self.dir, &RecoveryTimeout::new());
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    pub(super) fn takes_jobs(&self) -> bool {
        !self.is_closed() && self.watchdog.is_alive()
    }

    /// An empty sandbox for a job. Blocking.
    pub fn sandbox(&self, layout: Layout, mirrors: &Mirrors) -> Result<Sandbox, NotStarted> {
        let mut state = self.state.lock();
        let found = state.sandboxes.iter().rposition(|sandbox| *sandbox.layout() == layout);
        let found = found.or((state.sandboxes.len() >= MAX_FREE_SANDBOXES).then_some(0));
        let found = found.map(|at| state.sandboxes.remove(at));
        drop(state);
        match found {
            Some(sandbox) if *sandbox.layout() == layout && sandbox.is_current() => return Ok(sandbox),
            Some(sandbox) => discard(&sandbox.scratch),
            None => {}
        }
        Sandbox::build(layout, mirrors, &self.scratch.join(uuid::Uuid::now_v7().simple().to_string()))
    }

    /// Takes a workspace back that was [cleared](Workspace::clear). Returns whether the caller must [end](Self::end) the slot now.
    #[must_use]
    pub fn put(&self, mut workspace: Workspace) -> bool {
        let mut state = self.state.lock();
        state.sandboxes.extend(workspace.sandbox.take_if(|_| workspace.residence.is_none()));
        state.free.push(workspace);
        self.freed.notify_all();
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

    pub(super) fn is_unused(&self, long: Duration) -> bool {
        let mut state = self.state.lock();
        let is_unused = state.used == 0 && !state.is_closed && state.since.elapsed() >= long;
        state.is_closed |= is_unused;
        is_unused
    }

    /// Ends the watchdog and its guardian, and removes their files and control groups. Blocking.
    pub fn end(&self) {
        if self.state.lock().free.iter().any(|workspace| workspace.residence.is_some()) {
            self.evict();
        }
        self.watchdog.end();
        let mut state = self.state.lock();
        for workspace in state.free.drain(..) {
            let limits = workspace.residence.iter().flat_map(|residence| &residence.limits);
            workspace.cgroup.iter().chain(limits).for_each(Cgroup::remove);
            if workspace.created.is_some() || workspace.residence.is_some() {
                discard(&workspace.spare);
            }
        }
        state.sandboxes.clear();
        if !state.is_kept {
            discard(&self.scratch);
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

    /// Gives the empty directory another path. Blocking.
    pub fn set_spare(&mut self, path: &Path) {
        if self.spare != path && self.created.take().is_some() {
            discard(&self.spare);
        }
        path.clone_into(&mut self.spare);
    }

    /// Gives a job its private directory, which belongs to `user` and holds nothing but `folder`.
    pub fn prepare_dir(&mut self, private: &Path, folder: Option<&'static str>, user: Option<&User>) -> io::Result<()> {
        if private != self.spare {
            return JobDir::create(private, folder, user);
        }
        let fits = |(dir, has): &(Untouched, Option<Folder>)| dir.is_of(user) && has.is_some() == folder.is_some();
        // Another job may have written to the directory since it was taken back.
        if self.created.as_ref().is_some_and(fits) && self.restore() {
            return Ok(());
        }
        if self.created.take().is_some() {
            discard(private);
        }
        JobDir::create(private, folder, user)?;
        let inner = folder.map_or(Some(None), |name| Folder::of(private, name).map(Some));
        self.created = Untouched::of(private, folder.iter().len()).zip(inner);
        Ok(())
    }

    /// Removes the sandbox unless it is empty. Takes the private directory back if the next job can use it, and returns
    /// whether it was taken back. Otherwise the caller must remove it.
    pub fn clear(&mut self, private: &Path) -> bool {
        if let Some(residence) = &mut self.residence {
            return residence.clear(private);
        }
        self.sandbox.take_if(|sandbox| !sandbox.is_empty()).inspect(|used| discard(&used.scratch));
        if private != self.spare {
            return false;
        }
        if !self.restore() {
            self.created = None;
        }
        self.created.is_some()
    }

    /// Returns whether the directory is as it was created.
    fn restore(&mut self) -> bool {
        let Some((dir, folder)) = &mut self.created else { return false };
        dir.holds(&self.spare) && folder.as_ref().is_none_or(|folder| folder.restore(&self.spare))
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

/// The prefix of the names of a slot's control groups.
#[must_use]
pub fn group_name(id: &str) -> String {
    format!("slot-{id}")
}

/// The name of the directory, beside the private ones, with the temporary files of a slot's isolated jobs.
#[must_use]
pub fn scratch_name(id: &str) -> String {
    format!("{id}.tmp")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use nix::unistd::{getegid, geteuid};

    use super::*;

    /// Whether the second of two jobs gets the directory of the first.
    fn is_shared(users: [Option<&User>; 2], between: fn(&Path)) -> bool {
        let work = tempfile::tempdir().unwrap();
        let private = work.path().join("spare");
        let mut workspace = Workspace { spare: private.clone(), ..Workspace::default() };
        workspace.prepare_dir(&private, None, users[0]).unwrap();
        let first = fs::File::open(&private).unwrap();
        if !workspace.clear(&private) {
            discard(&private);
        }
        between(&private);
        workspace.prepare_dir(&private, None, users[1]).unwrap();
        first.metadata().unwrap().ino() == fs::metadata(private).unwrap().ino()
    }

    #[test]
    fn only_an_untouched_directory_of_the_same_user_is_used_again() {
        assert!(is_shared([None, None], |_| ()));
        assert!(!is_shared([None, None], |dir| symlink("target", dir.join("link")).unwrap()));
        assert!(!is_shared([None, None], |dir| fs::set_permissions(dir, fs::Permissions::from_mode(0o777)).unwrap()));
        let ids = User { uid: geteuid().as_raw(), gid: getegid().as_raw(), groups: Vec::new() };
        let user = Some(&ids);
        assert!(is_shared([user, user], |_| ()));
    }

    #[test]
    fn the_folder_for_files_is_used_again_only_if_nothing_of_the_last_job_stays() {
        let outside = tempfile::tempdir().unwrap();
        fs::write(outside.path().join("other"), "").unwrap();
        let is_shared = |next: Option<&'static str>, job: &dyn Fn(&Path) -> io::Result<()>| {
            let work = tempfile::tempdir().unwrap();
            let private = work.path().join("spare");
            let folder = work.path().join("spare/files");
            let mut workspace = Workspace { spare: private.clone(), ..Workspace::default() };
            workspace.prepare_dir(&private, Some("files"), None).unwrap();
            let first = fs::File::open(&private).unwrap();
            job(&folder).unwrap();
            if !workspace.clear(&private) {
                discard(&private);
            }
            let count = |dir: &Path| fs::read_dir(dir).map_or(0, Iterator::count);
            assert_eq!(count(&folder), 0);
            workspace.prepare_dir(&private, next, None).unwrap();
            assert_eq!(count(&private), next.iter().len());
            first.metadata().unwrap().ino() == fs::metadata(private).unwrap().ino()
        };
        let files = Some("files");
        assert!(is_shared(files, &|dir| fs::create_dir_all(dir.join("new/deep"))));
        assert!(is_shared(files, &|dir| symlink(outside.path(), dir.join("link"))));
        assert!(!is_shared(None, &|_| Ok(())));
        assert!(!is_shared(files, &|dir| fs::write(dir.with_file_name("beside"), "")));
        assert!(!is_shared(files, &|dir| fs::set_permissions(dir, fs::Permissions::from_mode(0o1777))));
        assert!(!is_shared(files, &|dir| fs::remove_dir(dir).and_then(|()| symlink(outside.path(), dir))));
        assert!(outside.path().join("other").exists());
    }

    #[test]
    #[ignore = "needs root"]
    fn another_user_gets_another_directory() {
        let [one, other] = [1, 2].map(|id| User { uid: id, gid: id, groups: Vec::new() });
        for users in [[Some(&one), Some(&other)], [None, Some(&one)], [Some(&one), None]] {
            assert!(!is_shared(users, |_| ()), "{users:?}");
        }
    }
}
