//! Packing a directory that changes.

use super::*;

#[test]
fn replacing_or_deleting_opened_files_does_not_change_the_bundle() {
    let root = folder(&["model=old", "step/state=old"]);
    let dir = root.path();
    symlink(dir.join("model"), dir.join("last")).unwrap();
    let opened = OpenedDir::open(dir).unwrap();
    opened.check_current().unwrap();

    fs::write(dir.join("next"), "new").unwrap();
    fs::rename(dir.join("next"), dir.join("model")).unwrap();
    fs::remove_dir_all(dir.join("step")).unwrap();
    assert!(matches!(opened.check_current(), Err(Error::Changed(_))));

    let mut bytes = Vec::new();
    opened.pack(&mut bytes).unwrap();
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
        let opened = OpenedDir::open(root.path()).unwrap();
        fs::write(root.path().join("model"), content).unwrap();
        assert!(matches!(opened.pack(&mut Vec::new()), Err(Error::Changed(_))), "{content:?}");
    }
}

#[test]
fn the_fingerprint_shows_a_replacement_of_the_same_size_and_time() {
    let root = folder(&["dir/model=old", "next=new"]);
    let dir = root.path().join("dir");
    let fingerprint = || OpenedDir::open(&dir).unwrap().fingerprint();
    let before = fingerprint();
    assert_eq!(fingerprint(), before);

    let modified = fs::metadata(dir.join("model")).unwrap().modified().unwrap();
    fs::File::open(root.path().join("next")).unwrap().set_modified(modified).unwrap();
    fs::rename(root.path().join("next"), dir.join("model")).unwrap();
    assert_ne!(fingerprint(), before);
}
