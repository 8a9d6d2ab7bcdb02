//! What a job of an isolating agent sees of the machine: a mount namespace and an IPC namespace.
//!
//! | path | content |
//! | --- | --- |
//! | `/tmp`, `/var/tmp` | directories in the sandbox's scratch directory, so on the disk for jobs |
//! | `/dev/shm`, `/dev/mqueue` | new file systems |
//! | `/proc` | only the processes that the user could trace |
//! | `/etc`, and `/run` with nscd | [mirrors], if the account is [generated](super::owners) |
//!
//! All other paths are the machine's, and its later mounts propagate. If the job needs a directory below a covered one,
//! that directory is bind-mounted back. There is no PID namespace, so watchdog and agent treat the job like any other.
//!
//! **A sandbox relies only on directories that the agent owns.** It does not depend on any mode that a job can set: see
//! [`job_dir::gate`]. Nothing is mounted on a file or on a service's directory, because Linux drops such a mount when
//! the machine replaces the mount point.
//!
//! A short-lived thread of the agent builds the [`Sandbox`]. The watchdog gets its [`SandboxHandle`], for the job and
//! for `job exec`. Building takes longer than a short job, so the next job may reuse a sandbox that
//! [is empty](Sandbox::is_empty).

use std::{
    ffi::OsStr,
    fs::{self, File},
    io::{self, Seek as _},
    mem::MaybeUninit,
    os::{
        fd::{AsFd as _, AsRawFd as _},
        unix::fs::{FileExt as _, MetadataExt as _, symlink},
    },
    path::{Component, Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use nix::{
    mount::MsFlags,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sched::{CloneFlags, unshare},
    sys::stat::{Mode, umask},
};
use rustix::fs::{OFlags, RawDir};

use super::{
    account::Account,
    exit::reap,
    lookup,
    mirrors::{self, Mirrors},
    owners::Owners,
    spawn::{Image, Program, SandboxHandle, SpawnOptions, c_string},
    start_error::StartError,
};
use crate::host::{
    disk,
    job_dir::{self, as_user},
    slow_mounts,
};

const TEMP_DIRS: [&str; 2] = ["/tmp", "/var/tmp"];
const SHARED_MEMORY: &str = "/dev/shm";
const MESSAGE_QUEUES: &str = "/dev/mqueue";
/// Each of these files lists the System V objects of the IPC namespace in which it was opened.
const SYSTEM_V_TABLES: [&str; 3] = ["/proc/sysvipc/shm", "/proc/sysvipc/sem", "/proc/sysvipc/msg"];
/// The maximum age at which a sandbox is reused. After that, a path in its layout may resolve differently.
const MAX_AGE: Duration = Duration::from_secs(10);

/// What a sandbox is built from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    /// `None`: the agent's user.
    account: Option<Account>,
    /// The machine's directories that stay visible, even below a directory that the sandbox replaces, such as `/tmp`.
    visible: Vec<PathBuf>,
    /// The inode numbers of the directories that the sandbox mounts or mounts over. If one of those directories is
    /// replaced, the layouts no longer compare equal, so the old sandbox is not reused.
    inodes: Vec<Option<u64>>,
    /// The names of the top-level directories, such as `etc`, that the sandbox replaces with [`mirrors`].
    mirrored: &'static [&'static str],
}

impl Layout {
    /// `work` has the private directories, and `homes` the generated homes. `named` is the job's working directory, or
    /// empty. Blocking.
    pub fn new(account: Option<&Account>, work: &Path, homes: &Path, named: &Path) -> Self {
        let is_generated = account.is_some_and(|account| account.is_generated);
        let home = account.map_or_else(|| std::env::var_os("HOME"), |account| Some(account.home.clone().into()));
        let mut visible = vec![work.to_owned(), home.unwrap_or_default().into(), named.to_owned()];
        if is_generated {
            visible.push(homes.to_owned());
        }
        visible.retain(|path| path.is_absolute());

        let inode = |path: &Path| slow_mounts::metadata(path).ok().map(|meta| meta.ino());
        let as_job = |path: &PathBuf| as_user(account.map(|account| &account.ids), || inode(path)).ok()?;
        let mounted = visible.iter().filter(|path| *path == named || covers(path));
        let inodes = mounted.map(as_job).chain(TEMP_DIRS.map(Path::new).map(inode)).collect();

        let mirrored = if is_generated { mirrors::mirrored_dirs() } else { &[] };
        Self { account: account.cloned(), visible, inodes, mirrored }
    }
}

