use std::{
    fs::Permissions,
    os::unix::{
        fs::{PermissionsExt as _, chown, symlink},
        net::{UnixListener, UnixStream},
    },
    thread,
};

use nix::{
    mount::{MsFlags, mount, umount},
    sched::{CloneFlags, unshare},
    sys::signal::Signal,
};
use tempfile::TempDir;

use super::*;

const NOBODY: User = User { uid: 65_534, gid: 65_534, groups: Vec::new() };

/// A private directory, and a file in a directory beside it.
fn setup(user: Option<&User>) -> (TempDir, PathBuf, PathBuf) {
    let root = tempfile::tempdir().unwrap();
    let private = root.path().join("private");
    let foreign = root.path().join("other/file");
    JobDir::create(&private, user, Access::Owner).unwrap();
    fs::create_dir(foreign.parent().unwrap()).unwrap();
    fs::write(&foreign, "foreign").unwrap();
    (root, private, foreign)
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

#[test]
fn links_and_fifos_are_neither_written_nor_read() {
    let (root, private, foreign) = setup(None);
    symlink(&foreign, private.join("symbolic")).unwrap();
    symlink(root.path().join("absent"), private.join("dangling")).unwrap();
    nix::unistd::mkfifo(&private.join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    let dir = JobDir::open(&private).unwrap();
    let is_refused = |name| dir.write_new(name, b"job", None).is_err() && dir.file(name).is_err();
    assert_eq!(["symbolic", "dangling", "fifo"].map(is_refused), [true; 3]);
    fs::hard_link(&foreign, private.join("hard")).unwrap();
    assert!(is_refused("hard"));
    assert_eq!(fs::read_to_string(foreign).unwrap(), "foreign");
    assert!(!root.path().join("absent").exists());
}

#[test]
fn a_link_is_no_private_directory() {
    let (root, private, foreign) = setup(None);
    fs::remove_dir_all(&private).unwrap();
    symlink(root.path().join("other"), &private).unwrap();
    assert!(JobDir::open(&private).is_err() && JobDir::create(&private, None, Access::Owner).is_err());
    remove(&private).unwrap();
    assert!(foreign.exists() && !private.exists());
}

#[test]
fn a_socket_is_not_reached_through_a_link() {
    let (_root, private, _) = setup(None);
    let _listener = UnixListener::bind(private.join("socket")).unwrap();
    symlink("socket", private.join("link")).unwrap();
    let dir = JobDir::open(&private).unwrap();
    assert!(dir.socket("link").is_err());
    UnixStream::connect(dir.socket("socket").unwrap().path()).unwrap();
}

#[test]
#[ignore = "needs root"]
fn a_file_that_the_job_may_not_read_is_not_read_for_it() {
    let (_root, private, foreign) = setup(Some(&NOBODY));
    let dir = JobDir::open(&private).unwrap();
    let file = private.join("file");
    fs::rename(foreign, &file).unwrap();
    for (owner, mode, is_read) in [(0, 0o640, false), (0, 0o644, true), (NOBODY.uid, 0o600, true)] {
        chown(&file, Some(owner), None).unwrap();
        chmod(&file, mode);
        assert_eq!(dir.file("file").is_ok(), is_read, "{owner} {mode:o}");
    }
}

#[test]
fn a_deep_and_locked_tree_is_removed_without_the_targets_of_its_links() {
    let (root, private, foreign) = setup(None);
    symlink(root.path().join("other"), private.join("link")).unwrap();
    let mut dir = File::open(&private).unwrap();
    for _ in 0..3_000 {
        mkdirat(&dir, "d", Mode::RWXU).unwrap();
        let inner = open(&dir, "d", OFlags::DIRECTORY).unwrap();
        std::mem::replace(&mut dir, inner).set_permissions(Permissions::from_mode(0o000)).unwrap();
    }
    drop(dir);
    let small_stack = thread::Builder::new().stack_size(256 << 10);
    thread::scope(|scope| small_stack.spawn_scoped(scope, || remove(&private)).unwrap().join()).unwrap().unwrap();
    assert!(foreign.exists() && !private.exists());
}

#[test]
#[ignore = "needs root"]
fn a_removal_enters_no_mount() {
    let (_root, private, foreign) = setup(None);
    let point = private.join("mount");
    let none = None::<&str>;
    fs::create_dir(&point).unwrap();
    fs::write(private.join("own"), "").unwrap();
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
    mount(foreign.parent(), &point, none, MsFlags::MS_BIND, none).unwrap();
    assert_eq!(remove(&private).unwrap_err().kind(), io::ErrorKind::ResourceBusy);
    umount(&point).unwrap();
    assert!(foreign.exists() && !private.join("own").exists());
}

#[test]
#[ignore = "needs root"]
fn a_thread_has_the_permissions_of_a_user_and_then_its_own() {
    let (root, _, foreign) = setup(None);
    chown(root.path(), None, Some(4_242)).unwrap();
    chmod(root.path(), 0o710);
    let sees = || root.path().join("other").exists();
    let groups = getgroups().unwrap();
    assert!(!as_user(Some(&NOBODY), sees).unwrap());
    assert!(as_user(Some(&User { groups: vec![4_242], ..NOBODY }), sees).unwrap());
    assert!(foreign.exists() && getgroups().unwrap() == groups);
}

#[test]
#[ignore = "needs root"]
fn a_thread_keeps_its_parent_death_signal() {
    prctl::set_pdeathsig(Signal::SIGWINCH).unwrap();
    as_user(Some(&NOBODY), || ()).unwrap();
    assert_eq!(prctl::get_pdeathsig(), Ok(Some(Signal::SIGWINCH)));
}

#[test]
fn a_change_is_seen_also_once_only_the_inode_is_compared() {
    let dir = tempfile::tempdir().unwrap();
    let mut untouched = PristineDir::of(dir.path(), 0).unwrap();
    thread::sleep(2 * MAX_CLOCK_TICK);
    assert!(untouched.is_unchanged(dir.path()) && untouched.is_unchanged(dir.path()));
    fs::write(dir.path().join("left"), "").unwrap();
    assert!(!untouched.is_unchanged(dir.path()));
}

#[test]
#[ignore = "needs root"]
fn only_its_user_passes_a_gate_and_cannot_open_it() {
    let work = tempfile::tempdir().unwrap();
    let gate = gate::path(work.path(), Some(&NOBODY));
    let private = gate.join("private");
    JobDir::create(&private, Some(&NOBODY), Access::Owner).unwrap();
    chmod(&private, 0o777);
    let passes = |user: &User| as_user(Some(user), || fs::read_dir(&private).is_ok()).unwrap();
    assert!(passes(&NOBODY));
    assert!(!passes(&User { uid: 1, ..NOBODY }), "not even with the same group");
    assert!(as_user(Some(&NOBODY), || fs::set_permissions(&gate, Permissions::from_mode(0o777))).unwrap().is_err());
}

#[test]
#[ignore = "needs root"]
fn without_acls_a_gate_admits_the_primary_group() {
    let work = tempfile::tempdir().unwrap();
    let none = None::<&str>;
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
    mount(none, work.path(), Some("ramfs"), MsFlags::empty(), none).unwrap();
    let private = gate::path(work.path(), Some(&NOBODY)).join("private");
    JobDir::create(&private, Some(&NOBODY), Access::Owner).unwrap();
    let passes = |user: User| as_user(Some(&user), || private.exists()).unwrap();
    assert_eq!([NOBODY, User { uid: 1, gid: 1, ..NOBODY }].map(passes), [true, false]);
    umount(work.path()).unwrap();
}
