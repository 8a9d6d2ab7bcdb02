//! The jobs that may start ahead of a reserving job. A plan collects them, and then takes the shortest estimate first,
//! because most jobs are short and suffer most from waiting.
//!
//! Only **peers** are reordered: jobs of the same priority and, under fair share, of the same queue and user. The plan
//! places the collected jobs before it starts any other job.

use std::collections::BTreeSet;

use crate::placement::{order::QueueItem, planner::reserved::Precedence};

/// Maximum number of jobs whose estimates are compared.
const MAX_OVERTAKERS: usize = 256;

#[derive(Default)]
pub(crate) struct Overtakers {
    /// Ordered by estimate, then by age. There is at most one job of each class, so a user's equal jobs keep their
    /// order.
    jobs: BTreeSet<(u64, QueueItem)>,
    /// The precedence of the last job added. All jobs in `jobs` have its priority and its fair-share key.
    precedence: Option<Precedence>,
}

impl Overtakers {
    pub(crate) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Whether a job may be added: it must have the same priority and fair-share key as the jobs that are already here.
    pub(crate) fn admits(&self, precedence: Precedence) -> bool {
        let is_peer =
            |other: Precedence| other.order.0 == precedence.order.0 && other.share_key == precedence.share_key;
        self.is_empty() || (self.jobs.len() < MAX_OVERTAKERS && self.precedence.is_some_and(is_peer))
    }

    pub(crate) fn push(&mut self, item: QueueItem, precedence: Precedence) {
        self.jobs.insert((precedence.run_time.estimate_ms.unwrap_or(u64::MAX), item));
        self.precedence = Some(precedence);
    }

    pub(crate) fn pop_shortest(&mut self) -> Option<QueueItem> {
        self.jobs.pop_first().map(|(_, item)| item)
    }
}
