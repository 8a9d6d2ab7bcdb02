//! The user that a job of an isolating agent runs as: its owner's account, or one that the agent generates.
//!
//! A generated account is in no file of the machine; only its jobs' [sandboxes](super::sandbox) have an entry for it.
//! Its uid follows from a hash of the owner's id. So it is the same on most workers, which matters on a shared file
//! system, and two agents on one machine do not give their first owners the same uid.
//!
//! The uid table is a directory of symlinks, `UID -> OWNER`. A link is created atomically and never removed.

use std::{
    fs, io,
    ops::Range,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use hodei_proto::v1::JobOwner;
use nix::unistd::Group;
use parking_lot::Mutex;

use super::{
    account::{self, Account, Accounts, Login},
    homes,
    mirrors::Mirrors,
    start_error::StartError,
};
use crate::host::{disk, job_dir::User, users};

/// What the name of a generated account begins with.
pub const GENERATED_PREFIX: &str = "hodei-";
/// What to do if a job of a generated account cannot reach its owner's files.
pub const ACCOUNT_ADVICE: &str =
    "to run jobs under your own Unix account, ask an administrator for `hodei-node user set NAME --account ACCOUNT`";
/// The uids of generated accounts: above the ranges of systemd, `/etc/subuid` and SSSD, and below 2³¹.
const UIDS: Range<u32> = 2_001_000_000..2_147_000_000;
/// The fallback range in a user namespace with only 65,536 ids. systemd and Debian leave it unused.
const LOW_UIDS: Range<u32> = 60_706..61_184;
/// How many uids are tried for one owner.
const MAX_PROBES: usize = 500;
/// The owner of jobs from older nodes, which do not send one.
const UNKNOWN_OWNER: &str = "unknown";
/// How long an account is cached. A lookup may take longer than a short job.
const CACHE_LIFETIME: Duration = Duration::from_secs(1);
/// The longest name that `useradd` accepts.
const MAX_NAME_LEN: usize = 32;

pub struct Owners {
    table: PathBuf,
    pub homes: PathBuf,
    pub mirrors: Mirrors,
    /// Held while a home is created or moved.
    homes_lock: Mutex<()>,
    uids: Range<u32>,
    cache: Mutex<Vec<CachedAccount>>,
}

struct CachedAccount {
    owner: Option<JobOwner>,
    requested: String,
    account: Option<Account>,
    at: Instant,
}

impl Owners {
    /// Keeps the table of uids, the homes and the mirrors in these directories.
    pub fn new(table: PathBuf, homes: PathBuf, mirrors: PathBuf) -> Self {
        let map = fs::read_to_string("/proc/self/uid_map");
        let uids = if map.is_ok_and(|map| !is_mapped(&map, &UIDS)) { LOW_UIDS } else { UIDS };
        Self {
            table,
            homes,
            mirrors: Mirrors::new(mirrors),
            homes_lock: Mutex::default(),
            uids,
            cache: Mutex::default(),
        }
    }

    /// The account that a job runs as; `None` means root. `requested` is the user in the job's spec, or empty.
    /// Blocking.
    ///
    /// # Errors
    /// The owner may not name this user, or the account is not known on this machine.
    pub fn account(
        &self,
        owner: Option<&JobOwner>,
        requested: &str,
        listed: &Accounts,
    ) -> Result<Option<Account>, StartError> {
        if let Some(cached) = self.cached(owner, requested) {
            return Ok(cached);
        }

        let account = match owner {
            Some(owner) => self.with_owner(owner, requested, listed)?,
            None => self.without_owner(requested, listed)?,
        };

        let owner = owner.cloned();
        let requested = requested.to_owned();
        self.cache.lock().push(CachedAccount { owner, requested, account: account.clone(), at: Instant::now() });
        Ok(account)
    }

    /// The cached result of [`Self::account`], unless it has expired or the generated home has been deleted.
    fn cached(&self, owner: Option<&JobOwner>, requested: &str) -> Option<Option<Account>> {
        let mut cache = self.cache.lock();
        cache.retain(|cached| cached.at.elapsed() < CACHE_LIFETIME);

        let cached = cache.iter().find(|cached| cached.owner.as_ref() == owner && cached.requested == requested)?;
        let is_usable = |account: &Account| !account.is_generated || Path::new(&account.home).exists();
        cached.account.as_ref().is_none_or(is_usable).then(|| cached.account.clone())
    }

    fn with_owner(&self, owner: &JobOwner, requested: &str, listed: &Accounts) -> Result<Option<Account>, StartError> {
        let own_name = if owner.account.is_empty() { login_name(&owner.name) } else { owner.account.clone() };
        if !requested.is_empty() && requested != own_name {
            let refusal =
                format!("user {requested}: only administrators may name another user; this job can run as {own_name}");
            return if owner.is_admin { listed.resolve(requested) } else { Err(StartError::not_permitted(refusal)) };
        }

        if owner.account.is_empty() {
            return self.generated(&owner.id, own_name).map(Some);
        }
        match account::resolve(&own_name, None)? {
            Some(account) => Ok(Some(account)),
            // The owner's account is root. If the worker restricts the users of jobs, root must be among those allowed.
            None => listed.resolve(&own_name),
        }
    }

    /// The account for a job from an older node, which does not send the owner. Any user may have submitted the job.
    fn without_owner(&self, requested: &str, listed: &Accounts) -> Result<Option<Account>, StartError> {
        let account = match (&listed.default_user, requested) {
            (Some(_), _) => listed.resolve(requested)?,
            (None, "") => Some(self.generated(UNKNOWN_OWNER, login_name(UNKNOWN_OWNER))?),
            (None, _) => None,
        };

        let reason = "this worker isolates jobs, and cannot check the job's owner until the nodes are upgraded";
        let requested = if requested.is_empty() { "root" } else { requested };
        account.map(Some).ok_or_else(|| StartError::not_permitted(format!("user {requested}: {reason}")))
    }

    fn generated(&self, owner: &str, name: String) -> Result<Account, StartError> {
        let account = self.uid(owner).and_then(|uid| self.with_home(uid, name));
        account.map_err(|error| StartError::shortage("cannot create an account for the job's owner", &error))
    }

    fn with_home(&self, uid: u32, name: String) -> io::Result<Account> {
        let account = self.with_uid(uid, name);
        let _guard = self.homes_lock.lock();
        let home = homes::ensure(&self.homes, &account.ids)?;
        homes::label(&self.homes, &account.ids, &account.login.name);
        Ok(Account { home: home.to_string_lossy().into_owned(), ..account })
    }

    /// Moves all home directories of version 0.5.0 into per-user parent directories that other users cannot enter. This
    /// includes the homes of owners who no longer run jobs. Blocking.
    pub fn migrate_homes(&self) {
        let entries = fs::read_dir(&self.homes).into_iter().flatten().flatten();
        let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let uids: Vec<u32> = dirs.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
        for uid in uids.into_iter().filter(|uid| self.table.join(uid.to_string()).is_symlink()) {
            if let Err(error) = self.with_home(uid, String::new()) {
                tracing::warn!(uid, %error, "cannot restrict access to a home directory");
            }
        }
    }

    /// A generated account for testing the sandbox. Its uid is never given to an owner.
    pub fn test_account(&self) -> Account {
        self.with_uid(self.uids.start, login_name(""))
    }

    fn with_uid(&self, uid: u32, name: String) -> Account {
        let shell = if Path::new("/bin/bash").exists() { "/bin/bash" } else { "/bin/sh" };
        let ids = User { uid, gid: uid, groups: vec![uid] };
        Account {
            login: Login { name, shell: shell.to_owned() },
            home: homes::path(&self.homes, &ids).to_string_lossy().into_owned(),
            ids,
            is_generated: true,
        }
    }

    /// Finds or allocates the owner's uid, which is also its gid. The allocation is durable before any file gets the
    /// uid.
    fn uid(&self, owner: &str) -> io::Result<u32> {
        let start = self.uids.start + 1;
        let end = self.uids.end;
        let first = start + crc32c::crc32c(owner.as_bytes()) % (end - start);

        // Probe linearly from the owner's hash. Claim a uid with a symlink, unless the machine already uses that id.
        for uid in (first..end).chain(start..first).take(MAX_PROBES) {
            let link = self.table.join(uid.to_string());
            let is_unclaimed = fs::symlink_metadata(&link).is_err();
            if is_unclaimed {
                let is_used_by_machine = users::by_id(uid.into())?.is_some() || Group::from_gid(uid.into())?.is_some();
                if is_used_by_machine {
                    continue;
                }
                self.claim_uid(&link, owner)?;
            }

            if fs::read_link(&link)?.as_os_str() == owner {
                return Ok(uid);
            }
        }
        Err(io::Error::other("no uid is free"))
    }

    /// Durably creates the symlink that assigns a uid to `owner`. Also succeeds if another thread has created the link
    /// first, so the caller must check which owner the link names.
    fn claim_uid(&self, link: &Path, owner: &str) -> io::Result<()> {
        hodei_common::durable::create_directory(&self.table)?;
        let created = symlink(owner, link);
        if created.is_err() && fs::symlink_metadata(link).is_err() {
            return created;
        }
        disk::sync_dir(&self.table)
    }
}

/// The name of an owner's generated account.
fn login_name(owner: &str) -> String {
    let portable = |char: char| if char.is_ascii_alphanumeric() || "-._".contains(char) { char } else { '_' };
    GENERATED_PREFIX.chars().chain(owner.chars().map(portable)).take(MAX_NAME_LEN).collect()
}

/// Whether a line of a `uid_map` has all of these uids.
fn is_mapped(map: &str, uids: &Range<u32>) -> bool {
    map.lines().any(|line| {
        let numbers: Vec<u64> = line.split_whitespace().flat_map(str::parse).collect();
        matches!(numbers[..], [first, _, count] if first <= uids.start.into() && first + count >= uids.end.into())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::start_error::StartErrorKind;

    fn owners(dir: &Path) -> Owners {
        Owners::new(dir.join("users"), dir.join("homes"), dir.join("mirrors"))
    }

    #[test]
    fn a_uid_stays_with_its_owner_and_is_never_used_again() {
        let dir = tempfile::tempdir().unwrap();
        // Three uids and the sample's, so owners collide.
        let few = || Owners { uids: UIDS.start..UIDS.start + 4, ..owners(dir.path()) };
        let [a, b, c] = ["a", "b", "c"].map(|owner| few().uid(owner).unwrap());
        assert!(a != b && b != c && a != c && ![a, b, c].contains(&few().test_account().ids.uid));
        assert_eq!(few().uid("d").unwrap_err().to_string(), "no uid is free");
        assert_eq!(["c", "b", "a"].map(|owner| few().uid(owner).unwrap()), [c, b, a]);
    }

    #[test]
    fn names_fit_into_passwd_and_uids_into_the_namespace() {
        assert_eq!(login_name("Ana M:\nü"), "hodei-Ana_M___");
        assert!(is_mapped("         0          0 4294967295\n", &UIDS));
        assert!(!is_mapped("0 1000 1\n1 100000 65536\n", &UIDS));
    }

    #[test]
    #[ignore = "needs root"]
    fn who_a_job_runs_as() {
        use StartErrorKind::{NoAccount, NotPermitted};
        let dir = tempfile::tempdir().unwrap();
        let owner = |account: &str, is_admin| {
            Some(JobOwner {
                id: "1".into(),
                name: "ana".into(),
                account: account.into(),
                is_admin,
                is_confined: !is_admin,
            })
        };
        let any = Accounts::default();
        let listed = Accounts { default_user: Some("nobody".into()), allowed: Vec::new() };
        let root = Accounts { default_user: Some("root".into()), allowed: Vec::new() };
        for (owner, requested, listed, expected) in [
            (owner("", false), "", &any, Ok("hodei-ana")),
            (owner("", true), "", &listed, Ok("hodei-ana")),
            (owner("", false), "hodei-ana", &any, Ok("hodei-ana")),
            (owner("", false), "nobody", &listed, Err(NotPermitted)),
            (owner("daemon", false), "", &listed, Ok("daemon")),
            (owner("daemon", false), "daemon", &any, Ok("daemon")),
            (owner("daemon", false), "root", &any, Err(NotPermitted)),
            (owner("daemon", true), "root", &any, Ok("root")),
            (owner("daemon", true), "root", &listed, Err(NotPermitted)),
            (owner("root", false), "", &any, Ok("root")),
            (owner("root", false), "", &listed, Err(NotPermitted)),
            (owner("no-user-of-that-name", false), "", &any, Err(NoAccount)),
            (None, "", &any, Ok("hodei-unknown")),
            (None, "daemon", &any, Err(NotPermitted)),
            (None, "", &listed, Ok("nobody")),
            (None, "", &root, Err(NotPermitted)),
        ] {
            let account = owners(dir.path()).account(owner.as_ref(), requested, listed).map_err(|reason| reason.kind);
            let name = account.map(|account| account.map_or("root".to_owned(), |account| account.login.name));
            assert_eq!(name, expected.map(str::to_owned), "{owner:?} names {requested:?} on {listed:?}");
        }
    }
}
