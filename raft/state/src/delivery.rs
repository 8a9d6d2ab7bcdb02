//! What the machines of a custom provider turn out to be.
//!
//! The executable decides what it delivers: a machine of 16 GiB offers 15.5, and an allocation ends after an hour. A job that
//! fits the order but not the machine would order one machine after the other. So the provider's row keeps the newest
//! [`Delivery`] for each pool and size. Setting the pool or the provider again forgets it.
//!
//! The next machine may differ: a pool can have several kinds, and a batch system can grant less time than usual. So for a job that
//! does not fit the delivery, [`crate::pools`] tries one machine at a time, with a backoff. In a pool with a fixed size, that backoff
//! is long, and jobs are packed into machines like the delivery ([`prospect`]).

use serde::{Deserialize, Serialize};

use crate::{
    agent,
    flapping::Flaps,
    ids::{Millis, SessionId, WorkerId},
    more::More,
    provider::{MadeWorker, POOL_SHAPES_LEVEL, Pool, Provider},
    registry::{Capacity, Worker, WorkerState},
    state::State,
    validate::MAX_MEMORY_MB,
};

/// Maximum number of deliveries in a provider's row. The oldest one is forgotten first.
const MAX_DELIVERIES: usize = 12;
/// The first and the longest time between a machine that no job could use and the next try.
const RETRY_BACKOFF_RANGE_MS: (u64, u64) = (1_000, 900_000);
/// The same in a pool with a fixed size, whose machines rarely differ.
const FIXED_SIZE_RETRY_BACKOFF_RANGE_MS: (u64, u64) = (300_000, 86_400_000);
/// How much the lifetimes of equal workers differ, because one takes longer than another to connect.
const LIFETIME_TOLERANCE_MS: u64 = 5_000;

/// A worker as its agent reported it in its first session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Delivery {
    pool: String,
    ordered: Capacity,
    capacity: Capacity,
    architecture: String,
    lifetime_ms: Option<u64>,
    at: Millis,
    /// How many tries in a row have brought machines that got no job. Machines that were ordered together are one try.
    unused_tries: u32,
    more: More,
}

impl Delivery {
    /// When to try another machine for a job that does not fit this one. The time doubles with each try.
    pub(crate) fn next_try(&self, pool: &Pool) -> Millis {
        let (first, longest) =
            if pool.has_fixed_size() { FIXED_SIZE_RETRY_BACKOFF_RANGE_MS } else { RETRY_BACKOFF_RANGE_MS };
        self.at.plus((first << self.unused_tries.saturating_sub(1).min(20)).min(longest))
    }

    fn is_for(&self, pool: &str, ordered: Capacity) -> bool {
        self.pool == pool && self.ordered == ordered
    }
}

impl Provider {
    /// What this provider delivered for the pool's last order of this size.
    pub(crate) fn delivery(&self, pool: &Pool, ordered: Capacity) -> Option<Delivery> {
        self.deliveries().into_iter().find(|one| one.is_for(&pool.name, ordered))
    }

    fn deliveries(&self) -> Vec<Delivery> {
        self.more.stored(Self::DELIVERIES).unwrap_or_default()
    }

    fn with_deliveries(&self, deliveries: &[Delivery]) -> Self {
        let more = More::default();
        let more = if deliveries.is_empty() { more } else { more.with(Self::DELIVERIES, &deliveries.to_vec()) };
        Self { more, ..self.clone() }
    }
}

impl State {
    /// Records what a custom provider has delivered, when the worker has opened its first session.
    pub(crate) fn record_delivery(&mut self, id: WorkerId) {
        let (Some(made), Some(worker)) = (self.made_worker(id), self.worker(id)) else { return };
        let Some(provider) = self.provider(&made.provider).filter(|provider| provider.is_custom()) else { return };
        if self.feature_level() < POOL_SHAPES_LEVEL || !worker.past_sessions.is_empty() {
            return;
        }
        let mut deliveries = provider.deliveries();
        let last = deliveries.iter().position(|one| one.is_for(&made.pool, made.size)).map(|at| deliveries.remove(at));
        let unused_tries = last.map_or(1, |last| last.unused_tries.saturating_add((made.wanted_at > last.at).into()));
        deliveries.drain(..deliveries.len().saturating_sub(MAX_DELIVERIES - 1));
        deliveries.push(Delivery {
            pool: made.pool.clone(),
            ordered: made.size,
            capacity: worker.capacity,
            architecture: worker.architecture.clone(),
            lifetime_ms: worker.lifetime_ms(),
            at: self.stamp(),
            unused_tries,
            more: More::default(),
        });
        self.write_provider(provider.with_deliveries(&deliveries));
    }