pub struct Sandbox {
    pub handle: SandboxHandle,
    /// The directory behind the job's `/tmp` and `/var/tmp`. The agent owns it, and the job sees only those mounts.
    pub scratch: PathBuf,
    layout: Layout,
    built: Instant,
    /// The machine's mount table. A sandbox is not reused after the table has changed, because on some machines new
    /// mounts do not propagate into the sandbox.
    mounts: File,
    /// Every place where a job can leave files or IPC objects, with its initial size.
    stores: Vec<(TempStore, usize)>,
}

impl Sandbox {
    /// Builds a sandbox. `scratch` must not exist. Blocking.
    pub fn build(layout: Layout, mirrors: &Mirrors, scratch: &Path) -> Result<Self, StartError> {
        let built = thread::scope(|scope| {
            let builder =
                thread::Builder::new().spawn_scoped(scope, || Self::build_on_this_thread(layout, mirrors, scratch));
            builder.map_err(failed("thread"))?.join().expect("building a sandbox does not panic")
        });
        built.inspect_err(|_| drop(job_dir::remove(scratch)))
    }

    /// Builds the sandbox on the calling thread, which stays in the new namespaces permanently.
    fn build_on_this_thread(layout: Layout, mirrors: &Mirrors, scratch: &Path) -> Result<Self, StartError> {
        let mounts = open("/proc/thread-self/mountinfo")?;
        unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWIPC).map_err(failed("new namespaces"))?;
        // After `unshare`, the umask affects only this thread.
        umask(Mode::empty());
        mount("none", "/", "none", MsFlags::MS_REC | MsFlags::MS_SLAVE, "")?;
        disk::create_dir(scratch, 0o700).map_err(failed("scratch directory"))?;

        let generated = layout.account.as_ref().filter(|account| account.is_generated);
        if let Some(account) = generated {
            mount_mirrors(mirrors, account, layout.mirrored)?;
        }

        // Mount private directories over `/tmp` and the like, then restore the paths below them that the job needs.
        let exposures = resolve_visible(&layout)?;
        let stays_visible = |dir: &PathBuf| exposures.iter().any(|(path, _)| path == dir);
        let (covered, mut stores) = cover(scratch, stays_visible)?;
        uncover(exposures, &covered)?;

        // Hide other users' processes. `hidepid=invisible` would exempt the members of group 0.
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        mount("proc", "/proc", "proc", flags, "hidepid=ptraceable")?;

        for table in SYSTEM_V_TABLES.into_iter().filter(|table| Path::new(table).exists()) {
            stores.push(TempStore::Table(open(table)?));
        }

        // Record the initial size of each temporary store, so that `is_empty` can detect a job's leftovers.
        let measure = |store: TempStore| store.size().map(|size| (store, size));
        let namespaces = [open("/proc/thread-self/ns/mnt")?.into(), open("/proc/thread-self/ns/ipc")?.into()];
        Ok(Self {
            handle: SandboxHandle { namespaces: Arc::new(namespaces), no_new_privs: generated.is_some() },
            scratch: scratch.to_owned(),
            stores: stores.into_iter().map(measure).collect::<io::Result<_>>().map_err(failed("temporary files"))?,
            layout,
            mounts,
            built: Instant::now(),
        })
    }

    /// Whether earlier jobs have left nothing behind. Comparing sizes is enough, because root owns the initial entries,
    /// so other users cannot remove them.
    pub fn is_empty(&self) -> bool {
        self.stores.iter().all(|(store, size)| store.size().is_ok_and(|now| now == *size))
    }

    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Whether a new sandbox with the same layout would be identical. A change of the machine's mounts is reported only
    /// once, so the caller must discard the sandbox when this returns false.
    pub fn is_current(&self) -> bool {
        let changes = poll(&mut [PollFd::new(self.mounts.as_fd(), PollFlags::POLLPRI)], PollTimeout::ZERO);
        changes == Ok(0) && self.built.elapsed() < MAX_AGE
    }
}

/// Whether `path` is in a directory that a sandbox replaces with a private one.
pub fn covers(path: &Path) -> bool {
    TEMP_DIRS.iter().chain([&SHARED_MEMORY]).any(|dir| path.starts_with(dir))
}

