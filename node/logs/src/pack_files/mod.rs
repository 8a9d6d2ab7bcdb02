//! Pack files, which many small logs share so that they cost one write and one sync. Small bundles have their own set
//! of pack files. On disk, they are named `segments/*.segment`.
//!
//! A record holds the whole content of a log or bundle, and supersedes earlier records of its key. An empty record is a
//! tombstone. An in-memory table points to the newest durable record of each key.
//!
//! Records are appended to the active file. It is sealed when it is full, and never appended to after a failure or a
//! restart. [`PackFiles::compact`] rewrites the files that hold obsolete records.

mod format;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

use hodei_common::durable;
use parking_lot::Mutex;

use self::format::{Extent, Key, PackFileName, Record};

/// The size at which a pack file is sealed. Removing one job rewrites about this many bytes.
const SEAL_BYTES: u32 = if cfg!(test) { 4 << 10 } else { 4 << 20 };

/// The pack files in one directory. Methods that access files are blocking.
pub struct PackFiles<K> {
    dir: PathBuf,
    /// Never locked during file I/O.
    table: Mutex<Table<K>>,
    /// Must be locked before `table`.
    appender: Mutex<Appender<K>>,
    has_lost: AtomicBool,
}

struct Table<K> {
    newest: BTreeMap<K, Extent>,
    /// All pack files but the active one, and how many records their footers list.
    closed: BTreeMap<PackFileName, Option<usize>>,
}

struct Appender<K> {
    active: Option<ActiveFile<K>>,
    next_number: u32,
}

struct ActiveFile<K> {
    name: PackFileName,
    file: File,
    /// Durable bytes.
    len: u32,
    records: Vec<Record<K>>,
}

impl<K> ActiveFile<K> {
    /// Whether the file was deleted or truncated externally, for example to free disk space.
    fn is_cut(&self) -> bool {
        self.file.metadata().is_ok_and(|found| found.nlink() == 0 || found.len() < self.len.into())
    }
}

impl<K: Key> PackFiles<K> {
    /// Builds the table from the footers, and scans files that have none. The first write creates the directory.
    pub fn open(dir: PathBuf) -> io::Result<Self> {
        let mut names = Vec::new();
        let entries = if dir.try_exists()? { Some(fs::read_dir(&dir)?) } else { None };
        for entry in entries.into_iter().flatten() {
            let entry = entry?;
            let file = entry.file_name().to_string_lossy().into_owned();
            if file.ends_with(".segment.new") {
                // A crash has interrupted a rewrite. If the removal fails, the leftover only wastes space.
                let _ = fs::remove_file(entry.path());
            }
            names.extend(PackFileName::parse(&file));
        }
        names.sort_unstable();

        let mut table = Table { newest: BTreeMap::new(), closed: BTreeMap::new() };
        for &name in &names {
            let path = dir.join(name.to_string());
            match list(&path, name) {
                Ok((records, has_footer)) => {
                    table.closed.insert(name, has_footer.then_some(records.len()));
                    table.newest.extend(records);
                }
                // The file stays out of the table, so compaction never removes it. The next start may be able to read
                // it.
                Err(error) => tracing::error!(path = %path.display(), %error, "cannot read a pack file"),
            }
        }

        let appender = Appender { active: None, next_number: names.last().map_or(0, |last| last.number) + 1 };
        Ok(Self { dir, table: Mutex::new(table), appender: Mutex::new(appender), has_lost: AtomicBool::new(false) })
    }

    /// Whether the key has a record that is not a tombstone. Does not block.
    pub fn contains(&self, key: K) -> bool {
        self.extent(key).is_some()
    }

    fn extent(&self, key: K) -> Option<Extent> {
        self.table.lock().newest.get(&key).copied().filter(|extent| extent.len > 0)
    }

    pub fn keys(&self) -> Vec<K> {
        self.table.lock().newest.keys().copied().collect()
    }

    /// Forgets the records of truncated or deleted files. Returns whether any record was found damaged or missing since
    /// the last call.
    pub fn find_losses(&self) -> bool {
        let mut ends = BTreeMap::<PackFileName, u64>::new();
        for extent in self.table.lock().newest.values() {
            let end = ends.entry(extent.pack_file).or_default();
            *end = extent.end::<K>().max(*end);
        }

        for (name, end) in ends {
            match fs::metadata(self.path(name)) {
                Ok(found) if found.len() < end => self.forget(name, found.len()),
                Err(error) if error.kind() == io::ErrorKind::NotFound => self.forget(name, 0),
                _ => {}
            }
        }
        self.has_lost.swap(false, Ordering::Relaxed)
    }

