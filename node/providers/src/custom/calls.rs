//! Rate limits the calls to an executable, because clouds and batch systems throttle their clients.
//!
//! The node polls each worker's state. All pending polls share one `list` call. If the executable's list does not
//! include states, the polls call `status` one at a time. Either way, more workers do not raise the call rate.
//!
//! Each call is a process on the node's machine, so concurrency is limited too. `create` has a lower limit, so that it
//! cannot starve the calls that stop and destroy workers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, sleep_until, timeout},
};

use super::{
    Custom,
    message::{ListEntry, State, Subject, Verb},
};
use crate::{Description, Failure};

/// The concurrency limits for all calls, and for `create` calls among them.
const MAX_CALLS: usize = 16;
const MAX_CREATES: usize = 12;
/// How long a response to `describe` is cached. The executable may be replaced at any time.
const DESCRIPTION_TTL: Duration = Duration::from_secs(60);
/// How soon `describe` is retried if it has never succeeded. Until it succeeds, the node assumes that the provider
/// supports images. A wrong assumption fails the jobs that have an image, so this time is short.
const NO_DESCRIPTION_TTL: Duration = Duration::from_secs(5);
/// The id passed to `describe`. It matches no worker, because an executable may treat an unknown verb as `destroy`.
const NO_WORKER: &str = "hodei-describe";
/// The minimum time between the starts of any two calls.
const CALL_INTERVAL: Duration = Duration::from_millis(50);
/// The minimum time between two `list` calls for polls.
const LIST_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum time between two `status` calls for polls. It keeps the total below one call a second, including the
/// node's periodic `list` calls.
const STATUS_INTERVAL: Duration = Duration::from_millis(1_100);

/// The limits and caches that all calls of one provider share.
#[derive(Debug, Default)]
pub struct Calls {
    running: ConcurrencyLimit<MAX_CALLS>,
    creates: ConcurrencyLimit<MAX_CREATES>,
    description: tokio::sync::Mutex<Option<(Instant, Option<Description>)>>,
    starts: Pacer,
    lists: Pacer,
    statuses: Pacer,
    latest_listing: tokio::sync::Mutex<Option<Listing>>,
    history: Mutex<ListHistory>,
}

/// The states in a response to `list`, by worker.
#[derive(Debug)]
struct Listing {
    started_at: Instant,
    states: Result<BTreeMap<String, State>, Failure>,
}

#[derive(Debug, Default)]
struct ListHistory {
    /// Whether the last list had entries, but no entry had a state.
    lacks_states: bool,
    /// The ids of destroyed workers that are still listed. Clouds list terminated machines for an hour.
    destroyed: BTreeSet<String>,
}

/// Admits up to `N` concurrent callers, in FIFO order.
#[derive(Debug)]
struct ConcurrencyLimit<const N: usize>(Semaphore);

impl<const N: usize> Default for ConcurrencyLimit<N> {
    fn default() -> Self {
        Self(Semaphore::new(N))
    }
}

impl<const N: usize> ConcurrencyLimit<N> {
    async fn acquire(&self) -> SemaphorePermit<'_> {
        self.0.acquire().await.expect("nothing closes the semaphore")
    }
}

/// Enforces a minimum interval between callers, in FIFO order.
#[derive(Debug, Default)]
struct Pacer(tokio::sync::Mutex<Option<Instant>>);

impl Pacer {
    async fn wait(&self, interval: Duration) {
        let mut last = self.0.lock().await;
        if let Some(last) = *last {
            sleep_until(last + interval).await;
        }
        *last = Some(Instant::now());
    }
}

impl Calls {
    fn history(&self) -> MutexGuard<'_, ListHistory> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the next call may start. The call holds the permit while it runs.
    pub(super) async fn acquire_call(&self) -> SemaphorePermit<'_> {
        let permit = self.running.acquire().await;
        self.starts.wait(CALL_INTERVAL).await;
        permit
    }

    /// Waits until the next `create` may start. A throttled `create` holds the permit across its retries, which slows
    /// down the others.
    pub(super) async fn acquire_create(&self) -> SemaphorePermit<'_> {
        self.creates.acquire().await
    }

    pub(super) fn record_created(&self, id: &str) {
        self.history().destroyed.remove(id);
    }

    pub(super) fn record_destroyed(&self, id: &str) {
        self.history().destroyed.insert(id.to_owned());
    }

    /// Whether `state` belongs to a destroyed worker that the engine still reports.
    pub(super) fn is_leftover(&self, state: &State) -> bool {
        state.report.has_exited() && self.history().destroyed.contains(&state.id)
    }
}

