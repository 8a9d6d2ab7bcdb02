//! Support for an agent that is the first process of a container.
//!
//! All processes of the container end with the agent, because the kernel kills them when process 1 ends. The next agent
//! knows this from the record of each attempt ([`crate::store::intent::Intent::ended_with_its_container`]).
//!
//! If a provider has created the container from a job's image, jobs also get the environment and the working directory
//! of the image ([`Container`]), as with `docker run`. If an operator runs an agent in a container, its jobs get the
//! same environment as on a machine.
//!
//! An engine may start an init process before the agent (`docker run --init`), and the containers of a Pod may share
//! their processes. Then the agent is not process 1. Its end does not prove that the jobs have ended, but jobs still
//! get the settings of the image.
//!
//! None of this applies to an agent on a machine, or to an agent that another process of the container has started.

use std::{
    collections::BTreeMap,
    env,
    ffi::OsString,
    fs, io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink},
    path::{Path, PathBuf},
};

use hodei_common::container::DATA_PARENT_VARIABLE;
use nix::unistd::getppid;

use super::procfs::start_time;

/// The inode of the initial PID namespace. It is the same on every Linux (`PID_NS_INIT_INO`).
const INITIAL_PID_NAMESPACE: u64 = 0xEFFF_FFFC;

/// Variables that belong to the agent and not to the image, besides those that start with [`AGENT_VARIABLE_PREFIX`].
const AGENT_VARIABLES: [&str; 5] = ["WORKER_ID", "PWD", "OLDPWD", "SHLVL", "_"];
const AGENT_VARIABLE_PREFIX: &str = "HODEI_";

/// The environment and working directory that the image of the agent's container defines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Container {
    pub environment: BTreeMap<String, String>,
    pub directory: Option<PathBuf>,
}

impl Container {
    /// Reads this process's environment and directory; `None` unless a container engine has started it.
    pub fn of_this_process() -> Option<Self> {
        // The parent is either the engine's init (pid 1) or outside the namespace (pid 0).
        let is_first = std::process::id() == 1 || getppid().as_raw() <= 1;
        let read = || Self { environment: image_variables(env::vars_os()), directory: env::current_dir().ok() };
        (is_first && is_in_container()).then(read)
    }

    /// The environment that the handler of an AWS Lambda function has passed on. Jobs do not use the function's
    /// directory, because it is read-only.
    pub fn of_function() -> Self {
        Self { environment: image_variables(env::vars_os()), directory: None }
    }
}

/// Creates the parent of the data directory, if the provider has left that to the agent ([`DATA_PARENT_VARIABLE`]).
pub fn create_data_parent(data_dir: &Path) -> io::Result<()> {
    let missing_parent = data_dir.parent().filter(|parent| !parent.exists());
    let Some((parent, target)) = missing_parent.zip(env::var_os(DATA_PARENT_VARIABLE)) else { return Ok(()) };

    fs::create_dir_all(&target)?;
    fs::set_permissions(&target, fs::Permissions::from_mode(0o1777))?;
    if parent == target { Ok(()) } else { symlink(target, parent) }
}

/// The variables of an agent's environment that come from the image. Images have variables in UTF-8 only.
fn image_variables(variables: impl Iterator<Item = (OsString, OsString)>) -> BTreeMap<String, String> {
    let to_utf8 = |(name, value): (OsString, OsString)| Some((name.into_string().ok()?, value.into_string().ok()?));
    let is_own = |name: &str| name.starts_with(AGENT_VARIABLE_PREFIX) || AGENT_VARIABLES.contains(&name);
    variables.filter_map(to_utf8).filter(|(name, _)| !is_own(name)).collect()
}

/// When this process was started, in clock ticks after boot, if it is the first process of a container. This value
/// identifies the container among all others since the machine has booted.
pub fn init_start_time() -> Option<u64> {
    if std::process::id() == 1 && is_in_container() { start_time(1) } else { None }
}

pub(super) fn is_in_container() -> bool {
    fs::metadata("/proc/self/ns/pid").is_ok_and(|namespace| namespace.ino() != INITIAL_PID_NAMESPACE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_get_the_variables_of_the_image_and_not_those_of_the_agent() {
        let given = ["RUST_LOG=x", "HODEI_TOKEN=t", "HODEI_SERVER_GRPC_URL=u", "WORKER_ID=w", "PWD=/", "EMPTY="];
        let variables =
            given.map(|to_utf8| to_utf8.split_once('=').unwrap()).map(|(name, value)| (name.into(), value.into()));
        let passed: Vec<_> = image_variables(variables.into_iter()).into_iter().collect();
        assert_eq!(passed, [("EMPTY".to_owned(), String::new()), ("RUST_LOG".to_owned(), "x".to_owned())]);
    }

    #[test]
    fn a_test_process_is_not_taken_for_a_container() {
        assert_eq!((init_start_time(), Container::of_this_process()), (None, None));
    }
}
