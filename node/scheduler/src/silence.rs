//! Finds workers that are connected according to the state, but whose streams are gone.
//!
//! A gateway reports when the stream of an agent breaks. If both die together, nobody reports it. The leader then
//! detaches the worker after it has received no heartbeat for [`HEARTBEAT_TIMEOUT_MS`]. The worker's attempts continue
//! until their leases expire.

use std::collections::BTreeMap;

use hodei_state::{
    State,
    command::Command,
    ids::{Mono, SessionId, WorkerId},
};

use crate::placement::memory::LeaderMemory;

/// Agents send a heartbeat every three seconds. A worker is disconnected after ten of them are missing.
pub const HEARTBEAT_TIMEOUT_MS: u64 = 30_000;
/// Maximum number of workers that one call detaches. The next calls detach the others.
const MAX_DETACHED: usize = 1_024;

/// When this leader first saw each stream. Silence counts from then at the earliest, so that a new stream has time for
/// its first heartbeat.
#[derive(Clone, Debug, Default)]
pub struct SilenceDetector {
    seen: BTreeMap<WorkerId, (SessionId, u64, Mono)>,
    checked_at: Mono,
}

impl SilenceDetector {
    /// Commands that detach the silent workers. The cost is O(workers).
    pub fn detach_silent(&mut self, state: &State, memory: &LeaderMemory, now: Mono) -> Vec<Command> {
        if now.0.saturating_sub(self.checked_at.0) >= HEARTBEAT_TIMEOUT_MS {
            // The leader itself was stopped for a while. Heartbeats from that time may still be waiting to be
            // processed.
            self.seen.clear();
        }
        self.checked_at = now;

        let mut seen = BTreeMap::new();
        let mut commands = Vec::new();
        for worker in state.workers().filter(|worker| worker.gateway.is_some()) {
            let stream = (worker.session, worker.stream);
            let before = self.seen.get(&worker.id).filter(|(session, number, _)| (*session, *number) == stream);
            let since = before.map_or(now, |(_, _, since)| *since);
            seen.insert(worker.id, (worker.session, worker.stream, since));

            let on = worker.session_ref();
            let silence = memory.silence_ms(on, now).min(now.0.saturating_sub(since.0));
            if silence >= HEARTBEAT_TIMEOUT_MS && commands.len() < MAX_DETACHED {
                commands.push(Command::DetachWorker { worker: on, stream: worker.stream });
            }
        }

        self.seen = seen;
        commands
    }
}
