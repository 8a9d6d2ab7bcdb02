//! A checkpoint of a job's whole directory holds only what the job has written or deleted. So a retry with corrected
//! inputs runs those, and a download replaces none of the user's sources.
//!
//! A [`Baseline`] describes the inputs. A bundle of changes lacks the entries that still match it, and has the file
//! [`DELETED_LIST`]. A checkpoint without that file is the whole directory.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use crate::entry::Meta;
use crate::{Kind, Selection};

/// The paths of the inputs that the job has deleted, each followed by a zero byte.
pub const DELETED_LIST: &str = ".hodei-deleted";

/// The entries of a directory before the job has started, each with its [`signature`].
#[derive(Debug, Default)]
pub struct Baseline(BTreeMap<PathBuf, String>);

impl Baseline {
    pub(crate) fn of_selection(selection: &Selection) -> Self {
        Self(selection.tree.entries().iter().map(|(path, (meta, _))| (path.to_path_buf(), signature(meta))).collect())
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        encode(self.0.iter().flat_map(|(path, signature)| [path.as_os_str(), signature.as_ref()]))
    }

    pub fn from_bytes(bytes: &[u8]) -> Self {
        let fields: Vec<_> = decode(bytes).collect();
        let entries =
            fields.as_chunks().0.iter().map(|[path, signature]| (path.into(), signature.display().to_string()));
        Self(entries.collect())
    }

    /// Leaves only the changes in `selection`. Returns the content of the [`DELETED_LIST`], unless nothing has changed.
    pub(crate) fn subtract_from(&self, selection: &mut Selection) -> Option<Vec<u8>> {
        selection.tree.remove(DELETED_LIST.as_ref());
        let entries = selection.tree.entries();
        let is_deleted = |path: &&PathBuf| !entries.contains_key(path.as_path()) && *path != DELETED_LIST;
        let deleted = encode(self.0.keys().filter(is_deleted).map(|path| path.as_os_str()));

        let changed = entries.iter().filter(|(path, (meta, _))| self.0.get(&***path) != Some(&signature(meta)));
        let needed: BTreeSet<_> = changed.flat_map(|(path, _)| path.ancestors()).collect();
        let unchanged: Vec<_> = entries.keys().filter(|path| !needed.contains(&***path)).cloned().collect();
        for path in unchanged {
            selection.tree.remove(&path);
        }

        (selection.files() > 0 || !deleted.is_empty()).then_some(deleted)
    }
}

/// The paths in the content of a [`DELETED_LIST`].
pub fn deleted_paths(list: &[u8]) -> BTreeSet<&Path> {
    decode(list).map(Path::new).collect()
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

fn encode<'a>(fields: impl Iterator<Item = &'a OsStr>) -> Vec<u8> {
    fields.flat_map(|field| field.as_bytes().iter().copied().chain([0])).collect()
}

fn decode(bytes: &[u8]) -> impl Iterator<Item = &OsStr> {
    bytes.split(|byte| *byte == 0).filter(|field| !field.is_empty()).map(OsStr::from_bytes)
}
