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
    let wanted = ["dist/*.deb", "out/key", "ou*", "empty", "empty/*", "dist/a.deb", "**/key", "dist/pipe.deb", "hard"];
    let SelectedOutputs { selection, missing, matched: found, warnings } = outputs(root.path(), &wanted, MAX_UNPACKED);
    assert_eq!(found, [true, false, true, true, false, true, false, false, true]);
    assert_eq!(names(&packed(&selection)), ["dist/", "dist/a.deb", "empty/", "hard", &link]);
    assert_eq!(selection.left_out(), [root.path().join("dist/pipe.deb")]);
    assert!(matches!(&warnings[..], [only] if only.ends_with("outside the job's directory: out")), "{warnings:?}");
    assert_eq!(missing.as_deref(), Some("nothing matches `out/key`"));
    let is_unmatched = |at: &usize| outputs(root.path(), &wanted[*at..=*at], MAX_UNPACKED).missing.is_some();
    assert_eq!((0..wanted.len()).filter(is_unmatched).collect::<Vec<_>>(), [1, 4, 6, 7]);
}

#[test]
fn a_required_output_is_missing_if_it_names_a_link_without_its_target() {
    let outside = folder(&["app"]);
    let link = format!("result->{}", outside.path().display());
    let root = folder(&[&link, "best->gone"]);
    let missing = |pattern| outputs(root.path(), &[pattern], MAX_UNPACKED).missing;

    for (pattern, link) in [("result", "result"), ("./result/", "result"), ("best", "best")] {
        let expected = format!("the target of the link {link} is missing, or outside the job's directory");
        assert_eq!(missing(pattern), Some(expected));
    }
    assert_eq!(["?result", "*", "."].map(missing), [None, None, None]);
}

#[test]
fn a_sent_link_dangles_unless_some_selection_has_its_target() {
    let links = ["a/good->../file", "a/chain->good", "a/up->../../x", "absolute->/tmp", "gone->none", "later->data"];
    let first = folder(&[&links[..], &["file", "loop->loop"]].concat());
    let second = folder(&["data"]);
    let mut selections = [Selection::default(), Selection::default()];
    selections[0].add_contents(first.path()).unwrap();
    selections[1].add_path(&second.path().join("data")).unwrap();
    assert_eq!(Selection::dangling_links(&selections), ["a/up", "absolute", "gone", "loop"].map(PathBuf::from));
}

#[test]
fn a_link_brings_its_target_into_the_bundle_and_out_of_it() {
    let links = [
        "out/best->../last/model",
        "last->runs/9",
        "out/self->.",
        "out/loop->loop",
        "out/up->../../x",
        "out/key->../key",
    ];
    let root = folder(
        &[&links[..], &["runs/9/model", "runs/9/log", "runs/8/model", "lib/a/z.so", "lib/a/z.map", "key"]].concat(),
    );
    symlink(root.path().join("lib"), root.path().join("out/lib")).unwrap();
    let chosen = outputs(root.path(), &["out", "!**/*.map", "!key"], MAX_UNPACKED);
    let bundle = packed(&chosen.selection);
    let targets: Vec<_> = names(&bundle).into_iter().filter(|name| !name.starts_with("out/")).collect();
    assert_eq!(targets, ["last->runs/9", "lib/", "lib/a/", "lib/a/z.so", "runs/", "runs/9/", "runs/9/model"]);
    assert!(names(&bundle).contains(&"out/lib->../lib".to_owned()));
    assert!(chosen.missing.is_none() && chosen.warnings[0].ends_with(": out/key, out/loop, out/up"), "{chosen:?}");

    let to = tempdir().unwrap();
    let only = UnpackOptions { patterns: &patterns(&["out/best"]), ..UnpackOptions::default() };
    assert_eq!(unpack(Cursor::new(&bundle), to.path(), &only, &mut |_| {}).unwrap().files, 3);
    assert_eq!(fs::read_to_string(to.path().join("out/best")).unwrap(), "runs/9/model");
}

#[test]
fn outputs_that_fit_are_kept_and_the_others_named() {
    let root = folder(&["result=123456", "a=12", "b=123", "huge=123456789012"]);
    let kept = |patterns: &[&str]| {
        let SelectedOutputs { selection, missing, warnings, .. } = outputs(root.path(), patterns, 9);
        let named = |why: &String| why.rsplit_once(": ").unwrap().1.to_owned();
        (names(&packed(&selection)).join(" "), missing.as_ref().map(named), warnings.first().map(named))
    };
    assert_eq!(kept(&["result", "?*"]), ("a result".into(), None, Some("huge (12 B), b (3 B)".into())));
    assert_eq!(kept(&["huge", "result", "?b"]), ("b result".into(), Some("huge (12 B)".into()), None));
}

