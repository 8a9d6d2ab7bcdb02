//! Chooses the Unix account that a job runs as, and checks that a plain user's job can read no keys there.

use std::path::Path;

use hodei_common::SUBMITTER_VARIABLE;

use super::{Isolation, Plan};
use crate::{
    host::{
        job_dir::{self, User},
        slow_mounts,
    },
    process::{
        account::{Account, Login},
        owners::Owners,
        start_error::{StartError, StartErrorKind},
    },
};

impl Plan {
    /// Checks that the job may be started, and returns its account; `None` for the agent's own.
    pub(super) fn user(&self) -> Result<Option<Account>, StartError> {
        let secrets = self.job.secrets.check(&self.job.spec);
        if !self.job.cannot_start.is_empty() {
            // Report the node's message, but classify it as a missing secret if that applies.
            let mut error = StartError::other(self.job.cannot_start.clone());
            if let Err(missing) = secrets {
                error.kind = missing.kind;
            }
            return Err(error);
        }
        secrets?;

        let user = match self.owners() {
            Some(owners) => self.isolated_user(owners)?,
            None => self.settings.accounts.resolve(&self.job.spec.user)?,
        };
        if self.is_confined() && !user.as_ref().is_some_and(|user| user.is_generated) {
            self.check_keys(user.as_ref())?;
        }
        Ok(user)
    }

    fn is_confined(&self) -> bool {
        self.job.owner.as_ref().is_some_and(|owner| owner.is_confined)
    }

    /// The accounts of owners, if this job is isolated.
    pub(super) fn owners(&self) -> Option<&Owners> {
        self.settings.owners.as_ref().filter(|_| self.settings.isolation == Isolation::All || self.is_confined())
    }

    /// Refuses to run the job as a user who can read the keys of a node or an administrator.
    fn check_keys(&self, user: Option<&Account>) -> Result<(), StartError> {
        let keys = &self.settings.keys;
        let account = user.map(Account::with_home);
        let found =
            if self.owners().is_some() { keys.in_own_account(account) } else { keys.in_shared_account(account) };
        let Some(key) = found.map_err(|error| StartError::io("the search for readable keys", &error))? else {
            return Ok(());
        };

        let name = user.map_or_else(Login::own, |user| user.login.clone()).name;
        Err(StartError::not_permitted(format!(
            "this worker cannot isolate the job from {}, which its Unix user {name} can read; use another account",
            key.display()
        )))
    }

    fn isolated_user(&self, owners: &Owners) -> Result<Option<Account>, StartError> {
        let accounts = &self.settings.accounts;
        let requested = &self.job.spec.user;

        // An administrator may name any user. So a job of `--here` can run as the submitter, whose directory it needs.
        if requested.is_empty()
            && self.job.owner.as_ref().is_some_and(|owner| owner.is_admin && owner.account.is_empty())
            && let Some(submitter) = self.job.spec.env.get(SUBMITTER_VARIABLE).filter(|name| !name.is_empty())
            && let Ok(user) = accounts.resolve(submitter)
        {
            return Ok(user);
        }

        let user = owners.account(self.job.owner.as_ref(), requested, accounts)?;
        let uses_owner_home = requested.is_empty() && !self.job.spec.env.contains_key("HOME");
        if uses_owner_home
            && let Some(user) = &user
            && !user.is_generated
        {
            check_home(user)?;
        }
        Ok(user)
    }
}

/// Checks that an account's home directory is available, so that jobs do not run on a machine that has lost the mount.
/// A missing path directly below `/`, such as `/nonexistent`, is accepted: it marks an account without a home.
fn check_home(Account { home, ids, login, .. }: &Account) -> Result<(), StartError> {
    let subject = format!("home directory {home} of {}", login.name);
    access_as(Some(ids), || {
        match slow_mounts::metadata(Path::new(home)).map_err(|error| StartError::io(&subject, &error)) {
            Err(error) if error.kind == StartErrorKind::Unreachable => Err(error),
            Err(error) if error.kind == StartErrorKind::NotFound && Path::new(home).components().count() > 2 => Err(
                StartError::no_directory(format!("{subject}: does not exist; create it, or give the job another HOME")),
            ),
            _ => Ok(()),
        }
    })
}

/// Runs `access` with the file permissions of the job's user. Use this for paths that a job names.
pub(super) fn access_as<T>(
    user: Option<&User>,
    access: impl FnOnce() -> Result<T, StartError>,
) -> Result<T, StartError> {
    job_dir::as_user(user, access)
        .map_err(|error| StartError::not_permitted(format!("cannot run as another user: {error}")))?
}
