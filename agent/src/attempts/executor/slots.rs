//! Slots and workspaces, which several jobs use one after the other. A slot is a watchdog with its guardian. A
//! workspace is a cgroup with an empty directory. Creating them takes several times as long as a short job.
//!
//! Each lane of the agent has a slot, whose watchdog runs one job at a time. A job keeps its workspace until its
//! result is on disk. So the next job can run in another workspace while the agent still records the end of the last
//! one. Nothing leaks from one job to the next:
//!
//! - The watchdog starts a job only when no child process is left, the cgroup is empty, and the end of the last
//!   job is recorded.
//! - A slot that has run a job with secrets gets no other job, because the secrets may remain in the memory of its
//!   processes.
//! - The cgroup is reused only if it has no children, has no limits, and was not killed.
//! - The directory is reused only by queued jobs of the same user, and only if it can be reset ([`ReusableDir`]).
//!   Creating a new one would slow such short jobs down by 10%. Every other job gets a new directory.
//! - A [`Sandbox`] is reused only if it is empty, and the next job needs the same layout.
//!
//! Idle slots shut down after a few seconds, or with the agent. A [warm process](super::warm) has its own slot outside
//! the lanes.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex};

use super::warm::WarmState;
use crate::{
    host::{
        cgroup::{Cgroup, CgroupRoot},
        disk,
        job_dir::{Access, JobDir, ReusableDir, User},
    },
    process::{
        mirrors::Mirrors,
        sandbox::{Layout, Sandbox},
        spawn::Program,
        start_error::StartError,
    },
    store::data_dir::discard,
    watchdog::{guardian, handle::WatchdogHandle, recovery_timeout::RecoveryTimeout},
};

/// How long an idle slot waits for its next job before it shuts down.
pub const SLOT_IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// The age at which a cgroup is replaced instead of reused. Other agents on the machine remove old empty cgroups as
/// leftovers, so a cgroup in use must stay well below their age limit.
const MAX_GROUP_AGE: Duration = Duration::from_secs(300);
/// How many idle sandboxes a slot keeps: enough for one owner's queued jobs, or for a few owners whose jobs alternate.
const MAX_FREE_SANDBOXES: usize = 12;

/// The slot of each [lane](crate::attempts::roster).
pub struct Slots {
    dir: PathBuf,
    work: PathBuf,
    program: Program,
    cgroups: Option<CgroupRoot>,
    lanes: Mutex<BTreeMap<usize, CurrentSlot>>,
}

/// The slot of one lane. It stays locked while the slot is created.
type CurrentSlot = Arc<Mutex<Option<Arc<Slot>>>>;

/// The two processes that run jobs one after the other: a watchdog, which supervises the job, and its guardian, which
/// kills the job if the watchdog dies.
pub struct Slot {
    /// The name of the slot's directory.
    pub id: String,
    pub watchdog: WatchdogHandle,
    dir: PathBuf,
    /// The parent of the scratch directories of the slot's sandboxes.
    scratch: PathBuf,
    state: Mutex<State>,
    /// Notified when a workspace is released.
    freed: Condvar,
}

struct State {
    /// The workspaces that no job uses.
    free: Vec<Workspace>,
    /// The empty sandboxes that no job uses, the oldest first.
    sandboxes: Vec<Sandbox>,
    /// The number of workspaces in use.
    used: usize,
    last_used_at: Instant,
    dir_count: u32,
    cgroup_count: u32,
    is_closed: bool,
    /// Whether the slot's directory must stay for the next agent process.
    is_kept: bool,
    /// The peak memory of the slot's warm process in its last attempt.
    idle_memory_mb: u64,
}

/// A cgroup and an empty directory for one job.
#[derive(Default)]
pub struct Workspace {
    pub cgroup: Option<Cgroup>,
    /// When the cgroup was created.
    cgroup_created_at: Option<Instant>,
    /// The path of the empty directory. The directory may not exist yet.
    pub reusable_dir: PathBuf,
    /// The initial state of `reusable_dir`; `None` if there is no reusable directory.
    created: Option<ReusableDir>,
    /// The sandbox of the current job.
    pub sandbox: Option<Sandbox>,
    /// Set if the workspace belongs to a warm process.
    pub warm_state: Option<WarmState>,
}

impl Slots {
    /// Creates the slots' directories in `dir`, and the jobs' directories in `work`.
    pub fn new(dir: PathBuf, work: PathBuf, program: Program, cgroups: Option<CgroupRoot>) -> Self {
        Self { dir, work, program, cgroups, lanes: Mutex::default() }
    }

