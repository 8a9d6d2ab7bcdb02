//! Tells whether this node heard from a majority lately. A leader that was cut off continues to lead until it hears of
//! another one, and the outcome of entries that it appends meanwhile is unknown. Checking for a majority first turns
//! most of these outcomes into "not done".

use std::{sync::Arc, time::Duration};

use hodei_state::ids::NodeId;
use openraft::{Instant as _, RaftMetrics, alias::WatchReceiverOf, async_runtime::watch::WatchReceiver};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{timing::Timeouts, types::TypeConfig};

/// Judges by openraft's metrics and by this node's last contact with a leader.
#[derive(Clone)]
pub(crate) struct Quorum {
    contact: Arc<Mutex<Contact>>,
    metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    timeouts: Timeouts,
}

#[derive(Clone, Copy)]
struct Contact {
    /// When a leader last spoke to this node. openraft's metrics do not suffice: they keep naming a silent leader, because a
    /// failed pre-vote changes no vote.
    heard: Option<Instant>,
    /// That leader's term, and when it first spoke.
    term: (u64, Instant),
    /// When this node last got a read index, or else when it started.
    confirmed: Instant,
}

impl Quorum {
    pub(crate) fn new(metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>, timeouts: Timeouts) -> Self {
        let now = Instant::now();
        Self {
            contact: Arc::new(Mutex::new(Contact { heard: None, term: (0, now), confirmed: now })),
            metrics,
            timeouts,
        }
    }

    /// On the leader: the reason why it should not append, if there is one.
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

    /// Records that the leader of `term` has spoken to this node.
    pub(crate) fn heard(&self, term: u64) {
        let mut contact = self.contact.lock();
        let now = Instant::now();
        if term > contact.term.0 {
            contact.term = (term, now);
        }
        if term == contact.term.0 {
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

    /// For how long this node has got no read index, beyond what an election takes.
    pub(crate) fn unconfirmed_for(&self) -> Option<Duration> {
        let confirmed = self.contact.lock().confirmed;
        confirmed.elapsed().checked_sub(self.timeouts.timing().outage_limit())
    }

    /// When this node last heard a leader that it has reason to follow. One that no majority confirms must not keep its few
    /// followers from electing another.
    pub(crate) fn last_led(&self) -> Option<Instant> {
        let Contact { heard, term, confirmed } = *self.contact.lock();
        heard.filter(|_| confirmed.max(term.1).elapsed() <= self.timeouts.timing().outage_limit())
    }

    /// Whether this node is or has a working leader, and so gives nobody else its vote.
    pub(crate) fn has_lease(&self) -> bool {
        let leads = self.metrics.borrow_watched().state.is_leader();
        let silent = if leads { self.majority_silence() } else { self.last_led().map(|heard| heard.elapsed()) };
        silent.is_some_and(|silent| silent <= self.timeouts.timing().election_max)
    }

    /// On any node: the leader, if there seems to be a majority.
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
