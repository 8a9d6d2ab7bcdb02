//! A checkpoint of a job's whole directory holds only what the job has written or deleted. So a retry with corrected
//! inputs runs those, and a download replaces none of the user's sources.
//!
//! A [`Baseline`] describes the inputs. A bundle of changes lacks the entries that still match it, and has the file
//! [`INPUT_LIST`]. A checkpoint without that file is the whole directory.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use crate::entry::Meta;
use crate::{Hasher, Kind, Selection};

/// For each input of the job: its path, its content's id, and whether the job has deleted it. A zero byte ends a field.
pub const INPUT_LIST: &str = ".hodei-inputs";
const DELETED: &str = "deleted";
/// What SQLite and `DuckDB` append to the name of a database. A journal is only valid beside the database that wrote it.
pub const JOURNAL_SUFFIXES: [&str; 3] = ["-journal", "-wal", ".wal"];

/// The entries of a directory before the job has started.
#[derive(Debug, Default)]
pub struct Baseline(BTreeMap<PathBuf, Input>);

#[derive(Debug)]
struct Input {
    /// Differs if the content does. A new checkout of the same file has the same id.
    content_id: String,
    /// See [`signature`].
    signature: String,
}

/// How the inputs of an attempt relate to a checkpoint of changes.
#[derive(Debug, Default)]
pub struct Comparison<'a> {
    /// The inputs that differ from those of the attempt that has saved the checkpoint.
    pub corrected: BTreeSet<&'a Path>,
    /// The other inputs that this attempt has deleted.
    pub deleted: BTreeSet<&'a Path>,
}

impl Baseline {
    /// Reads all files of a selection of `dir`.
    pub(crate) fn of_selection(dir: &Path, selection: &Selection) -> Self {
        let inputs =
            selection.tree.entries().iter().filter(|(path, _)| ***path != *INPUT_LIST).map(|(path, (meta, _))| {
                let signature = signature(meta);
                let hash = if meta.kind == Kind::File { hash(&dir.join(path)) } else { None };
                (path.to_path_buf(), Input { content_id: hash.unwrap_or_else(|| signature.clone()), signature })
            });
        Self(inputs.collect())
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        encode(self.0.iter().map(|(path, input)| (path, input.content_id.as_str(), input.signature.as_str())))
    }

    pub fn from_bytes(bytes: &[u8]) -> Self {
        let inputs = decode(bytes).map(|(path, content_id, signature)| (path.into(), Input { content_id, signature }));
        Self(inputs.collect())
    }

    /// Compares these inputs with the content of an [`INPUT_LIST`].
    pub fn compare<'a>(&self, list: &'a [u8]) -> Comparison<'a> {
        let mut comparison = Comparison::default();
        for (path, content_id, fate) in decode(list) {
            if self.0.get(path).is_some_and(|input| input.content_id != content_id) {
                comparison.corrected.insert(path);
            } else if fate == DELETED {
                comparison.deleted.insert(path);
            }
        }
        comparison
    }

    /// Leaves only the changes in `selection`. Returns the content of the [`INPUT_LIST`], unless nothing has changed.
    pub(crate) fn subtract_from(&self, selection: &mut Selection) -> Option<Vec<u8>> {
        selection.tree.remove(INPUT_LIST.as_ref());
        let entries = selection.tree.entries();
        let fate = |path: &Path| if entries.contains_key(path) { "kept" } else { DELETED };
        let has_deletions = self.0.keys().any(|path| fate(path) == DELETED);
        let list = encode(self.0.iter().map(|(path, input)| (path, input.content_id.as_str(), fate(path))));

        let is_input = |path: &Path, meta| self.0.get(path).is_some_and(|input| input.signature == signature(meta));
        let changed = entries.iter().filter(|(path, (meta, _))| !is_input(path, meta));
        let with_databases = changed.flat_map(|(path, (meta, _))| [Some(&**path), database_of(path, meta)]).flatten();
        let needed: BTreeSet<_> = with_databases.flat_map(Path::ancestors).collect();
        let unchanged: Vec<_> = entries.keys().filter(|path| !needed.contains(&***path)).cloned().collect();
        for path in unchanged {
            selection.tree.remove(&path);
        }

        (selection.files() > 0 || has_deletions).then_some(list)
    }
}

/// The database that a journal changes. An empty journal changes none: a reader creates it too.
fn database_of<'a>(journal: &'a Path, meta: &Meta) -> Option<&'a Path> {
    let name = journal.as_os_str().as_bytes();
    let database = JOURNAL_SUFFIXES.iter().find_map(|suffix| name.strip_suffix(suffix.as_bytes()));
    database.filter(|_| meta.size > 0).map(|name| Path::new(OsStr::from_bytes(name)))
}

/// Differs after a write. It ignores the mode, so a script that the job has made executable is still an input.
fn signature(meta: &Meta) -> String {
    match &meta.kind {
        Kind::Directory => "directory".to_owned(),
        Kind::Link(target) => format!("-> {}", target.display()),
        Kind::File => {
            format!("{} {}", meta.size, meta.modified.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos())
        }
    }
}

/// `None` if the file's mode forbids reading it.
fn hash(file: &Path) -> Option<String> {
    let mut hasher = Hasher::new();
    io::copy(&mut File::open(file).ok()?, &mut hasher).ok()?;
    Some(hasher.finish().to_string())
}

fn encode<'a>(records: impl Iterator<Item = (&'a PathBuf, &'a str, &'a str)>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (path, second, third) in records {
        for field in [path.as_os_str().as_bytes(), second.as_bytes(), third.as_bytes()] {
            bytes.extend_from_slice(field);
            bytes.push(0);
        }
    }
    bytes
}

fn decode(bytes: &[u8]) -> impl Iterator<Item = (&Path, String, String)> {
    let mut fields = bytes.split(|byte| *byte == 0).map(OsStr::from_bytes);
    std::iter::from_fn(move || {
        Some((Path::new(fields.next()?), fields.next()?.display().to_string(), fields.next()?.display().to_string()))
    })
}
