//! A disk in memory that loses unsynced data.
//!
//! [`SimFs`] keeps two states: what processes see, and what is
//! durable. Between the two are the writes and directory changes since the last sync. [`SimFs::power_cut`] keeps none,
//! all or some of them, torn at sectors. Each operation that changes something is a step. A test can make the machine
//! die at a given step, after which nothing works. Or it can make one step fail while the machine continues.
//!
//! As on a journalling file system, a prefix of the creations and renames survives a power cut. Removals survive one by
//! one, and data sector by sector.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use hodei_raft::os::{Entropy, File, Fs};
use parking_lot::Mutex;

use super::SeededEntropy;

/// What happens to unsynced data in a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsynced {
    /// All unsynced data is lost.
    Lost,
    /// All unsynced data survives.
    Kept,
    /// Sectors and removals survive at random, and a random prefix of the other directory changes. The seed decides.
    Torn(u64),
}

/// Bytes that the simulated disk writes as a unit.
const SECTOR: usize = 512;

type Names = BTreeMap<PathBuf, u64>;

#[derive(Clone, Debug)]
enum Change {
    Link(PathBuf, u64),
    Rename(PathBuf, PathBuf),
    Unlink(PathBuf),
}

impl Change {
    fn directory(&self) -> Option<&Path> {
        match self {
            Self::Link(path, _) | Self::Unlink(path) | Self::Rename(_, path) => path.parent(),
        }
    }

