//! Predicts the worker that an order will produce, from its pool and the last [`Delivery`].

use hodei_state::{
    State, agent,
    delivery::Delivery,
    flapping::Flaps,
    ids::{Millis, SessionId, WorkerId},
    provider::{Pool, Provider},
    registry::{Capacity, Worker, WorkerState},
    tenancy::Tenancy,
};

/// How much the lifetimes of equal workers differ, because one takes longer than another to connect.
const LIFETIME_TOLERANCE_MS: u64 = 5_000;

/// Fills in an assumed disk size if the order has none. The real size is known only once the agent reports it.
pub(crate) fn with_assumed_disk(size: Capacity) -> Capacity {
    let assumed = Pool::ASSUMED_STORAGE_MB * u64::from(size.slots);
    if size.storage_mb == 0 { Capacity { storage_mb: assumed, ..size } } else { size }
}

/// A worker as it will probably be, so that jobs can be compared with it before it exists.
pub(crate) struct PredictedWorker {
    pub(crate) worker: Worker,
    pub(crate) tenancy: Tenancy,
    /// The longest job timeout that the worker will accept, or `None` if there is no limit.
    pub(crate) max_timeout_ms: Option<u64>,
}

/// Predicts the worker that an order will produce. In a pool with a fixed size, it resembles the machine that the
/// provider delivered last. Otherwise it has the ordered size.
pub(crate) fn predict_worker(
    state: &State,
    pool: &Pool,
    provider: Option<&Provider>,
    id: WorkerId,
    size: Capacity,
    ordered_at: Millis,
) -> PredictedWorker {
    let mut delivery = provider.filter(|_| pool.has_fixed_size()).and_then(|provider| provider.delivery(pool, size));
    if let Some(last) = delivery.as_mut().filter(|last| last.next_try(pool) <= ordered_at) {
        // The last machine may have been too small or short-lived, but it is time to try again. So assume that this
        // order gets at least the ordered size, and no lifetime limit.
        last.capacity = last.capacity.max_each(&with_assumed_disk(size));
        last.lifetime_ms = None;
    }
    predict_from_delivery(state, delivery.as_ref(), pool, provider, id, size)
}

/// Predicts a worker like the earlier machine that `delivery` records, or of the ordered size if there is none.
pub(crate) fn predict_from_delivery(
    state: &State,
    delivery: Option<&Delivery>,
    pool: &Pool,
    provider: Option<&Provider>,
    id: WorkerId,
    size: Capacity,
) -> PredictedWorker {
    let mut labels = pool.labels.clone();
    labels.insert(Pool::LABEL.to_string(), pool.name.clone());
    // Every agent of this release reports this label.
    labels.insert("hodei.agent".to_string(), agent::NEWEST.to_string());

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
        capacity: delivery.map_or(with_assumed_disk(size), |delivery| delivery.capacity),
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
        success_rate: Worker::MAX_SUCCESS_RATE,
        flaps: Flaps::default(),
        set_aside: None,
        extensions: hodei_state::extensions::Extensions::default(),
    };

    let worker = worker.with(Worker::TEAM, pool.team().as_ref());
    let tenancy = state.tenancy_of_order(pool, provider);
    PredictedWorker {
        worker,
        tenancy,
        max_timeout_ms: delivery.and_then(|delivery| delivery.lifetime_ms).map(max_timeout_ms),
    }
}

/// The longest timeout that the next worker will accept, if an earlier one had this lifetime.
pub(crate) fn max_timeout_ms(lifetime_ms: u64) -> u64 {
    lifetime_ms.saturating_sub(LIFETIME_TOLERANCE_MS)
}
