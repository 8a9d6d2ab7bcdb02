//! Derives from successive inspections what a job is doing in its checkpoint directories. This module only has rules;
//! callers pass in the entries and the time.
//!
//! - A file is *unfinished* while it is open for writing. Once it has been open for long, it counts as a *log*. SQLite's
//!   files and the journals of other databases count as logs at once.
//! - A change *disturbs* the quiet, unless it is a write to an open file, or a closed file only grows.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use crate::host::clock::BootTime;

/// How long an empty file must be open to count as a log. Each megabyte adds a second, because large saves take longer.
const MIN_LOG_AGE: Duration = Duration::from_secs(30);
const MAX_LOG_AGE: Duration = Duration::from_secs(600);
const BYTES_PER_SECOND_OF_AGE: u64 = 1_000_000;
/// A file that has changed this recently will probably change again while it is packed.
const RECENT_CHANGE: Duration = Duration::from_secs(2);

/// What one inspection finds out about a file, a link or a directory.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Entry {
    pub inode: u64,
    pub size: u64,
    pub ctime: (i64, i64),
    /// Whether any process has the file open for writing.
    pub is_open: bool,
    pub role: Role,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    #[default]
    Unknown,
    Database,
    /// A file that a database creates and removes all the time.
    Journal,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Activity {
    /// By the path that the job knows.
    entries: BTreeMap<String, History>,
    disturbed_at: BootTime,
    /// The last time at which anything but a log had changed, or a file was unfinished.
    pub changed_at: BootTime,
    /// The last time at which any file was open for writing.
    pub open_at: Option<BootTime>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct History {
    entry: Entry,
    open_since: Option<BootTime>,
    is_log: bool,
    /// Whether the job appends to the file without keeping it open.
    is_growing: bool,
    changed_at: BootTime,
}

impl Activity {
    pub fn observe(&mut self, entries: impl IntoIterator<Item = (String, Entry)>, now: BootTime) {
        let mut previous = std::mem::take(&mut self.entries);
        for (path, entry) in entries {
            let old = previous.remove(&path).filter(|old| old.entry.inode == entry.inode);
            let new = History::after(old, entry, now);
            self.entries.insert(path, new);
            if entry.is_open {
                self.open_at = Some(now);
            }
            if entry.role == Role::Journal {
                continue;
            }

            let has_changed = old.is_none_or(|old| old.differs_from(&entry));
            let was_closed = old.is_some_and(|old| old.entry.is_open) && !entry.is_open;
            if old.is_none() || was_closed || (has_changed && !entry.is_open && !new.is_growing) {
                self.disturbed_at = now;
            }

            let is_log = old.is_some_and(|old| old.is_log) && !new.is_unfinished();
            if !is_log && (has_changed || was_closed || new.is_unfinished()) {
                self.changed_at = now;
            }
        }

        if previous.values().any(|removed| removed.entry.role != Role::Journal) {
            self.disturbed_at = now;
            self.changed_at = now;
        }
    }

    /// The path of an unfinished file, if there is one.
    pub fn unfinished(&self) -> Option<&str> {
        self.entries.iter().find(|(_, history)| history.is_unfinished()).map(|(path, _)| path.as_str())
    }

    /// The path of a file that is open for writing, if there is one.
    pub fn open_file(&self) -> Option<&str> {
        self.entries.iter().find(|(_, history)| history.entry.is_open).map(|(path, _)| path.as_str())
    }

    /// The inodes of the logs.
    pub fn logs(&self) -> impl Iterator<Item = u64> {
        self.entries.values().filter(|history| history.is_log).map(|history| history.entry.inode)
    }

    pub fn quiet_for(&self, now: BootTime) -> Duration {
        now.duration_since(self.disturbed_at)
    }

    /// The files that must be copied, because the job will probably write to them while they are packed.
    pub fn changing(&self, now: BootTime) -> impl Iterator<Item = &Entry> {
        let is_changing = move |history: &&History| {
            history.entry.is_open || history.is_growing || now < history.changed_at.plus(RECENT_CHANGE)
        };
        self.entries.values().filter(is_changing).map(|history| &history.entry).filter(|entry| entry.inode != 0)
    }
}

impl History {
    fn after(old: Option<Self>, entry: Entry, now: BootTime) -> Self {
        let changed = old.filter(|old| old.differs_from(&entry));
        let unchanged = old.filter(|_| changed.is_none());

        // Inspections can miss the moment between two saves of one file, but they notice that it starts again.
        let was_rewritten = changed.is_some_and(|old| entry.size <= old.entry.size / 2);
        let still_open = old.filter(|old| old.entry.is_open && entry.is_open && !was_rewritten);
        let open_since = still_open.and_then(|old| old.open_since).or(entry.is_open.then_some(now));

        let log_age = (MIN_LOG_AGE + Duration::from_secs(entry.size / BYTES_PER_SECOND_OF_AGE)).min(MAX_LOG_AGE);
        let is_old = open_since.is_some_and(|since| now >= since.plus(log_age));
        let is_log =
            entry.is_open && (is_old || entry.role != Role::Unknown || still_open.is_some_and(|old| old.is_log));

        let has_grown = changed.is_some_and(|old| !old.entry.is_open && !entry.is_open && entry.size > old.entry.size);
        let is_growing = has_grown || unchanged.is_some_and(|old| old.is_growing);
        let changed_at = unchanged.map_or(now, |old| old.changed_at);
        Self { entry, open_since, is_log, is_growing, changed_at }
    }

    fn differs_from(&self, entry: &Entry) -> bool {
        (self.entry.size, self.entry.ctime) != (entry.size, entry.ctime)
    }

    fn is_unfinished(&self) -> bool {
        self.entry.is_open && !self.is_log
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub fn at(seconds: u64) -> BootTime {
        BootTime(Duration::from_secs(seconds))
    }

    /// A closed file that was last written at `version`.
    pub fn closed(size: u64, version: i64) -> Entry {
        Entry { inode: 1, size, ctime: (version, 0), ..Entry::default() }
    }

    pub fn open(size: u64, version: i64) -> Entry {
        Entry { is_open: true, ..closed(size, version) }
    }

    /// The activity after inspections of one file, each given with its second.
    pub fn after(inspections: &[(u64, Entry)]) -> Activity {
        let mut activity = Activity::default();
        for (second, entry) in inspections {
            activity.observe([("a".to_owned(), *entry)], at(*second));
        }
        activity
    }

    #[test]
    fn an_open_file_becomes_a_log_after_a_time_that_grows_with_its_size() {
        for (size, age) in [(10, 30), (70_000_000, 100), (9_000_000_000, 600)] {
            let young = after(&[(0, open(size, 0)), (age - 1, open(size, 1))]);
            assert_eq!((young.unfinished(), young.logs().count()), (Some("a"), 0));

            let old = after(&[(0, open(size, 0)), (age, open(size, 1))]);
            assert_eq!((old.unfinished(), old.logs().count()), (None, 1));
        }
    }

    #[test]
    fn a_log_stays_one_when_it_grows_but_not_when_it_is_closed_replaced_or_rewritten() {
        let is_unfinished_after = |between: Entry, last: Entry| {
            after(&[(0, open(100, 0)), (30, open(100, 0)), (31, between), (32, last)]).unfinished().is_some()
        };
        assert!(!is_unfinished_after(open(90, 1), open(50_000_000, 2)));
        assert!(is_unfinished_after(closed(100, 0), open(100, 0)));
        assert!(is_unfinished_after(open(100, 0), Entry { inode: 2, ..open(100, 0) }));
        assert!(is_unfinished_after(open(20, 1), open(100, 2)));
    }

    #[test]
    fn a_database_is_never_unfinished_and_its_journal_disturbs_no_quiet() {
        let database = ("db".to_owned(), Entry { role: Role::Database, ..open(100, 0) });
        let journal = ("db-journal".to_owned(), Entry { inode: 2, role: Role::Journal, ..open(1, 0) });
        let mut activity = Activity::default();

        activity.observe([database.clone()], at(0));
        activity.observe([database.clone(), journal], at(1));
        assert_eq!(activity.unfinished(), None);

        activity.observe([database], at(2));
        assert_eq!((activity.quiet_for(at(5)).as_secs(), activity.changed_at), (5, at(0)));
    }

    #[test]
    fn writes_to_open_files_and_growth_disturb_no_quiet() {
        for (first, second, is_disturbed) in [
            (closed(5, 0), closed(5, 0), false),
            (closed(5, 0), closed(6, 1), false),
            (open(5, 0), open(5, 1), false),
            (closed(5, 0), closed(5, 1), true),
            (open(5, 0), closed(6, 1), true),
            (closed(5, 0), Entry { inode: 2, ..closed(6, 1) }, true),
        ] {
            let quiet_for = after(&[(0, first), (9, second)]).quiet_for(at(9));
            assert_eq!(quiet_for.is_zero(), is_disturbed, "{first:?} {second:?}");
        }

        let mut emptied = after(&[(0, closed(5, 0))]);
        emptied.observe([], at(9));
        assert!(emptied.quiet_for(at(9)).is_zero());
    }

    #[test]
    fn only_the_last_lines_of_a_log_are_no_change() {
        assert_eq!(
            after(&[(0, open(5, 0)), (29, open(6, 1)), (30, open(6, 1)), (50, closed(9, 2))]).changed_at,
            at(29)
        );
        assert_eq!(after(&[(0, closed(5, 0)), (50, closed(9, 2))]).changed_at, at(50));
        assert_eq!(after(&[(0, open(5, 0)), (9, closed(5, 0))]).changed_at, at(9));
    }

    #[test]
    fn open_growing_and_fresh_files_are_copied() {
        let is_changing = |inspections: &[(u64, Entry)]| after(inspections).changing(at(20)).count() == 1;
        assert!(is_changing(&[(0, open(5, 0))]));
        assert!(is_changing(&[(0, closed(5, 0)), (1, closed(6, 1)), (20, closed(6, 1))]));
        assert!(is_changing(&[(19, closed(5, 0))]));
        assert!(!is_changing(&[(0, open(5, 0)), (1, closed(6, 1)), (20, closed(6, 1))]));
    }
}
