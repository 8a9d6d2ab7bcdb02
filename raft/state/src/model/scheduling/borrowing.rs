//! Borrowing: fillers (preemptible jobs with a negative priority) may exceed the quotas of a limit that allows it.
//!
//! Such a limit is a **lender** of the filler. The filler's GPUs, cores and memory do not count against it, but the
//! filler still counts as one of its jobs. The lenders are decided when an attempt begins, and are stored with the job.
//! So a later change of the limit or of the job's priority never moves a running attempt into a quota or out of it.
//!
//! In return, any job that is not a filler may preempt a borrowing attempt. That uses no retry.

use serde::{Deserialize, Serialize};

use crate::model::limit::{Group, LimitKey, Measure};

/// From this feature level on, a limit can allow borrowing.
pub const BORROWING_LEVEL: u32 = 7;

/// Which of a job's limits lend to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Lenders {
    queue: bool,
    user: bool,
    team: bool,
}

impl Lenders {
    pub const NONE: Self = Self { queue: false, user: false, team: false };

    pub(crate) fn of(groups: impl Iterator<Item = Group>) -> Self {
        let mut lenders = Self::NONE;
        for group in groups {
            match group {
                Group::Queue(_) => lenders.queue = true,
                Group::User(_) => lenders.user = true,
                Group::Team(_) => lenders.team = true,
                Group::Named(_) | Group::EachUser => {}
            }
        }
        lenders
    }

    pub fn is_empty(self) -> bool {
        self == Self::NONE
    }

    /// Whether one of the job's own groups is a lender.
    pub fn contains(self, group: Group) -> bool {
        match group {
            Group::Queue(_) => self.queue,
            Group::User(_) => self.user,
            Group::Team(_) => self.team,
            Group::Named(_) | Group::EachUser => false,
        }
    }

    /// Whether the job is exempt from this bound of one of its own groups.
    pub fn covers(self, (group, measure): LimitKey) -> bool {
        measure != Measure::Jobs && self.contains(group)
    }
}
