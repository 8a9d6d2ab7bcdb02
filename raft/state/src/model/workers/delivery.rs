//! Records which machines a custom provider actually delivers.
//!
//! A machine may differ from its order: one of 16 GiB offers 15.5, or its allocation ends after an hour. A job that
//! fits the order but not the machine would cause one order after the other. So the provider's row keeps the newest
//! [`Delivery`] for each pool and size. Updating the pool or the provider clears these records.
//!
//! The scheduler's `provision::orders` decides what to order for a job that does not fit the delivery. In a pool with a
//! fixed size, `provision::prediction` assumes that new machines equal the last delivery.
//!
//! A machine also wastes money if it boots and cannot run any job, or shuts down during its first jobs.
//! [`UnfitMachines`] holds the backoff after such machines.

use serde::{Deserialize, Serialize};

use crate::{
    format::extensions::Extensions,
    model::{
        ids::Millis,
        provider::{Failure, Pool, Provider, ProviderError, ProvisionedWorker},
        registry::Capacity,
    },
};

/// The initial and the maximum backoff before another machine is ordered, if the last machine suited no waiting job.
const RETRY_BACKOFF_RANGE_MS: (u64, u64) = (1_000, 900_000);
/// Replaces [`RETRY_BACKOFF_RANGE_MS`] if the next machine is unlikely to differ, as in a pool with a fixed size.
const LATE_RETRY_BACKOFF_RANGE_MS: (u64, u64) = (300_000, 86_400_000);
/// The initial and the maximum backoff after a machine that failed before it ran a job.
const UNFIT_BACKOFF_RANGE_MS: (u64, u64) = (5_000, 3_600_000);
/// The initial and the maximum backoff after a machine that shut down while it ran jobs.
pub(crate) const ENDED_MACHINE_BACKOFF_RANGE_MS: (u64, u64) = (5_000, 600_000);
/// How many consecutive machines may shut down during a job before the backoff begins, per job and per pool. Platforms
/// routinely reclaim machines, so a few losses are normal.
pub(crate) const PROMPTLY_REPLACED_MACHINES: u32 = 4;
/// An attempt that ran longer than this may have saved a checkpoint, so its machine does not count as wasted.
pub const SHORT_ATTEMPT_MS: u64 = 600_000;
/// Maximum number of [`UnfitMachines`] in a provider's row.
const MAX_UNFIT_RECORDS: usize = 12;

/// The machine that a custom provider actually supplied for an order, as described by the machine's agent when it first
/// connected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    pub pool: String,
    pub(crate) ordered: Capacity,
    pub capacity: Capacity,
    pub architecture: String,
    pub lifetime_ms: Option<u64>,
    pub at: Millis,
    /// How many consecutive machines of the pool got no job. Machines that were ordered together count as one.
    pub(crate) unused_tries: u32,
    pub(crate) extensions: Extensions,
}

impl Delivery {
    /// The earliest time to order another machine for a job that this machine did not suit. The backoff doubles with
    /// each order whose machine gets no job.
    pub fn next_try(&self, pool: &Pool) -> Millis {
        if pool.has_fixed_size() { self.next_slow_try() } else { self.backoff_end(RETRY_BACKOFF_RANGE_MS) }
    }

    /// Like [`Self::next_try`], but always with the long backoff. For cases in which the next machine will probably be
    /// the same as this one.
    pub fn next_slow_try(&self) -> Millis {
        self.backoff_end(LATE_RETRY_BACKOFF_RANGE_MS)
    }

    fn backoff_end(&self, (initial_ms, max_ms): (u64, u64)) -> Millis {
        let doublings = self.unused_tries.saturating_sub(1).min(20);
        self.at.plus((initial_ms << doublings).min(max_ms))
    }

    pub(crate) fn is_for(&self, pool: &str, ordered: Capacity) -> bool {
        self.pool == pool && self.ordered == ordered
    }
}

/// Why a billed machine did no useful work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Defect {
    /// The machine booted, but failed before its first job.
    RanNothing,
    /// The machine shut down unexpectedly during a job, before it had finished any.
    FinishedNothing,
}

impl Defect {
    /// The backoff after this many consecutive failed tries; `None` if the next order need not wait.
    pub(crate) fn backoff_ms(self, tries: u32) -> Option<u64> {
        let (free_tries, (initial_ms, max_ms)) = match self {
            Self::RanNothing => (0, UNFIT_BACKOFF_RANGE_MS),
            Self::FinishedNothing => (PROMPTLY_REPLACED_MACHINES, ENDED_MACHINE_BACKOFF_RANGE_MS),
        };
        let doublings = tries.checked_sub(free_tries + 1)?.min(20);
        Some((initial_ms << doublings).min(max_ms))
    }
}

/// A streak of machines of one pool that had the same defect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnfitMachines {
    pub(crate) pool: String,
    pub(crate) defect: Defect,
    /// The error and its backoff. If several machines were ordered together, `at` is when the first of them failed.
    pub(crate) error: ProviderError,
    pub(crate) extensions: Extensions,
}