    pub fn reader(&self) -> Reader<'_, K> {
        Reader { pack_files: self, open: None }
    }

    fn path(&self, name: PackFileName) -> PathBuf {
        self.dir.join(name.to_string())
    }

    /// Makes all records of `contents` durable, or none. Calls `contents` under the write lock, so no write intervenes.
    pub fn write(&self, contents: impl FnOnce() -> Vec<(K, Vec<u8>)>) -> io::Result<()> {
        let mut appender = self.appender.lock();
        let contents = contents();
        if contents.is_empty() {
            return Ok(());
        }

        if let Some(cut) = appender.active.take_if(|active| active.is_cut()) {
            self.table.lock().closed.insert(cut.name, None);
        }
        let mut active = match appender.active.take() {
            Some(active) => active,
            None => self.create(&mut appender.next_number)?,
        };

        let mut bytes = Vec::new();
        let write =
            |(key, content): &(K, Vec<u8>)| format::write_record(&mut bytes, active.name, active.len, *key, content);
        let records: Vec<Record<K>> = contents.iter().map(write).collect();
        if let Err(error) = self.append(&active, &bytes) {
            // After a failed sync, the kernel treats the pages as clean. Truncate them, so that no restart finds them.
            let _ = active.file.set_len(active.len.into());
            self.table.lock().closed.insert(active.name, None);
            if active.len == 0 && fs::remove_file(self.path(active.name)).is_ok() {
                self.table.lock().closed.remove(&active.name);
            }
            return Err(with_path(&self.path(active.name), &error));
        }

        self.table.lock().newest.extend(records.iter().copied());
        active.len += u32::try_from(bytes.len()).expect("segments are bounded");
        active.records.extend(records);
        if active.len >= SEAL_BYTES {
            self.seal(&active);
        } else {
            appender.active = Some(active);
        }
        Ok(())
    }

    fn create(&self, next_number: &mut u32) -> io::Result<ActiveFile<K>> {
        let name = PackFileName::new(*next_number);
        let file = fs::create_dir_all(&self.dir).and_then(|()| File::create_new(self.path(name)));
        let file = file.map_err(|error| with_path(&self.path(name), &error))?;
        *next_number += 1;
        Ok(ActiveFile { name, file, len: 0, records: Vec::new() })
    }

    fn append(&self, active: &ActiveFile<K>, bytes: &[u8]) -> io::Result<()> {
        hodei_state::failpoint!("output::before-write");
        active.file.write_all_at(bytes, active.len.into())?;

        hodei_state::failpoint!("output::before-fsync");
        if !hodei_state::armed!("bug::segment-not-synced") {
            active.file.sync_data()?;
        }
        if active.len == 0 {
            self.dir.ancestors().take(2).try_for_each(durable::sync_directory)?;
        }
        hodei_state::failpoint!("output::after-fsync");
        Ok(())
    }

    /// Writes the footer. It needs no sync, because a file without a footer is merely slower to open.
    fn seal(&self, active: &ActiveFile<K>) {
        let written = active.file.write_all_at(&format::footer(active.name, &active.records), active.len.into());
        self.table.lock().closed.insert(active.name, written.is_ok().then_some(active.records.len()));
    }

    /// Forgets a key. [`PackFiles::compact`] frees its space. Does not block.
    pub fn remove(&self, key: K) {
        self.table.lock().newest.remove(&key);
    }

    /// Forgets these keys, and frees the space of all records that are not the newest of a key.
    ///
    /// # Errors
    /// The first failed rewrite. The other files are still compacted.
    pub fn compact(&self, removed: &[K]) -> io::Result<()> {
        for key in removed {
            self.remove(*key);
        }

        // Count each file's live records. Seal the active file if it has obsolete ones, so that it can be rewritten.
        let mut appender = self.appender.lock();
        let mut live_counts = BTreeMap::<PackFileName, usize>::new();
        for extent in self.table.lock().newest.values() {
            *live_counts.entry(extent.pack_file).or_default() += 1;
        }
        let live_count = |name: &PackFileName| live_counts.get(name).copied().unwrap_or_default();
        if let Some(active) = appender.active.take_if(|active| live_count(&active.name) < active.records.len()) {
            self.seal(&active);
        }
        let closed = self.table.lock().closed.clone();
        drop(appender);

        // Rewrite the files that have obsolete records or no footer.
        let mut rewrites = Vec::new();
        for (name, footer_count) in closed {
            if footer_count != Some(live_count(&name)) {
                rewrites.push((live_count(&name), name));
            }
        }
        // Start with the fewest live records: on a full disk, these rewrites free the space for the larger ones.
        rewrites.sort_unstable();

        let mut result = Ok(());
        for (count, name) in rewrites {
            let rewritten = self.rewrite(name, count).map_err(|error| with_path(&self.path(name), &error));
            result = result.and(rewritten);
        }
        result
    }

    /// Replaces a pack file with one of the same number that has no obsolete records. `live` is the number of records
    /// that should remain. A crash may leave both files.
    fn rewrite(&self, old: PackFileName, live: usize) -> io::Result<()> {
        let read = if live == 0 { Ok(Vec::new()) } else { fs::read(self.path(old)) };
        let content = match read {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            content => content?,
        };

        let is_newest = |(key, extent): &Record<K>| self.table.lock().newest.get(key) == Some(extent);
        let new = PackFileName::new(old.number);
        let mut bytes = Vec::new();
        let kept = format::scan(&content, old).filter(|(record, _)| is_newest(record));
        let moved: Vec<_> =
            kept.map(|((key, _), content)| format::write_record(&mut bytes, new, 0, key, content)).collect();

        if !moved.is_empty() {
            bytes.extend(format::footer(new, &moved));
            durable::write(&self.path(new), &bytes, durable::PUBLIC)?;
            let mut table = self.table.lock();
            table.closed.insert(new, Some(moved.len()));
            for (key, to) in &moved {
                // The key may have a newer record by now.
                if let Some(extent) = table.newest.get_mut(key)
                    && extent.pack_file == old
                {
                    *extent = *to;
                }
            }
        }

        // Any record that still points to the old file was unreadable.
        if moved.len() < live {
            self.forget(old, 0);
        }
        durable::remove(&self.path(old))?;
        self.table.lock().closed.remove(&old);
        Ok(())
    }

    /// Forgets the keys whose newest record extends beyond the first `kept` bytes of this file.
    fn forget(&self, pack_file: PackFileName, kept: u64) {
        let lost = self
            .table
            .lock()
            .newest
            .extract_if(.., |_, extent| extent.pack_file == pack_file && extent.end::<K>() > kept)
            .count();
        self.note_loss(pack_file, lost);
    }

    fn note_loss(&self, pack_file: PackFileName, records: usize) {
        if records > 0 {
            tracing::error!(records, "{} is damaged or missing", self.path(pack_file).display());
            self.has_lost.store(true, Ordering::Relaxed);
        }
    }
}

