//! What an engine leaves behind: its directory, and empty control groups.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

/// The prefix of the names of directories and control groups. The process id of the test and a number follow.
pub(crate) const PREFIX: &str = "hodei-engine-";
/// Where the kernel has control groups. Version 1 has a hierarchy for each controller below.
const GROUPS: &str = "/sys/fs/cgroup";
/// How long the kernel may take to empty a group whose processes were killed.
const CGROUP_EMPTY_TIMEOUT: Duration = Duration::from_secs(10);

/// Removes what killed tests have left.
pub(crate) fn sweep() {
    let is_left = |name: &str| {
        let owner = name.strip_prefix(PREFIX).and_then(|rest| rest.split('-').next()?.parse::<u32>().ok());
        owner.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists())
    };
    for hierarchy in hierarchies() {
        names(&hierarchy).iter().filter(|name| is_left(name)).for_each(|name| drop(remove(&hierarchy.join(name))));
    }
    for name in names(&env::temp_dir()).iter().filter(|name| is_left(name)) {
        let _ = fs::remove_dir_all(env::temp_dir().join(name));
    }
}

/// Removes the control groups of an engine that has ended.
pub(crate) fn remove_groups(name: &str) {
    let by = Instant::now() + CGROUP_EMPTY_TIMEOUT;
    for group in hierarchies().map(|hierarchy| hierarchy.join(name)).filter(|group| group.exists()) {
        while let Err(error) = remove(&group) {
            if Instant::now() >= by {
                eprintln!("{}: {error}", group.display());
                break;
            }
            thread::sleep(Duration::from_millis(20));
        }
    }
}

/// The top directory of version 2, and the directories of the controllers of version 1.
fn hierarchies() -> impl Iterator<Item = PathBuf> {
    let top = PathBuf::from(GROUPS);
    let below = names(&top).into_iter().map(|name| Path::new(GROUPS).join(name)).filter(|path| !path.is_symlink());
    [top].into_iter().chain(below)
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

/// Removes a group and the groups below it. The kernel removes the files in them.
fn remove(group: &Path) -> io::Result<()> {
    for below in fs::read_dir(group)?.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        remove(&below.path())?;
    }
    fs::remove_dir(group)
}