impl Provider {
    fn unfit_machines(&self) -> Vec<UnfitMachines> {
        self.extensions.stored(Self::UNFIT_MACHINES).unwrap_or_default()
    }

    /// The errors that delay the pool's next order because its recent machines booted but did no useful work. They are
    /// cleared when a machine works.
    pub fn unfit_errors(&self, pool: &str) -> impl Iterator<Item = ProviderError> {
        self.unfit_machines()
            .into_iter()
            .filter(move |record| record.pool == pool)
            .filter(|record| record.defect.backoff_ms(record.error.consecutive_failures).is_some())
            .map(|record| record.error)
    }

    /// Returns a copy of the provider that records `provisioned` as a machine with `defect`, which extends the backoff
    /// of the machine's pool.
    ///
    /// There is one record for each pool and defect. The oldest record is dropped if there are too many.
    pub(crate) fn with_unfit_machine(
        &self,
        provisioned: &ProvisionedWorker,
        defect: Defect,
        (failure, message): (Failure, String),
        now: Millis,
    ) -> Self {
        let mut records = self.unfit_machines();
        let index = records.iter().position(|record| record.pool == provisioned.pool && record.defect == defect);
        let last = index.map(|index| records.remove(index).error);

        // Count the consecutive failures. The count restarts if this machine was ordered long after the last backoff
        // ended.
        let (_, max_backoff_ms) = UNFIT_BACKOFF_RANGE_MS;
        let streak = last.filter(|last| provisioned.ordered_at < last.next_try.plus(max_backoff_ms));
        let (consecutive_failures, at) = match streak {
            // This machine was already on order when the last one failed, so both count as one failure.
            Some(last) if provisioned.ordered_at <= last.at => (last.consecutive_failures, last.at),
            Some(last) => (last.consecutive_failures.saturating_add(1), now),
            None => (1, now),
        };
        let next_try = now.plus(defect.backoff_ms(consecutive_failures).unwrap_or(0));
        let error = ProviderError { failure, message, consecutive_failures, at, next_try };

        records.drain(..records.len().saturating_sub(MAX_UNFIT_RECORDS - 1));
        records.push(UnfitMachines {
            pool: provisioned.pool.clone(),
            defect,
            error,
            extensions: Extensions::default(),
        });
        self.with_unfit_machines(records)
    }

    /// Returns the row without the pool's record of `defect`, or without all of its records if `defect` is `None`.
    /// Returns `None` if there is nothing to remove.
    pub(crate) fn without_unfit_machines(&self, pool: &str, defect: Option<Defect>) -> Option<Self> {
        let matches =
            |record: &UnfitMachines| record.pool == pool && defect.is_none_or(|defect| record.defect == defect);
        let (removed, kept): (Vec<_>, Vec<_>) = self.unfit_machines().into_iter().partition(matches);
        (!removed.is_empty()).then(|| self.with_unfit_machines(kept))
    }

    fn with_unfit_machines(&self, records: Vec<UnfitMachines>) -> Self {
        let mut provider = self.clone();
        provider.extensions.remove(Self::UNFIT_MACHINES);
        provider.with(Self::UNFIT_MACHINES, (!records.is_empty()).then_some(records).as_ref())
    }

    /// Returns a copy of the provider with its timers moved forward by `step_ms`, so that each backoff keeps its
    /// remaining time when the cluster's clock jumps by that much.
    pub(crate) fn shifted(&self, step_ms: u64) -> Self {
        let shift = |error: &mut ProviderError| {
            error.at = error.at.plus(step_ms);
            error.next_try = error.next_try.plus(step_ms);
        };

        let mut deliveries = self.deliveries();
        for delivery in &mut deliveries {
            delivery.at = delivery.at.plus(step_ms);
        }
        let mut unfit = self.unfit_machines();
        for record in &mut unfit {
            shift(&mut record.error);
        }

        let mut provider = self.with_deliveries(&deliveries).with_unfit_machines(unfit);
        if let Some(error) = &mut provider.error {
            shift(error);
        }
        provider
    }

    /// The machine that this provider supplied for the pool's last order of this size.
    pub fn delivery(&self, pool: &Pool, ordered: Capacity) -> Option<Delivery> {
        self.deliveries().into_iter().find(|delivery| delivery.is_for(&pool.name, ordered))
    }

    pub fn deliveries(&self) -> Vec<Delivery> {
        self.extensions.stored(Self::DELIVERIES).unwrap_or_default()
    }

    pub(crate) fn with_deliveries(&self, deliveries: &[Delivery]) -> Self {
        let mut provider = self.clone();
        provider.extensions.remove(Self::DELIVERIES);
        provider.with(Self::DELIVERIES, (!deliveries.is_empty()).then_some(&deliveries.to_vec()))
    }
}
