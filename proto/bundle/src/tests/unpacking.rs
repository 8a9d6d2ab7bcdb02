use std::fs::File;
use std::io::{self, Read};

use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

use super::*;

#[test]
fn patterns_choose_and_the_prefix_places() {
    let from = folder(&["dist/a.deb", "dist/a.txt", "dist/sub/l->x", "other/b"]);
    let to = folder(&[]);
    let bundle = bundle_of(from.path());
    let to = to.path().join("new/out");
    let mut done = 0;
    let options = UnpackOptions {
        prefix: Path::new("./7/debs/"),
        patterns: &patterns(&["dist/*.deb", "none", "**/l", "*/a.deb"]),
    };
    let unpacked = unpack(Cursor::new(&bundle), &to, &options, &mut |bytes| done = bytes).unwrap();
    assert_eq!(
        (unpacked, done),
        (
            Unpacked { files: 2, bytes: 10, matched: vec![true, false, true, true], links: vec!["dist/sub/l".into()] },
            10
        )
    );
    let mut expected = look(from.path());
    expected.retain(|path, _| !path.starts_with("other") && !path.ends_with("a.txt"));
    assert_eq!(look(&to.join("7/debs")), expected);
    for prefix in ["../a", "/a"] {
        let options = UnpackOptions { prefix: Path::new(prefix), patterns: &[] };
        assert!(refused(unpack(Cursor::new(&bundle), &to, &options, &mut |_| {}), prefix).is_bad_input());
    }
}

#[test]
fn links_in_the_way_are_replaced_and_not_followed() {
    let outside = folder(&["file", "other"]);
    let to = folder(&[]);
    let before = look(outside.path());
    let path = outside.path().display();
    let links = folder(&[
        &format!("p/folder->{path}"),
        &format!("p/file->{path}/file"),
        &format!("p/new->{path}/new"),
        "p/x",
        "p/l",
    ]);
    unpack_all(&bundle_of(links.path()), to.path()).unwrap();
    symlink(outside.path(), to.path().join("q")).unwrap();
    fs::hard_link(outside.path().join("other"), to.path().join("p/hard")).unwrap();
    let from = folder(&["folder/file=new", "file=new", "new", "hard", "x/y", "l->x"]);
    for prefix in ["p", "q"] {
        let options = UnpackOptions { prefix: Path::new(prefix), patterns: &[] };
        unpack(Cursor::new(bundle_of(from.path())), to.path(), &options, &mut |_| {}).unwrap();
        assert_eq!(look(&to.path().join(prefix)), look(from.path()));
    }
    assert_eq!(look(outside.path()), before);
}

#[test]
fn a_folder_is_never_replaced() {
    for item in ["a", "a->b"] {
        let to = folder(&["a/"]);
        refused(unpack_all(&bundle_of(folder(&[item]).path()), to.path()), "/a is a folder");
        assert_eq!(names(&bundle_of(to.path())), ["a/"]);
    }
}

#[test]
fn a_large_or_overwritten_file_is_whole_at_all_times() {
    let from = folder(&[]);
    let to = folder(&["a=old"]);
    fs::write(from.path().join("a"), noise(3 << 19)).unwrap();
    let bundle = bundle_of(from.path());
    let path = to.path().join("a");
    let before = look(to.path());
    let mut damaged = bundle.clone();
    damaged[5 << 18] ^= 1;
    assert!(unpack_all(&damaged, to.path()).unwrap_err().is_damaged());
    assert_eq!(look(to.path()), before);

    let mut open = File::open(&path).unwrap();
    let mut old = String::new();
    unpack(Cursor::new(&bundle), to.path(), &UnpackOptions::default(), &mut |_| {
        assert_eq!(look(to.path())[Path::new("a")], before[Path::new("a")]);
    })
    .unwrap();
    open.read_to_string(&mut old).unwrap();
    assert_eq!((old.as_str(), look(to.path())), ("old", look(from.path())));

    fs::remove_file(&path).unwrap();
    unpack(Cursor::new(&bundle), to.path(), &UnpackOptions::default(), &mut |_| assert!(!path.exists())).unwrap();
    assert_eq!(look(to.path()), look(from.path()));
}

#[test]
fn read_only_folders_take_a_second_bundle() {
    let from = folder(&["a/b/file", "a/b/link->file", "a/z"]);
    let to = folder(&[]);
    shell(from.path(), "chmod 444 a/b/file; chmod 555 a/b a");
    let bundle = bundle_of(from.path());
    let other = bundle_of(folder(&["more"]).path());
    let as_any_user = || {
        // Modes do not bind root. This holds for one thread.
        set_capabilities(None, CapabilitySets { effective: CapabilitySet::empty(), ..capabilities(None).unwrap() })
            .unwrap();
        unpack_all(&bundle, to.path()).unwrap();
        assert!(File::create(to.path().join("a/denied")).is_err());
        chmod(to.path().join("a/b"), 0);
        unpack_all(&bundle, to.path()).unwrap();
        assert!(fs::read_dir(to.path().join("a/b")).is_err(), "a folder keeps its mode");
        chmod(to.path().join("a/b"), 0o555);
        assert_eq!(look(to.path()), look(from.path()));
        unpack(Cursor::new(&other), to.path(), &UnpackOptions { prefix: Path::new("a/b"), patterns: &[] }, &mut |_| {})
            .unwrap();
    };
    std::thread::scope(|scope| scope.spawn(as_any_user).join().unwrap());
    assert_eq!((look(to.path())[Path::new("a/b")].mode, to.path().join("a/b/more").exists()), (0o40555, true));
    shell(from.path(), &format!("chmod -R u+w . '{}'", to.path().display()));
}

#[test]
fn setuid_is_dropped() {
    let from = folder(&["a"]);
    let to = folder(&[]);
    chmod(from.path().join("a"), 0o6755);
    unpack_all(&bundle_of(from.path()), to.path()).unwrap();
    assert_eq!(look(to.path())[Path::new("a")].mode, 0o100755);
}

#[test]
fn a_full_disk_is_told_from_other_errors() {
    let from = folder(&["a"]);
    let full = File::options().write(true).open("/dev/full").unwrap();
    assert!(pack(&everything(from.path()), full, &mut |_| {}).unwrap_err().is_no_space());
    assert!(!Error::from(io::Error::other("other")).is_no_space());
}

#[test]
fn another_kind_in_the_way_is_found_and_a_folder_keeps_its_mode() {
    let bundle = bundle_of(folder(&["dir/file", "link->none"]).path());
    let index = Index::read(Cursor::new(&bundle)).unwrap();
    let check =
        |there: &str| check_kinds(&choose_if(&index, &mut |_| true).0, folder(&[there]).path(), Path::new("job"));
    for there in ["job", "job->.", "job/dir", "job/dir->.", "job/dir/file/", "job/dir/file->x", "job/link", "job/link/"]
    {
        refused(check(there), "of that name would replace it");
    }
    ["job/dir/file", "job/link->other", "job/other"].into_iter().try_for_each(check).unwrap();

    let to = folder(&["dir/"]);
    chmod(to.path().join("dir"), 0o700);
    unpack_all(&bundle, to.path()).unwrap();
    assert_eq!(look(to.path())[Path::new("dir")].mode & 0o777, 0o700);
}
