//! The order in which waiting jobs get capacity. Scheduling and provisioning both walk the queue with a [`QueueOrder`].
//!
//! Without fair-share weights, jobs are ordered by priority, then by age. With weights, fair share decides first
//! ([`shares`]). The order then depends on the capacity that the walk has allocated so far, which the caller reports
//! with [`QueueOrder::charge`].
//!
//! A **class** is a set of queued jobs with equal requirements ([`hodei_state::index::queue`]). A walk begins with the
//! first job of each class, and with the jobs whose backoff has just ended. After a job, it skips the rest of that
//! class unless the caller continues the class:
//!
//! ```text
//! while let Some(item) = order.next() {
//!     if the job gets capacity {
//!         order.charge(job, needed, 1);
//!         order.continue_class(item);      or order.put(item), for another task of the same array
//!     }
//! }
//! ```

pub(crate) mod shares;
mod turns;
pub(crate) mod usage;

use std::{collections::BTreeSet, iter::Peekable};

use hodei_state::{
    State,
    ids::Now,
    index::queue::{JobClass, QueuePosition},
    job::Job,
    registry::Capacity,
};

use self::{shares::Shares, turns::ShareTree, usage::RecentUsage};

/// Maximum number of classes that fair share compares at once.
const MAX_CLASSES: usize = 10_000;

/// A job in the queue.
pub(crate) type QueueItem = (QueuePosition, JobClass);

/// One walk through the queue. Each step costs O(log classes).
pub(crate) struct QueueOrder<'a> {
    state: &'a State,
    /// The first jobs of the classes that the walk has not seen yet.
    heads: Peekable<Box<dyn Iterator<Item = QueueItem> + 'a>>,
    policy: Policy<'a>,
}

/// The ordering policy, with the jobs that the walk has yet to yield.
#[allow(clippy::large_enum_variant, reason = "there is only one per walk")]
enum Policy<'a> {
    Priority(BTreeSet<QueueItem>),
    FairShare { shares: Shares<'a>, tree: ShareTree, has_begun: bool },
}

impl<'a> QueueOrder<'a> {
    /// Starts a walk that omits the classes for which `is_skipped` is true.
    pub(crate) fn new(
        state: &'a State,
        usage: Option<&RecentUsage>,
        now: Now,
        is_skipped: impl Fn(JobClass) -> bool + 'a,
    ) -> Self {
        let heads: Box<dyn Iterator<Item = QueueItem>> =
            Box::new(state.indexes().queue.heads().filter(move |(_, class)| !is_skipped(*class)));
        let policy = match Shares::new(state, usage, now) {
            Some(shares) => Policy::FairShare { shares, tree: ShareTree::default(), has_begun: false },
            None => Policy::Priority(BTreeSet::new()),
        };

        let mut order = Self { state, heads: heads.peekable(), policy };
        for item in state.backoff_ended(now.stamp) {
            order.put(item);
        }
        order
    }

    /// Adds a job to the walk, or puts it back to be yielded again.
    pub(crate) fn put(&mut self, item: QueueItem) {
        match &mut self.policy {
            Policy::Priority(jobs) => drop(jobs.insert(item)),
            Policy::FairShare { shares, tree, .. } => tree.put(shares, item),
        }
    }

    /// The next job of the same class. Returns `None` for a job whose backoff has just ended, which is not queued yet.
    pub(crate) fn behind(&self, (order, class): QueueItem) -> Option<QueueItem> {
        let queue = &self.state.indexes().queue;
        queue.after(class, Some(order)).filter(|_| queue.contains(class, order)).map(|next| (next, class))
    }

    /// Adds the next job of the same class to the walk.
    pub(crate) fn continue_class(&mut self, item: QueueItem) {
        if let Some(next) = self.behind(item) {
            self.put(next);
        }
    }

    /// Charges `needed`, multiplied by `times`, to the job's fair-share accounts.
    pub(crate) fn charge(&mut self, job: &Job, needed: &Capacity, times: usize) {
        if let Policy::FairShare { shares, .. } = &mut self.policy {
            let all = (0..times).fold(Capacity::default(), |all, _| all.plus(needed));
            shares.add(self.state.queue_and_user(job), &all);
        }
    }

    /// The shares, if fair share is enabled. Every start can then change the order, so callers start only one task of
    /// an array per turn.
    pub(crate) fn shares(&self) -> Option<&Shares<'a>> {
        match &self.policy {
            Policy::Priority(_) => None,
            Policy::FairShare { shares, .. } => Some(shares),
        }
    }

    /// Whether the walk has omitted classes beyond [`MAX_CLASSES`]. Call it after the last job.
    pub(crate) fn is_truncated(&mut self) -> bool {
        self.heads.peek().is_some()
    }

    /// Ends the walk, and returns the fair-share usage from which the next walk starts.
    pub(crate) fn into_usage(self) -> RecentUsage {
        match self.policy {
            Policy::Priority(_) => RecentUsage::default(),
            Policy::FairShare { shares, .. } => shares.into_usage(),
        }
    }
}

impl Iterator for QueueOrder<'_> {
    type Item = QueueItem;

    fn next(&mut self) -> Option<QueueItem> {
        match &mut self.policy {
            Policy::Priority(jobs) => {
                // Merge the heads of the classes with the jobs that were added. Both are sorted.
                self.heads.next_if(|head| jobs.first().is_none_or(|job| head < job)).or_else(|| jobs.pop_first())
            }
            Policy::FairShare { shares, tree, has_begun } => {
                if !std::mem::replace(has_begun, true) {
                    for head in self.heads.by_ref().take(MAX_CLASSES) {
                        tree.put(shares, head);
                    }
                }
                tree.take(shares)
            }
        }
    }
}

/// Whether fair share puts another queue's or user's waiting job before this one.
pub(crate) fn is_behind_by_share(state: &State, usage: Option<&RecentUsage>, now: Now, job: &Job) -> bool {
    let Some(shares) = Shares::new(state, usage, now) else { return false };
    let own = state.queue_and_user(job);
    let heads = state.indexes().queue.heads().take(MAX_CLASSES).filter_map(|(order, _)| state.queued_job(order));
    let mut others = heads.filter(|other| state.blocking_limit_of(other).is_none());
    others.any(|other| shares.goes_first((state.queue_and_user(other), &Capacity::default()), own))
}
