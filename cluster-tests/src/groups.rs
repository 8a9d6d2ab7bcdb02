//! Cgroups of version 1 or 2 that throttle, freeze or starve one process each.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU32, Ordering},
    thread,
    time::{Duration, Instant},
};

use nix::unistd::Pid;

/// The mount point of the control groups. In version 1, each controller has a directory of its own.
const ROOT: &str = "/sys/fs/cgroup";

/// The prefix of the names of groups. The owner's process id and a number follow.
const PREFIX: &str = "hodei-test-";
/// How long moving all processes out of a cgroup may take. It can need several passes, because a process may fork
/// meanwhile.
const CGROUP_EMPTY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(10);

fn is_version_2() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}

fn by_version<T>(version_1: T, version_2: T) -> T {
    if is_version_2() { version_2 } else { version_1 }
}

/// The file and the value that freeze or thaw a group.
fn freezer(is_frozen: bool) -> (&'static str, &'static str) {
    let (state, flag) = if is_frozen { ("FROZEN", "1") } else { ("THAWED", "0") };
    by_version(("freezer.state", state), ("cgroup.freeze", flag))
}

fn set_frozen(group: &Path, is_frozen: bool) -> io::Result<()> {
    let (file, value) = freezer(is_frozen);
    fs::write(group.join(file), value)
}

/// What a group limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Controller {
    /// The number of writes a second to a disk.
    Blkio,
    /// The CPU time of the processes.
    Cpu,
    /// Whether the processes run at all.
    Freezer,
    /// The memory of the processes. The kernel kills those that need more.
    Memory,
}

impl Controller {
    fn name(self) -> &'static str {
        match self {
            Self::Blkio => by_version("blkio", "io"),
            Self::Cpu => "cpu",
            Self::Freezer => "freezer",
            Self::Memory => "memory",
        }
    }

    fn dir(self) -> PathBuf {
        by_version(Path::new(ROOT).join(self.name()), ROOT.into())
    }

    /// Whether new groups have this controller. In version 2, this call enables it; the freezer is built in.
    pub fn is_there(self) -> bool {
        if is_version_2() && self != Self::Freezer {
            return fs::write(self.dir().join("cgroup.subtree_control"), format!("+{}", self.name())).is_ok();
        }
        self.dir().join("cgroup.procs").exists()
    }

    /// Removes the groups that killed tests have left behind, and thaws the processes in them.
    fn sweep(self) {
        let entries = fs::read_dir(self.dir()).into_iter().flatten().filter_map(Result::ok);
        let is_abandoned = |path: &PathBuf| {
            let name = path.file_name().and_then(|name| name.to_str()?.strip_prefix(PREFIX));
            let owner = name.and_then(|name| name.split('-').next()?.parse::<u32>().ok());
            owner.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists())
        };
        for left in entries.map(|entry| entry.path()).filter(is_abandoned) {
            if self == Self::Freezer {
                let _ = set_frozen(&left, false);
            }
            // A group that is not empty yet is left to the next call.
            let _ = fs::remove_dir(left);
        }
    }
}

/// A control group with one process. Dropping it releases the process.
#[derive(Debug)]
pub struct Group {
    controller: Controller,
    at: PathBuf,
}

impl Group {
    /// Moves a process into a new group, and writes `value` to the group's file `file`, which sets the limit.
    ///
    /// # Panics
    /// If the kernel refuses.
    pub fn around(process: Pid, controller: Controller, (file, value): (&str, &str)) -> Self {
        static NEXT_NUMBER: AtomicU32 = AtomicU32::new(0);
        assert!(controller.is_there(), "the cgroup controller {} is not available", controller.name());
        controller.sweep();

        let name = format!("{PREFIX}{}-{}", std::process::id(), NEXT_NUMBER.fetch_add(1, Ordering::Relaxed));
        let group = Self { controller, at: controller.dir().join(name) };
        fs::create_dir(&group.at).unwrap_or_else(|e| panic!("{}: {e}", group.at.display()));
        for (file, value) in [(file, value), ("cgroup.procs", &process.to_string())] {
            group.write(file, value).unwrap_or_else(|e| panic!("{}: {e}", group.at.join(file).display()));
        }
        group
    }

