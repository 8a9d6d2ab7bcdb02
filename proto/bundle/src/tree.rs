//! Collects and sorts the entries of a new bundle, and enforces the limits on them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;

use crate::entry::{MAX_DEPTH, MAX_PATH, Meta, bytes, invalid_reason, parent};
use crate::{Error, Kind, MAX_ENTRIES, MAX_NAMES, MAX_UNPACKED, Result};

const MAX_LISTED_PATHS: usize = 5;

/// Entries sorted by path. `T` locates an entry's content.
#[derive(Debug, Default)]
pub(crate) struct Tree<T> {
    entries: BTreeMap<Box<Path>, (Meta, T)>,
    /// The total size of all files. It is a `u128`, because the sizes of a few sparse files can overflow a `u64`.
    bytes: u128,
    names: usize,
}

impl<T> Tree<T> {
    pub fn entries(&self) -> &BTreeMap<Box<Path>, (Meta, T)> {
        &self.entries
    }

    pub fn links(&self) -> impl Iterator<Item = &Path> {
        self.entries.iter().filter(|(_, (meta, _))| matches!(meta.kind, Kind::Link(_))).map(|(path, _)| &**path)
    }

    /// The entry that follows `path`.
    pub fn after(&self, path: &Path) -> Option<(&Path, &Meta)> {
        self.entries
            .range::<Path, _>((Bound::Excluded(path), Bound::Unbounded))
            .next()
            .map(|(path, (meta, _))| (&**path, meta))
    }

    /// Inserts an entry, replacing any with the same path.
    pub fn insert(&mut self, path: &Path, meta: Meta, location: T) -> Result<()> {
        check_entry(path, &meta)?;
        self.bytes += u128::from(meta.size);
        self.names += bytes(path).len() + meta.target().len();
        if let Some((replaced, _)) = self.entries.insert(path.into(), (meta, location)) {
            self.bytes -= u128::from(replaced.size);
            self.names -= bytes(path).len() + replaced.target().len();
        }
        self.check_count()
    }

    /// Whether an entry fits in the worst case: it is a link with the longest target, and all its parent directories
    /// are new.
    pub fn has_capacity_for(&self, path: &Path) -> bool {
        let depth = path.iter().count();
        depth <= MAX_DEPTH
            && bytes(path).len() <= MAX_PATH
            && self.entries.len() + depth <= MAX_ENTRIES
            && self.names + depth * bytes(path).len() + MAX_PATH <= MAX_NAMES
    }

    pub fn remove(&mut self, path: &Path) {
        if let Some((meta, _)) = self.entries.remove(path) {
            self.bytes -= u128::from(meta.size);
            self.names -= bytes(path).len() + meta.target().len();
        }
    }

    /// Changes a link's target.
    pub fn relink(&mut self, path: &Path, kind: Kind) {
        if let Some((meta, _)) = self.entries.get_mut(path) {
            self.names -= meta.target().len();
            meta.kind = kind;
            self.names += meta.target().len();
        }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.try_into().unwrap_or(u64::MAX)
    }

    pub fn files(&self) -> u64 {
        self.entries.values().filter(|(meta, _)| meta.kind != Kind::Directory).count() as u64
    }

    pub fn check(&self) -> Result<()> {
        self.check_within(MAX_UNPACKED)
    }

    pub fn check_within(&self, max_bytes: u64) -> Result<()> {
        self.check_count()?;
        if self.bytes() <= max_bytes { Ok(()) } else { Err(self.too_large(self.bytes(), max_bytes)) }
    }

    pub fn too_large(&self, bytes: u64, max_bytes: u64) -> Error {
        let sizes = self.entries.iter().map(|(path, (meta, _))| (&**path, meta.size)).filter(|(_, size)| *size > 0);
        let total = format_size(bytes);
        let limit = format_size(max_bytes);
        let largest = largest(sizes.collect(), format_size);
        Error::TooLarge(format!("the files have {total}, and the limit is {limit}; the largest: {largest}"))
    }

    fn check_count(&self) -> Result<()> {
        let mut message = if self.entries.len() > MAX_ENTRIES {
            format!("there are more than {MAX_ENTRIES} files and folders, which is the limit")
        } else if self.names > MAX_NAMES {
            format!(
                "the paths of the files have more than {} together, which is the limit",
                format_size(MAX_NAMES as u64)
            )
        } else {
            return Ok(());
        };

        let crowded = self.crowded_dirs();
        if !crowded.is_empty() {
            message = format!("{message}; most are in: {}", largest(crowded, |count| format!("at least {count}")));
        }
        Err(Error::TooLarge(message))
    }

    /// The innermost directories that hold at least a tenth of all entries: `web/node_modules` rather than `web`.
    fn crowded_dirs(&self) -> Vec<(&Path, u64)> {
        let mut counts: BTreeMap<&Path, u64> = BTreeMap::new();
        for path in self.entries.keys() {
            *counts.entry(parent(path)).or_default() += 1;
        }

        let mut crowded: Vec<(&Path, u64)> = Vec::new();
        // In reverse order, a directory follows its descendants, so its count is complete when it is popped.
        while let Some((dir, count)) = counts.pop_last().filter(|(dir, _)| !bytes(dir).is_empty()) {
            *counts.entry(parent(dir)).or_default() += count;
            if count >= self.entries.len() as u64 / 10 && !crowded.last().is_some_and(|(last, _)| last.starts_with(dir))
            {
                crowded.push((dir, count));
            }
        }
        crowded
    }
}

pub(crate) fn check_entry(path: &Path, meta: &Meta) -> Result<()> {
    invalid_reason(path, meta)
        .map_or(Ok(()), |reason| Err(Error::Invalid(format!("cannot pack {}: {reason}", path.display()))))
}

fn largest(mut amounts: Vec<(&Path, u64)>, text: fn(u64) -> String) -> String {
    amounts.sort_unstable_by_key(|(path, amount)| (Reverse(*amount), *path));
    let named =
        amounts.iter().take(MAX_LISTED_PATHS).map(|(path, amount)| format!("{} ({})", path.display(), text(*amount)));
    named.collect::<Vec<String>>().join(", ")
}

/// Formats a size. Rounds up, so that a size above a limit never looks equal to the limit.
pub(crate) fn format_size(bytes: u64) -> String {
    let Some((shift, unit)) = [(30, "GiB"), (20, "MiB"), (10, "KiB")].into_iter().find(|(shift, _)| bytes >> shift > 0)
    else {
        return format!("{bytes} B");
    };
    let tenths = bytes.saturating_mul(10).div_ceil(1 << shift);
    format!("{}.{} {unit}", tenths / 10, tenths % 10)
}