/// Runs `program --version` in a sandbox, as a job of a generated account would run. Blocking.
pub fn self_test(program: &Program, owners: &Owners, work: &Path) -> Result<(), String> {
    let account = owners.test_account();
    let may_enter = |dir: &Path| as_user(Some(&account.ids), || lookup::may_enter(dir, None)).unwrap_or(true);
    let topmost_closed_dir = work.ancestors().filter(|dir| !may_enter(dir)).last();
    if let Some(closed) = topmost_closed_dir {
        return Err(format!("jobs cannot reach their directories; run `chmod o+x {}`", closed.display()));
    }

    let scratch = work.join(uuid::Uuid::now_v7().simple().to_string());
    let layout = Layout::new(Some(&account), work, &owners.homes, Path::new(""));
    let sandbox = Sandbox::build(layout, &owners.mirrors, &scratch).map_err(|error| error.message)?;

    let run = || {
        let image = Image {
            program: c_string(&program.0)?,
            arguments: vec![c"hodei-agent".to_owned(), c"--version".to_owned()],
            environment: Vec::new(),
            directory: c_string(work)?,
            user: Some(account.ids.clone()),
        };
        let options = SpawnOptions { sandbox: Some(sandbox.handle), ..SpawnOptions::default() };
        let spawned = image.spawn(&options).map_err(|error| io::Error::other(error.message))?;
        reap(spawned.pid).map(drop)
    };
    let test_result = run();
    let cleanup_result = job_dir::remove(&scratch).and_then(|()| owners.mirrors.remove(&account));
    test_result.and(cleanup_result).map_err(|error| error.to_string())
}

/// Mounts the account's [`mirrors`] over the top-level directories in `names`.
fn mount_mirrors(mirrors: &Mirrors, account: &Account, names: &[&str]) -> Result<(), StartError> {
    let root = mirrors.ensure(account, names).map_err(failed("mirror of /etc"))?;
    let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
    for name in names {
        let original = Path::new("/").join(name);
        let mirror = root.join(name);
        mount(&original, mirror.join(mirrors::MACHINE_DIR).join(name), "none", flags, "")?;
        mount(mirror, original, "none", flags, "")?;
    }
    Ok(())
}

/// How a directory is made visible at a path in the sandbox.
enum Exposure {
    Mount(File),
    /// The path is a symlink to the directory's real path.
    Link(PathBuf),
}

/// Resolves the directories that stay visible, omitting those that the user cannot reach. Parents come first.
fn resolve_visible(layout: &Layout) -> Result<Vec<(PathBuf, Exposure)>, StartError> {
    let user = layout.account.as_ref().map(|account| &account.ids);
    let mut exposures = Vec::new();
    for named in &layout.visible {
        let opened =
            as_user(user, || slow_mounts::access(named, open_path)).map_err(failed("cannot run as another user"))?;
        let Ok(dir) = opened.map_err(|error| StartError::io(&named.to_string_lossy(), &error))? else {
            continue;
        };
        let Ok(real) = fs::read_link(path_of(&dir)) else { continue };
        if real != *named && !named.components().any(|part| part == Component::ParentDir) {
            exposures.push((named.components().collect(), Exposure::Link(real.clone())));
        }
        exposures.push((real, Exposure::Mount(dir)));
    }
    exposures.sort_by(|(one, _), (other, _)| one.cmp(other));
    Ok(exposures)
}

/// Mounts private directories for temporary files, except on paths that stay visible. Returns the covered paths, and
/// the places where a job can leave data.
fn cover(scratch: &Path, stays: impl Fn(&PathBuf) -> bool) -> Result<(Vec<PathBuf>, Vec<TempStore>), StartError> {
    let mut temporary = Vec::new();
    // Open the sources before mounting anything, because a mount may hide the scratch directory.
    let targets = TEMP_DIRS.iter().flat_map(fs::canonicalize).filter(|target| !stays(target));
    for (index, target) in targets.enumerate() {
        let source = scratch.join(index.to_string());
        disk::create_dir(&source, 0o1777).map_err(failed("scratch directory"))?;
        temporary.push((open(&source)?, target));
    }

    let mut covered = Vec::new();
    let mut stores = Vec::new();
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;

    // Mount the file system of POSIX message queues, so that the agent can count the queues that a job leaves behind.
    // The job itself does not need this mount to create queues.
    if Path::new("/proc/sys/fs/mqueue").exists() {
        let target = Some(Path::new(MESSAGE_QUEUES)).filter(|target| target.is_dir()).unwrap_or(scratch);
        mount("mqueue", target, "mqueue", flags, "")?;
        stores.push(TempStore::Directory(open(target)?));
    }

    if let Some(target) = fs::canonicalize(SHARED_MEMORY).ok().filter(|target| !stays(target)) {
        mount("tmpfs", &target, "tmpfs", flags, "mode=1777")?;
        stores.push(TempStore::Directory(open(&target)?));
        covered.push(target);
    }

    for (source, target) in temporary {
        bind(path_of(&source), &target)?;
        stores.push(TempStore::Directory(source));
        covered.push(target);
    }
    Ok((covered, stores))
}

