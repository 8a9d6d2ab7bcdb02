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
    heard_at: Option<Instant>,
    /// The highest term in which a leader has contacted this node.
    term: u64,
    /// When the first message of `term` arrived.
    term_started: Instant,
    /// When this node last got a read index, or else when it started.
    confirmed_at: Instant,
    /// The first read index after the last gap.
    confirmed_since: Instant,
    /// A later read index comes after a gap. This is fixed in advance, because an outage inflates the measured delay.
    confirmed_until: Instant,
}

impl Quorum {
    pub(crate) fn new(metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>, timeouts: Timeouts) -> Self {
        let now = Instant::now();
        let contact = Contact {
            heard_at: None,
            term: 0,
            term_started: now,
            confirmed_at: now,
            confirmed_since: now,
            confirmed_until: now,
        };
        Self { contact: Arc::new(Mutex::new(contact)), metrics, timeouts }
    }

    /// Returns an error message if this leader has lost contact with a majority, and so should not append.
    pub(crate) fn no_quorum_reason(&self) -> Option<String> {
        match self.majority_silence() {
            Some(silence) if silence <= self.timeouts.timing().silence_limit() => None,
            Some(silence) => Some(format!("the leader has not heard from a majority for {} ms", silence.as_millis())),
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
    pub(crate) fn record_leader_contact(&self, term: u64) {
        let mut contact = self.contact.lock();
        let now = Instant::now();
        if term > contact.term {
            contact.term = term;
            contact.term_started = now;
        }
        if term == contact.term {
            contact.heard_at = Some(now);
        }
    }

    /// Records that the leader is known to be dead.
    pub(crate) fn forget_leader(&self) {
        self.contact.lock().heard_at = None;
    }

    pub(crate) fn record_read_index(&self) {
        let timing = self.timeouts.timing();
        let now = Instant::now();
        let mut contact = self.contact.lock();

        if now > contact.confirmed_until {
            contact.confirmed_since = now;
        }
        contact.confirmed_at = now;
        contact.confirmed_until = now + timing.confirm_interval() + timing.silence_limit();
    }

    pub(crate) fn confirmed_since(&self) -> Option<Instant> {
        let contact = self.contact.lock();
        (Instant::now() <= contact.confirmed_until).then_some(contact.confirmed_since)
    }

    /// How long this node has been unhealthy for lack of a confirmed leader: the time since its last read index, minus
    /// the tolerated outage. `None` if the outage is still within that tolerance.
    pub(crate) fn unconfirmed_for(&self) -> Option<Duration> {
        let confirmed_at = self.contact.lock().confirmed_at;
        confirmed_at.elapsed().checked_sub(self.timeouts.timing().outage_limit())
    }

    /// When this node last heard from a working leader. A leader that has long failed to provide a read index does not
    /// count: it has no quorum, and must not keep its remaining followers from electing another.
    pub(crate) fn last_leader_contact(&self) -> Option<Instant> {
        let Contact { heard_at, term_started, confirmed_at, .. } = *self.contact.lock();
        heard_at.filter(|_| confirmed_at.max(term_started).elapsed() <= self.timeouts.timing().outage_limit())
    }

    /// Whether this node is a working leader or follows one. If so, it votes for no other candidate.
    pub(crate) fn has_lease(&self) -> bool {
        let is_leader = self.metrics.borrow_watched().state.is_leader();
        let silence = if is_leader {
            self.majority_silence()
        } else {
            self.last_leader_contact().map(|heard_at| heard_at.elapsed())
        };
        silence.is_some_and(|silence| silence <= self.timeouts.timing().election_max)
    }

    /// The current leader, or `None` if there seems to be no quorum.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let (me, leader) = {
            let metrics = self.metrics.borrow_watched();
            (metrics.id, metrics.current_leader?)
        };

        let has_quorum = if leader == me {
            self.no_quorum_reason().is_none()
        } else {
            let heard_at = self.contact.lock().heard_at;
            heard_at.is_some_and(|heard_at| heard_at.elapsed() <= self.timeouts.timing().silence_limit())
        };
        has_quorum.then_some(leader)
    }
}
