//! Redirects an agent to another node if this node cannot store its logs, because the disk is full or broken or the
//! logs exceed their quota.
//!
//! The agent would not leave by itself, because its heartbeats still work here. But the output of its jobs would be
//! unreadable, although another node may have disk space.

use std::{collections::HashMap, sync::Arc, time::Duration};

use hodei_api_types::convert::to_proto;
use hodei_logs::{copies::partner, hub::OpenMode};
use hodei_proto::v1::{LogWanted, node_message};
use hodei_state::ids::WorkerId;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Attempt, Gateway, Session, SessionEnd};

/// How long writes to a log may keep failing before the agent is redirected.
const WRITE_FAILURE_TIMEOUT: Duration = Duration::from_secs(1);
/// A node redirects the same agent at most this often, so that the agent does not cycle when all nodes are full.
const MIN_REDIRECT_INTERVAL: Duration = Duration::from_secs(30);
/// A node that has been silent for this long is not offered as a destination, because its disk may be full too.
const PEER_SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// Tracks how long writes to a log have been failing.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteFailures {
    current: Option<WriteFailure>,
}

#[derive(Clone, Copy, Debug)]
struct WriteFailure {
    since: Instant,
    /// The last durable entry when the failure began.
    durable: u64,
}

impl WriteFailures {
    /// Records that the entries after `durable` could not be stored, and returns whether the failure has lasted for
    /// [`WRITE_FAILURE_TIMEOUT`]. If `durable` has not changed since the last call, the same failure continues: the
    /// next entry is requested every two seconds, so any successful write in between would have advanced `durable`.
    fn record(&mut self, durable: u64, now: Instant) -> bool {
        let since = self.current.filter(|failure| failure.durable == durable).map_or(now, |failure| failure.since);
        self.current = Some(WriteFailure { since, durable });
        now >= since + WRITE_FAILURE_TIMEOUT
    }
}

/// The agents that this node has recently redirected.
#[derive(Clone, Debug, Default)]
pub struct Redirects(Arc<Mutex<HashMap<WorkerId, Instant>>>);

impl Redirects {
    /// Records a redirect and returns true, unless the worker was redirected recently.
    fn try_redirect(&self, worker: WorkerId, now: Instant) -> bool {
        let mut sent = self.0.lock();
        sent.retain(|_, at| now < *at + MIN_REDIRECT_INTERVAL);
        let first = !sent.contains_key(&worker);
        if first {
            sent.insert(worker, now);
        }
        first
    }
}

impl Session {
    /// Ensures that this node's copy of an attempt's log is open. A copy whose writes have failed is opened again, and
    /// may have lost entries. The write failure counts toward redirecting the agent even if the file opens again,
    /// because on a full disk opening succeeds and only the writes fail.
    pub(super) async fn reopen_log(
        &mut self,
        attempt: &mut Attempt,
        open: OpenMode,
        now: Instant,
    ) -> Result<(), SessionEnd> {
        let before = attempt.file.as_ref().map(|file| file.progress());
        if before.is_some_and(|before| !before.failed) {
            return Ok(());
        }

        self.open_log(attempt, open).await;
        if before.is_none() && !attempt.cannot_open {
            return Ok(());
        }

        let durable = before.map_or(0, |before| before.durable);
        self.record_write_failure(attempt, durable, now)
    }

    /// Asks the agent for the next entries of a log, unless this node would reject them for lack of disk space.
    pub(super) async fn request_entries(&mut self, attempt: &mut Attempt, now: Instant) -> Result<(), SessionEnd> {
        attempt.log_activity = now;

        // Check the disk space only after a failed write, because small logs are accepted even when space is short.
        let progress = attempt.file.as_ref().map_or_default(|file| file.progress());
        if attempt.write_failures.current.is_some() && self.gateway.hub.hold_back(attempt.id.job, progress.len) {
            return self.record_write_failure(attempt, progress.durable, now);
        }

        let wanted =
            LogWanted { attempt: Some(to_proto::attempt_ref(&attempt.id)), from_sequence: attempt.next_sequence };
        self.send(node_message::Kind::LogWanted(wanted)).await
    }

    /// Records that the entries after `durable` cannot be stored, and redirects the agent if the failure persists.
    fn record_write_failure(&self, attempt: &mut Attempt, durable: u64, now: Instant) -> Result<(), SessionEnd> {
        let is_too_long = attempt.file.as_ref().is_some_and(|file| self.gateway.hub.is_too_long(file));
        if attempt.write_failures.record(durable, now)
            && self.has_alternative_node(is_too_long)
            && self.gateway.redirects.try_redirect(self.on.worker, now)
        {
            return Err(SessionEnd::CannotStoreLogs);
        }
        Ok(())
    }

    /// Redirects the agent if this node has no space left for logs and another node has some.
    pub(super) async fn redirect_if_full(&mut self) -> Result<(), SessionEnd> {
        let Gateway { hub, warnings, handle, redirects, .. } = &self.gateway;
        if !hub.is_full() {
            return Ok(());
        }

        let state = handle.view().state;
        let me = handle.node_id();
        let lacks_space =
            |node| warnings.has_full_logs(me, node) || hub.upstream().unhealthy_for(node) > PEER_SILENCE_TIMEOUT;
        let Some(next) = partner(&state, me, lacks_space) else { return Ok(()) };
        if !redirects.try_redirect(self.on.worker, Instant::now()) {
            return Ok(());
        }

        tracing::info!(next, "the logs take too much of this node's disk");
        let attached = self.attached(&state, Some(next));
        self.send(node_message::Kind::Attached(attached)).await?;
        Err(SessionEnd::CannotStoreLogs)
    }

    /// Whether another node might store the log. If this node rejects the log for its size (`is_too_long`), nodes that
    /// are short of disk space do not count. Otherwise one huge log would move the whole worker from node to node.
    fn has_alternative_node(&self, is_too_long: bool) -> bool {
        let Gateway { handle, warnings, .. } = &self.gateway;
        let state = handle.view().state;
        let mut others = state.members().filter(|member| member.removed_at.is_none() && member.id != handle.node_id());
        others.any(|member| !(is_too_long && warnings.is_disk_short(member.id)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_fails_for_a_second_is_too_long_and_what_failed_once_is_not() {
        let commands = Instant::now();
        let at = |ms| commands + Duration::from_millis(ms);
        let mut write_failures = WriteFailures::default();
        assert!(
            !write_failures.record(7, at(0))
                && !write_failures.record(7, at(900))
                && write_failures.record(7, at(1_000))
        );
        // Where something was kept meanwhile it begins anew.
        assert!(
            !write_failures.record(8, at(12_900))
                && !write_failures.record(9, at(14_900))
                && write_failures.record(9, at(15_900))
        );
    }

    #[test]
    fn an_agent_is_not_sent_round_in_circles() {
        let commands = Instant::now();
        let sent = Redirects::default();
        let [one, other] = [1, 2].map(WorkerId);
        assert!(
            sent.try_redirect(one, commands)
                && !sent.try_redirect(one, commands + MIN_REDIRECT_INTERVAL / 2)
                && sent.try_redirect(other, commands)
        );
        assert!(sent.try_redirect(one, commands + MIN_REDIRECT_INTERVAL));
    }
}
