//! What the machines of a custom provider turn out to be.
//!
//! The executable decides what it delivers: a machine of 16 GiB offers 15.5, and an allocation ends after an hour. A job that
//! fits the order but not the machine would order one machine after the other. So the provider's row keeps the newest
//! [`Delivery`] for each pool and size. Setting the pool or the provider again forgets it.
//!
//! The next machine may differ: a pool can have several kinds, and a batch system can grant less time than usual. So for a job that
//! does not fit the delivery, [`crate::pools`] tries one machine at a time, with a backoff. In a pool with a fixed size, that backoff
//! is long, and jobs are packed into machines like the delivery ([`crate::leader::provision::prospect`]).

use serde::{Deserialize, Serialize};

use super::{
    ids::Millis,
    provider::{Pool, Provider},
    registry::Capacity,
};
use crate::format::more::More;

/// The first and the longest time between a machine that no job could use and the next try.
const RETRY_BACKOFF_RANGE_MS: (u64, u64) = (1_000, 900_000);
/// The same in a pool with a fixed size, whose machines rarely differ.
const FIXED_SIZE_RETRY_BACKOFF_RANGE_MS: (u64, u64) = (300_000, 86_400_000);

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
        let (first, longest) =
            if pool.has_fixed_size() { FIXED_SIZE_RETRY_BACKOFF_RANGE_MS } else { RETRY_BACKOFF_RANGE_MS };
        self.at.plus((first << self.unused_tries.saturating_sub(1).min(20)).min(longest))
    }

    pub(crate) fn is_for(&self, pool: &str, ordered: Capacity) -> bool {
        self.pool == pool && self.ordered == ordered
    }
}

impl Provider {
    /// What this provider delivered for the pool's last order of this size.
    pub(crate) fn delivery(&self, pool: &Pool, ordered: Capacity) -> Option<Delivery> {
        self.deliveries().into_iter().find(|one| one.is_for(&pool.name, ordered))
    }

    pub(crate) fn deliveries(&self) -> Vec<Delivery> {
        self.more.stored(Self::DELIVERIES).unwrap_or_default()
    }

    pub(crate) fn with_deliveries(&self, deliveries: &[Delivery]) -> Self {
        let more = More::default();
        let more = if deliveries.is_empty() { more } else { more.with(Self::DELIVERIES, &deliveries.to_vec()) };
        Self { more, ..self.clone() }
    }
}
