//! The user that a job runs as.

use std::{io, path::Path, sync::OnceLock};

use nix::unistd::{User, geteuid};

use super::start_error::StartError;
use crate::host::{job_dir, users};

/// A user of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    /// For USER, LOGNAME and SHELL.
    pub login: Login,
    /// For HOME.
    pub home: String,
    /// The ids with which the process runs.
    pub ids: job_dir::User,
    /// Whether the agent has [generated](super::owners) the account, because the job's owner has no Unix account.
    pub is_generated: bool,
}

impl Account {
    pub fn with_home(&self) -> (&job_dir::User, &Path) {
        (&self.ids, Path::new(&self.home))
    }
}

/// The user's name and shell, as a login shell exports them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Login {
    pub name: String,
    pub shell: String,
}

impl Login {
    fn of(user: &User) -> Self {
        // Tools run commands with `$SHELL`, so replace the shell of a service account, which rejects all commands.
        let is_nologin = |name: &std::ffi::OsStr| name == "nologin" || name == "false";
        let shell = if user.shell.file_name().is_none_or(is_nologin) { Path::new("/bin/sh") } else { &user.shell };
        Self { name: user.name.clone(), shell: shell.to_string_lossy().into_owned() }
    }

    /// The login of the agent's own user. A container may have a user without a name.
    pub fn own() -> Self {
        static OWN: OnceLock<Login> = OnceLock::new();
        let look_up = || match users::by_id(geteuid()) {
            Ok(Some(user)) => Self::of(&user),
            _ => Self { name: geteuid().to_string(), shell: "/bin/sh".to_owned() },
        };
        OWN.get_or_init(look_up).clone()
    }
}

/// The users that jobs may run as.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Accounts {
    /// The user for jobs that specify none. If absent, jobs run as the agent's user and may specify any user.
    pub default_user: Option<String>,
    /// The other users that jobs may name. Only used together with `default_user`.
    pub allowed: Vec<String>,
}

impl Accounts {
    /// The user that a job names, or else the default user; `None` means the agent's own user. Blocking.
    ///
    /// # Errors
    /// The user is not known on this machine or not allowed, or the agent cannot start a process as this user.
    pub fn resolve(&self, requested: &str) -> Result<Option<Account>, StartError> {
        let account = resolve(requested, self.default_user.as_deref())?;
        let Some(default_user) = &self.default_user else { return Ok(account) };

        // Several names may stand for the same user, so compare the ids.
        let uid = account.as_ref().map_or_else(|| geteuid().as_raw(), |account| account.ids.uid);
        let mut listed =
            self.allowed.iter().chain([default_user]).filter_map(|name| users::by_name(name).ok().flatten());
        if requested.is_empty() || listed.any(|user| user.uid.as_raw() == uid) {
            return Ok(account);
        }

        let names = self.names().join(", ");
        Err(StartError::not_permitted(format!("user {requested}: on this worker jobs run as {names} only")))
    }

    /// The names of all users that jobs may run as. Empty if jobs may name any user.
    pub fn names(&self) -> Vec<&str> {
        let Some(default_user) = &self.default_user else { return Vec::new() };
        [default_user].into_iter().chain(&self.allowed).map(String::as_str).collect()
    }

    /// An error for each configured user that is unknown or that the agent cannot switch to, with the flag that names
    /// the user. Blocking.
    pub fn unusable(&self) -> impl Iterator<Item = (&'static str, StartError)> {
        let default = self.default_user.iter().map(|name| ("--job-user", name));
        let all = default.chain(self.allowed.iter().map(|name| ("--allow-user", name)));
        all.filter_map(|(flag, name)| Some((flag, resolve(name, None).err()?)))
    }
}

/// Looks up the user `requested`, or `default_user` if `requested` is empty. `Ok(None)` means that the job runs as the
/// agent's own user. Blocking.
pub(super) fn resolve(requested: &str, default_user: Option<&str>) -> Result<Option<Account>, StartError> {
    let uses_default_user = requested.is_empty();
    let name = if uses_default_user { default_user } else { Some(requested) };
    let Some(name) = name else { return Ok(None) };

    let user = match users::by_name(name) {
        Ok(Some(user)) => user,
        failure if uses_default_user => {
            // The operator's default user cannot be found. That is a fault of the worker, not of the job.
            let error = failure.err().unwrap_or_else(|| io::Error::other("not known on this machine"));
            return Err(StartError::shortage(&format!("user {name}"), &error));
        }
        Ok(None) => return Err(StartError::no_account(name)),
        Err(error) => return Err(StartError::other(format!("user {name}: {error}"))),
    };

    let own_uid = geteuid();
    if user.uid == own_uid {
        return Ok(None);
    }
    if !own_uid.is_root() {
        return Err(StartError::not_permitted(format!("user {name}: this agent does not run as root")));
    }

    let groups = users::groups(&user).map_err(|error| StartError::other(format!("groups of user {name}: {error}")))?;
    let ids = job_dir::User { uid: user.uid.as_raw(), gid: user.gid.as_raw(), groups };
    Ok(Some(Account {
        login: Login::of(&user),
        home: user.dir.to_string_lossy().into_owned(),
        ids,
        is_generated: false,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::start_error::StartErrorKind;

    #[test]
    fn unknown_and_unreachable_users_are_refused() {
        assert_eq!(resolve("", None), Ok(None));
        let unknown = resolve("no-user-of-that-name", Some("root")).unwrap_err();
        assert_eq!(unknown.kind, StartErrorKind::NoAccount);
        let gone = resolve("", Some("no-user-of-that-name")).unwrap_err();
        assert_eq!(gone.kind, StartErrorKind::Shortage, "no fault of jobs that name nobody");
        if !geteuid().is_root() {
            assert_eq!(resolve("root", None).unwrap_err().kind, StartErrorKind::NotPermitted);
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn the_jobs_user_comes_before_the_default() {
        assert_eq!(resolve("root", Some("nobody")), Ok(None), "its own user");
        let nobody = resolve("", Some("nobody")).unwrap().unwrap();
        assert_eq!((nobody.login.name.as_str(), nobody.ids.uid), ("nobody", 65_534));
        assert_eq!(nobody.login.shell, "/bin/sh", "not the shell that refuses everybody");
        assert!(nobody.ids.groups.contains(&nobody.ids.gid) && !nobody.ids.groups.contains(&0), "{nobody:?}");
        assert_eq!(resolve("nobody", None).unwrap(), Some(nobody));
    }

    #[test]
    #[ignore = "needs root"]
    fn with_a_default_user_jobs_run_only_as_listed_users() {
        let bound = |allowed: &[&str]| Accounts {
            default_user: Some("nobody".to_owned()),
            allowed: allowed.iter().map(|&name| name.to_owned()).collect(),
        };
        let refused = bound(&["daemon"]).resolve("root").unwrap_err();
        assert_eq!(refused.kind, StartErrorKind::NotPermitted);
        assert_eq!(refused.message, "user root: on this worker jobs run as nobody, daemon only");
        assert_eq!(bound(&["daemon"]).resolve("daemon").unwrap().unwrap().login.name, "daemon");
        assert_eq!(bound(&[]).resolve("nobody").unwrap(), bound(&[]).resolve("").unwrap());
        assert_eq!(bound(&["root"]).resolve("root"), Ok(None), "its own user");
        assert_eq!(Accounts::default().resolve("root"), Ok(None), "as jobs that name nobody");
        assert_eq!(bound(&["no-user-of-that-name"]).unusable().next().unwrap().0, "--allow-user");
    }
}
