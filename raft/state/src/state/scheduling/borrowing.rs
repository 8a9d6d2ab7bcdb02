//! Decides, stores and reads which limits lend to a job ([`crate::borrowing`]).

use crate::model::{
    borrowing::Lenders,
    ids::JobId,
    job::Job,
    limit::{Group, LimitBound, Measure, groups_of},
    pipeline::JobOptions,
};
use crate::state::State;

impl State {
    /// The limits that would lend to the next attempt of a waiting job.
    pub fn lenders_for(&self, job: &Job) -> Lenders {
        let lenders = self.indexes.groups.lenders(job.owner, self.job_options(job.id));
        let is_filler = || self.spec(job.id).is_some_and(|spec| self.is_filler(job, &spec));
        if !lenders.is_empty() && is_filler() { lenders } else { Lenders::NONE }
    }

    /// The limits that have lent to a job's newest attempt.
    pub fn lenders_of(&self, job: JobId) -> Lenders {
        self.job_options(job).and_then(JobOptions::lenders).unwrap_or_default()
    }

    /// Whether a job's newest attempt has borrowed.
    pub fn is_borrowing(&self, job: JobId) -> bool {
        !self.lenders_of(job).is_empty()
    }

    /// The bounds from which a waiting job is exempt, because it would borrow.
    pub fn waived_bounds(&self, job: &Job) -> Vec<LimitBound> {
        let lenders = self.lenders_for(job);
        if lenders.is_empty() {
            return Vec::new();
        }

        let bounds = self.bounds_on(job.owner, self.job_options(job.id), Lenders::NONE, || self.max_footprint(job));
        bounds.filter(|bound| lenders.covers(bound.key)).collect()
    }

    /// How much of a resource a group's running jobs have borrowed. For [`Group::EachUser`], returns the highest amount
    /// of any user to whom that default applies.
    pub fn borrowed_in(&self, group: Group, measure: Measure) -> u64 {
        let groups = &self.indexes.groups;
        if group != Group::EachUser {
            return groups.borrowed((group, measure));
        }
        groups.users_without_limit().map(|user| groups.borrowed((user, measure))).max().unwrap_or_default()
    }

    /// The groups against whose quotas a job's newest attempt counts.
    pub fn charged_groups<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = Group> + 'a {
        let lenders = self.lenders_of(job.id);
        groups_of(job.owner, self.job_options(job.id)).filter(move |group| !lenders.contains(*group))
    }

    /// Stores the lenders of the attempt that is about to begin. The job must have no live attempt.
    pub(crate) fn set_lenders(&mut self, job: JobId, lenders: Lenders) {
        if self.lenders_of(job) == lenders {
            return;
        }

        let mut options = self.job_options(job).cloned().unwrap_or(JobOptions { job, ..JobOptions::default() });
        options.extensions.remove(JobOptions::LENDERS);
        self.update_job_options(options.with(JobOptions::LENDERS, (!lenders.is_empty()).then_some(&lenders)), None);
    }
}
