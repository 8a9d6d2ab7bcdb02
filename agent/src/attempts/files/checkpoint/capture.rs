//! Packs the checkpoint directories of a running job as they are at one instant. This runs in the [helper](super::task).
//!
//! One try has these steps:
//!
//! 1. Large files that keep changing are [copied](FileCopy) ahead.
//! 2. The helper waits for an instant that meets the [`Demand`], and opens all files. If any is open or changing, the
//!    job is frozen meanwhile, and the helper copies the small ones and refreshes the large ones.
//! 3. The job runs again. The copies are verified, and all other files are read from their descriptors.
//!
//! If the job writes to a file of which there is no exact copy, the next try copies that file too. The last try copies
//! all changing files whole while the job is frozen.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    path::Path,
    thread,
    time::Duration,
};

use hodei_bundle::{Error, OpenedDir, OpenedEntry, Snapshot};

use super::{
    activity::Activity,
    copy::FileCopy,
    directories::Directories,
    schedule::{self, Demand, QUIET_PERIOD},
    task::{Content, Instant, Processes, SaveError, Target},
};
use crate::{
    attempts::files::{TransferError, scratch_file, task::truncated},
    host::{clock::BootTime, disk::memory_file, socket::Socket},
    watchdog::checkpoint::pause::{FREEZE, FROZEN, THAW, THAWED, TIMED_OUT},
};

const MAX_TRIES: usize = 4;
/// Files up to this size are copied into memory, until they fill [`MAX_SMALL_COPIES_BYTES`].
const MAX_SMALL_FILE_BYTES: u64 = 1 << 20;
const MAX_SMALL_COPIES_BYTES: u64 = 32 << 20;
/// A job that is never quiet should at least leave its directories alone for this long. That bridges the gap between
/// two files of one save.
const MIN_LULL_DURATION: Duration = Duration::from_millis(50);
/// How long a try waits for a lull, and for any instant without unfinished files.
const LULL_TIMEOUT: Duration = Duration::from_secs(2);
const INSTANT_TIMEOUT: Duration = Duration::from_secs(4);
const INSTANT_POLL_INTERVAL: Duration = Duration::from_millis(2);
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Capture<'a> {
    directories: &'a Directories,
    /// Copies on the disk are created here.
    private: &'a Path,
    activity: Activity,
    demand: Demand,
    target: Target,
    /// The connection to the watchdog; `None` if the watchdog cannot freeze the job.
    pause: Option<Socket>,
    /// The inodes of the files that have spoiled a try.
    modified: BTreeSet<u64>,
    /// Copies by inode.
    small: BTreeMap<u64, Vec<u8>>,
    small_bytes: u64,
    large: BTreeMap<u64, FileCopy>,
}

/// How much of a large changing file is copied while the job is frozen.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FrozenCopy {
    ChangedParts,
    Whole,
}

impl<'a> Capture<'a> {
    pub fn new(
        directories: &'a Directories,
        private: &'a Path,
        activity: Activity,
        demand: Demand,
        target: Target,
        pause: Option<Socket>,
    ) -> Self {
        Self {
            directories,
            private,
            activity,
            demand,
            target,
            pause: pause.filter(Socket::is_open),
            modified: BTreeSet::new(),
            small: BTreeMap::new(),
            small_bytes: 0,
            large: BTreeMap::new(),
        }
    }

    pub fn pack(mut self, file: &File) -> Result<Content, SaveError> {
        for number in 1..=MAX_TRIES {
            let frozen_copy = if number == MAX_TRIES { FrozenCopy::Whole } else { FrozenCopy::ChangedParts };
            if frozen_copy == FrozenCopy::ChangedParts && self.pause.is_some() {
                self.copy_ahead()?;
            }
            let (opened, instant) = self.take_instant(frozen_copy)?;

            if self.complete_copies(&opened)? {
                match self.target.pack(&opened, file, &|entry| self.copy_of(entry)) {
                    Ok(packed) => {
                        let bundle = Some(packed);
                        return Ok(Content {
                            bundle,
                            instant: Some(instant),
                            ..self.directories.describe(&opened, &self.activity)
                        });
                    }
                    Err(Error::Changed(_)) => {}
                    Err(error) => return Err(self.directories.classify(&error)),
                }
            }
            self.modified.extend(opened.entries().filter(|entry| entry.is_modified()).map(OpenedEntry::inode));
        }
        Err(self.directories.changed())
    }