    fn apply(&self, names: &mut Names) {
        match self {
            Self::Link(path, inode) => {
                names.insert(path.clone(), *inode);
            }
            Self::Rename(from, to) => {
                if let Some(inode) = names.remove(from) {
                    names.insert(to.clone(), inode);
                }
            }
            Self::Unlink(path) => {
                names.remove(path);
            }
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Inode {
    seen: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<(usize, Vec<u8>)>,
}

#[derive(Debug, Default)]
struct Disk {
    seen: Names,
    durable: Names,
    changes: Vec<Change>,
    inodes: BTreeMap<u64, Inode>,
    directories: BTreeSet<PathBuf>,
    next_inode: u64,
    steps: u64,
    dies_at: Option<u64>,
    fails_at: Option<u64>,
    lies: bool,
}

impl Disk {
    fn step(&mut self) -> io::Result<()> {
        let step = self.steps;
        self.steps += 1;
        if self.dies_at.is_some_and(|at| step >= at) {
            return Err(io::Error::other("the simulated machine is dead"));
        }
        if self.fails_at == Some(step) {
            return Err(io::Error::from_raw_os_error(5));
        }
        Ok(())
    }

    /// Whether the machine dies in the current step. The step may then still have a partial effect.
    fn dying(&self) -> bool {
        self.dies_at == Some(self.steps.saturating_sub(1))
    }

    fn inode(&mut self, inode: u64) -> &mut Inode {
        self.inodes.entry(inode).or_default()
    }

    fn change(&mut self, change: Change) {
        change.apply(&mut self.seen);
        self.changes.push(change);
    }
}

/// A simulated file system. Clones share the disk.
#[derive(Clone, Debug, Default)]
pub struct SimFs {
    disk: Arc<Mutex<Disk>>,
}

impl SimFs {
    /// The number of steps so far.
    pub fn steps(&self) -> u64 {
        self.disk.lock().steps
    }

    /// Makes the machine die at this step. If the step is a write, a part of it may still reach the disk.
    pub fn die_at(&self, step: u64) {
        self.disk.lock().dies_at = Some(step);
    }

    /// Whether the machine has died.
    pub fn is_dead(&self) -> bool {
        let disk = self.disk.lock();
        disk.dies_at.is_some_and(|at| disk.steps > at)
    }

    /// From now on, a sync succeeds but makes nothing durable, even after power cuts.
    pub fn lie(&self) {
        self.disk.lock().lies = true;
    }

    /// Makes this step fail with an I/O error and without effect.
    pub fn fail_at(&self, step: u64) {
        self.disk.lock().fails_at = Some(step);
    }

    /// Simulates a power cut and returns a new disk with the data that survived. Open files stay on the old disk.
    pub fn power_cut(&self, unsynced: Unsynced) -> Self {
        let old = self.disk.lock();
        let random = SeededEntropy::new(if let Unsynced::Torn(seed) = unsynced { seed } else { 0 });
        let kept = match unsynced {
            Unsynced::Lost => 0,
            Unsynced::Kept => old.changes.len(),
            Unsynced::Torn(_) => random.below(old.changes.len() as u64 + 1) as usize,
        };
        let mut names = old.durable.clone();
        let torn = matches!(unsynced, Unsynced::Torn(_));
        for (position, change) in old.changes.iter().enumerate() {
            let removal = torn && matches!(change, Change::Unlink(_));
            if if removal { random.next_u64() & 1 == 0 } else { position < kept } {
                change.apply(&mut names);
            }
        }
        let mut disk = Disk {
            next_inode: old.next_inode,
            directories: old.directories.clone(),
            lies: old.lies,
            ..Disk::default()
        };
        for (path, number) in names {
            let inode = old.inodes.get(&number).cloned().unwrap_or_default();
            let bytes = survive(&inode, unsynced, &random);
            disk.inodes.insert(number, Inode { seen: bytes.clone(), durable: bytes, unsynced: Vec::new() });
            disk.seen.insert(path.clone(), number);
            disk.durable.insert(path, number);
        }
        Self { disk: Arc::new(Mutex::new(disk)) }
    }

    /// Simulates a new process on the same machine: all data is still there, and planned faults are removed.
    pub fn restart(&self) {
        let mut disk = self.disk.lock();
        disk.dies_at = None;
        disk.fails_at = None;
        disk.steps = 0;
    }

    /// The contents of a file as processes see them.
    pub fn contents(&self, path: &Path) -> Option<Vec<u8>> {
        let disk = self.disk.lock();
        disk.seen.get(path).and_then(|inode| disk.inodes.get(inode)).map(|inode| inode.seen.clone())
    }

    /// Damages a file: replaces its contents durably.
    pub fn overwrite(&self, path: &Path, bytes: Vec<u8>) {
        let mut disk = self.disk.lock();
        if let Some(number) = disk.seen.get(path).copied() {
            *disk.inode(number) = Inode { seen: bytes.clone(), durable: bytes, unsynced: Vec::new() };
        }
    }
}

fn survive(inode: &Inode, unsynced: Unsynced, random: &SeededEntropy) -> Vec<u8> {
    match unsynced {
        Unsynced::Lost => inode.durable.clone(),
        Unsynced::Kept => {
            let mut bytes = inode.durable.clone();
            for (offset, write) in &inode.unsynced {
                put(&mut bytes, *offset, write);
            }
            bytes
        }
        Unsynced::Torn(_) => {
            let mut bytes = inode.durable.clone();
            for (offset, write) in &inode.unsynced {
                tear(&mut bytes, *offset, write, random);
            }
            bytes
        }
    }
}

fn tear(bytes: &mut Vec<u8>, offset: usize, write: &[u8], random: &SeededEntropy) {
    let mut at = 0;
    while at < write.len() {
        let end = (SECTOR - (offset + at) % SECTOR + at).min(write.len());
        if random.next_u64() & 1 == 0 {
            put(bytes, offset + at, &write[at..end]);
        }
        at = end;
    }
}

fn put(bytes: &mut Vec<u8>, offset: usize, write: &[u8]) {
    let end = offset + write.len();
    if bytes.len() < end {
        // Without optimization, `resize` takes many times as long.
        bytes.append(&mut vec![0; end - bytes.len()]);
    }
    bytes[offset..end].copy_from_slice(write);
}

fn missing() -> io::Error {
    io::Error::from(io::ErrorKind::NotFound)
}

impl Fs for SimFs {
    type File = SimFile;

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut disk = self.disk.lock();
        if !disk.directories.contains(dir) {
            disk.step()?;
            disk.directories.insert(dir.to_path_buf());
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let disk = self.disk.lock();
        let here = disk.seen.keys().filter(|path| path.parent() == Some(dir));
        Ok(here.filter_map(|path| path.file_name()?.to_str().map(str::to_owned)).collect())
    }

    fn create(&self, path: &Path) -> io::Result<SimFile> {
        let mut disk = self.disk.lock();
        disk.step()?;
        let inode = disk.next_inode;
        disk.next_inode += 1;
        disk.inodes.insert(inode, Inode::default());
        disk.change(Change::Link(path.to_path_buf(), inode));
        Ok(SimFile { disk: self.disk.clone(), inode })
    }

    fn open(&self, path: &Path) -> io::Result<SimFile> {
        let disk = self.disk.lock();
        let inode = disk.seen.get(path).copied().ok_or_else(missing)?;
        Ok(SimFile { disk: self.disk.clone(), inode })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut disk = self.disk.lock();
        disk.step()?;
        if !disk.seen.contains_key(from) {
            return Err(missing());
        }
        disk.change(Change::Rename(from.to_path_buf(), to.to_path_buf()));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut disk = self.disk.lock();
        disk.step()?;
        if !disk.seen.contains_key(path) {
            return Err(missing());
        }
        disk.change(Change::Unlink(path.to_path_buf()));
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut disk = self.disk.lock();
        disk.step()?;
        let (here, elsewhere) = disk.changes.drain(..).partition::<Vec<_>, _>(|c| c.directory() == Some(dir));
        disk.changes = elsewhere;
        for change in here {
            change.apply(&mut disk.durable);
        }
        Ok(())
    }
}

/// A file on a simulated disk.
#[derive(Clone, Debug)]
pub struct SimFile {
    disk: Arc<Mutex<Disk>>,
    inode: u64,
}

impl File for SimFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut disk = self.disk.lock();
        let bytes = &disk.inode(self.inode).seen;
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        let found = bytes.get(start..start + buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(found);
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut disk = self.disk.lock();
        let result = disk.step();
        if result.is_ok() || disk.dying() {
            let offset = usize::try_from(offset).map_err(io::Error::other)?;
            let inode = disk.inode(self.inode);
            put(&mut inode.seen, offset, bytes);
            inode.unsynced.push((offset, bytes.to_vec()));
        }
        result
    }

    /// If a sync fails, the data to write is dropped, but processes still see it, as on Linux.
    fn sync_data(&self) -> io::Result<()> {
        let mut disk = self.disk.lock();
        let result = disk.step();
        if result.is_err() {
            if disk.fails_at == Some(disk.steps - 1) {
                disk.inode(self.inode).unsynced.clear();
            }
            return result;
        }
        if disk.lies {
            return Ok(());
        }
        let inode = disk.inode(self.inode);
        for (offset, write) in std::mem::take(&mut inode.unsynced) {
            put(&mut inode.durable, offset, &write);
        }
        Ok(())
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.disk.lock().inode(self.inode).seen.len() as u64)
    }
}
