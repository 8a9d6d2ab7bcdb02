//! Progress messages from engines about the workers that this node is creating.
//!
//! `job explain` shows them. From feature level 4 they are also replicated, but with a delay.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use hodei_state::ids::WorkerId;

/// The latest progress message of each worker. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct ProgressMessages(Arc<Mutex<BTreeMap<WorkerId, String>>>);

impl ProgressMessages {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<WorkerId, String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What the worker waits for, if anything.
    pub fn of(&self, worker: WorkerId) -> Option<String> {
        self.lock().get(&worker).cloned()
    }

    /// Returns the handle that writes one worker's message.
    pub(super) fn begin(&self, worker: WorkerId) -> ProgressWriter<'_> {
        ProgressWriter { notes: self, worker }
    }
}

/// Writes one worker's message, and removes it on drop.
pub(super) struct ProgressWriter<'a> {
    notes: &'a ProgressMessages,
    worker: WorkerId,
}

impl ProgressWriter<'_> {
    /// Replaces the message. An empty string removes it.
    pub(super) fn write(&self, message: String) {
        let mut notes = self.notes.lock();
        if message.is_empty() {
            notes.remove(&self.worker);
        } else {
            notes.insert(self.worker, message);
        }
    }
}

impl Drop for ProgressWriter<'_> {
    fn drop(&mut self) {
        self.write(String::new());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_is_there_as_long_as_its_worker_waits() {
        let notes = ProgressMessages::default();
        let worker = WorkerId(1);
        let note = notes.begin(worker);
        note.write("no room".to_owned());
        assert_eq!(notes.of(worker).as_deref(), Some("no room"));
        note.write(String::new());
        assert_eq!(notes.of(worker), None);
        note.write("no room".to_owned());
        drop(note);
        assert_eq!(notes.of(worker), None);
    }
}
