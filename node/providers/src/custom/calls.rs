//! Keeps the calls of an executable few, because clouds and batch systems throttle their clients.
//!
//! All polls that wait share the next `list`. If its entries have no states, polls call `status` one after the other. Either way
//! the number of calls does not depend on the number of workers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::{Instant, sleep_until};

use super::{
    Custom,
    message::{ListEntry, State, Subject, Verb},
};
use crate::Failure;

/// The least time between the starts of any two calls.
const CALL_INTERVAL: Duration = Duration::from_millis(50);
/// The least time between two calls of `list` for polls.
const LIST_INTERVAL: Duration = Duration::from_secs(5);
/// The least time between two calls of `status` for polls. With the sweeps, that is less than one call a second.
const STATUS_INTERVAL: Duration = Duration::from_millis(1_100);

/// What the calls of one provider share.
#[derive(Debug, Default)]
pub struct Calls {
    starts: Pacer,
    lists: Pacer,
    statuses: Pacer,
    newest: tokio::sync::Mutex<Option<Listing>>,
    memory: Mutex<Memory>,
}

/// The states in a response to `list`, by worker.
#[derive(Debug)]
struct Listing {
    began: Instant,
    states: Result<BTreeMap<String, State>, Failure>,
}

#[derive(Debug, Default)]
struct Memory {
    /// Whether the last list had entries, and none of them a state.
    lacks_states: bool,
    /// The ids that were destroyed, as long as they are listed. Clouds show ended machines for an hour.
    destroyed: BTreeSet<String>,
}

/// Lets callers pass one at a time, in the order of their arrival.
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
    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns when the next call may start.
    pub(super) async fn turn(&self) {
        self.starts.wait(CALL_INTERVAL).await;
    }

    pub(super) fn note_created(&self, id: &str) {
        self.memory().destroyed.remove(id);
    }

    pub(super) fn note_destroyed(&self, id: &str) {
        self.memory().destroyed.insert(id.to_owned());
    }

    /// Whether a state is only the record of a worker that was destroyed.
    pub(super) fn is_leftover(&self, state: &State) -> bool {
        state.report.has_ended() && self.memory().destroyed.contains(&state.id)
    }
}

impl Custom {
    /// Calls `list`, and leaves out the records of workers that were destroyed.
    pub(super) async fn find_all(&self) -> Result<Vec<ListEntry>, Failure> {
        let mut listed: Vec<ListEntry> = self.ask(Verb::List, Subject::All {}).await?;
        let mut memory = self.calls.memory();
        memory.lacks_states = !listed.is_empty() && listed.iter().all(|entry| entry.report.is_none());
        let ids: BTreeSet<_> = listed.iter().map(|entry| &entry.id).collect();
        memory.destroyed.retain(|id| ids.contains(id));
        let is_alive = |entry: &ListEntry| entry.report.as_ref().is_some_and(|report| !report.has_ended());
        listed.retain(|entry| is_alive(entry) || !memory.destroyed.contains(&entry.id));
        Ok(listed)
    }

    /// A worker's state, from a call that starts after this function does. `status` may work although `list` fails, as with one host
    /// that is down.
    pub(super) async fn find_in_turn(&self, worker: &str) -> Result<Option<State>, Failure> {
        let lacks_states = self.calls.memory().lacks_states;
        let listed = if lacks_states { None } else { self.find_in_next_list(worker).await.ok().flatten() };
        if listed.as_ref().is_some_and(|state| state.report.is_complete()) {
            return Ok(listed);
        }
        self.calls.statuses.wait(STATUS_INTERVAL).await;
        // A listed exit counts even if its details cannot be had.
        self.find(worker).await.or_else(|failure| listed.map(Some).ok_or(failure))
    }

    async fn find_in_next_list(&self, worker: &str) -> Result<Option<State>, Failure> {
        let asked = Instant::now();
        let mut newest = self.calls.newest.lock().await;
        let listing = match newest.take().filter(|listing| listing.began >= asked) {
            Some(listing) => listing,
            None => {
                self.calls.lists.wait(LIST_INTERVAL).await;
                let began = Instant::now();
                let listed = self.find_all().await;
                let state = |ListEntry { id, worker, report }| Some((worker, State { id, report: report? }));
                Listing { began, states: listed.map(|listed| listed.into_iter().filter_map(state).collect()) }
            }
        };
        newest.insert(listing).states.as_ref().map(|states| states.get(worker).cloned()).map_err(Clone::clone)
    }
}
