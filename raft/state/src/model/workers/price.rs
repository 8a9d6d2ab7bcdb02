//! The prices of pools, workers and attempts.
//!
//! ```text
//! a pool of 4 cores and 16 GiB                  0.20 per hour
//! its worker with 8 cores and 16 GiB            0.40: the largest ratio is 2
//! an attempt there with 1 core and 4 GiB        0.10: its largest share is a quarter
//! ```
//!
//! An attempt stores its price when it starts, so later changes of the pool do not affect it. [`crate::usage`] sums the
//! costs.

use serde::{Deserialize, Serialize};

use crate::model::{
    provider::{Pool, with_default_size},
    registry::Capacity,
};

/// From this feature level on, pools have prices and record how long their workers take to start.
pub const PRICES_LEVEL: u32 = 7;

/// Millionths of an unnamed currency per hour.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Price(pub u64);

impl Price {
    /// The highest price of a pool: a billion per hour.
    pub const MAX: Self = Self(1_000_000_000_000_000);

    /// The part of a worker's price that an attempt pays: its largest share of any resource but disk space.
    #[must_use]
    pub fn share(self, held: &Capacity, gpu_hundredths: u64, worker: &Capacity) -> Self {
        let shares = [
            (held.slots.into(), worker.slots.into()),
            (held.cpu_millis, worker.cpu_millis),
            (held.memory_mb, worker.memory_mb),
            (gpu_hundredths, u64::from(worker.gpu) * 100),
        ];
        self.times_largest(&shares).min(self)
    }

    /// Multiplies the price by the largest of these ratios. Those with the denominator 0 do not count.
    fn times_largest(self, ratios: &[(u64, u64)]) -> Self {
        let scale = |&(part, whole): &(u64, u64)| (u128::from(self.0) * u128::from(part)).checked_div(whole.into());
        let largest = ratios.iter().filter_map(scale).max().unwrap_or_default();
        Self(u64::try_from(largest).unwrap_or(u64::MAX))
    }
}

impl Pool {
    /// The price of a worker of this size; `None` if the pool has no price.
    pub fn price_of(&self, size: &Capacity) -> Option<Price> {
        let usual = with_default_size(self.size);
        let ratios = [
            (size.cpu_millis, usual.cpu_millis),
            (size.memory_mb, usual.memory_mb),
            (size.gpu.into(), usual.gpu.into()),
        ];
        Some(self.price()?.times_largest(&ratios))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_pays_its_largest_share() {
        let worker = Capacity { slots: 10, cpu_millis: 8_000, memory_mb: 1_000, storage_mb: 10, gpu: 2 };
        let slot = Capacity { slots: 1, ..Capacity::default() };
        for (held, gpu_hundredths, expected) in [
            (Capacity { storage_mb: 10, ..slot }, 0, 100),
            (Capacity { cpu_millis: 2_000, memory_mb: 200, ..slot }, 0, 250),
            (Capacity { cpu_millis: 2_000, memory_mb: 300, ..slot }, 0, 300),
            (Capacity { gpu: 1, ..slot }, 100, 500),
            (Capacity { gpu: 1, ..slot }, 25, 125),
            (Capacity { memory_mb: u64::MAX, ..slot }, 0, 1_000),
        ] {
            assert_eq!(Price(1_000).share(&held, gpu_hundredths, &worker), Price(expected), "{held:?}");
        }
    }
}
