//! Members that do not answer at their address, and why.
//!
//! A member that is down is nothing special. But one that told a wrong address, or whose firewall lets nobody in, says Hello
//! and gets no answer from the cluster: it never votes. So the reason is logged, and told to the member itself.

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
    why: String,
    logged: bool,
}

impl Outages {
    /// Notes that a member has not answered at `address`.
    pub fn missed(&self, node: NodeId, address: &str, status: &Status) {
        let mut all = self.0.lock();
        let missed =
            all.entry(node).or_insert_with(|| Outage { since: Instant::now(), why: String::new(), logged: false });
        missed.why = format!("{address}: {}", reason(status));
        if missed.since.elapsed() >= OUTAGE_GRACE_PERIOD && !missed.logged {
            missed.logged = true;
            tracing::warn!("cannot reach node {node} at {}", missed.why);
        }
    }

    pub fn reached(&self, node: NodeId) {
        if self.0.lock().remove(&node).is_some_and(|missed| missed.logged) {
            tracing::info!("reached node {node} again");
        }
    }

    pub fn forget(&self, node: NodeId) {
        self.0.lock().remove(&node);
    }

    /// The address of a member and why it does not answer there, if that has lasted for a while.
    #[must_use]
    pub fn why(&self, node: NodeId) -> Option<String> {
        let all = self.0.lock();
        all.get(&node).filter(|missed| missed.since.elapsed() >= OUTAGE_GRACE_PERIOD).map(|missed| missed.why.clone())
    }
}

/// The cause, without what wraps it.
fn reason(status: &Status) -> String {
    let why = status.source().map_or_else(|| status.message().to_owned(), root_cause);
    // A certificate for another name.
    if why.to_ascii_lowercase().contains("not valid for name") || why.contains("NotValidForName") {
        return "another node answers there".to_owned();
    }
    why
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
        all.missed(2, "a:1", &Status::unavailable("x"));
        assert_eq!(all.why(2), None);
        all.0.lock().get_mut(&2).unwrap().since = Instant::now().checked_sub(OUTAGE_GRACE_PERIOD).unwrap();
        assert_eq!(all.why(2).as_deref(), Some("a:1: x"));
        all.reached(2);
        assert_eq!(all.why(2), None);
    }
}
