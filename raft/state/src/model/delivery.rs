//! What the machines of a custom provider turn out to be.
//!
//! The executable decides what it delivers: a machine of 16 GiB offers 15.5, and an allocation ends after an hour. A job that
//! fits the order but not the machine would order one machine after the other. So the provider's row keeps the newest
//! [`Delivery`] for each pool and size. Setting the pool or the provider again forgets it.
//!
//! `leader::provision::orders` decides what to order for a job that does not fit the delivery. In a pool with a fixed size, jobs are
//! packed into machines like the delivery ([`crate::leader::provision::prospect`]).
//!
//! A machine that boots and then can run no job, or ends under its first ones, is billed in vain too. [`UnfitMachines`] has the backoff
//! after such machines.

use serde::{Deserialize, Serialize};

use super::{
    ids::Millis,
    provider::{Failure, MadeWorker, Pool, Provider, Trouble},
    registry::Capacity,
};
use crate::format::more::More;

/// The first and the longest time between a machine that no job could use and the next try.
const RETRY_BACKOFF_RANGE_MS: (u64, u64) = (1_000, 900_000);
/// The same if the next machine will hardly differ, as in a pool with a fixed size.
const LATE_RETRY_BACKOFF_RANGE_MS: (u64, u64) = (300_000, 86_400_000);
/// The same after a machine that could run no job.
const UNFIT_BACKOFF_RANGE_MS: (u64, u64) = (5_000, 3_600_000);
/// The same after a machine that has ended under its jobs.
pub(crate) const ENDED_MACHINE_BACKOFF_RANGE_MS: (u64, u64) = (5_000, 600_000);
/// How many such machines in a row are replaced at once, for a job and for a pool. Evictions are normal.
pub(crate) const PROMPTLY_REPLACED_MACHINES: u32 = 4;
/// A longer attempt may have saved a checkpoint, so its machine was of use.
pub(crate) const SHORT_ATTEMPT_MS: u64 = 600_000;
/// Maximum number of [`UnfitMachines`] in a provider's row.
const MAX_UNFIT_RECORDS: usize = 12;

/// A worker as its agent reported it in its first session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Delivery {
    pub(crate) pool: String,
    pub(crate) ordered: Capacity,
    pub(crate) capacity: Capacity,
    pub(crate) architecture: String,
    pub(crate) lifetime_ms: Option<u64>,
    pub(crate) at: Millis,
    /// How many tries in a row have brought machines that got no job. Machines that were ordered together are one try.
    pub(crate) unused_tries: u32,
    pub(crate) more: More,
}

impl Delivery {
    /// When to try another machine for a job that does not fit this one. The time doubles with each try.
    pub(crate) fn next_try(&self, pool: &Pool) -> Millis {
        if pool.has_fixed_size() { self.late_try() } else { self.after(RETRY_BACKOFF_RANGE_MS) }
    }

    /// The same if the next machine will hardly differ.
    pub(crate) fn late_try(&self) -> Millis {
        self.after(LATE_RETRY_BACKOFF_RANGE_MS)
    }

    fn after(&self, (first, longest): (u64, u64)) -> Millis {
        self.at.plus((first << self.unused_tries.saturating_sub(1).min(20)).min(longest))
    }

    pub(crate) fn is_for(&self, pool: &str, ordered: Capacity) -> bool {
        self.pool == pool && self.ordered == ordered
    }
}

/// How a machine was billed in vain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Defect {
    /// It has failed after its start, and before its first job.
    RanNothing,
    /// It has ended unasked under a job, and had finished none.
    FinishedNothing,
}

impl Defect {
    /// How long to wait after so many tries in a row; `None`: not at all.
    pub(crate) fn backoff_ms(self, times: u32) -> Option<u64> {
        let (free, (first, longest)) = match self {
            Self::RanNothing => (0, UNFIT_BACKOFF_RANGE_MS),
            Self::FinishedNothing => (PROMPTLY_REPLACED_MACHINES, ENDED_MACHINE_BACKOFF_RANGE_MS),
        };
        Some((first << times.checked_sub(free + 1)?.min(20)).min(longest))
    }
}

/// The machines of a pool that have had the same defect in a row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnfitMachines {
    pub(crate) pool: String,
    pub(crate) defect: Defect,
    /// Its time is that of the first failure of the newest try.
    pub(crate) trouble: Trouble,
    pub(crate) more: More,
}