    /// The slot of this lane, and a workspace for one job. Blocking if one of them has to be created.
    pub fn take(&self, lane: usize) -> io::Result<(Arc<Slot>, Workspace)> {
        let lane = self.lane(lane);
        let mut current = lane.lock();
        if let Some(slot) = &*current {
            if let Some(workspace) = slot.workspace(&self.work, self.cgroups.as_ref()) {
                return Ok((Arc::clone(slot), workspace));
            }
            let must_shut_down = slot.close();
            if must_shut_down {
                slot.shut_down();
            }
        }

        let (slot, workspace) = self.create()?;
        *current = Some(Arc::clone(&slot));
        Ok((slot, workspace))
    }

    /// Creates a slot that is dedicated to one warm process, with a single workspace. Blocking.
    pub fn take_for_warm_process(&self) -> io::Result<(Arc<Slot>, Workspace)> {
        let (slot, workspace) = self.create()?;
        Ok((slot, Workspace { warm_state: Some(WarmState::default()), ..workspace }))
    }

    /// Starts a watchdog in a new directory, and returns the new slot with its first workspace. Blocking.
    fn create(&self) -> io::Result<(Arc<Slot>, Workspace)> {
        let id = uuid::Uuid::now_v7().simple().to_string();
        let dir = self.dir.join(&id);
        disk::create_dir(&dir, 0o700)?;
        let watchdog = WatchdogHandle::start(&self.program.0, &dir, &id).inspect_err(|_| discard(&dir))?;

        let state = State {
            free: Vec::new(),
            sandboxes: Vec::new(),
            used: 0,
            last_used_at: Instant::now(),
            dir_count: 0,
            cgroup_count: 0,
            is_closed: false,
            is_kept: false,
            idle_memory_mb: 0,
        };
        let scratch = self.work.join(scratch_name(&id));
        let slot = Arc::new(Slot { id, watchdog, dir, scratch, state: Mutex::new(state), freed: Condvar::new() });

        let Some(workspace) = slot.workspace(&self.work, self.cgroups.as_ref()) else {
            slot.shut_down();
            return Err(io::Error::other("the watchdog exited right after its start"));
        };
        Ok((slot, workspace))
    }

    /// Like [`Slots::take`], but returns `None` if the slot does not exist or takes no jobs.
    pub fn take_ready(&self, lane: usize) -> Option<(Arc<Slot>, Workspace)> {
        let lane = self.lane(lane);
        let slot = Arc::clone(lane.try_lock()?.as_ref()?);
        let workspace = slot.workspace(&self.work, self.cgroups.as_ref())?;
        Some((slot, workspace))
    }

    fn lane(&self, lane: usize) -> CurrentSlot {
        Arc::clone(self.lanes.lock().entry(lane).or_default())
    }

    /// Removes and returns the slots that have been idle for `idle_time`. The caller must
    /// [shut them down](Slot::shut_down).
    pub fn remove_idle(&self, idle_time: Duration) -> Vec<Arc<Slot>> {
        let lanes: Vec<_> = self.lanes.lock().values().cloned().collect();
        let unused = |lane: &CurrentSlot| lane.try_lock()?.take_if(|slot| slot.close_if_idle(idle_time));
        lanes.iter().filter_map(unused).collect()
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
            state.dir_count += 1;
            workspace.reusable_dir = work.join(format!("{}-{}", self.id, state.dir_count));
        }