#[test]
fn too_many_optional_files_cost_no_required_one() {
    let root = folder(&["cache/", "result"]);
    (0..MAX_ENTRIES).for_each(|number| drop(File::create(root.path().join(format!("cache/{number}"))).unwrap()));
    let SelectedOutputs { selection, missing, warnings, .. } =
        outputs(root.path(), &["?cache", "result"], MAX_UNPACKED);
    assert_eq!((missing, selection.paths().last()), (None, Some(Path::new("result"))));
    assert!(selection.files() > 199_990 && warnings[0].starts_with("not all of `cache` is kept"), "{warnings:?}");
}

#[test]
fn a_file_that_has_changed_is_packed_as_it_is() {
    let root = folder(&["a/b"]);
    let selection = everything(root.path());
    let mut bundle = Vec::new();
    shell(root.path(), "echo more >>a/b");
    assert_eq!(pack(&selection, &mut bundle, &mut |_| {}).unwrap().unpacked, 8);
    assert_eq!(bundle, bundle_of(root.path()));
}

#[test]
fn a_file_that_is_gone_after_the_selection_is_named() {
    for change in ["rm a/b", "rm a/b; mkfifo a/b", "mv a/b c; ln -s ../c a/b", "mv a c; ln -s c a"] {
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
    let mut selection = Selection::default();
    for name in ["small", "a", "b"] {
        selection.add_path(&root.path().join(name)).unwrap();
    }
    assert!(refused(pack(&selection, Vec::new(), &mut |_| {}), message).is_too_large());

    File::create(root.path().join("c")).unwrap().set_len(1_020 << 30).unwrap();
    let message = "the files have 1031.1 GiB, and the limit is 1024.0 GiB; the largest: c (1020.0 GiB), b";
    assert!(refused(selection.add_path(&root.path().join("c")), message).is_too_large());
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

    // Outside of a checkout, neither the files of parents nor the directory's own `.gitignore` count.
    fs::remove_dir_all(root.path().join("repo/.git")).unwrap();
    assert_eq!(
        contents(&app).join(" "),
        ".gitignore .hidden a.log a.rs build/ build/a dev.env keep.log secret sub/ sub/build"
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

#[test]
fn a_pattern_passes_through_links_to_folders() {
    let root = folder(&["o/a/m", "o/b->../r/1", "o/out->/etc", "r/1/m", "r/1/log", "r/2/m", "latest->o/b"]);
    let kept = |patterns: &[&str]| {
        let chosen = outputs(root.path(), patterns, MAX_UNPACKED);
        (names(&packed(&chosen.selection)).join(" "), chosen.missing.is_some())
    };
    assert_eq!(kept(&["o/*/m"]), ("o/ o/a/ o/a/m o/b->../r/1 r/ r/1/ r/1/m".into(), false));
    assert_eq!(kept(&["latest/m"]), ("latest->o/b o/ o/b->../r/1 r/ r/1/ r/1/m".into(), false));
    assert_eq!(kept(&["o/**/log", "o/out/passwd"]), (String::new(), true));
    assert_eq!(kept(&["latest", "!latest/log"]), kept(&["latest/m"]));
    assert_eq!(kept(&["latest", "!r"]), ("latest->o/b".into(), true));

    let bundle = packed(&outputs(root.path(), &["latest"], MAX_UNPACKED).selection);
    let to = tempdir().unwrap();
    let only = UnpackOptions { patterns: &patterns(&["latest/m"]), ..UnpackOptions::default() };
    unpack(Cursor::new(&bundle), to.path(), &only, &mut |_| {}).unwrap();
    assert_eq!((to.path().join("latest/m").exists(), to.path().join("latest/log").exists()), (true, false));
}

#[test]
fn a_link_undoes_no_edit() {
    let root = folder(&["dist/src->../src", "src/conf=sent"]);
    let index = Index::read(Cursor::new(packed(&outputs(root.path(), &["dist"], MAX_UNPACKED).selection))).unwrap();
    let check = |submitted| check_edits(&index, &choose_if(&index, &mut |_| true).0, root.path(), submitted);
    let file = root.path().join("src/conf");
    let hour = std::time::Duration::from_secs(3_600);
    let now = std::time::SystemTime::now();
    check(Some(now - hour)).unwrap();
    fs::write(&file, "edited").unwrap();
    assert!(check(None).unwrap_err().to_string().contains("src/conf has changed here"));
    File::open(&file).unwrap().set_modified(now - hour).unwrap();
    assert_eq!((check(Some(now)).is_ok(), check(Some(now - 2 * hour)).is_ok()), (true, false));
}
