//! Keeps the checkpoints that `job retry --resume previous` goes back to.
//!
//! What a failed attempt leaves is a checkpoint, but it may be half a save. Each further attempt then fails to load it,
//! and leaves another one. So the checkpoints from before the first failure stay until an attempt has saved while it ran.
//!
//! ```text
//!                                     kept    previous
//! attempt 1   saves a and b           [b a]   a
//!             fails, and leaves c     [c b]   b
//! attempt 2   fails, and leaves d     [d c]   b
//! attempt 3   saves e                 [e d]   d
//! ```

use super::{Checkpoint, Checkpoints, KEPT_CHECKPOINTS, LeftBy, Resume};

impl Checkpoints {
    pub(crate) fn previous(&self) -> Option<Checkpoint> {
        self.before_failure().map_or(self.kept.get(1).copied(), |earlier| earlier.first().copied())
    }

    /// Adds the newest checkpoint. `left_by` is `None` if its attempt has saved it while it ran.
    pub(crate) fn push(&mut self, new: Checkpoint, left_by: Option<LeftBy>, is_lost: impl Fn(&Checkpoint) -> bool) {
        // The same content again shows no progress.
        if self.kept.first().is_some_and(|newest| newest.digest == new.digest) {
            return;
        }
        self.end_probation();

        // A lost checkpoint must not displace an older one that can be read.
        self.kept.retain(|old| !is_lost(old) && old.digest != new.digest);
        match left_by {
            None => self.extensions.remove(Self::BEFORE_FAILURE),
            Some(LeftBy::Failure) if self.before_failure().is_none() => self.keep_as_previous(self.kept.clone()),
            Some(_) => {}
        }

        self.kept.insert(0, new);
        self.kept.truncate(KEPT_CHECKPOINTS);
    }

    /// The row of a retry. A task without an unconfirmed checkpoint resumes from its newest one instead.
    pub(crate) fn for_retry(&self, resume: Resume, is_lost: impl Fn(&Checkpoint) -> bool) -> Self {
        let mut row = Self::default();
        match resume {
            Resume::None => {}
            Resume::Previous => {
                let after_newest = || self.history().into_iter().skip(1).take(KEPT_CHECKPOINTS).collect();
                row.kept = self.before_failure().unwrap_or_else(after_newest);
                // If the retry fails too, `previous` must go further back.
                row.keep_as_previous(row.kept.clone().into_iter().skip(1));
            }
            Resume::Newest | Resume::Unconfirmed => {
                row.kept.clone_from(&self.kept);
                row.keep_as_previous(self.before_failure().unwrap_or_default());
                if let Some(chosen) = self.unconfirmed().filter(|_| resume == Resume::Unconfirmed) {
                    row.push(chosen, Some(LeftBy::Failure), is_lost);
                }
            }
        }
        row
    }

    fn keep_as_previous(&mut self, checkpoints: impl IntoIterator<Item = Checkpoint>) {
        let checkpoints = Vec::from_iter(checkpoints);
        if !checkpoints.is_empty() {
            self.extensions.set(Self::BEFORE_FAILURE, &checkpoints);
        }
    }
}