impl Custom {
    /// The newest valid response to `describe`; `None` if there never was one.
    pub(super) async fn description(&self) -> Option<Description> {
        let mut cached = self.calls.description.lock().await;
        if let Some((fetched_at, description)) = *cached {
            let ttl = if description.is_some() { DESCRIPTION_TTL } else { NO_DESCRIPTION_TTL };
            if fetched_at.elapsed() < ttl {
                return description;
            }
        }

        let response = self.query::<serde_json::Map<_, _>>(Verb::Describe, Subject::EngineId { id: NO_WORKER }).await;
        let description = response.ok().and_then(|object| serde_json::from_value(object.into()).ok());
        let description = description.or(cached.and_then(|(_, earlier)| earlier));

        // Cache nothing while the executable is missing: it may be installed at any moment.
        *cached = self.command.exists().then(|| (Instant::now(), description));

        description
    }

    /// Calls `list`, and omits the workers that were destroyed.
    pub(super) async fn list_workers(&self) -> Result<Vec<ListEntry>, Failure> {
        let mut listed: Vec<ListEntry> = self.query(Verb::List, Subject::All {}).await?;

        let mut history = self.calls.history();
        history.lacks_states = !listed.is_empty() && listed.iter().all(|entry| entry.report.is_none());
        let ids: BTreeSet<_> = listed.iter().map(|entry| &entry.id).collect();
        history.destroyed.retain(|id| ids.contains(id));

        let is_alive = |entry: &ListEntry| entry.report.as_ref().is_some_and(|report| !report.has_exited());
        listed.retain(|entry| is_alive(entry) || !history.destroyed.contains(&entry.id));
        Ok(listed)
    }

    /// A worker's current state, taken from the next `list` call if possible. Falls back to `status`, which may work
    /// even if `list` fails, for example because one host is down. `None` if the worker does not exist.
    pub(super) async fn poll_state(&self, worker: &str) -> Result<Option<State>, Failure> {
        let lacks_states = self.calls.history().lacks_states;
        let listed = if lacks_states { None } else { self.find_in_next_list(worker).await.ok().flatten() };
        if listed.as_ref().is_some_and(|state| state.report.is_complete()) {
            return Ok(listed);
        }

        self.calls.statuses.wait(STATUS_INTERVAL).await;
        // If `status` fails, still report the exit from the list, without its details.
        self.fetch_state(worker).await.or_else(|failure| listed.map(Some).ok_or(failure))
    }

    /// Calls `status`, which unlike `list` includes the worker's output. Returns `None` without calling if the rate
    /// limit would delay the call for more than [`LIST_INTERVAL`].
    pub(super) async fn fetch_state_unless_busy(&self, worker: &str) -> Result<Option<State>, Failure> {
        if self.calls.history().lacks_states {
            // Each poll calls `status` anyway.
            return Ok(None);
        }
        match timeout(LIST_INTERVAL, self.calls.statuses.wait(STATUS_INTERVAL)).await {
            Ok(()) => self.fetch_state(worker).await,
            Err(_) => Ok(None),
        }
    }

    /// Looks up a worker in the result of the next `list` call, which concurrent callers share. The result of a call
    /// that is already running is not used, because it may be stale.
    async fn find_in_next_list(&self, worker: &str) -> Result<Option<State>, Failure> {
        let requested_at = Instant::now();
        let mut latest_listing = self.calls.latest_listing.lock().await;
        let listing = match latest_listing.take().filter(|listing| listing.started_at >= requested_at) {
            Some(listing) => listing,
            None => {
                self.calls.lists.wait(LIST_INTERVAL).await;
                let started_at = Instant::now();
                let listed = self.list_workers().await;
                let state = |ListEntry { id, worker, report }| Some((worker, State { id, report: report? }));
                Listing { started_at, states: listed.map(|listed| listed.into_iter().filter_map(state).collect()) }
            }
        };

        match &latest_listing.insert(listing).states {
            Ok(states) => Ok(states.get(worker).cloned()),
            Err(failure) => Err(failure.clone()),
        }
    }
}
