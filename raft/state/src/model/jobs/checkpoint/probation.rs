//! Falls back to an earlier checkpoint if one on probation seems to be broken. Only log entries below
//! [`NO_FALLBACK_LEVEL`](super::NO_FALLBACK_LEVEL) do that.
//!
//! The agent cannot tell whether a file that was open is usable, or whether a launcher has hidden a killed writer. But
//! the next attempt can: it fails while it loads the checkpoint.
//!
//! ```text
//! attempt 1   saves a, and b on probation     [b a]
//! attempt 2   fails within ten minutes        [a]      b is the suspect, and becomes unconfirmed
//! attempt 3   runs on                         [c a]    b was to blame
//!       or    fails within ten minutes too    [b a]    b was not to blame, so its work is not lost
//! ```
//!
//! The *history* of a row is its kept and its pinned checkpoints. It always has the newest one that is not on probation.
//! A fallback uses no retry. It shortens the history, so a job cannot fall back for ever. One failure may have any cause,
//! so it takes two to send a job back to its beginning.

use super::{Checkpoint, Checkpoints, KEPT_CHECKPOINTS, Resume};
use crate::model::{files::Digest, ids::JobId};

/// An attempt, by the job that saves its checkpoints and by its number.
pub(crate) type Writer = (JobId, u32);

impl Checkpoint {
    fn is_by(&self, writer: Writer) -> bool {
        (self.job, self.attempt) == writer
    }
}

impl Checkpoints {
    /// Newest first.
    pub(super) fn history(&self) -> Vec<Checkpoint> {
        self.kept.iter().copied().chain(self.pinned().unwrap_or_default()).collect()
    }

    /// Adds the newest checkpoint. `is_on_trial` says whether its attempt is so young that it may still fall back.
    pub(crate) fn record(
        &mut self,
        new: Checkpoint,
        is_on_probation: bool,
        is_on_trial: bool,
        is_lost: impl Fn(&Checkpoint) -> bool,
    ) {
        let mut history = self.history();
        let mut doubtful = self.on_probation().unwrap_or_default();
        let is_proven = history.iter().any(|old| old.digest == new.digest) && !doubtful.contains(&new.digest);
        doubtful.retain(|digest| *digest != new.digest);
        if is_on_probation && !is_proven {
            doubtful.push(new.digest);
        }

        if history.first().is_none_or(|newest| newest.digest != new.digest) {
            // A lost checkpoint must not displace an older one that can be read.
            history.retain(|old| !is_lost(old) && old.digest != new.digest);
            history.insert(0, new);
        }
        self.set_history(&history, &doubtful, is_on_trial.then_some((new.job, new.attempt)));
    }

    /// Sets aside the checkpoint from which an attempt has resumed, and all that the attempt has saved. If no checkpoint
    /// would remain, the first failure only marks the suspect. Does nothing and returns false unless that checkpoint is
    /// on probation.
    pub(crate) fn fall_back(&mut self, failed: Writer, is_lost: impl Fn(&Checkpoint) -> bool) -> bool {
        let doubtful = self.on_probation().unwrap_or_default();
        let history: Vec<_> = self.history().into_iter().filter(|checkpoint| !is_lost(checkpoint)).collect();
        let earlier: Vec<_> = history.iter().copied().filter(|checkpoint| !checkpoint.is_by(failed)).collect();
        if !earlier.first().is_some_and(|resumed| doubtful.contains(&resumed.digest)) {
            return false;
        }

        let is_first_failure = self.suspect().is_none();
        let suspect = self.suspect().unwrap_or(history[0]);
        self.extensions.set(Self::SUSPECT, &suspect);
        if is_first_failure && earlier.len() == 1 {
            return true;
        }

        self.extensions.set(Self::UNCONFIRMED, &suspect);
        self.set_history(&earlier[1..], &doubtful, None);
        true
    }

