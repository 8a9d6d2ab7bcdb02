//! Members that do not answer at their address, and why.
//!
//! A member that is down is nothing special. But a member with a wrong advertised address or a closed firewall can send
//! Hellos while no node can reach it, so it never votes. The reason is therefore logged, and reported to that member,
//! which may then [change its address](crate::members::reach).

use std::{
    collections::HashMap,
    error::Error as _,
    time::{Duration, Instant},
};

use hodei_client::net::connector::root_cause;
use hodei_state::ids::NodeId;
use parking_lot::Mutex;
use tonic::Status;

/// How long a member must be silent before that is reported. A restart takes less.
const OUTAGE_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// This node counts as unreachable once a member has said so in this many consecutive answers to Hellos. One answer is
/// not enough: just after a restart, answers still describe the downtime.
const UNREACHABLE_ANSWERS: u64 = 10;
/// After this many answers, the node has had time to move to a better address, and asks its operator for one.
const ANSWERS_BEFORE_WARNING: u64 = 2 * UNREACHABLE_ANSWERS;

#[derive(Default)]
pub struct Outages {
    /// The members that have not answered the last Hello.
    members: Mutex<HashMap<NodeId, Outage>>,
    /// The members that answer, but say that they cannot reach this node.
    reports: Mutex<HashMap<NodeId, Report>>,
}

#[derive(Default)]
struct Report {
    consecutive_answers: u64,
    reason: String,
}

struct Outage {
    since: Instant,
    reason: String,
    logged: bool,
}

impl Outages {
    /// Records that a member has not answered at `address`.
    pub fn record_failure(&self, node: NodeId, address: &str, status: &Status) {
        self.reports.lock().remove(&node);

        let mut outages = self.members.lock();
        let outage = outages.entry(node).or_insert_with(|| Outage {
            since: Instant::now(),
            reason: String::new(),
            logged: false,
        });
        outage.reason = format!("{address}: {}", reason(status));

        if outage.since.elapsed() >= OUTAGE_GRACE_PERIOD && !outage.logged {
            outage.logged = true;
            tracing::warn!("cannot reach node {node} at {}", outage.reason);
        }
    }

    pub fn record_success(&self, node: NodeId) {
        if self.members.lock().remove(&node).is_some_and(|outage| outage.logged) {
            tracing::info!("reached node {node} again");
        }
    }

    pub fn forget(&self, node: NodeId) {
        self.members.lock().remove(&node);
        self.reports.lock().remove(&node);
    }

    /// Records a member's answer to a Hello. `reason` is the member's [`Outages::reason`] for this node, or empty.
    pub fn record_report(&self, node: NodeId, own_address: &str, reason: &str) {
        let mut reports = self.reports.lock();
        // Just after a move, the reason is still about the previous address.
        if !reason.starts_with(&format!("{own_address}: ")) {
            reports.remove(&node);
            return;
        }

        let report = reports.entry(node).or_default();
        report.consecutive_answers += 1;
        reason.clone_into(&mut report.reason);
        if report.consecutive_answers == ANSWERS_BEFORE_WARNING {
            tracing::warn!(
                "node {node} cannot reach this node at {reason}; set --advertise to an address that other nodes can reach"
            );
        }
    }

    /// This node's address and a member's error, if that member keeps failing to reach it.
    pub fn own_reason(&self) -> Option<String> {
        let reports = self.reports.lock();
        let lasting = reports.iter().filter(|(_, report)| report.consecutive_answers >= UNREACHABLE_ANSWERS);
        lasting.min_by_key(|(node, _)| **node).map(|(_, report)| report.reason.clone())
    }

    /// The member's address and the error, once its outage has outlasted the grace period.
    pub fn reason(&self, node: NodeId) -> Option<String> {
        let outages = self.members.lock();
        let outage = outages.get(&node)?;
        (outage.since.elapsed() >= OUTAGE_GRACE_PERIOD).then(|| outage.reason.clone())
    }
}

/// The root cause of a failed request.
fn reason(status: &Status) -> String {
    let cause = status.source().map_or_else(|| status.message().to_owned(), root_cause);
    // The certificate is valid, but for another node's name.
    if cause.to_ascii_lowercase().contains("not valid for name") || cause.contains("NotValidForName") {
        return "another node answers there".to_owned();
    }
    cause
}

#[cfg(test)]
mod tests {
    use std::{io, sync::Arc};

    use super::*;

    #[test]
    fn the_reason_is_the_cause() {
        assert_eq!(reason(&Status::deadline_exceeded("no answer within a second")), "no answer within a second");
        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        let mut status = Status::unavailable("tcp connect error");
        status.set_source(Arc::new(io::Error::other(refused)));
        assert_eq!(reason(&status), "connection refused");
        let other = rustls::Error::InvalidCertificate(rustls::CertificateError::NotValidForName);
        let mut status = Status::unavailable("transport error");
        status.set_source(Arc::new(other));
        assert_eq!(reason(&status), "another node answers there");
    }

    #[test]
    fn this_node_is_unreachable_while_a_member_keeps_saying_so_about_its_address() {
        let all = Outages::default();
        let after_reports = |count, own_address| {
            for _ in 0..count {
                all.record_report(2, own_address, "a:1: refused");
            }
            all.own_reason()
        };

        assert_eq!(after_reports(UNREACHABLE_ANSWERS - 1, "a:1"), None);
        assert_eq!(after_reports(1, "a:1").as_deref(), Some("a:1: refused"));
        assert_eq!(after_reports(UNREACHABLE_ANSWERS, "b:1"), None, "the node has moved");

        assert!(after_reports(UNREACHABLE_ANSWERS, "a:1").is_some());
        all.record_failure(2, "c:1", &Status::unavailable("x"));
        assert_eq!(all.own_reason(), None, "the member has stopped");
    }

    #[test]
    fn a_member_that_was_missed_once_is_not_unreachable() {
        let all = Outages::default();
        all.record_failure(2, "a:1", &Status::unavailable("x"));
        assert_eq!(all.reason(2), None);
        all.members.lock().get_mut(&2).unwrap().since = Instant::now().checked_sub(OUTAGE_GRACE_PERIOD).unwrap();
        assert_eq!(all.reason(2).as_deref(), Some("a:1: x"));
        all.record_success(2);
        assert_eq!(all.reason(2), None);
    }
}