    fn copy_ahead(&mut self) -> Result<(), SaveError> {
        let opened = self.observe()?;
        let changing = self.changing();
        for entry in opened.entries().filter(|entry| changing.contains(&entry.inode())) {
            if entry.size() > MAX_SMALL_FILE_BYTES && !self.large.contains_key(&entry.inode()) {
                let mut copy = self.new_copy(entry)?;
                copy.refresh()?;
                self.large.insert(entry.inode(), copy);
            }
        }

        // Catch up with what the job has appended meanwhile.
        Ok(self.large.values_mut().try_for_each(FileCopy::refresh)?)
    }

    /// Opens all files at an instant that meets the demand.
    fn take_instant(&mut self, frozen_copy: FrozenCopy) -> Result<(OpenedDir, Instant), SaveError> {
        self.small.clear();
        self.small_bytes = 0;

        let started_at = BootTime::now();
        loop {
            let waited = BootTime::now().duration_since(started_at);
            match self.try_instant(frozen_copy, waited) {
                Err(SaveError::Busy(_)) if self.demand != Demand::Quiet && waited < INSTANT_TIMEOUT => {}
                taken => return taken,
            }
            thread::sleep(INSTANT_POLL_INTERVAL);
        }
    }

    fn try_instant(&mut self, frozen_copy: FrozenCopy, waited: Duration) -> Result<(OpenedDir, Instant), SaveError> {
        let opened = self.observe()?;
        self.check_demand(waited)?;

        if self.changing().is_empty() || !self.ask_watchdog(FREEZE, FROZEN)? {
            if let Some(path) = self.activity.open_file() {
                return Err(still_open(path));
            }
            opened.check_current().map_err(|error| self.directories.classify(&error))?;
            self.large.clear();
            return Ok((opened, self.instant()));
        }

        drop(opened);
        let taken = self.take_frozen(frozen_copy, waited);
        if self.ask_watchdog(THAW, THAWED)? { taken } else { Err(SaveError::Busy("the job is ending".to_owned())) }
    }

    fn take_frozen(&mut self, frozen_copy: FrozenCopy, waited: Duration) -> Result<(OpenedDir, Instant), SaveError> {
        let opened = self.observe()?;
        self.check_demand(waited)?;
        let instant = self.instant();

        // A copy that is not refreshed now belongs to another instant.
        let mut copied_ahead = std::mem::take(&mut self.large);
        let mut changing = self.changing();
        for entry in opened.entries().filter(|entry| changing.remove(&entry.inode())) {
            if self.copy_if_small(entry)? {
                continue;
            }

            let mut copy = match copied_ahead.remove(&entry.inode()) {
                Some(copy) => copy,
                // The job has just saved this large file, and will probably leave it alone.
                None if self.can_read_later(entry, frozen_copy) => continue,
                None => self.new_copy(entry)?,
            };
            match frozen_copy {
                FrozenCopy::ChangedParts => copy.refresh()?,
                FrozenCopy::Whole => copy.refresh_all()?,
            }
            self.large.insert(entry.inode(), copy);
        }
        Ok((opened, instant))
    }

    fn can_read_later(&self, entry: OpenedEntry<'_>, frozen_copy: FrozenCopy) -> bool {
        let is_open = self.activity.changing(BootTime::now()).any(|it| it.inode == entry.inode() && it.is_open);
        frozen_copy == FrozenCopy::ChangedParts && entry.size() > MAX_SMALL_FILE_BYTES && !is_open
    }

    /// Verifies the large copies, and copies further small files, so that a write cannot spoil the packing of large
    /// ones. Returns false if the try has failed.
    fn complete_copies(&mut self, opened: &OpenedDir) -> Result<bool, SaveError> {
        for entry in opened.entries() {
            if self.copy_of(entry).is_none() {
                let copied = self.copy_if_small(entry);
                if entry.is_modified() {
                    return Ok(false);
                }
                copied?;
            }
        }

        let mut is_exact = true;
        for copy in self.large.values_mut() {
            is_exact &= copy.verify()?;
        }
        Ok(is_exact)
    }