        if workspace.cgroup.is_none() || workspace.cgroup_created_at.is_none_or(|at| at.elapsed() > MAX_GROUP_AGE) {
            state.cgroup_count += 1;
            let name = format!("{}-{}", group_name(&self.id), state.cgroup_count);
            drop(state);
            workspace.replace_cgroup(root, &name);
        }
        Some(workspace)
    }

    /// Takes the workspace of the slot's warm process, unless an attempt is using it.
    pub(super) fn take_idle(&self) -> Option<Workspace> {
        let mut state = self.state.lock();
        if state.is_closed {
            return None;
        }

        let workspace = state.free.pop()?;
        state.used += 1;
        Some(workspace)
    }

    /// Waits until the workspace is released, or until the timeout. Blocking.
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

    /// Kills the idle warm process and waits until it is gone. A stuck watchdog is killed, so that its guardian kills
    /// the process. Blocking.
    pub(super) fn evict(&self) {
        if !self.watchdog.evict() {
            self.watchdog.kill();
            let _ = guardian::await_exit(&self.dir, &RecoveryTimeout::new());
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    pub(super) fn takes_jobs(&self) -> bool {
        !self.is_closed() && self.watchdog.is_alive()
    }

    /// Returns an empty sandbox with this layout, reusing an idle one if possible. Blocking.
    pub fn sandbox(&self, layout: Layout, mirrors: &Mirrors) -> Result<Sandbox, StartError> {
        // Take a matching sandbox or, if the pool is full, the oldest one in order to discard it.
        let mut state = self.state.lock();
        let matching = state.sandboxes.iter().rposition(|sandbox| *sandbox.layout() == layout);
        let oldest = (state.sandboxes.len() >= MAX_FREE_SANDBOXES).then_some(0);
        let taken = matching.or(oldest).map(|index| state.sandboxes.remove(index));
        drop(state);

        match taken {
            Some(sandbox) if *sandbox.layout() == layout && sandbox.is_current() => return Ok(sandbox),
            Some(sandbox) => discard(&sandbox.scratch),
            None => {}
        }
        Sandbox::build(layout, mirrors, &self.scratch.join(uuid::Uuid::now_v7().simple().to_string()))
    }

    /// Releases a [cleared](Workspace::clear) workspace. Returns whether the caller must [shut down](Self::shut_down)
    /// the slot.
    pub fn release(&self, mut workspace: Workspace) -> bool {
        let mut state = self.state.lock();
        if workspace.warm_state.is_none()
            && let Some(sandbox) = workspace.sandbox.take()
        {
            state.sandboxes.push(sandbox);
        }
        state.free.push(workspace);
        self.freed.notify_all();
        state.count_release()
    }

    /// Closes the slot after a job was abandoned, and preserves its directory for the next agent process. Returns
    /// whether the caller must [shut down](Self::shut_down) the slot.
    pub fn abandon(&self) -> bool {
        let mut state = self.state.lock();
        state.is_closed = true;
        state.is_kept = true;
        state.count_release()
    }

    /// Closes the slot for further jobs. Returns whether the caller must [shut down](Self::shut_down) the slot.
    pub fn close(&self) -> bool {
        let mut state = self.state.lock();
        let was_closed = std::mem::replace(&mut state.is_closed, true);
        !was_closed && state.used == 0
    }

    pub(super) fn close_if_idle(&self, idle_time: Duration) -> bool {
        let mut state = self.state.lock();
        let is_idle = state.used == 0 && !state.is_closed && state.last_used_at.elapsed() >= idle_time;
        state.is_closed |= is_idle;
        is_idle
    }

    /// Stops the watchdog and its guardian, and removes their files and cgroups. Blocking.
    pub fn shut_down(&self) {
        if self.state.lock().free.iter().any(|workspace| workspace.warm_state.is_some()) {
            self.evict();
        }
        self.watchdog.shut_down();

        let mut state = self.state.lock();
        for workspace in state.free.drain(..) {
            let limits = workspace.warm_state.iter().flat_map(|warm_state| &warm_state.limits);
            workspace.cgroup.iter().chain(limits).for_each(Cgroup::remove);
            if workspace.created.is_some() || workspace.warm_state.is_some() {
                discard(&workspace.reusable_dir);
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
    /// Counts a workspace as released. Returns whether it was the last one of a closed slot.
    fn count_release(&mut self) -> bool {
        self.used -= 1;
        self.last_used_at = Instant::now();
        self.is_closed && self.used == 0
    }
}

impl Workspace {
    fn remove_cgroup(&mut self) {
        if let Some(cgroup) = self.cgroup.take() {
            cgroup.remove();
        }
    }

    fn replace_cgroup(&mut self, root: Option<&CgroupRoot>, name: &str) {
        self.remove_cgroup();
        self.cgroup_created_at = Some(Instant::now());

        let Some(root) = root else { return };
        match root.create(name) {
            Ok(cgroup) => self.cgroup = Some(cgroup),
            Err(error) => tracing::warn!(%error, "cannot create a cgroup for a job"),
        }
    }

    /// Changes the path of the reusable directory, and removes the directory at the old path. Blocking.
    pub fn set_reusable_dir(&mut self, path: &Path) {
        if self.reusable_dir != path && self.created.take().is_some() {
            discard(&self.reusable_dir);
        }
        path.clone_into(&mut self.reusable_dir);
    }

    /// Gives a job its private directory, which belongs to `user` and holds nothing but the empty job directory.
    pub fn prepare_dir(&mut self, private: &Path, user: Option<&User>, access: Access) -> io::Result<()> {
        if private != self.reusable_dir {
            return JobDir::create(private, user, access);
        }

        // Check the directory again, because another job may have written to it since it was cleared.
        if self.created.as_mut().is_some_and(|dir| dir.is_owned_by(user) && dir.restore(private)) {
            return Ok(());
        }

        if self.created.take().is_some() {
            discard(private);
        }
        JobDir::create(private, user, access)?;

        // Remember the initial state. If it cannot be read, the directory is not reused.
        self.created = ReusableDir::of(private).ok();
        Ok(())
    }

    /// Cleans up after a job, and removes the sandbox unless it is empty. Returns whether the private directory is kept
    /// for the next job. If not, the caller must remove it.
    pub fn clear(&mut self, private: &Path) -> bool {
        if let Some(warm_state) = &mut self.warm_state {
            return warm_state.clear(private);
        }

        if let Some(used) = self.sandbox.take_if(|sandbox| !sandbox.is_empty()) {
            discard(&used.scratch);
        }
        if private != self.reusable_dir {
            return false;
        }

        if !self.created.as_mut().is_some_and(|dir| dir.restore(private)) {
            self.created = None;
        }
        self.created.is_some()
    }

    /// Removes the cgroup if another job cannot use it. `cgroup_is_dirty` says that the group has limits or was killed
    /// by the watchdog.
    pub fn discard_cgroup_if_dirty(&mut self, cgroup_is_dirty: bool) {
        // Each child cgroup increments the directory's link count.
        let has_groups = |group: &Cgroup| fs::metadata(group.dir()).map_or(true, |meta| meta.nlink() > 2);
        if self.cgroup.as_ref().is_some_and(|group| cgroup_is_dirty || group.was_killed() || has_groups(group)) {
            self.remove_cgroup();
        }
    }
}

/// The prefix of the names of a slot's cgroups.
pub fn group_name(id: &str) -> String {
    format!("slot-{id}")
}

/// The name of the directory in `work` that holds the temporary files of a slot's isolated jobs.
pub fn scratch_name(id: &str) -> String {
    format!("{id}.tmp")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use nix::unistd::{getegid, geteuid};

    use super::*;
    use crate::host::job_dir::SCRIPT;

    /// Whether the second of two jobs gets the directory of the first.
    fn is_shared(users: [Option<&User>; 2], between: fn(&Path)) -> bool {
        let work = tempfile::tempdir().unwrap();
        let private = work.path().join("spare");
        let mut workspace = Workspace { reusable_dir: private.clone(), ..Workspace::default() };
        workspace.prepare_dir(&private, users[0], Access::Owner).unwrap();
        let first = fs::File::open(&private).unwrap();
        if !workspace.clear(&private) {
            discard(&private);
        }
        between(&private);
        workspace.prepare_dir(&private, users[1], Access::Owner).unwrap();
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
        let is_shared = |job: &dyn Fn(&Path) -> io::Result<()>| {
            let work = tempfile::tempdir().unwrap();
            let private = work.path().join("spare");
            let folder = work.path().join("spare/files");
            let mut workspace = Workspace { reusable_dir: private.clone(), ..Workspace::default() };
            workspace.prepare_dir(&private, None, Access::Owner).unwrap();
            let first = fs::File::open(&private).unwrap();
            job(&folder).unwrap();
            if !workspace.clear(&private) {
                discard(&private);
            }
            let count = |dir: &Path| fs::read_dir(dir).map_or(0, Iterator::count);
            assert_eq!(count(&folder), 0);
            workspace.prepare_dir(&private, None, Access::Owner).unwrap();
            assert_eq!(count(&private), 1);
            first.metadata().unwrap().ino() == fs::metadata(private).unwrap().ino()
        };
        assert!(is_shared(&|dir| fs::create_dir_all(dir.join("new/deep"))));
        assert!(is_shared(&|dir| symlink(outside.path(), dir.join("link"))));
        let write_script = |dir: &Path| fs::write(dir.with_file_name(SCRIPT), "");
        assert!(is_shared(&write_script));
        assert!(!is_shared(&|dir| write_script(dir).and_then(|()| fs::write(dir.with_file_name("beside"), ""))));
        assert!(!is_shared(&|dir| write_script(dir).and_then(|()| fs::rename(dir, dir.with_file_name("moved")))));
        assert!(!is_shared(&|dir| fs::write(dir.with_file_name("beside"), "")));
        assert!(!is_shared(&|dir| fs::set_permissions(dir, fs::Permissions::from_mode(0o1777))));
        assert!(!is_shared(&|dir| fs::remove_dir(dir).and_then(|()| symlink(outside.path(), dir))));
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
