//! Who may preempt whom. Placement, backfill, pools and explanations all ask this module, so they agree.
//!
//! A waiting job preempts a running job that allows it, has a lower priority, and would wait behind it in the queue.
//! Under fair share, a better share therefore protects a job, unless the job is a filler. A borrowing job gives way to
//! every job that is not a filler, whatever their priorities.
//!
//! Preemption cannot cycle: a job that preempts a borrower of higher priority is not preemptible itself, unless a user
//! has raised that priority.

use hodei_state::{State, ids::JobId, index::LiveAttempt, job::Job, registry::Capacity};

use crate::placement::{
    order::shares::{ShareKey, Shares},
    planner::reserved::Precedence,
};

/// A running job that allows preemption, and would get another attempt afterwards.
#[derive(Clone, Copy)]
pub(crate) struct Preemptible {
    pub(crate) priority: i32,
    is_borrowing: bool,
    /// `None` unless fair share is enabled.
    share_key: Option<ShareKey>,
}

impl Preemptible {
    pub(crate) fn of(state: &State, id: JobId) -> Option<Self> {
        let job = state.job(id)?;
        let spec = state.spec(id)?;
        state.may_be_preempted(job, &spec).then(|| Self {
            priority: spec.priority,
            is_borrowing: state.is_borrowing(id),
            share_key: state.indexes().groups.has_weights().then(|| ShareKey::of(state, job)),
        })
    }

    /// Whether a waiting job may preempt this job, which would release `holds`.
    pub(crate) fn yields_to(&self, waiting: Precedence, shares: Option<&Shares<'_>>, holds: &Capacity) -> bool {
        if gives_way(self.priority, self.is_borrowing, waiting) {
            return true;
        }

        let has_better_share = || match (shares, self.share_key, waiting.share_key) {
            (Some(shares), Some(own), Some(other)) => shares.goes_first((own, holds), other),
            _ => false,
        };
        self.priority < waiting.priority() && !has_better_share()
    }

    /// Whether a change of the shares could protect this job from a waiting job.
    pub(super) fn depends_on_shares(&self, waiting: Precedence) -> bool {
        self.share_key != waiting.share_key && !gives_way(self.priority, self.is_borrowing, waiting)
    }
}

/// Whether a preemptible job is a filler or a borrower that `waiting` can preempt at any time, whatever the shares are.
pub(crate) fn gives_way(priority: i32, is_borrowing: bool, waiting: Precedence) -> bool {
    !waiting.is_filler && (is_borrowing || priority < waiting.priority().min(0))
}

/// [`gives_way`] for a live attempt.
pub(crate) fn attempt_gives_way(state: &State, job: JobId, live: &LiveAttempt, waiting: Precedence) -> bool {
    let has_budget =
        || state.job(job).zip(state.spec(job)).is_some_and(|(job, spec)| state.may_be_preempted(job, &spec));
    live.preemptible.is_some_and(|priority| gives_way(priority, state.is_borrowing(job), waiting)) && has_budget()
}

/// Whether any running job might yield to this job. Reads no rows.
pub(crate) fn may_have_victims(state: &State, waiting: Precedence) -> bool {
    let indexes = state.indexes();
    indexes.preemptible.get_min().is_some_and(|(lowest, _)| {
        *lowest < waiting.priority() || gives_way(*lowest, indexes.groups.has_borrowers(), waiting)
    })
}

/// Whether a job would still wait when its victims have stopped. It would fail before that if it must start
/// immediately, or has missed its start deadline.
pub(crate) fn can_await_victims(state: &State, job: &Job) -> bool {
    let has_never_started = job.attempt == 0 && job.started_at.is_none();
    let must_start_now =
        has_never_started && state.job_options(job.id).is_some_and(|options| options.start_within() == Some(0));
    !must_start_now && !state.missed_start_deadline(job)
}