    /// Makes the suspect the newest checkpoint again, because the job fails without it too.
    pub(crate) fn acquit_suspect(&mut self) {
        let Some(suspect) = self.suspect() else { return };
        self.extensions.remove(Self::SUSPECT);
        if self.unconfirmed() == Some(suspect) {
            self.extensions.remove(Self::UNCONFIRMED);
        }
        self.put_first(suspect);
    }

    /// Stops holding the suspect, which stays as the unconfirmed checkpoint.
    pub(crate) fn release_suspect(&mut self) {
        self.extensions.remove(Self::SUSPECT);
        self.set_history(&self.history(), &self.on_probation().unwrap_or_default(), None);
    }

    /// Makes the checkpoints ordinary ones, and releases those that only a fallback would need.
    pub(super) fn end_probation(&mut self) {
        self.extensions.remove(Self::PINNED);
        self.extensions.remove(Self::ON_PROBATION);
        self.extensions.remove(Self::SUSPECT);
    }

    pub(crate) fn has_save_by(&self, writer: Writer) -> bool {
        self.kept.first().is_some_and(|newest| newest.is_by(writer))
    }

    /// The row of a retry. A task without an unconfirmed checkpoint resumes from its newest one instead.
    pub(crate) fn inherited(&self, resume: Resume) -> Self {
        let history = self.history();
        let inherited = match resume {
            Resume::Newest | Resume::Unconfirmed => &history[..],
            Resume::Previous => history.get(1..).unwrap_or_default(),
            Resume::None => &[],
        };
        let unconfirmed = self.unconfirmed().filter(|_| resume == Resume::Unconfirmed);

        // The user has chosen the unconfirmed checkpoint, so no fallback overrules that.
        let mut doubtful = self.on_probation().unwrap_or_default();
        doubtful.retain(|digest| unconfirmed.is_none_or(|chosen| chosen.digest != *digest));

        let mut row = Self::default();
        row.set_history(inherited, &doubtful, None);
        if let Some(chosen) = unconfirmed {
            row.put_first(chosen);
        }
        row
    }

    fn put_first(&mut self, checkpoint: Checkpoint) {
        let others = self.history().into_iter().filter(|other| other.digest != checkpoint.digest);
        let history: Vec<_> = [checkpoint].into_iter().chain(others).collect();
        self.set_history(&history, &self.on_probation().unwrap_or_default(), None);
    }

    /// Stores what a fallback could need of `history`: that of the next attempt, and that of an attempt `on_trial`.
    fn set_history(&mut self, history: &[Checkpoint], doubtful: &[Digest], on_trial: Option<Writer>) {
        let is_doubtful = |checkpoint: &Checkpoint| doubtful.contains(&checkpoint.digest);
        let needed_of = |checkpoints: &[Checkpoint]| {
            let newest_reliable = checkpoints.iter().find(|checkpoint| !is_doubtful(checkpoint));
            checkpoints.iter().take(KEPT_CHECKPOINTS).chain(newest_reliable).copied().collect::<Vec<_>>()
        };

        let mut needed = needed_of(history);
        if let Some(writer) = on_trial {
            let earlier: Vec<_> = history.iter().copied().filter(|checkpoint| !checkpoint.is_by(writer)).collect();
            if earlier.first().is_some_and(is_doubtful) {
                needed.extend(needed_of(&earlier));
            }
        }

        self.kept = history.iter().copied().filter(|checkpoint| needed.contains(checkpoint)).collect();
        let pinned = self.kept.split_off(self.kept.len().min(KEPT_CHECKPOINTS));
        let held = needed.into_iter().chain(self.suspect()).map(|checkpoint| checkpoint.digest).collect::<Vec<_>>();
        let doubtful: Vec<_> = doubtful.iter().copied().filter(|digest| held.contains(digest)).collect();

        self.extensions.remove(Self::PINNED);
        self.extensions.remove(Self::ON_PROBATION);
        if !pinned.is_empty() {
            self.extensions.set(Self::PINNED, &pinned);
        }
        if !doubtful.is_empty() {
            self.extensions.set(Self::ON_PROBATION, &doubtful);
        }
    }
}
