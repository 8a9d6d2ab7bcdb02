//! An LRU cache of input bundles, keyed by digest. Downloads copy the parts that it has. It does not survive a restart
//! of the agent.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use hodei_bundle::{Digest, parts::Part};
use hodei_proto::v1::{Bundle, SmallBundle};
use parking_lot::Mutex;

use super::{ScratchFile, inline::TaskFiles};
use crate::host::disk::memory_file;

/// Bounds the number of open files, because each entry holds a file descriptor.
const MAX_ENTRIES: usize = 64;
const MAX_DEFAULT_LIMIT_MB: u64 = 20 << 10;

pub struct Cache {
    /// The size limit in bytes. Entries that are in use may exceed it.
    limit: u64,
    /// The least recently used entry comes first.
    entries: Mutex<Vec<Arc<Entry>>>,
}

#[derive(Default)]
pub(super) struct Entry {
    pub bundle: Bundle,
    /// The bundle's content, once it is downloaded. The first task that finds `None` downloads it under the lock.
    pub file: tokio::sync::Mutex<Option<Arc<ScratchFile>>>,
    /// Empty for a whole bundle.
    pub parts: OnceLock<Vec<Part>>,
    pub task_files: OnceLock<TaskFiles>,
}

impl Cache {
    /// Without a limit, the cache takes a fifth of the disk, and at most 20 GiB.
    pub fn new(limit_mb: Option<u64>, disk_mb: u64) -> Self {
        let limit_mb = limit_mb.unwrap_or((disk_mb / 5).min(MAX_DEFAULT_LIMIT_MB));
        Self { limit: limit_mb.saturating_mul(1 << 20), entries: Mutex::default() }
    }

    /// Finds or creates a bundle's entry. It is not evicted while the caller holds it, so [trim](Self::trim) the cache
    /// after dropping it.
    pub(super) fn entry(&self, bundle: Bundle) -> Arc<Entry> {
        let mut entries = self.entries.lock();
        let entry = match entries.iter().position(|entry| entry.bundle.digest == bundle.digest) {
            Some(index) => entries.remove(index),
            None => Arc::new(Entry { bundle, ..Entry::default() }),
        };
        entries.push(Arc::clone(&entry));
        entry
    }

    /// Caches a bundle that arrived inline with `RunJob`, in memory. If that fails, the job downloads the bundle
    /// instead.
    pub fn offer(&self, SmallBundle { bundle, data }: SmallBundle) {
        let is_intact =
            |bundle: &Bundle| bundle.size == data.len() as u64 && bundle.digest == Digest::of(&data).to_string();
        let Some(bundle) = bundle.filter(is_intact) else { return };

        if let Ok(mut file) = self.entry(bundle).file.try_lock()
            && file.is_none()
        {
            *file = memory_file(c"hodei-inputs", &data).ok().map(|file| Arc::new(file.into()));
        }
        self.trim();
    }

    /// The bundle with this digest, if it is completely downloaded.
    pub(super) fn find(&self, digest: &str) -> Option<Bundle> {
        let entries = self.entries.lock();
        entries.iter().find(|entry| entry.bundle.digest == digest && has_file(entry)).map(|entry| entry.bundle.clone())
    }

    /// For each part of the downloaded bundles, a file that has it and its offset there.
    pub(super) fn parts(&self) -> BTreeMap<Digest, (Arc<ScratchFile>, u64)> {
        let mut found = BTreeMap::new();
        for entry in self.entries.lock().iter() {
            let Some(file) = entry.file.try_lock().ok().and_then(|file| file.clone()) else { continue };
            let mut start = 0;
            for part in entry.parts.get().into_iter().flatten() {
                found.insert(part.digest, (Arc::clone(&file), start));
                start += part.size;
            }
        }
        found
    }

    /// Removes unused entries until the cache is within its limits.
    pub(super) fn trim(&self) {
        let mut entries = self.entries.lock();
        // An entry that is too large by itself must not push the others out.
        entries.retain(|entry| is_used(entry) || (entry.bundle.size <= self.limit && has_file(entry)));

        let size = |entries: &[Arc<Entry>]| -> u64 {
            entries.iter().map(|entry| entry.bundle.size).filter(|size| *size <= self.limit).sum()
        };
        while (entries.len() > MAX_ENTRIES || size(&entries) > self.limit)
            && let Some(oldest) = entries.iter().position(|entry| !is_used(entry))
        {
            entries.remove(oldest);
        }
    }

    /// Removes all unused entries, and returns whether there were any. Blocks until their disk space is free.
    pub fn clear(&self) -> bool {
        let unused: Vec<_> = self.entries.lock().extract_if(.., |entry| !is_used(entry)).collect();
        let has_freed = !unused.is_empty();

        // Close the files on this thread. Dropping a `ScratchFile` would close them in the background.
        let files = unused.into_iter().filter_map(|entry| Arc::into_inner(entry)?.file.into_inner());
        for mut scratch in files.filter_map(Arc::into_inner) {
            drop(scratch.0.take());
        }
        has_freed
    }
}

fn has_file(entry: &Entry) -> bool {
    entry.file.try_lock().is_ok_and(|file| file.is_some())
}

fn is_used(entry: &Arc<Entry>) -> bool {
    Arc::strong_count(entry) > 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_unused_entries_go_first() {
        let cache = Cache::new(Some(3), 0);
        let fill = |digest: &str, size_mb: u64| {
            let entry = cache.entry(Bundle { digest: digest.to_owned(), size: size_mb << 20, ..Bundle::default() });
            *entry.file.try_lock().unwrap() = Some(Arc::new(tempfile::tempfile().unwrap().into()));
            entry
        };
        let kept = || {
            cache.trim();
            cache.entries.lock().iter().map(|entry| entry.bundle.digest.as_str()).collect::<String>()
        };
        let used = fill("a", 1);
        for (digest, size_mb) in [("b", 1), ("c", 1), ("b", 1), ("x", 4), ("d", 1)] {
            fill(digest, size_mb);
        }
        cache.entry(Bundle { digest: "never downloaded".to_owned(), size: 1, ..Bundle::default() });
        assert!(cache.find("a").is_some() && cache.find("never downloaded").is_none());
        assert_eq!(kept(), "abd");
        assert!(cache.clear());
        assert_eq!(kept(), "a");
        drop(used);
        assert!(cache.clear() && !cache.clear());
    }
}