    /// Permits at most `writes_per_second` writes to the disk `device`.
    pub fn slow(process: Pid, device: u64, writes_per_second: u32) -> Self {
        let major = nix::sys::stat::major(device);
        let minor = nix::sys::stat::minor(device);
        let (file, key) = by_version(("blkio.throttle.write_iops_device", ""), ("io.max", "wiops="));
        let value = format!("{major}:{minor} {key}{writes_per_second}");
        Self::around(process, Controller::Blkio, (file, &value))
    }

    /// Limits a process to this share of a core. The period is short, so that the process runs slowly instead of
    /// stalling.
    ///
    /// # Panics
    /// If the kernel refuses.
    pub fn with_cpu(process: Pid, percent: u32) -> Self {
        let group = Self::around(
            process,
            Controller::Cpu,
            by_version(("cpu.cfs_period_us", "20000"), ("cpu.max", "max 20000")),
        );
        group
            .write(by_version("cpu.cfs_quota_us", "cpu.max"), &(percent * 200).to_string())
            .expect("the kernel takes the quota");
        group
    }

    /// Stops a process without a signal that it could notice.
    pub fn frozen(process: Pid) -> Self {
        Self::around(process, Controller::Freezer, freezer(true))
    }

    /// Permits no more memory. The kernel kills the process when it needs its next page.
    pub fn starved(process: Pid) -> Self {
        Self::with_memory(process, 0)
    }

    /// Limits the memory that a process allocates from now on. Without swap, the kernel kills the process at the limit.
    pub fn with_memory(process: Pid, bytes: u64) -> Self {
        Self::around(
            process,
            Controller::Memory,
            (by_version("memory.limit_in_bytes", "memory.max"), &bytes.to_string()),
        )
    }

    pub fn is_empty(&self) -> bool {
        self.processes().is_empty()
    }

    fn processes(&self) -> String {
        fs::read_to_string(self.at.join("cgroup.procs")).unwrap_or_default()
    }

