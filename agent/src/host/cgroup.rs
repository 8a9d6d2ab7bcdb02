//! Control groups (cgroups). They are the only way to reach every descendant of a job, even a daemonized one. The
//! agent uses them if it has permission.
//!
//! Each attempt gets its own group below the agent's. With cgroup v2, `cgroup.kill` kills the group as a whole. With
//! v1, the agent kills the listed processes until the list is empty, and freezes the group meanwhile if it can.

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant, SystemTime},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::{AccessFlags, Pid, access},
};
use rustix::fs::{XattrFlags, getxattr, setxattr};

use super::procfs::KernelFile;

/// How long a killed group may take to become empty.
const EMPTY_GROUP_TIMEOUT: Duration = Duration::from_secs(2);

/// An empty group that is older than this is abandoned. An agent needs only moments between creating a group and
/// starting its first process, and between the end of its last process and removing it.
const ABANDONED_GROUP_AGE: Duration = Duration::from_secs(600);
/// The name prefix of every cgroup that an agent creates.
const NAME_PREFIX: &str = "hodei-";
/// The cgroup that the agent moves itself into when its original cgroup must have no processes, as cgroup v2 demands
/// of a cgroup that delegates controllers. The cgroups of attempts are its siblings.
pub const AGENT_LEAF_CGROUP: &str = "hodei-agent";
/// The extended attribute of a group that [`Cgroup::excuse_oom_kills`] writes.
const EXCUSED_KILLS_XATTR: &str = "user.hodei.excused";

/// The directory in which the cgroups of attempts are created.
#[derive(Clone, Debug)]
pub struct CgroupRoot {
    dir: PathBuf,
}

impl CgroupRoot {
    /// Finds out where this process may create groups; `None` if it may not.
    pub fn detect() -> Option<Self> {
        Self::detect_in(&Mounts::read())
    }

    /// The preferred directory in which this process may create cgroups.
    pub fn detect_in(mounts: &Mounts) -> Option<Self> {
        Self::usable_in(mounts).next()
    }

    /// All directories in which this process may create cgroups, in order of preference. Panics if there is none.
    #[cfg(test)]
    pub(crate) fn all_usable() -> Vec<Self> {
        let roots: Vec<_> = Self::usable_in(&Mounts::read()).collect();
        assert!(!roots.is_empty(), "this test needs the permission to create cgroups");
        roots
    }

    fn usable_in(mounts: &Mounts) -> impl Iterator<Item = Self> + use<> {
        mounts.candidates().into_iter().map(Self::at).filter(Self::is_usable)
    }

    pub fn at(dir: PathBuf) -> Self {
        Self { dir }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Removes empty groups that no attempt needs any more:
    ///
    /// - The groups of this agent's attempts that never started, and of its abandoned slots. `unstarted` has their name
    ///   prefixes. A group is created before the intent is written, so an agent that dies in between leaves a group
    ///   that no record refers to.
    /// - Old groups of any agent, which were left behind by a watchdog and an agent that never came back.
    pub fn sweep(&self, unstarted: &[String]) {
        let now = self.now();
        let Ok(entries) = fs::read_dir(&self.dir) else { return };

        for entry in entries.flatten() {
            let name = entry.file_name();
            if name == AGENT_LEAF_CGROUP {
                continue;
            }
            let Some(attempt) = name.to_str().and_then(|name| name.strip_prefix(NAME_PREFIX)) else { continue };

            // After the prefix comes a dash, and then the attempt's fence or the number of the slot's group.
            let is_unstarted =
                unstarted.iter().any(|prefix| attempt.strip_prefix(prefix).is_some_and(|rest| rest.starts_with('-')));
            let created = entry.metadata().and_then(|meta| meta.modified()).ok();
            let is_old = created.zip(now).is_some_and(|(created, now)| created + ABANDONED_GROUP_AGE < now);
            if !is_unstarted && !is_old {
                continue;
            }

            let group = Cgroup::at(entry.path());
            // A frozen group of an abandoned slot holds an idle warm process. Its watchdog and guardian are gone, so
            // it must be killed here.
            let holds_warm_process = is_unstarted && group.is_frozen();
            let is_emptied = holds_warm_process && group.kill_until_empty();
            if is_emptied || group.is_empty() == Some(true) {
                group.remove();
            }
        }
    }

    /// The current time according to the cgroup file system, read from a new group. This process's clock may be ahead,
    /// which would make the groups of running agents look abandoned.
    fn now(&self) -> Option<SystemTime> {
        let probe = self.create(&format!("now-{}", uuid::Uuid::now_v7().simple())).ok()?;
        let now = fs::metadata(probe.dir()).and_then(|meta| meta.modified());
        probe.remove();
        now.ok()
    }

    /// The cgroup version: `cgroup2` or `cgroup1`.
    pub fn kind(&self) -> &'static str {
        if self.dir.join("cgroup.controllers").exists() { "cgroup2" } else { "cgroup1" }
    }

