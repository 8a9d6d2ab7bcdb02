//! Removes ended jobs when they are too old or too many. Removes them earlier if the nodes run short of memory, or of
//! disk space for logs and files.

use std::time::Duration;

use hodei_common::blocking::spawn_blocking;
use hodei_logs::measure::Pressure;
use hodei_raft::Handle;
use hodei_scheduler::{Retention, SpaceRequest, free_disk_space, remove_from_largest_owner, remove_repeats, retention};
use hodei_state::{
    Counts, State,
    command::{Command, RetentionCommand},
    extensions::Extensions,
    ids::Millis,
    outcome::Outcome,
    retention::{RETENTION_LEVEL, Shortage},
};
use tokio::time::{Instant, sleep};

use crate::members::peers::warnings::Warnings;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often to remove the expired jobs. A very short retention period shortens the interval.
const RETENTION_INTERVAL: Duration = Duration::from_secs(60);
/// Replaces [`RETENTION_INTERVAL`] while the cluster is short of memory.
const FULL_INTERVAL: Duration = Duration::from_secs(3);
/// A cluster that is short of memory keeps at least this many ended jobs.
const MIN_ENDED_JOBS: u64 = 1_000;
/// Jobs that ended less than this long ago are not removed to free disk space, because users may be reading their
/// results. This protection ends when a node is so full that it refuses uploads.
const MIN_AGE_MS: u64 = 60_000;
/// Once archiving has been failing for this long, jobs are removed for disk space even if they are not archived.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The bytes to free per [`RETENTION_INTERVAL`] for a node older than 0.5.0. Such a node reports that it lacks disk
/// space, but not how much.
const UNKNOWN_EXCESS: u64 = 64 << 20;
/// After a search that finds nothing to remove, the leader pauses for this multiple of the search's duration.
const SEARCH_PAUSE_FACTOR: u32 = 10;
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

fn ended(counts: &Counts) -> u64 {
    counts.succeeded + counts.failed + counts.cancelled + counts.timeout
}

/// How many ended jobs to keep in one removal pass while the cluster is short of memory.
///
/// A pass removes a quarter of the ended jobs. But it keeps at least one ended job per unfinished job, so that a flood
/// of submissions does not wipe out all results. In a critical shortage that minimum is one ended job per ten
/// unfinished jobs, because the unfinished jobs will need more memory once they end.
fn kept_when_full(counts: &Counts, is_critical: bool) -> u64 {
    let ended = ended(counts);
    let unfinished = counts.jobs() - ended;
    let floor = if is_critical { unfinished / 10 } else { unfinished };
    (ended - ended / 4).max(floor).max(MIN_ENDED_JOBS)
}

/// How much disk space to free, given each node's shortage (`None` for a node with enough space). Logs and files need
/// two copies, so two nodes with space are enough. The result is therefore the second smallest shortage, or that of the
/// only node.
fn pressure_to_relieve(mut nodes: Vec<Option<Pressure>>) -> Option<Pressure> {
    nodes.sort_by_key(|pressure| pressure.as_ref().map(|pressure| pressure.excess));
    let refuses_files = nodes.iter().flatten().any(|pressure| pressure.refuses_files);
    nodes.truncate(2);
    let swept_at = nodes.iter().flatten().map(|pressure| pressure.swept_at).min()?;
    Some(Pressure { swept_at, refuses_files, ..nodes.pop().flatten()? })
}

/// Runs for as long as the leadership of `term` lasts.
pub async fn run(handle: Handle, warnings: &Warnings, term: u64) {
    let remover = Remover { handle, term };
    tokio::join!(remover.expire(), remover.free_space(warnings));
}

struct Remover {
    handle: Handle,
    term: u64,
}

impl Remover {
    /// Periodically removes the jobs that the retention policy no longer keeps, and more while memory is short.
    async fn expire(&self) {
        let mut last = Instant::now();
        let mut applied = self.handle.inspect(Retention::of);
        loop {
            sleep(POLL_INTERVAL).await;
            let keep = self.handle.inspect(Retention::of);
            let full = self.handle.full().filter(|full| full.is_memory_short);
            let interval = if full.is_some() { FULL_INTERVAL } else { RETENTION_INTERVAL };
            if keep == applied && last.elapsed() < interval.min(Duration::from_millis(keep.age_ms / 4)) {
                continue;
            }

            last = Instant::now();
            applied = keep;
            self.remove_due(keep).await;
            if let Some(full) = full {
                let count = kept_when_full(&self.handle.inspect(State::counts), full.is_critical);
                if self.remove_due(Retention { count: count.min(keep.count), ..keep }).await {
                    self.record_shortage(Shortage::Memory).await;
                }
            }
        }
    }

    /// Removes everything that `keep` does not retain, batch by batch. Returns whether anything was removed.
    async fn remove_due(&self, mut keep: Retention) -> bool {
        keep.awaits_archive &= !hodei_state::armed!("bug::archive-not-awaited");
        let mut has_removed = false;

        for choose in [remove_repeats, remove_from_largest_owner] {
            let state = self.handle.view().state;
            for command in spawn_blocking(move || choose(&state, keep)).await.unwrap_or_default() {
                // A run with many jobs or tasks takes several commands.
                while self.propose_change(command.clone()).await {
                    has_removed = true;
                }
            }
        }

        while let Some(command) =
            self.handle.next_stamp().and_then(|now| retention(&self.handle.view().state, now, keep))
            && self.propose_change(command).await
        {
            has_removed = true;
        }
        has_removed
    }

