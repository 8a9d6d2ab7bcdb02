//! Removes the payload files that nothing refers to.
//!
//! A payload is in use if the state or the newest snapshot refers to it, or if it belongs to a snapshot that is being
//! built ([`StatePin`]) or received ([`PayloadPins`]).

use std::{collections::HashSet, fs, io, sync::Arc};

use hodei_state::State;

use super::{
    payloads::{PayloadDigest, Payloads, from_hex},
    replica::Replica,
};

impl Payloads {
    /// Removes the payload files that nothing refers to, and returns their number. `snapshots` returns the payloads
    /// that the snapshots refer to.
    ///
    /// Only the write-behind thread may call this. That makes it safe for `apply` to add a payload meanwhile: the
    /// payload stays in memory, and the same thread writes its file after the collection.
    pub(super) fn collect_garbage(
        &self,
        replica: &Replica,
        snapshots: impl FnOnce() -> HashSet<PayloadDigest>,
    ) -> io::Result<usize> {
        self.pinned.lock().recently_unpinned = Some(HashSet::new());
        let removed = self.remove_all_but(&self.referenced(replica, snapshots));
        self.pinned.lock().recently_unpinned = None;
        removed
    }

    /// The size of the payload files that the current state does not refer to. A new snapshot frees them. Blocks.
    pub(crate) fn unused_bytes(&self, replica: &Replica) -> io::Result<u64> {
        let used: HashSet<PayloadDigest> = hodei_state::payload_digests(&replica.replicated().state).collect();
        let files = fs::read_dir(&self.dir)?.flatten();
        let unused = files
            .filter(|file| file.file_name().to_str().and_then(from_hex).is_some_and(|digest| !used.contains(&digest)));
        Ok(unused.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum())
    }

    /// Returns all payloads that are in use. Scans copies of the states, because the scan is slow and holding the
    /// state's lock would block `apply`.
    fn referenced(
        &self,
        replica: &Replica,
        snapshots: impl FnOnce() -> HashSet<PayloadDigest>,
    ) -> HashSet<PayloadDigest> {
        // Copy the pinned states and the current state under one lock, so that no snapshot build is missed. An earlier
        // build has pinned its state. A later build uses the state that is copied here, or a newer state.
        let states: Vec<State> =
            replica.with(|replicated| self.pinned_states.lock().values().chain([&replicated.state]).cloned().collect());

        // Read the snapshots after the states, so that a snapshot that was finished in between is among them.
        let mut referenced = snapshots();
        for state in &states {
            referenced.extend(hodei_state::payload_digests(state));
        }
        referenced
    }

    fn remove_all_but(&self, referenced: &HashSet<PayloadDigest>) -> io::Result<usize> {
        let mut removed = 0;
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            let Some(digest) = path.file_name().and_then(|name| name.to_str()).and_then(from_hex) else {
                continue;
            };

            // Hold the lock until the file is removed. A receiver that pins a payload and then finds its file relies on
            // the file to stay.
            let pinned = self.pinned.lock();
            let is_in_use =
                referenced.contains(&digest) || self.unwritten.lock().contains_key(&digest) || pinned.contains(&digest);
            if !is_in_use {
                fs::remove_file(&path)?;
                removed += 1;
            }
        }
        Ok(removed)
    }
}

/// Protects the payloads of a state from collection until it is dropped, while a snapshot of that state is built.
pub(crate) struct StatePin {
    replica: Arc<Replica>,
    token: u64,
}

impl StatePin {
    /// Pins the payloads of `state`, which must be the current state, so call this while the replica is locked.
    /// `token` is a unique id for this pin.
    pub(super) fn new(replica: Arc<Replica>, token: u64, state: State) -> Self {
        replica.payloads.pinned_states.lock().insert(token, state);
        Self { replica, token }
    }
}

impl Drop for StatePin {
    fn drop(&mut self) {
        // Free the state after the lock is released, because freeing can take long.
        let _state = self.replica.payloads.pinned_states.lock().remove(&self.token);
    }
}

/// Keeps the payload files of an incoming snapshot from being garbage-collected, until this value is dropped.
pub(crate) struct PayloadPins {
    replica: Arc<Replica>,
    token: u64,
}

impl PayloadPins {
    /// Creates an empty set of pins. `token` is a unique id for the set.
    pub(crate) fn new(replica: Arc<Replica>, token: u64) -> Self {
        Self { replica, token }
    }

    /// Pins payloads, so that their files are not removed. Blocks while a garbage collection removes a file.
    pub(crate) fn add(&self, digests: impl IntoIterator<Item = PayloadDigest>) {
        self.replica.payloads.pinned.lock().by_token.entry(self.token).or_default().extend(digests);
    }
}

impl Drop for PayloadPins {
    fn drop(&mut self) {
        let mut pinned = self.replica.payloads.pinned.lock();
        let digests = pinned.by_token.remove(&self.token).unwrap_or_default();
        if let Some(recently_unpinned) = &mut pinned.recently_unpinned {
            recently_unpinned.extend(digests);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{
            payloads::{digest_of, write_payload},
            replica::ReplicatedState,
        },
        *,
    };

    #[test]
    fn pinned_payloads_survive_a_collection() {
        let dir = tempfile::tempdir().unwrap();
        let replica = Arc::new(Replica::new(ReplicatedState::default(), Payloads::new(dir.path().to_owned()), 0));
        let digest = digest_of(b"body");
        write_payload(dir.path(), &digest, b"body").unwrap();
        let pins = PayloadPins::new(replica.clone(), 1);
        pins.add([digest]);
        // It is adopted, which pins need not outlive, after the snapshots were looked through.
        let removed = replica.payloads.collect_garbage(&replica, || {
            drop(pins);
            HashSet::new()
        });
        assert_eq!((removed.unwrap(), replica.payloads.has_intact(&digest)), (0, true));
        let removed = replica.payloads.collect_garbage(&replica, HashSet::new);
        assert_eq!((removed.unwrap(), replica.payloads.has_intact(&digest)), (1, false));
    }
}