    /// Creates a group, unless it exists.
    pub fn create(&self, name: &str) -> io::Result<Cgroup> {
        let dir = self.dir.join(format!("{NAME_PREFIX}{name}"));
        match fs::create_dir(&dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        Ok(Cgroup::at(dir))
    }

    /// Whether this process can create groups here and move processes into them. With cgroup v2, a process can be moved
    /// only with write access to the `cgroup.procs` of the common ancestor too.
    pub(crate) fn is_usable(&self) -> bool {
        let Ok(probe) = self.create(&format!("probe-{}", std::process::id())) else { return false };
        let domain = fs::read_to_string(probe.dir.join("cgroup.type")).map_or(true, |kind| kind.trim() == "domain");
        let writable = |dir: &Path| access(&dir.join("cgroup.procs"), AccessFlags::W_OK).is_ok();
        let usable = domain && writable(&probe.dir) && writable(&self.dir);

        let removed = fs::remove_dir(&probe.dir).is_ok();
        usable && removed
    }
}

/// The groups that this process is in, and where they are mounted.
#[derive(Default)]
pub struct Mounts {
    /// The content of `/proc/self/mountinfo`.
    mounts: String,
    /// The content of `/proc/PID/cgroup`.
    own: String,
    /// The cgroup that `--cgroup` names, relative to the root of a hierarchy. It is used instead of the process's own
    /// cgroup in each hierarchy where it exists.
    configured: Option<String>,
}

impl Mounts {
    /// The groups and mounts of this process.
    pub fn read() -> Self {
        let read = |name: &str| fs::read_to_string(format!("/proc/self/{name}")).unwrap_or_default();
        Self { mounts: read("mountinfo"), own: read("cgroup"), configured: None }
    }

    /// The groups of another process, and the mounts of this one.
    pub fn of(pid: &str) -> io::Result<Self> {
        Ok(Self { own: fs::read_to_string(format!("/proc/{pid}/cgroup"))?, ..Self::read() })
    }

    /// The `cgroup.procs` files that a process writes to in order to join all of these groups.
    pub fn procs_files(&self) -> Vec<PathBuf> {
        let controllers = self.own.lines().filter_map(|line| line.split(':').nth(1)?.split(',').next());
        controllers.filter_map(|hierarchy| self.own_in(hierarchy)).map(|group| group.join("cgroup.procs")).collect()
    }

    /// Makes the cgroup `configured` (from `--cgroup`) the parent of the jobs' cgroups. Fails if it does not exist.
    ///
    /// Without `--cgroup`, the agent's own cgroup has to delegate its controllers to its children. The kernel then lets
    /// no process join that cgroup, not even a restarted agent.
    pub fn with_configured(mut self, configured: Option<&str>) -> io::Result<Self> {
        let Some(configured) = configured else { return Ok(self) };
        self.configured = Some(configured.trim_start_matches('/').to_owned());

        let exists = ["", "freezer", "memory", "name=systemd"]
            .into_iter()
            .any(|hierarchy| self.configured_in(hierarchy).is_some());
        let missing = || io::Error::new(io::ErrorKind::NotFound, format!("--cgroup {configured}: no such cgroup"));
        if exists { Ok(self) } else { Err(missing()) }
    }

    /// The directories to create groups in, in the order of preference: v2, then the v1 hierarchies that every system
    /// has.
    fn candidates(&self) -> Vec<PathBuf> {
        ["", "freezer", "pids", "name=systemd"]
            .into_iter()
            .filter_map(|hierarchy| self.jobs_parent(hierarchy))
            .collect()
    }