/// Makes the job's needed directories visible again where the mounts in `covered` hide them. Paths below an already
/// restored directory are skipped: jobs can write there, so the agent must not create anything there as root.
fn uncover(exposures: Vec<(PathBuf, Exposure)>, covered: &[PathBuf]) -> Result<(), StartError> {
    let mut restored: Vec<PathBuf> = Vec::new();
    for (path, exposure) in exposures {
        let is_covered = covered.iter().any(|dir| path.starts_with(dir));
        let is_already_visible = restored.iter().any(|dir| path.starts_with(dir));
        if !is_covered || is_already_visible {
            continue;
        }

        // The path comes from the job, so a failure must fail the job and not pause the worker.
        expose(&path, exposure).map_err(|error| StartError::io(&format!("directory {}", path.display()), &error))?;
        restored.push(path);
    }
    Ok(())
}

/// Makes a directory visible at `path`, with a bind mount or a symlink.
fn expose(path: &Path, exposure: Exposure) -> io::Result<()> {
    match exposure {
        Exposure::Mount(dir) => {
            disk::create_dir(path, 0o755)?;
            let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
            Ok(nix::mount::mount(Some(&path_of(&dir)), path, None::<&str>, flags, None::<&str>)?)
        }
        Exposure::Link(real) => {
            disk::create_dir(path.parent().unwrap_or(path), 0o755)?;
            symlink(real, path)
        }
    }
}

/// A place where a job can leave files or IPC objects.
enum TempStore {
    Directory(File),
    /// A file in `/proc/sysvipc`, which has a heading and a line for each object.
    Table(File),
}

impl TempStore {
    /// The number of entries in a directory, or of bytes in a table. The count is capped, because it only has to show
    /// whether a job has added anything.
    fn size(&self) -> io::Result<usize> {
        const MAX_SIZE: usize = 1 << 10;
        match self {
            Self::Table(table) => table.read_at(&mut [0; MAX_SIZE], 0),
            Self::Directory(dir) => {
                (&*dir).rewind()?;
                let mut buffer = [MaybeUninit::uninit(); MAX_SIZE];
                let mut count = 0;
                let mut entries = RawDir::new(dir, &mut buffer);
                while count < MAX_SIZE && entries.next().transpose()?.is_some() {
                    count += 1;
                }
                Ok(count)
            }
        }
    }
}

fn open_path(dir: &Path) -> io::Result<File> {
    Ok(rustix::fs::open(dir, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, rustix::fs::Mode::empty())?.into())
}

fn path_of(file: &File) -> PathBuf {
    format!("/proc/thread-self/fd/{}", file.as_raw_fd()).into()
}

fn open(path: impl AsRef<Path>) -> Result<File, StartError> {
    File::open(&path).map_err(failed(&path.as_ref().to_string_lossy()))
}

fn bind(source: impl AsRef<OsStr>, target: impl AsRef<Path>) -> Result<(), StartError> {
    mount(source, target, "none", MsFlags::MS_BIND, "")
}

fn mount(
    source: impl AsRef<OsStr>,
    target: impl AsRef<Path>,
    kind: &str,
    flags: MsFlags,
    options: &str,
) -> Result<(), StartError> {
    let source = source.as_ref();
    let target = target.as_ref();
    nix::mount::mount(Some(source), target, Some(kind), flags, Some(options))
        .map_err(failed(format!("mount {} {options}", target.display()).trim_end()))
}

fn failed<E: Into<io::Error>>(step: &str) -> impl FnOnce(E) -> StartError {
    move |error| StartError::shortage(&format!("cannot isolate jobs: {step}"), &error.into())
}
