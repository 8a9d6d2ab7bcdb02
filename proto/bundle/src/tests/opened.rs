//! Packing a directory that changes.

use super::*;

#[test]
fn replacing_or_deleting_opened_files_does_not_change_the_bundle() {
    let root = folder(&["model=old", "step/state=old"]);
    let dir = root.path();
    symlink(dir.join("model"), dir.join("last")).unwrap();
    let opened = OpenedDir::open(dir, &[]).unwrap();
    opened.check_current().unwrap();

    fs::write(dir.join("next"), "new").unwrap();
    fs::rename(dir.join("next"), dir.join("model")).unwrap();
    fs::remove_dir_all(dir.join("step")).unwrap();
    assert!(matches!(opened.check_current(), Err(Error::Changed(_))));

    let mut bytes = Vec::new();
    opened.pack(&mut bytes, &|_| None).unwrap();
    let restored = tempdir().unwrap();
    unpack(Cursor::new(bytes), restored.path(), &UnpackOptions::default(), &mut |_| {}).unwrap();
    for name in ["model", "step/state", "last"] {
        assert_eq!(fs::read_to_string(restored.path().join(name)).unwrap(), "old", "{name}");
    }
}

#[test]
fn writing_to_an_opened_file_spoils_the_bundle() {
    for content in ["", "longer"] {
        let root = folder(&["model=old"]);
        let opened = OpenedDir::open(root.path(), &[]).unwrap();
        fs::write(root.path().join("model"), content).unwrap();
        assert!(matches!(opened.pack(&mut Vec::new(), &|_| None), Err(Error::Changed(_))), "{content:?}");
    }
}

#[test]
fn the_fingerprint_shows_a_replacement_of_the_same_size_and_time() {
    let root = folder(&["dir/model=old", "next=new"]);
    let dir = root.path().join("dir");
    let fingerprint = || OpenedDir::open(&dir, &[]).unwrap().fingerprint();
    let before = fingerprint();
    assert_eq!(fingerprint(), before);

    let modified = fs::metadata(dir.join("model")).unwrap().modified().unwrap();
    fs::File::open(root.path().join("next")).unwrap().set_modified(modified).unwrap();
    fs::rename(root.path().join("next"), dir.join("model")).unwrap();
    assert_ne!(fingerprint(), before);
}

#[test]
fn a_copy_stands_in_for_a_file_that_is_written() {
    let root = folder(&["log=old"]);
    let opened = OpenedDir::open(root.path(), &[]).unwrap();
    fs::write(root.path().join("log"), "longer").unwrap();

    let mut bytes = Vec::new();
    opened.pack(&mut bytes, &|_| Some(Snapshot::Memory(b"old"))).unwrap();
    let restored = tempdir().unwrap();
    unpack(Cursor::new(bytes), restored.path(), &UnpackOptions::default(), &mut |_| {}).unwrap();
    assert_eq!(fs::read_to_string(restored.path().join("log")).unwrap(), "old");
}

#[test]
fn subdirectories_are_opened_with_their_parents_and_nothing_else() {
    let root = folder(&["ckpt/step/model=1", "out/logs/a=2", "out/other=3", "ckpt2/b=4", "code=5"]);
    let subdirs = ["ckpt", "ckpt/step", "out/logs", "missing/dir"].map(Into::into);

    let opened = OpenedDir::open(root.path(), &subdirs).unwrap();
    let paths: Vec<_> = opened.entries().map(|entry| entry.path.to_str().unwrap()).collect();
    assert_eq!(paths, ["ckpt", "ckpt/step", "ckpt/step/model", "out", "out/logs", "out/logs/a"]);
}