/// Reads records, and keeps the last used pack file open.
pub struct Reader<'a, K> {
    pack_files: &'a PackFiles<K>,
    open: Option<(PackFileName, File)>,
}

impl<K: Key> Reader<'_, K> {
    /// The content of a key. If its record is damaged, the key is forgotten.
    pub fn read(&mut self, key: K) -> io::Result<Option<Vec<u8>>> {
        let pack_files = self.pack_files;
        while let Some(extent) = pack_files.extent(key) {
            match self.read_at((key, extent)) {
                Ok(Some(content)) => return Ok(Some(content)),
                Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof) => {
                    return Err(with_path(&pack_files.path(extent.pack_file), &error));
                }
                // The record is lost, unless a rewrite has moved it meanwhile. In that case the loop retries.
                _ => {
                    let lost = pack_files.table.lock().newest.extract_if(key..=key, |_, now| *now == extent).count();
                    pack_files.note_loss(extent.pack_file, lost);
                }
            }
        }
        Ok(None)
    }

    fn read_at(&mut self, wanted: Record<K>) -> io::Result<Option<Vec<u8>>> {
        let Extent { pack_file, offset, len } = wanted.1;
        let (_, file) = match self.open.take().filter(|(name, _)| *name == pack_file) {
            Some(open) => self.open.insert(open),
            None => self.open.insert((pack_file, File::open(self.pack_files.path(pack_file))?)),
        };

        let mut bytes = vec![0; K::RECORD_HEADER + len as usize];
        file.read_exact_at(&mut bytes, offset.into())?;
        let found = format::read_record::<K>(&bytes, pack_file, offset).filter(|(record, _)| *record == wanted);
        Ok(found.map(|(_, content)| content.to_vec()))
    }
}

/// The records of a pack file found at startup, and whether it has a footer.
fn list<K: Key>(path: &Path, name: PackFileName) -> io::Result<(Vec<Record<K>>, bool)> {
    let file = File::open(path)?;
    if let Some(records) = format::read_footer(&file, name)? {
        return Ok((records, true));
    }

    // The last records may be unsynced. Sync them, because they count as durable from now on.
    file.sync_all()?;
    path.ancestors().skip(1).take(2).try_for_each(durable::sync_directory)?;
    Ok((format::scan(&fs::read(path)?, name).map(|(record, _)| record).collect(), false))
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests;