    /// Frees space whenever too few nodes have disk space for logs and files. Never returns.
    async fn free_space(&self, warnings: &Warnings) {
        // The time of the last removal. A shortage that a node has measured before then is ignored, because the removal
        // may already have resolved it.
        let mut removed_at = self.handle.inspect(State::stamp);
        let mut last_guess_at = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            let node_pressures = warnings.pressures(self.handle.node_id()).into_values().collect();
            let Some(pressure) = pressure_to_relieve(node_pressures) else { continue };

            // A node of an earlier release reports a shortage without its size, so the size has to be guessed.
            let is_size_known = pressure.excess > 0;
            let bytes = if is_size_known {
                if pressure.swept_at < removed_at {
                    continue;
                }
                pressure.excess
            } else {
                if last_guess_at.elapsed() < RETENTION_INTERVAL {
                    continue;
                }
                last_guess_at = Instant::now();
                UNKNOWN_EXCESS
            };

            let now = self.handle.next_stamp().unwrap_or_default();
            let ended_before = if pressure.refuses_files { now } else { Millis(now.0.saturating_sub(MIN_AGE_MS)) };
            let awaits_archive =
                warnings.archive_fails_since.lock().is_none_or(|since| since.elapsed() < ARCHIVE_TIMEOUT);
            let target = SpaceRequest { bytes, now, ended_before, awaits_archive };

            // First remove data that is no longer in use. Remove jobs only if there is no such data.
            let mut has_removed = self.remove_garbage().await;
            if !has_removed {
                has_removed = self.remove_for_space(target).await;
            }
            if has_removed {
                removed_at = self.handle.inspect(State::stamp);
            }
        }
    }

    async fn remove_garbage(&self) -> bool {
        self.remove_due(Retention { age_ms: u64::MAX, count: u64::MAX, awaits_archive: true }).await
    }

    /// Removes uploads or jobs to free disk space. Returns whether any was eligible.
    async fn remove_for_space(&self, target: SpaceRequest) -> bool {
        let state = self.handle.view().state;
        let started_at = Instant::now();
        let removals = spawn_blocking(move || free_disk_space(&state, target)).await.unwrap_or_default();
        if removals.is_empty() {
            sleep(started_at.elapsed() * SEARCH_PAUSE_FACTOR).await;
            return false;
        }

        let removes_jobs = removals.iter().any(|command| !matches!(command, Command::Retention(_)));
        tracing::warn!(bytes = target.bytes, removes_jobs, "too few nodes have space for logs and files: freeing some");
        if removes_jobs {
            self.record_shortage(Shortage::Space).await;
        }
        for command in removals {
            while self.propose_change(command.clone()).await {}
        }
        self.remove_garbage().await;
        true
    }

    async fn record_shortage(&self, of: Shortage) {
        if self.handle.inspect(State::feature_level) >= RETENTION_LEVEL {
            self.propose_change(RetentionCommand::NoteShortage { of, extensions: Extensions::default() }.into()).await;
        }
    }

    /// Proposes a command, and returns whether it is known to have changed anything.
    async fn propose_change(&self, command: Command) -> bool {
        let outcomes =
            self.handle.propose_in_term(self.term, vec![command], self.handle.deadline(PROPOSE_TIMEOUT)).await;
        match outcomes.as_deref() {
            Ok([Outcome::Unchanged]) => false,
            Ok([Outcome::Refused(refusal)]) => {
                tracing::warn!(%refusal, "the removal of expired records is refused");
                false
            }
            Ok(_) => true,
            Err(error) => {
                tracing::debug!(%error, "cannot remove ended jobs yet");
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_is_made_for_the_two_nodes_that_need_least() {
        let excess = |nodes: &[u64]| {
            let pressure = |excess: &u64| (*excess > 0).then(|| Pressure { excess: *excess, ..Pressure::default() });
            pressure_to_relieve(nodes.iter().map(pressure).collect()).map(|pressure| pressure.excess)
        };
        assert_eq!([excess(&[0]), excess(&[9, 0, 0])], [None; 2]);
        assert_eq!([excess(&[9]), excess(&[0, 9]), excess(&[9, 0, 5]), excess(&[9, 3, 5])], [9, 9, 5, 5].map(Some));
    }

    #[test]
    fn a_full_cluster_removes_ended_jobs_only_while_they_are_the_majority() {
        let kept = |pending, succeeded| kept_when_full(&Counts { pending, succeeded, ..Counts::default() }, false);
        assert_eq!([kept(0, 8_000), kept(7_000, 8_000), kept(0, 1_200)], [6_000, 7_000, 1_000]);
        assert!(kept(400_000, 8_000) >= 8_000);
    }

    #[test]
    fn in_a_critical_shortage_ended_jobs_are_a_tenth_of_the_others() {
        let kept = |pending, cancelled| kept_when_full(&Counts { pending, cancelled, ..Counts::default() }, true);
        assert_eq!([kept(20_000, 8_000), kept(70_000, 8_000), kept(0, 1_200)], [6_000, 7_000, 1_000]);
    }
}
