//! Removes the payload files that nothing refers to.
//!
//! A payload is in use if the state or the newest snapshot refers to it, or if it belongs to a snapshot that is being
//! built ([`Building`]) or received ([`Pins`]).

use std::{collections::HashSet, fs, io, sync::Arc};

use hodei_state::State;

use super::{
    payloads::{PayloadDigest, Payloads, from_hex},
    replica::Replica,
};

impl Payloads {
    /// Removes files that nothing refers to. `snapshots` returns the payloads that the snapshots refer to. Only the
    /// write-behind thread may call this: if `apply` refers to a payload while this runs, the payload is among the
    /// unwritten ones, and the thread writes its file afterwards.
    pub(super) fn collect(
        &self,
        replica: &Replica,
        snapshots: impl FnOnce() -> HashSet<PayloadDigest>,
    ) -> io::Result<usize> {
        self.pinned.lock().lately = Some(HashSet::new());
        let removed = self.remove_all_but(&self.referred(replica, snapshots));
        self.pinned.lock().lately = None;
        removed
    }

    /// Returns all payloads that are in use. Scans copies of the states, because the scan is slow and holding the
    /// state's lock would block `apply`.
    fn referred(
        &self,
        replica: &Replica,
        snapshots: impl FnOnce() -> HashSet<PayloadDigest>,
    ) -> HashSet<PayloadDigest> {
        // Copy the pinned states and the current one under one lock. A snapshot build that starts later then uses this
        // current state or a newer one.
        let states: Vec<State> =
            replica.with(|replicated| self.building.lock().values().chain([&replicated.state]).cloned().collect());

        // Read the snapshots after the states, so that a snapshot that was finished in between is among them.
        let mut referred = snapshots();
        for state in &states {
            referred.extend(hodei_state::payload_digests(state));
        }
        referred
    }

    fn remove_all_but(&self, referred: &HashSet<PayloadDigest>) -> io::Result<usize> {
        let mut removed = 0;
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            let Some(digest) = path.file_name().and_then(|name| name.to_str()).and_then(from_hex) else {
                continue;
            };

            // Hold the lock until the file is removed. A receiver that pins a payload and then finds its file relies on
            // the file to stay.
            let pinned = self.pinned.lock();
            let spared =
                referred.contains(&digest) || self.unwritten.lock().contains_key(&digest) || pinned.contains(&digest);
            if !spared {
                fs::remove_file(&path)?;
                removed += 1;
            }
        }
        Ok(removed)
    }
}

/// Protects the payloads of a state from collection until it is dropped, while a snapshot of that state is built.
pub(crate) struct Building {
    replica: Arc<Replica>,
    token: u64,
}

impl Building {
    /// `state` must be the current one, so call this while the replica is locked. `token` must be unique.
    pub(super) fn new(replica: Arc<Replica>, token: u64, state: State) -> Self {
        replica.payloads.building.lock().insert(token, state);
        Self { replica, token }
    }
}

impl Drop for Building {
    fn drop(&mut self) {
        // Free the state after the lock is released, because freeing can take long.
        let _state = self.replica.payloads.building.lock().remove(&self.token);
    }
}

/// Protects the payloads of a snapshot that is being received from collection, until it is dropped.
pub(crate) struct Pins {
    replica: Arc<Replica>,
    token: u64,
}

impl Pins {
    /// `token` must be unique.
    pub(crate) fn new(replica: Arc<Replica>, token: u64) -> Self {
        Self { replica, token }
    }

    /// Pins payloads, so that their files are not removed. Blocks while a garbage collection removes a file.
    pub(crate) fn add(&self, digests: impl IntoIterator<Item = PayloadDigest>) {
        self.replica.payloads.pinned.lock().by.entry(self.token).or_default().extend(digests);
    }
}

impl Drop for Pins {
    fn drop(&mut self) {
        let mut pinned = self.replica.payloads.pinned.lock();
        let digests = pinned.by.remove(&self.token).unwrap_or_default();
        if let Some(lately) = &mut pinned.lately {
            lately.extend(digests);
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
        let pins = Pins::new(replica.clone(), 1);
        pins.add([digest]);
        // It is adopted, which pins need not outlive, after the snapshots were looked through.
        let removed = replica.payloads.collect(&replica, || {
            drop(pins);
            HashSet::new()
        });
        assert_eq!((removed.unwrap(), replica.payloads.holds(&digest)), (0, true));
        let removed = replica.payloads.collect(&replica, HashSet::new);
        assert_eq!((removed.unwrap(), replica.payloads.holds(&digest)), (1, false));
    }
}