    /// Hard links share a copy.
    fn copy_of(&self, entry: OpenedEntry<'_>) -> Option<Snapshot<'_>> {
        let in_memory = self.small.get(&entry.inode()).map(|bytes| Snapshot::Memory(bytes));
        in_memory.or_else(|| Some(Snapshot::File(self.large.get(&entry.inode())?.content())))
    }

    /// Returns whether the entry is a file that fits into memory.
    fn copy_if_small(&mut self, entry: OpenedEntry<'_>) -> io::Result<bool> {
        let fits = entry.size() <= MAX_SMALL_FILE_BYTES.min(MAX_SMALL_COPIES_BYTES - self.small_bytes);
        let Some(file) = entry.file().filter(|_| fits) else { return Ok(false) };

        let mut bytes = vec![0; entry.size() as usize];
        file.read_exact_at(&mut bytes, 0)?;
        self.small.insert(entry.inode(), bytes);
        self.small_bytes += entry.size();
        Ok(true)
    }

    fn new_copy(&mut self, entry: OpenedEntry<'_>) -> Result<FileCopy, SaveError> {
        self.target.space.bytes =
            self.target.space.bytes.checked_sub(entry.size()).ok_or_else(|| self.directories.no_space())?;
        let original = entry.file().expect("only files change").try_clone()?;
        let copy =
            if self.target.space.is_on_disk { scratch_file(self.private)? } else { memory_file(c"hodei-copy", &[])? };
        Ok(FileCopy::new(original, copy))
    }

    fn observe(&mut self) -> Result<OpenedDir, SaveError> {
        let opened = self.directories.open()?;
        self.activity.observe(self.directories.list(&opened, Processes::Running)?, BootTime::now());
        Ok(opened)
    }

    /// Checks the last observation, after the try has `waited` for its instant.
    fn check_demand(&self, waited: Duration) -> Result<(), SaveError> {
        let required_quiet = match self.demand {
            Demand::Nothing if waited >= INSTANT_TIMEOUT => return Ok(()),
            Demand::Quiet => QUIET_PERIOD,
            _ if waited < LULL_TIMEOUT => MIN_LULL_DURATION,
            _ => Duration::ZERO,
        };

        match self.activity.unfinished() {
            Some(path) => Err(still_open(path)),
            None if self.activity.quiet_for(BootTime::now()) < required_quiet => Err(self.directories.changed()),
            None => Ok(()),
        }
    }

    /// The inodes of the files that need a copy.
    fn changing(&self) -> BTreeSet<u64> {
        let observed = self.activity.changing(BootTime::now()).map(|entry| entry.inode);
        observed.chain(self.modified.iter().copied()).collect()
    }

    fn instant(&self) -> Instant {
        let at = BootTime::now();
        Instant { at, was_quiet: schedule::is_quiet(&self.activity, at) }
    }

    /// Returns false if the watchdog has closed the connection: the job is ending, or the watchdog is of release 0.7.0.
    fn ask_watchdog(&mut self, request: &[u8], expected: &[u8]) -> Result<bool, SaveError> {
        let Some(pause) = &self.pause else { return Ok(false) };

        // The watchdog may have sent a timeout and closed the connection, so read in any case.
        let _ = pause.send(request, &[]);
        match pause.receive_within(WATCHDOG_TIMEOUT) {
            Ok(Some(answer)) if answer.bytes == expected => Ok(true),
            Ok(Some(answer)) if answer.bytes == TIMED_OUT => {
                let message = "freezing the job and copying its open files has taken too long";
                Err(TransferError::Transient(message.to_owned()).into())
            }
            _ => {
                self.pause = None;
                Ok(false)
            }
        }
    }
}

fn still_open(path: &str) -> SaveError {
    SaveError::Busy(format!("{} is open for writing", truncated(path.to_owned())))
}
