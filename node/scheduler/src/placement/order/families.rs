//! Leads a walk from one class of a family to the next, and past those whose timeout cannot help them.
//!
//! A user's jobs often differ only in their timeout, so that each is a class of its own. If the first cannot start, a
//! later one can only if its timeout fits a gap that the first job's does not: until a reservation begins, or until a
//! worker ends.
//!
//! ```text
//! timeouts, in queue order    9 h   7 h   2 h   8 h   1 h
//! no capacity is free         try
//! reserved from 3 h on        try         try         try
//! ```

use std::collections::{BTreeMap, BTreeSet};

use hodei_state::index::queue::{Family, JobClass, Queue, QueuePosition};

use super::QueueItem;

/// After this many classes of a family could not start, a walk tries no timeout but the shortest.
const MAX_BLOCKED_CLASSES: u32 = 8;

/// The timeouts with which a job of a family might still start.
#[derive(Clone, Copy)]
pub(crate) struct Timeouts {
    /// `None` if no timeout is short enough.
    pub(crate) longest_ms: Option<u64>,
    /// Whether a job without a timeout might start.
    pub(crate) allows_none: bool,
}

impl Timeouts {
    const ALL: Self = Self { longest_ms: Some(u64::MAX), allows_none: true };

    fn allows(self, timeout_ms: Option<u64>) -> bool {
        if timeout_ms.is_some() { timeout_ms <= self.longest_ms } else { self.allows_none }
    }
}

/// How far a walk has come in one family.
struct Progress {
    /// The first job of the newest class that has joined the walk.
    reached: Option<QueuePosition>,
    timeouts: Timeouts,
    blocked_classes: u32,
    /// The classes that the walk visits whatever their timeout.
    pinned: BTreeSet<JobClass>,
}

pub(super) struct Families<'a> {
    queue: &'a Queue,
    progress: BTreeMap<Family, Progress>,
}

impl<'a> Families<'a> {
    pub(super) fn new(queue: &'a Queue) -> Self {
        Self { queue, progress: BTreeMap::new() }
    }

    fn progress(&mut self, family: Family) -> &mut Progress {
        self.progress.entry(family).or_insert_with(|| Progress {
            reached: self.queue.family_head(family).map(|(position, _)| position),
            timeouts: Timeouts::ALL,
            blocked_classes: 0,
            pinned: BTreeSet::new(),
        })
    }

    pub(super) fn pin(&mut self, class: JobClass) {
        self.progress(class.family).pinned.insert(class);
    }

    /// Records that a class of the family cannot start, and that only these timeouts might.
    pub(super) fn narrow(&mut self, family: Family, timeouts: Timeouts) {
        let queue = self.queue;
        let progress = self.progress(family);
        progress.timeouts.longest_ms = progress.timeouts.longest_ms.min(timeouts.longest_ms);
        progress.timeouts.allows_none &= timeouts.allows_none;

        progress.blocked_classes += 1;
        if progress.blocked_classes == MAX_BLOCKED_CLASSES {
            progress.timeouts.longest_ms = progress.timeouts.longest_ms.min(queue.shortest_timeout_ms(family));
        }
    }

    /// Returns the first job of the class that joins the walk after this job. Each class is returned only once, however
    /// often the walk visits a job.
    pub(super) fn advance(
        &mut self,
        (position, class): QueueItem,
        is_skipped: impl Fn(JobClass) -> bool,
    ) -> Option<QueueItem> {
        let queue = self.queue;
        let Progress { reached, timeouts, pinned, .. } = self.progress(class.family);
        reached.take_if(|reached| *reached == position)?;
        pinned.remove(&class);

        // Do not read through a family of which no class can qualify.
        let fits_shortest = || timeouts.allows(queue.shortest_timeout_ms(class.family));
        if pinned.is_empty() && !timeouts.allows_none && !fits_shortest() {
            return None;
        }

        let qualifies = |class: JobClass| timeouts.allows(class.timeout_ms()) || pinned.contains(&class);
        let mut later = queue.heads_in(class.family, Some(position));
        let next = later.find(|(_, class)| qualifies(*class) && !is_skipped(*class));
        *reached = next.map(|(position, _)| position);
        next
    }
}
