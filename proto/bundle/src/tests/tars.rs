use std::io::{self, Read};

use tar::{EntryType, Header};

use super::*;

fn convert(tar: impl Read) -> Result<Vec<u8>> {
    let scratch = folder(&[]);
    let mut bundle = Vec::new();
    let result = from_tar(tar, scratch.path(), &mut bundle);
    assert!(look(scratch.path()).is_empty());
    result.map(|_| bundle)
}

/// `text` is the content of a file, or the target of a link.
fn tar_of(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    for (kind, name, text) in entries {
        let (target, content) = if kind.is_symlink() || kind.is_hard_link() { (*text, "") } else { ("", *text) };
        tar.append(&header(*kind, name, target, content.len() as u64), content.as_bytes()).unwrap();
    }
    tar.into_inner().unwrap()
}

fn header(kind: EntryType, name: &str, target: &str, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
    header.set_link_name_literal(target).unwrap();
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_mode(0o644);
    header.set_cksum();
    header
}

fn sample() -> TempDir {
    let long = format!("{}/{}", "d".repeat(90), "é".repeat(45));
    let root = folder(&["a/b", "a.b", "empty/", "none=", "l->a/b", &long]);
    shell(
        root.path(),
        "ln a/b hard; chmod 751 a.b; truncate -s 100k holes; echo end >>holes; touch \"$(printf 'x\\377')\"",
    );
    root
}

#[test]
fn what_tar_writes_is_read() {
    let from = sample();
    for format in ["gnu", "gnu --sparse", "ustar", "pax"] {
        let to = folder(&[]);
        unpack_all(&convert(&shell(from.path(), &format!("tar c --format={format} ."))[..]).unwrap(), to.path())
            .unwrap();
        let expected = if format == "pax" { look(from.path()) } else { in_seconds(look(from.path())) };
        assert_eq!(look(to.path()), expected, "{format}");
    }
}

#[test]
fn tar_reads_what_is_written() {
    let from = sample();
    let work = folder(&["plain/"]);
    symlink("t".repeat(300), from.path().join("n".repeat(200))).unwrap();
    let bundle = bundle_of(from.path());
    let mut tar = TarWriter::new(Vec::new());
    append(&mut tar, &bundle, "1", &patterns(&["."]));
    append(&mut tar, &bundle, "2", &patterns(&["a/b"]));
    fs::write(work.path().join("all.tar"), tar.finish().unwrap()).unwrap();
    shell(work.path(), "tar xpf all.tar -C plain");
    assert_eq!(look(&work.path().join("plain/1")), in_seconds(look(from.path())));
    assert_eq!(names(&bundle_of(&work.path().join("plain/2"))), ["a/", "a/b"]);
}

#[test]
#[ignore = "needs zstd"]
fn zstd_and_tar_read_a_bundle() {
    let from = sample();
    let work = folder(&["bundle/"]);
    symlink("t".repeat(300), from.path().join("n".repeat(200))).unwrap();
    fs::write(work.path().join("bundle.zst"), bundle_of(from.path())).unwrap();
    shell(work.path(), "zstd -dc bundle.zst >bundle.tar; tar xpf bundle.tar -C bundle");
    assert_eq!(look(&work.path().join("bundle")), in_seconds(look(from.path())));
}

#[test]
fn order_does_not_matter_and_the_last_duplicate_wins() {
    use EntryType::{Link, Regular, XGlobalHeader};
    let shuffled =
        [(XGlobalHeader, "git", "6 a=b\n"), (Regular, "z", "old"), (Link, "./a/b/c", "./z"), (Regular, "./z", "new")];
    let bundle = convert(&tar_of(&shuffled)[..]).unwrap();
    assert_eq!(names(&bundle), ["a/", "a/b/", "a/b/c", "z"]);
    assert_eq!(bundle, convert(&tar_of(&[(Regular, "a/b/c", "old"), (Regular, "z", "new")])[..]).unwrap());
}

#[test]
fn bad_tars_say_what_is_wrong() {
    use EntryType::{Char, Link, Regular, Symlink, XHeader};
    let good = tar_of(&[(Regular, "a", "text"), (Regular, "b", "text")]);
    let cases = [
        (tar_of(&[(Regular, "a/../../b", "")]), "`a/../../b` must not contain `..`"),
        (tar_of(&[(Regular, "/a", "")]), "`/a` must be a relative path"),
        (tar_of(&[(Char, "null", "")]), "`null` in the tar is a device"),
        (tar_of(&[(Link, "a", "b")]), "hard link whose target is not an earlier file"),
        (tar_of(&[(Symlink, "a", "/etc"), (Regular, "a/b", "")]), "is below `a`, which is not a folder"),
        (tar_of(&[(XHeader, "x", "22 GNU.sparse.major=1\n"), (Regular, "a", "")]), "sparse"),
        ([&good[..], &good].concat(), "data after its end"),
        ([&good[..1024], b"x", &good[1025..]].concat(), "damaged"),
        (shell(sample().path(), "tar cz ."), "this is gzip"),
        (bundle_of(sample().path()), "this is zstd"),
        (b"text".repeat(500), "not a tar"),
        (Vec::new(), "empty"),
    ];
    for (tar, words) in cases {
        assert!(refused(convert(&tar[..]), words).is_bad_input());
    }
    for len in [300, 512, 514, 600, 1024, 1100, 2048] {
        refused(convert(&good[..len]), "truncated");
    }
}

#[test]
fn sizes_are_refused_before_the_bytes_come() {
    let huge = header(EntryType::Regular, "huge", "", 11 << 30);
    assert!(refused(convert(&huge.as_bytes()[..]), "huge (11.0 GiB)").is_too_large());
    let name = header(EntryType::GNULongName, "name", "", 5 << 30);
    refused(convert(name.as_bytes().chain(io::repeat(b'a'))), "a header in the tar has more than");
}

#[test]
fn a_source_that_fails_is_not_a_bad_tar() {
    let failing = fs::File::open("/").unwrap();
    assert!(matches!(
        convert(tar_of(&[(EntryType::Regular, "a", "text")])[..514].chain(failing)),
        Err(Error::Stream(_))
    ));
}