    /// Ends the backoff for orders like this one, because its worker has got a job.
    pub(crate) fn record_use(&mut self, made: &MadeWorker) {
        let Some(provider) = self.provider(&made.provider) else { return };
        let mut deliveries = provider.deliveries();
        if let Some(last) = deliveries.iter_mut().find(|one| one.is_for(&made.pool, made.size) && one.unused_tries > 0)
        {
            last.unused_tries = 0;
            self.write_provider(provider.with_deliveries(&deliveries));
        }
    }

    /// Forgets what was delivered for a pool. Returns whether anything was known.
    pub(crate) fn forget_deliveries(&mut self, pool: &str) -> bool {
        let without = |provider: &Provider| {
            let (forgotten, kept): (Vec<_>, Vec<_>) =
                provider.deliveries().into_iter().partition(|one| one.pool == pool);
            (!forgotten.is_empty()).then(|| provider.with_deliveries(&kept))
        };
        let changed: Vec<_> = self.providers().filter_map(without).collect();
        let was_known = !changed.is_empty();
        changed.into_iter().for_each(|provider| self.write_provider(provider));
        was_known
    }
}

/// What a worker of this size is expected to offer. A disk of unknown size counts as large enough, until the agent reports it.
pub(crate) fn with_disk(size: Capacity) -> Capacity {
    if size.storage_mb == 0 { Capacity { storage_mb: MAX_MEMORY_MB, ..size } } else { size }
}

/// A worker as it will probably be, so that jobs can be compared with it before it exists.
pub(crate) struct Prospect {
    pub(crate) worker: Worker,
    /// The longest timeout that it will accept; `None`: any.
    pub(crate) max_timeout_ms: Option<u64>,
}

/// What a provider will make of an order: in a pool with a fixed size what it delivered last, or else what is ordered. After the
/// delivery's backoff, an order is a new try, and is expected to bring no less than it asks for.
pub(crate) fn prospect(
    pool: &Pool,
    provider: Option<&Provider>,
    id: WorkerId,
    size: Capacity,
    ordered_at: Millis,
) -> Prospect {
    let mut delivery = provider.filter(|_| pool.has_fixed_size()).and_then(|provider| provider.delivery(pool, size));
    if let Some(last) = delivery.as_mut().filter(|last| last.next_try(pool) <= ordered_at) {
        (last.capacity, last.lifetime_ms) = (last.capacity.or_more(&with_disk(size)), None);
    }
    prospect_like(delivery.as_ref(), pool, provider, id, size)
}

/// A worker like this delivery, or like the order if there is none.
pub(crate) fn prospect_like(
    delivery: Option<&Delivery>,
    pool: &Pool,
    provider: Option<&Provider>,
    id: WorkerId,
    size: Capacity,
) -> Prospect {
    let mut labels = pool.labels.clone();
    labels.insert(Pool::LABEL.to_string(), pool.name.clone());
    // What every agent of this release says of itself.
    labels.insert("hodei.agent".to_string(), agent::FILES.to_string());
    let delivered = delivery.map(|delivery| delivery.architecture.clone());
    let architecture =
        delivered.or_else(|| pool.architecture()).or_else(|| provider?.settings.get("architecture").cloned());
    let worker = Worker {
        id,
        state: WorkerState::Creating,
        session: SessionId::default(),
        past_sessions: Vec::new(),
        stream: 0,
        gateway: None,
        capacity: delivery.map_or(with_disk(size), |delivery| delivery.capacity),
        used: Capacity::default(),
        labels,
        version: String::new(),
        architecture: architecture.unwrap_or_else(|| "x86_64".to_string()),
        kernel: String::new(),
        hostname: String::new(),
        boot_id: String::new(),
        provider: provider.map(|provider| provider.name.clone()),
        registered_at: Millis(0),
        opened_at: Millis(0),
        drain: None,
        removed_at: None,
        recent: Worker::RECENT_BEST,
        flaps: Flaps::default(),
        set_aside: None,
    };
    Prospect { worker, max_timeout_ms: delivery.and_then(|delivery| delivery.lifetime_ms).map(max_timeout_ms) }
}

/// The longest timeout that the next worker will accept, if an earlier one had this lifetime.
pub(crate) fn max_timeout_ms(lifetime_ms: u64) -> u64 {
    lifetime_ms.saturating_sub(LIFETIME_TOLERANCE_MS)
}
