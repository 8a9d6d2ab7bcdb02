//! Members that do not answer at their address, and why.
//!
//! A member that is down is nothing special. But a member with a wrong advertised address or a closed firewall can send
//! Hellos while no node can reach it, so it never votes. The reason is therefore logged, and reported to that member.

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

/// The members that have not answered the last Hello.
#[derive(Default)]
pub struct Outages(Mutex<HashMap<NodeId, Outage>>);

struct Outage {
    since: Instant,
    reason: String,
    logged: bool,
}

impl Outages {
    /// Records that a member has not answered at `address`.
    pub fn record_failure(&self, node: NodeId, address: &str, status: &Status) {
        let mut outages = self.0.lock();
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
        if self.0.lock().remove(&node).is_some_and(|outage| outage.logged) {
            tracing::info!("reached node {node} again");
        }
    }

    pub fn forget(&self, node: NodeId) {
        self.0.lock().remove(&node);
    }

    /// The member's address and the error, once its outage has outlasted the grace period.
    pub fn reason(&self, node: NodeId) -> Option<String> {
        let outages = self.0.lock();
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
    fn a_member_that_was_missed_once_is_not_unreachable() {
        let all = Outages::default();
        all.record_failure(2, "a:1", &Status::unavailable("x"));
        assert_eq!(all.reason(2), None);
        all.0.lock().get_mut(&2).unwrap().since = Instant::now().checked_sub(OUTAGE_GRACE_PERIOD).unwrap();
        assert_eq!(all.reason(2).as_deref(), Some("a:1: x"));
        all.record_success(2);
        assert_eq!(all.reason(2), None);
    }
}
