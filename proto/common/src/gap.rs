//! A client's sessions, streams and transfers survive a network outage (a *gap*) of one minute. Every timeout that
//! could abort a client's connection or transfer is derived from that length.
//!
//! A call that another node can resume leaves a silent node within seconds. A call that cannot be resumed, such as `job
//! exec`, waits out the gap on its connection.

use std::time::Duration;

/// Sessions, streams and transfers survive an outage of this length.
const MAX_GAP_SECONDS: u64 = 60;

/// How long a client keeps reconnecting to resume an interrupted stream or transfer.
pub const RESUME_TIMEOUT: Duration = Duration::from_secs(MAX_GAP_SECONDS + 30);
/// How long an open connection may be silent. TCP retransmits with exponential backoff, so the silence can last twice
/// as long as the outage.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(2 * MAX_GAP_SECONDS + 30);
/// The time between keepalive pings. It is shorter than the idle timeouts of routers and load balancers.
pub const PING_INTERVAL: Duration = Duration::from_secs(30);