impl Provider {
    fn unfit_machines(&self) -> Vec<UnfitMachines> {
        self.more.stored(Self::UNFIT_MACHINES).unwrap_or_default()
    }

    /// The backoffs after the pool's unfit machines, unless a new machine has done better since.
    pub(crate) fn unfit_troubles(&self, pool: &str) -> impl Iterator<Item = Trouble> {
        let of_pool = self.unfit_machines().into_iter().filter(move |one| one.pool == pool);
        of_pool.filter(|one| one.defect.backoff_ms(one.trouble.times).is_some()).map(|one| one.trouble)
    }

    /// The row after a further machine with this defect. One that was ordered before the newest try failed belongs to that try. The
    /// oldest of too many records is forgotten.
    pub(crate) fn with_unfit_machine(
        &self,
        made: &MadeWorker,
        defect: Defect,
        (failure, message): (Failure, String),
        now: Millis,
    ) -> Self {
        let mut all = self.unfit_machines();
        let last =
            all.iter().position(|one| one.pool == made.pool && one.defect == defect).map(|at| all.remove(at).trouble);
        let (times, at) = match last.filter(|last| made.wanted_at < last.next_try.plus(UNFIT_BACKOFF_RANGE_MS.1)) {
            Some(last) if made.wanted_at <= last.at => (last.times, last.at),
            Some(last) => (last.times.saturating_add(1), now),
            None => (1, now),
        };
        let trouble =
            Trouble { failure, message, times, at, next_try: now.plus(defect.backoff_ms(times).unwrap_or(0)) };
        all.drain(..all.len().saturating_sub(MAX_UNFIT_RECORDS - 1));
        all.push(UnfitMachines { pool: made.pool.clone(), defect, trouble, more: More::default() });
        self.with_unfit_machines(all)
    }

    /// The row without the pool's record of this defect, or of any; `None` if it has no such record.
    pub(crate) fn without_unfit_machines(&self, pool: &str, defect: Option<Defect>) -> Option<Self> {
        let is_meant = |one: &UnfitMachines| one.pool == pool && defect.is_none_or(|defect| one.defect == defect);
        let (forgotten, kept): (Vec<_>, Vec<_>) = self.unfit_machines().into_iter().partition(is_meant);
        (!forgotten.is_empty()).then(|| self.with_unfit_machines(kept))
    }

    fn with_unfit_machines(&self, all: Vec<UnfitMachines>) -> Self {
        let mut provider = self.clone();
        provider.more.remove(Self::UNFIT_MACHINES);
        provider.with(Self::UNFIT_MACHINES, Some(all).filter(|all| !all.is_empty()).as_ref())
    }

    /// The row after a step of the stamp: each backoff has as long to go as before.
    pub(crate) fn shifted(&self, step_ms: u64) -> Self {
        let shift = |trouble: &mut Trouble| {
            trouble.at = trouble.at.plus(step_ms);
            trouble.next_try = trouble.next_try.plus(step_ms);
        };
        let mut deliveries = self.deliveries();
        deliveries.iter_mut().for_each(|delivery| delivery.at = delivery.at.plus(step_ms));
        let mut unfit = self.unfit_machines();
        unfit.iter_mut().for_each(|machines| shift(&mut machines.trouble));
        let mut provider = self.with_deliveries(&deliveries).with_unfit_machines(unfit);
        provider.trouble.iter_mut().for_each(shift);
        provider
    }

    /// What this provider delivered for the pool's last order of this size.
    pub(crate) fn delivery(&self, pool: &Pool, ordered: Capacity) -> Option<Delivery> {
        self.deliveries().into_iter().find(|one| one.is_for(&pool.name, ordered))
    }

    pub(crate) fn deliveries(&self) -> Vec<Delivery> {
        self.more.stored(Self::DELIVERIES).unwrap_or_default()
    }

    pub(crate) fn with_deliveries(&self, deliveries: &[Delivery]) -> Self {
        let mut provider = self.clone();
        provider.more.remove(Self::DELIVERIES);
        provider.with(Self::DELIVERIES, (!deliveries.is_empty()).then_some(&deliveries.to_vec()))
    }
}
