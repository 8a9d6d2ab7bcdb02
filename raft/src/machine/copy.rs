//! Copies the state for a backup while the state machine runs.

use std::{fs::File, io, path::PathBuf, sync::Arc};

use hodei_state::State;

use super::{SnapshotFile, replica::Replica, snapshot, unused_payloads::StatePin, write_behind::WriteBehindHandle};
use crate::{os::run_at_low_priority, types::Position};

/// A copy of the state in a file. Its payload files stay on disk until this value is dropped.
pub struct StateCopy {
    pub position: Position,
    pub state: State,
    /// The payload files that the state refers to, each named by its digest.
    pub payloads: Vec<PathBuf>,
    _pin: StatePin,
}

impl std::fmt::Debug for StateCopy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Copied").field("position", &self.position).finish_non_exhaustive()
    }
}

/// Writes the current state to `path` in the snapshot format, and verifies the file. Does not sync the file. `token`
/// is a unique id for the [`StatePin`] that keeps the state's payload files from being deleted.
pub(crate) async fn copy(
    replica: Arc<Replica>,
    stage: WriteBehindHandle,
    token: u64,
    path: PathBuf,
) -> io::Result<StateCopy> {
    let (replicated, pin) = replica
        .with(|replicated| (replicated.clone(), StatePin::new(replica.clone(), token, replicated.state.clone())));
    stage.payloads_durable().await?;

    run_at_low_priority(move || {
        let digests: Vec<_> = hodei_state::payload_digests(&replicated.state).collect();
        // Only this process reads the copy. Syncing it would needlessly delay the syncs of the WAL.
        snapshot::write_to(File::create(&path)?, &replicated, digests)?;

        // Verify without loading: a second state would double the node's memory, and freeing it stalls other threads.
        let (_, written) = SnapshotFile::open(&path)?;
        written.check_rows()?;

        let payloads = written.digests.iter().map(|digest| replica.payloads.path(digest)).collect();
        let position = replicated.applied.map_or_else(Position::default, Position::from);
        Ok(StateCopy { position, state: replicated.state, payloads, _pin: pin })
    })
    .await?
}