    /// The parent of the jobs' cgroups in the hierarchy of the v1 controller `hierarchy`. An empty string selects
    /// cgroup v2.
    pub fn jobs_parent(&self, hierarchy: &str) -> Option<PathBuf> {
        self.configured_in(hierarchy).or_else(|| self.own_in(hierarchy))
    }

    /// Whether `dir` is the v2 cgroup that `--cgroup` names.
    pub fn is_configured(&self, dir: &Path) -> bool {
        self.configured_in("").is_some_and(|configured| configured == dir)
    }

    fn configured_in(&self, hierarchy: &str) -> Option<PathBuf> {
        let (root, mount_point) = self.mount(hierarchy)?;
        // The configured path starts at the hierarchy's root, so it can be resolved only if that root is mounted.
        let dir = Path::new(mount_point).join(self.configured.as_ref()?);
        (root == "/" && dir.is_dir()).then_some(dir)
    }

    fn own_in(&self, hierarchy: &str) -> Option<PathBuf> {
        let path = self.own.lines().find_map(|line| {
            let mut fields = line.splitn(3, ':');
            let _hierarchy_id = fields.next()?;
            let controllers = fields.next()?;
            let path = fields.next()?;
            controllers.split(',').any(|controller| controller == hierarchy).then_some(path)
        })?;

        let (root, mount_point) = self.mount(hierarchy)?;
        let below = path.strip_prefix(root.trim_end_matches('/')).unwrap_or(path).trim_start_matches('/');
        // If the agent has moved itself into `AGENT_LEAF_CGROUP`, use that cgroup's parent, where the agent started.
        let own = if below == AGENT_LEAF_CGROUP {
            ""
        } else {
            below.strip_suffix(&format!("/{AGENT_LEAF_CGROUP}")).unwrap_or(below)
        };
        Some(Path::new(mount_point).join(own))
    }

    /// The mounted subtree of a hierarchy, and its mount point.
    fn mount(&self, hierarchy: &str) -> Option<(&str, &str)> {
        self.mounts.lines().find_map(|line| {
            let (mount, file_system) = line.split_once(" - ")?;
            let mut fields = file_system.split(' ');
            let kind = fields.next()?;
            let mut options = fields.nth(1)?.split(',');
            let matches =
                if hierarchy.is_empty() { kind == "cgroup2" } else { options.any(|option| option == hierarchy) };

            let mut fields = mount.split(' ').skip(3);
            let root = fields.next()?;
            let mount_point = fields.next()?;
            (matches && kind.starts_with("cgroup")).then_some((root, mount_point))
        })
    }
}

/// The cgroup of one attempt.
#[derive(Clone, Debug)]
pub struct Cgroup {
    dir: PathBuf,
    shared: Arc<Shared>,
}

/// The state that all clones of a [`Cgroup`] share.
#[derive(Debug, Default)]
struct Shared {
    was_killed: AtomicBool,
    events: KernelFile,
    /// The files that count OOM kills in cgroup v2 and in v1.
    oom_kills: [KernelFile; 2],
}

impl Cgroup {
    pub fn at(dir: PathBuf) -> Self {
        Self { dir, shared: Arc::default() }
    }

