//! What happens to ended jobs: the progress of the archive, the retention policy, and removals.

use std::ops::Bound::{Excluded, Unbounded};

use crate::model::{
    files::ArchiveMark,
    ids::{JobId, Millis},
    job::Job,
    retention::Policy,
};
use crate::state::State;

impl State {
    /// The progress of archiving; `None` if there is no archive, or archiving has not begun.
    pub fn archive_mark(&self) -> Option<&ArchiveMark> {
        self.archive_mark.get(&())
    }

    /// The ended jobs and tasks, ordered by end time and id, starting after `after`. The order is final only for times
    /// before [`State::stamp`], because more jobs with any id may still end at the current stamp.
    pub fn ended_after(&self, after: (Millis, JobId)) -> impl DoubleEndedIterator<Item = &Job> {
        self.indexes.ended.range((Excluded(after), Unbounded)).filter_map(|(_, job)| self.job(*job))
    }

    pub(crate) fn set_archive_mark(&mut self, mark: Option<ArchiveMark>) {
        match mark {
            Some(mark) => self.archive_mark.put((), mark, &mut self.dirty),
            None => self.archive_mark.remove(&(), &mut self.dirty),
        }
    }

    /// Increments [`ArchiveMark::lost`] if a job is about to be removed without having been archived.
    pub(in crate::state) fn count_if_unarchived(&mut self, job: JobId) {
        if let Some(mark) = self.archive_mark().filter(|_| self.awaits_archive(job)) {
            self.set_archive_mark(Some(ArchiveMark { lost: mark.lost.saturating_add(1), ..mark.clone() }));
        }
    }

    /// Whether a job has ended but has not been archived yet. `false` if there is no archive.
    pub fn awaits_archive(&self, job: JobId) -> bool {
        let ended = self.job(job).and_then(|job| job.finished_at);
        ended.zip(self.archive_mark()).is_some_and(|(at, mark)| (at, job) > mark.through)
    }

    pub fn retention_policy(&self) -> Policy {
        self.retention.get(&()).cloned().unwrap_or_default()
    }

    pub(crate) fn put_retention_policy(&mut self, policy: Policy) {
        self.retention.put((), policy, &mut self.dirty);
    }

    /// Whether a job or an array is known to have been removed. This is remembered for an hour, or longer if the job
    /// had an idempotency key.
    pub fn was_removed(&self, job: JobId) -> bool {
        self.tombstones.contains(&job)
    }

    /// A hash that changes whenever a job or an array is removed.
    pub fn removals_hash(&self) -> u128 {
        self.tombstones.hash()
    }
}
