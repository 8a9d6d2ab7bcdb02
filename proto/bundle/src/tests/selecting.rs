use std::fs::File;
use std::io;

use super::*;
use crate::entry::Meta;
use crate::tree::Tree;

#[test]
fn outputs_come_with_their_folders_and_follow_no_link() {
    let outside = folder(&["key"]);
    let link = format!("out->{}", outside.path().display());
    let root = folder(&["dist/a.deb", "dist/a.txt", "dist/sub/b.deb", "empty/", "other/c", &link]);
    shell(root.path(), "mkfifo dist/pipe.deb other/pipe; ln dist/a.deb hard");
    let wanted = patterns(&[
        "dist/*.deb",
        "out/key",
        "out",
        "empty",
        "empty/*",
        "dist/a.deb",
        "**/key",
        "dist/pipe.deb",
        "hard",
    ]);
    let (selection, unmatched) = Selection::matching(root.path(), &wanted).unwrap();
    assert_eq!(names(&packed(&selection)), ["dist/", "dist/a.deb", "empty/", "hard", &link]);
    assert_eq!((unmatched, selection.left_out()), (vec![1, 4, 6, 7], &[root.path().join("dist/pipe.deb")][..]));
}

#[test]
fn a_change_after_the_selection_is_named() {
    let changes =
        ["rm a/b", "echo more >>a/b", ": >a/b", "rm a/b; mkfifo a/b", "mv a/b c; ln -s ../c a/b", "mv a c; ln -s c a"];
    for change in changes.into_iter().chain(["cp -p a/b c; mv c a/b", "touch -d 2001-01-01 a/b"]) {
        let root = folder(&["a/b"]);
        let selection = everything(root.path());
        shell(root.path(), change);
        refused(pack(&selection, io::sink(), &mut |_| {}), "a/b changed or disappeared");
    }
}

#[test]
fn a_change_while_the_file_is_read_is_named() {
    for len in [10, 3 << 20] {
        let root = folder(&[]);
        let file = File::create(root.path().join("log")).unwrap();
        file.set_len(2 << 20).unwrap();
        refused(pack(&everything(root.path()), io::sink(), &mut |_| file.set_len(len).unwrap()), "log changed");
    }
}

#[test]
fn a_named_path_arrives_under_its_name() {
    let root = folder(&["x/data/a", "y/data/b", "y/data/l->b", "z/data/a", "named->x/data/a"]);
    let mut selection = Selection::default();
    for path in ["x/data/", "y/data", "named", "x/data/../data", "y/data/l"] {
        selection.add_path(&root.path().join(path)).unwrap();
    }
    assert_eq!(names(&packed(&selection)), ["data/", "data/a", "data/b", "data/l->b", "l", "named"]);
    let clash = refused(selection.add_path(&root.path().join("z/data")), "z/data/a would both arrive as data/a");
    assert!(clash.to_string().contains("data/a and "));
    refused(selection.add_path(&root.path().join("missing")), "missing: No such file");
}

#[test]
fn too_many_bytes_are_refused_with_the_largest_files() {
    let root = folder(&["small"]);
    for (name, gibibytes) in [("a", 4), ("b", 7)] {
        File::create(root.path().join(name)).unwrap().set_len(gibibytes << 30).unwrap();
    }
    let message =
        "the files have 11.1 GiB, and the limit is 10.0 GiB; the largest: b (7.0 GiB), a (4.0 GiB), small (5 B)";
    assert!(refused(Selection::matching(root.path(), &patterns(&["*"])), message).is_too_large());
}

#[test]
fn too_many_entries_are_refused_with_the_fullest_folders() {
    let mut tree = Tree::default();
    let mut add = |number: usize| {
        let folder = if number < 1000 {
            "web"
        } else {
            ["cache", "web/modules/a", "web/modules/a", "web/modules/a"][number % 4]
        };
        tree.insert(Path::new(&format!("{folder}/{number}")), Meta::new(Kind::File, 0, 0o644, 0, 0), ())
    };
    (0..MAX_ENTRIES).try_for_each(&mut add).unwrap();
    let error = refused(add(MAX_ENTRIES), "more than 200000 files");
    assert!(
        error.to_string().ends_with("most are in: web/modules/a (at least 149250), cache (at least 49751)"),
        "{error}"
    );
}

#[cfg(feature = "ignore")]
fn contents(folder: &Path) -> Vec<String> {
    let mut selection = Selection::default();
    selection.exclude(&folder.join("out"));
    selection.add_contents(folder).unwrap();
    names(&packed(&selection))
}

#[cfg(feature = "ignore")]
#[test]
fn ignore_files_count_up_to_the_top_of_the_repository() {
    let root = folder(&[
        ".gitignore=*.rs",
        "repo/.git/config",
        "repo/.gitignore=*.log\n/app/build/\n*.env",
        "repo/.hodeiignore=\u{feff}!keep.log\r\nsecret\r\n",
        "repo/app/.gitignore=!secret\n!dev.env\nkeep.log",
        "repo/app/.hidden",
        "repo/app/a.log",
        "repo/app/a.rs",
        "repo/app/build/a",
        "repo/app/dev.env",
        "repo/app/keep.log",
        "repo/app/out/a",
        "repo/app/secret",
        "repo/app/sub/.git=gitdir: elsewhere",
        "repo/app/sub/build",
    ]);
    let app = root.path().join("repo/app");
    assert_eq!(contents(&app), [".gitignore", ".hidden", "a.rs", "dev.env", "keep.log", "sub/", "sub/build"]);
    assert_eq!(contents(&app.join("build")), ["a"]);
    fs::remove_dir_all(root.path().join("repo/.git")).unwrap();
    assert_eq!(
        contents(&app),
        [".gitignore", ".hidden", "a.log", "a.rs", "build/", "build/a", "dev.env", "secret", "sub/", "sub/build"]
    );

    fs::write(app.join(".hodeiignore"), "a\n[z-a]").unwrap();
    refused(Selection::default().add_contents(&app), ".hodeiignore, line 2");
}

#[cfg(feature = "ignore")]
#[test]
fn a_file_that_is_sent_and_named_arrives_once() {
    let root = folder(&["a", "l->a"]);
    let mut selection = Selection::default();
    selection.add_path(&root.path().join("a")).unwrap();
    selection.add_contents(root.path()).unwrap();
    selection.add_path(&root.path().join("l")).unwrap();
    selection.add_contents(root.path()).unwrap();
    assert_eq!(names(&packed(&selection)), ["a", "l"]);
}