    /// Whether the group was killed through this value or a clone of it. Some kernels also kill every process that is
    /// later created in such a group (seen with Linux 6.18), so it cannot be reused for another job.
    pub fn was_killed(&self) -> bool {
        self.shared.was_killed.load(Ordering::Relaxed)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Opens `cgroup.procs`. A process that cannot be created inside the group joins it by writing `0` to this file.
    pub fn open_procs_file(&self) -> io::Result<File> {
        OpenOptions::new().write(true).open(self.dir.join("cgroup.procs"))
    }

    /// Kills the processes that are in the group now.
    pub fn kill(&self) {
        self.shared.was_killed.store(true, Ordering::Relaxed);
        let kill_file = OpenOptions::new().write(true).open(self.dir.join("cgroup.kill"));
        if kill_file.and_then(|mut file| file.write_all(b"1")).is_ok() {
            return;
        }

        // Without `cgroup.kill`, freeze the group so that it cannot fork. Killed processes exit when it thaws.
        let freezer = self.dir.join("freezer.state");
        let frozen = freezer.exists() && fs::write(&freezer, "FROZEN").is_ok();
        for pid in self.processes() {
            // The process may already have exited. `kill_until_empty` checks for survivors.
            let _ = kill(pid, Signal::SIGKILL);
        }

        if frozen && let Err(error) = fs::write(&freezer, "THAWED") {
            tracing::error!(%error, "cannot thaw a frozen cgroup");
        }
    }

    /// The processes in the group and below it.
    pub fn processes(&self) -> Vec<Pid> {
        subtree(&self.dir).iter().flat_map(|dir| members(dir)).collect()
    }

    /// Starts to freeze the group, or thaws it. Requires cgroup v2.
    pub fn set_frozen(&self, frozen: bool) -> io::Result<()> {
        OpenOptions::new().write(true).open(self.dir.join("cgroup.freeze"))?.write_all(if frozen { b"1" } else { b"0" })
    }

    pub fn is_frozen(&self) -> bool {
        let events = self.shared.events.read(self.dir.join("cgroup.events"));
        events.is_some_and(|events| events.lines().any(|line| line == "frozen 1"))
    }

    /// Kills processes until the group is empty. Returns false on a timeout, or if the group cannot be read.
    pub fn kill_until_empty(&self) -> bool {
        let deadline = Instant::now() + EMPTY_GROUP_TIMEOUT;
        loop {
            match self.is_empty() {
                Some(true) => return true,
                None => return false,
                Some(false) if Instant::now() >= deadline => return false,
                Some(false) => self.kill(),
            }
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Whether the group has no processes; `None` if it cannot be read.
    pub fn is_empty(&self) -> Option<bool> {
        match self.shared.events.read(self.dir.join("cgroup.events")) {
            Some(events) => Some(events.lines().any(|line| line == "populated 0")),
            None => {
                fs::read_to_string(self.dir.join("cgroup.procs")).ok()?;
                Some(subtree(&self.dir).iter().all(|dir| members(dir).is_empty()))
            }
        }
    }

    /// The number of OOM kills in the group, minus the [excused](Self::excuse_oom_kills) ones; `None` if the group has
    /// no such counter.
    pub fn oom_kills(&self) -> Option<u64> {
        self.all_oom_kills().map(|kills| if kills == 0 { 0 } else { kills.saturating_sub(self.excused()) })
    }

    /// Records that `kills` of the group's OOM kills did not hit a job. The count is stored in an extended attribute of
    /// the group, so that every process sees it.
    pub fn excuse_oom_kills(&self, kills: u64) -> io::Result<()> {
        let excused = self.excused().saturating_add(kills);
        Ok(setxattr(&self.dir, EXCUSED_KILLS_XATTR, &excused.to_le_bytes(), XattrFlags::empty())?)
    }

    fn excused(&self) -> u64 {
        let mut value = [0; 8];
        getxattr(&self.dir, EXCUSED_KILLS_XATTR, &mut value).map_or(0, |_| u64::from_le_bytes(value))
    }

    fn all_oom_kills(&self) -> Option<u64> {
        let files = ["memory.events", "memory.oom_control"];
        self.shared.oom_kills.iter().zip(files).find_map(|(counter, file)| {
            let events = counter.read(self.dir.join(file))?;
            events.lines().find_map(|line| line.strip_prefix("oom_kill ")?.trim().parse().ok())
        })
    }

    /// Removes the group, and the groups that the job has created in it. A group that still has processes stays.
    pub fn remove(&self) {
        for dir in subtree(&self.dir).iter().rev() {
            if let Err(error) = fs::remove_dir(dir)
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::debug!(dir = %dir.display(), %error, "cannot remove a cgroup");
            }
        }
    }
}

/// The capacity of [`CgroupCache`]. Consecutive jobs use the same few groups.
const MAX_CACHED_GROUPS: usize = 16;

/// A cache of the groups that earlier jobs have used, which keeps their files open.
#[derive(Default)]
pub struct CgroupCache(BTreeMap<PathBuf, Cgroup>);

impl CgroupCache {
    pub fn get_or_open(&mut self, dir: PathBuf) -> Cgroup {
        if self.0.len() >= MAX_CACHED_GROUPS && !self.0.contains_key(&dir) {
            self.0.clear();
        }
        self.0.entry(dir).or_insert_with_key(|dir| Cgroup::at(dir.clone())).clone()
    }
}

/// The group and all groups below it. Each one comes after its parent.
fn subtree(dir: &Path) -> Vec<PathBuf> {
    let mut groups = vec![dir.to_owned()];
    let mut next = 0;
    while let Some(dir) = groups.get(next) {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        let children = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let children: Vec<_> = children.map(|entry| entry.path()).collect();
        groups.extend(children);
        next += 1;
    }
    groups
}

fn members(dir: &Path) -> Vec<Pid> {
    let procs = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
    procs.lines().filter_map(|pid| pid.parse().ok()).map(Pid::from_raw).filter(|pid| pid.as_raw() > 1).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_two_is_preferred_and_paths_are_relative_to_the_mounted_root() {
        let mounts = "30 24 0:26 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n\
                      31 24 0:27 /docker/abc /sys/fs/cgroup/pids rw - cgroup cgroup rw,pids\n";
        let own = "12:pids:/docker/abc/x\n0::/system.slice/agent.service\n";
        let mounts = Mounts { mounts: mounts.to_owned(), own: own.to_owned(), configured: None };
        let service = Path::new("/sys/fs/cgroup/unified/system.slice/agent.service");
        assert_eq!(mounts.candidates(), [service, Path::new("/sys/fs/cgroup/pids/x")]);
        // A process in the leaf group still belongs to the service's group.
        let own = "0::/system.slice/agent.service/hodei-agent\n".to_owned();
        assert_eq!(Mounts { own, ..mounts }.candidates(), [service]);
        assert!(Mounts { own: "0::/\n".to_owned(), ..Mounts::default() }.candidates().is_empty());
    }

    #[test]
    fn a_group_for_jobs_is_used_in_each_hierarchy_that_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let mount_point = |name: &str| dir.path().join(name).display().to_string();
        let mounts = format!(
            "30 24 0:26 / {} rw - cgroup2 cgroup2 rw\n31 24 0:27 / {} rw - cgroup cgroup rw,pids\n",
            mount_point("unified"),
            mount_point("pids")
        );
        let own = "12:pids:/agent\n0::/agent\n".to_owned();
        let mounts = Mounts { mounts, own, configured: None };
        fs::create_dir_all(dir.path().join("unified/jobs")).unwrap();
        let mounts = mounts.with_configured(Some("/jobs")).unwrap();
        assert_eq!(mounts.candidates(), [dir.path().join("unified/jobs"), dir.path().join("pids/agent")]);
        assert!(mounts.with_configured(Some("/gone")).is_err_and(|error| error.to_string().contains("--cgroup /gone")));
    }

    #[test]
    #[ignore = "needs root"]
    fn groups_of_attempts_that_never_began_are_swept_and_no_others() {
        for root in CgroupRoot::all_usable() {
            let job = format!("unbegun-{}", std::process::id());
            let [unstarted, other, young] =
                ["1-7", "11-7", "2-8"].map(|attempt| root.create(&format!("{job}-{attempt}")).unwrap());
            root.sweep(&[format!("{job}-1")]);
            assert!(!unstarted.dir().exists(), "{}", unstarted.dir().display());
            assert!(other.dir().exists() && young.dir().exists());
            [other, young].iter().for_each(Cgroup::remove);
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn groups_that_a_job_has_made_inside_its_own_are_killed_and_removed_with_it() {
        for root in CgroupRoot::all_usable() {
            let group = root.create(&format!("nested-{}", std::process::id())).unwrap();
            let inner = Cgroup::at(group.dir().join("inner"));
            fs::create_dir(inner.dir()).unwrap();
            let mut child = std::process::Command::new("sleep").arg("600").spawn().unwrap();
            fs::write(inner.dir().join("cgroup.procs"), child.id().to_string()).unwrap();
            assert_eq!(group.is_empty(), Some(false), "{}", group.dir().display());
            // The child is this process' own, so it stays in the list of v1 until it is waited for.
            group.kill();
            assert!(!child.wait().unwrap().success());
            assert!(group.kill_until_empty());
            group.remove();
            assert!(!group.dir().exists());
        }
    }
}
