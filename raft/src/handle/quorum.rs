//! Tracks whether this node has recently heard from a majority. A partitioned leader continues to lead until it learns
//! of a successor, and the outcome of the entries that it appends meanwhile is unknown. Checking for a quorum first
//! turns most of these unknown outcomes into definite failures.

use std::{sync::Arc, time::Duration};

use hodei_state::ids::NodeId;
use openraft::{Instant as _, RaftMetrics, alias::WatchReceiverOf, async_runtime::watch::WatchReceiver};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{timing::Timeouts, types::TypeConfig};

/// Estimates whether there is a quorum, from openraft's metrics and this node's last contact with a leader.
#[derive(Clone)]
pub(crate) struct Quorum {
    contact: Arc<Mutex<Contact>>,
    metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    timeouts: Timeouts,
}

#[derive(Clone, Copy)]
struct Contact {
    /// When this node last received a message from a leader. openraft's metrics do not suffice: they keep naming a
    /// silent leader, because a failed pre-vote does not change the vote.
    heard: Option<Instant>,
    /// The highest term in which a leader has contacted this node.
    term: u64,
    /// When the first message of `term` arrived.
    term_started: Instant,
    /// When this node last got a read index, or else when it started.
    confirmed: Instant,
}

impl Quorum {
    pub(crate) fn new(metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>, timeouts: Timeouts) -> Self {
        let now = Instant::now();
        Self {
            contact: Arc::new(Mutex::new(Contact { heard: None, term: 0, term_started: now, confirmed: now })),
            metrics,
            timeouts,
        }
    }

    /// Returns an error message if this leader has lost contact with a majority, and so should not append.
    pub(crate) fn refusal(&self) -> Option<String> {
        match self.majority_silence() {
            Some(silent) if silent <= self.timeouts.timing().silence_limit() => None,
            Some(silent) => Some(format!("the leader has not heard from a majority for {} ms", silent.as_millis())),
            None => Some("the leader has not heard from a majority yet".to_owned()),
        }
    }

    /// On the leader: the age of the newest message that a majority has answered.
    fn majority_silence(&self) -> Option<Duration> {
        let metrics = self.metrics.borrow_watched();
        let is_alone = metrics.membership_config.voter_ids().all(|id| id == metrics.id);
        if is_alone { Some(Duration::ZERO) } else { metrics.last_quorum_acked.map(|acked| acked.elapsed()) }
    }

    /// Records a message from the leader of `term`.
    pub(crate) fn heard(&self, term: u64) {
        let mut contact = self.contact.lock();
        let now = Instant::now();
        if term > contact.term {
            contact.term = term;
            contact.term_started = now;
        }
        if term == contact.term {
            contact.heard = Some(now);
        }
    }

    /// Records that the leader is known to be dead.
    pub(crate) fn forget_leader(&self) {
        self.contact.lock().heard = None;
    }

    pub(crate) fn confirmed(&self) {
        self.contact.lock().confirmed = Instant::now();
    }

    /// By how much the time since the last read index exceeds the outage limit. `None` within the limit.
    pub(crate) fn unconfirmed_for(&self) -> Option<Duration> {
        let confirmed = self.contact.lock().confirmed;
        confirmed.elapsed().checked_sub(self.timeouts.timing().outage_limit())
    }

    /// When this node last heard from a working leader. A leader that has long failed to provide a read index does not
    /// count: it has no quorum, and must not keep its remaining followers from electing another.
    pub(crate) fn last_led(&self) -> Option<Instant> {
        let Contact { heard, term_started, confirmed, .. } = *self.contact.lock();
        heard.filter(|_| confirmed.max(term_started).elapsed() <= self.timeouts.timing().outage_limit())
    }

    /// Whether this node is a working leader or follows one. If so, it votes for no other candidate.
    pub(crate) fn has_lease(&self) -> bool {
        let leads = self.metrics.borrow_watched().state.is_leader();
        let silent = if leads { self.majority_silence() } else { self.last_led().map(|heard| heard.elapsed()) };
        silent.is_some_and(|silent| silent <= self.timeouts.timing().election_max)
    }

    /// The current leader, or `None` if there seems to be no quorum.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let (me, leader) = {
            let metrics = self.metrics.borrow_watched();
            (metrics.id, metrics.current_leader?)
        };

        let present = if leader == me {
            self.refusal().is_none()
        } else {
            let heard = self.contact.lock().heard;
            heard.is_some_and(|heard| heard.elapsed() <= self.timeouts.timing().silence_limit())
        };
        present.then_some(leader)
    }
}