    fn write(&self, file: &str, value: &str) -> io::Result<()> {
        fs::write(self.at.join(file), value)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if self.controller == Controller::Freezer {
            // A frozen process cannot leave the group.
            let _ = set_frozen(&self.at, false);
        }

        let root_procs = self.controller.dir().join("cgroup.procs");
        let deadline = Instant::now() + CGROUP_EMPTY_TIMEOUT;
        loop {
            for pid in self.processes().lines() {
                // The process may have ended in the meantime.
                let _ = fs::write(&root_procs, pid);
            }
            match fs::remove_dir(&self.at) {
                Ok(()) => return,
                Err(error) if Instant::now() >= deadline => {
                    eprintln!("{}: {error}", self.at.display());
                    return;
                }
                Err(_) => thread::sleep(RETRY_DELAY),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        os::unix::{fs::MetadataExt as _, process::ExitStatusExt as _},
        process::{Child, Command, ExitStatus},
    };

    use super::*;
    use crate::disk::Disk;

    /// A shell with a script. It does not outlive its test.
    struct ShellProcess(Child);

    impl ShellProcess {
        fn sh(script: &str, args: &[&Path]) -> Self {
            Self(Command::new("sh").args(["-c", script]).args(args).spawn().expect("sh runs"))
        }

        fn pid(&self) -> Pid {
            Pid::from_raw(self.0.id().cast_signed())
        }

        fn wait(&mut self) -> ExitStatus {
            self.0.wait().expect("a child can be waited for")
        }
    }

    impl Drop for ShellProcess {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    fn until(what: &str, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(30);
        while !condition() {
            assert!(Instant::now() < deadline, "{what}");
            thread::sleep(Duration::from_millis(10));
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_slow_disk_accepts_a_limited_number_of_writes_a_second() {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let disk = Disk::new(dir.path(), "disk", 16);
        let script = r#"while [ ! -e "$1" ]; do sleep 0.01; done; for i in 1 2 3 4 5; do dd if=/dev/zero of="$0" bs=512 count=1 oflag=sync 2>&1; done"#;
        let [file, go] = [disk.path().join("file"), dir.path().join("go")];
        let mut writer = ShellProcess::sh(script, &[&file, &go]);
        let device = fs::metadata(disk.path()).expect("it is mounted").dev();
        let slow = Group::slow(writer.pid(), device, 5);

        let begun = Instant::now();
        fs::write(&go, "").expect("a file can be made");
        assert!(writer.wait().success());
        assert!(begun.elapsed() > Duration::from_millis(400), "{:?}", begun.elapsed());

        let group = slow.at.clone();
        drop(slow);
        assert!(!group.exists());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_frozen_process_continues_when_it_is_released() {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let [ticks, others] = ["ticks", "others"].map(|name| dir.path().join(name));
        let script = r#"while :; do echo >> "$0"; sleep 0.01; done"#;
        let [child, _other] = [&ticks, &others].map(|file| ShellProcess::sh(script, &[file]));
        let count_of = |file: &Path| fs::metadata(file).map_or(0, |file| file.len());
        let count = || count_of(&ticks);
        until("the process writes its first tick", || count() > 0);

        let group = Group::frozen(child.pid());
        let (file, frozen) = by_version(("freezer.state", "FROZEN"), ("cgroup.events", "frozen 1"));
        let state = group.at.join(file);
        until("the group is frozen", || fs::read_to_string(&state).is_ok_and(|state| state.contains(frozen)));

        let before = count();
        let others_before = count_of(&others);
        until("the process in the other group continues", || count_of(&others) > others_before + 10);
        assert_eq!(count(), before);
        drop(group);
        until("the thawed process writes again", || count() > before);
    }

    #[test]
    #[ignore = "needs root"]
    fn groups_of_killed_tests_are_removed_and_no_others() {
        // A group's name contains its owner's pid. Keep the owner alive until the group has a member, or a concurrent
        // test could sweep the group.
        let mut owner = ShellProcess::sh("exec sleep 60", &[]);
        let dir = Controller::Freezer.dir();
        let [abandoned, in_use] =
            [owner.0.id(), std::process::id()].map(|pid| dir.join(format!("{PREFIX}{pid}-sweep")));
        for group in [&abandoned, &in_use] {
            fs::create_dir(group).expect("a group can be made");
        }

        // Leave a frozen process in the group, as a killed test would.
        let mut child = ShellProcess::sh("exec sleep 60", &[]);
        fs::write(abandoned.join("cgroup.procs"), child.pid().to_string()).expect("a process can be moved");
        set_frozen(&abandoned, true).expect("a group can be frozen");

        let _ = owner.0.kill();
        owner.wait();
        // Under cgroup v1, this kill takes effect only when the sweep thaws the group.
        let _ = child.0.kill();
        Controller::Freezer.sweep();
        child.wait();
        until("the abandoned group is removed", || {
            Controller::Freezer.sweep();
            !abandoned.exists()
        });
        assert!(in_use.exists());
        fs::remove_dir(in_use).expect("it is empty");
    }

    #[test]
    #[ignore = "needs root"]
    fn a_process_that_forks_is_moved_out_with_all_its_children() {
        let child = ShellProcess::sh("while :; do sleep 0.05 & wait; done", &[]);
        for _ in 0..20 {
            let group = Group::around(child.pid(), Controller::Freezer, freezer(false));
            let at = group.at.clone();
            until("the process has created others in its group", || group.processes().lines().count() > 1);
            drop(group);
            assert!(!at.exists());
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn the_kernel_kills_a_process_without_memory() {
        let mut child = ShellProcess::sh("x=y; while :; do x=$x$x; sleep 0.01; done", &[]);
        let group = Group::starved(child.pid());
        assert_eq!(child.wait().signal(), Some(9));
        assert!(group.is_empty());
    }
}
