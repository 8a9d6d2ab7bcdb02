//! Tests on real files, and what they share.

mod format;
mod opened;
mod parts;
mod patterns;
mod selecting;
mod tars;
mod unpacking;

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::Cursor;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tempfile::{TempDir, tempdir};

use crate::*;

/// `a/` is a directory, `a->b` a link, `a=text` a file; a file without text holds its name.
fn folder(items: &[&str]) -> TempDir {
    let root = tempdir().unwrap();
    for item in items {
        let (name, rest) = item.split_once("->").or(item.split_once('=')).unwrap_or((item, item));
        let path = root.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        match item {
            _ if item.contains("->") => symlink(rest, path),
            _ if name.ends_with('/') => fs::create_dir_all(path),
            _ => fs::write(path, rest),
        }
        .unwrap();
    }
    root
}

fn patterns(texts: &[&str]) -> Vec<Pattern> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

fn everything(root: &Path) -> Selection {
    outputs(root, &["."], MAX_UNPACKED).selection
}

/// `?a` is optional, and `!a` excluded.
fn outputs(root: &Path, texts: &[&str], max_bytes: u64) -> SelectedOutputs {
    let excluded = patterns(&texts.iter().filter_map(|text| text.strip_prefix('!')).collect::<Vec<_>>());
    let kept = texts.iter().filter(|text| !text.starts_with('!'));
    let patterns: Vec<_> =
        kept.map(|text| (text.trim_start_matches('?').parse().unwrap(), text.starts_with('?'))).collect();
    Outputs { patterns: &patterns, excluded: &excluded, max_bytes }.choose(root).unwrap()
}

fn packed(selection: &Selection) -> Vec<u8> {
    let mut bundle = Vec::new();
    let mut done = 0;
    let summary = pack(selection, &mut bundle, &mut |bytes| done = bytes).unwrap();
    let size = bundle.len() as u64;
    let unpacked = selection.bytes();
    let files = selection.files();
    assert_eq!((summary, done), (Summary { digest: Digest::of(&bundle), size, unpacked, files }, unpacked));
    bundle
}

fn bundle_of(root: &Path) -> Vec<u8> {
    packed(&everything(root))
}

fn unpack_all(bundle: &[u8], to: &Path) -> Result<Unpacked> {
    unpack(Cursor::new(bundle), to, &UnpackOptions::default(), &mut |_| {})
}

/// In the notation of [`folder`], without contents.
fn names(bundle: &[u8]) -> Vec<String> {
    let name = |entry: &Entry| match &entry.kind {
        Kind::File => entry.path.display().to_string(),
        Kind::Directory => format!("{}/", entry.path.display()),
        Kind::Link(target) => format!("{}->{}", entry.path.display(), target.display()),
    };
    Index::read(Cursor::new(bundle)).unwrap().entries().iter().map(name).collect()
}

#[derive(Clone, Debug, PartialEq)]
struct Seen {
    mode: u32,
    seconds: i64,
    nanos: i64,
    content: Option<Digest>,
    target: Option<PathBuf>,
}

/// What is below `root`, read without the code under test.
fn look(root: &Path) -> BTreeMap<PathBuf, Seen> {
    let mut all = BTreeMap::new();
    for item in fs::read_dir(root).unwrap().map(Result::unwrap) {
        let name = PathBuf::from(item.file_name());
        let path = item.path();
        let found = item.metadata().unwrap();
        if found.is_dir() {
            all.extend(look(&path).into_iter().map(|(below, seen)| (name.join(below), seen)));
        }
        let content = found.is_file().then(|| Digest::of(&fs::read(&path).unwrap()));
        let target = fs::read_link(&path).ok();
        all.insert(
            name,
            Seen { mode: found.mode(), seconds: found.mtime(), nanos: found.mtime_nsec(), content, target },
        );
    }
    all
}

fn in_seconds(all: BTreeMap<PathBuf, Seen>) -> BTreeMap<PathBuf, Seen> {
    all.into_iter().map(|(path, seen)| (path, Seen { nanos: 0, ..seen })).collect()
}

fn chmod(path: impl AsRef<Path>, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn noise(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    SmallRng::seed_from_u64(len as u64).fill_bytes(&mut bytes);
    bytes
}

/// Standard output of a shell command that must succeed.
fn shell(dir: &Path, command: &str) -> Vec<u8> {
    let output = Command::new("sh").args(["-ec", command]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

#[track_caller]
fn refused<T>(result: Result<T>, words: &str) -> Error {
    let error = result.err().unwrap_or_else(|| panic!("no error with `{words}`"));
    assert!(error.to_string().contains(words), "`{words}` is not in: {error}");
    error
}

impl Error {
    fn is_damaged(&self) -> bool {
        matches!(self, Self::Damaged(_))
    }

    fn is_too_large(&self) -> bool {
        matches!(self, Self::TooLarge(_))
    }

    fn is_bad_input(&self) -> bool {
        matches!(self, Self::Invalid(_))
    }
}

/// Appends what the patterns choose of a bundle.
fn append(tar: &mut TarWriter<Vec<u8>>, bundle: &[u8], prefix: &str, patterns: &[Pattern]) {
    let mut reader = Reader::new(Cursor::new(bundle)).unwrap();
    let index = std::sync::Arc::clone(reader.index());
    let (chosen, _) = choose_if(&index, &mut |path| patterns.iter().any(|pattern| pattern.matches(path)));
    tar.append_entries(&mut reader, Path::new(prefix), chosen).unwrap();
}
