//! What only the leader does: schedule jobs, expire leases and remove old jobs.
//!
//! [`while_leading`] watches the leadership. While this node leads, one [`Term`](term::Term) owns the table of leases
//! and runs the scheduler. It ends with the leadership, so that nothing decided in one term is proposed in another.
//! Its in-memory data is rebuilt after the next election. Gateways reach it through the [`client`].

pub mod client;
mod lag;
mod pace;
mod retention;
mod start_times;
mod term;
mod wall_clock;

use std::sync::Arc;

use futures::future::{Either, pending};
use hodei_raft::{Handle, Leadership};
use tokio_util::sync::CancellationToken;

use self::client::LeaderClient;
use crate::{
    members::peers::warnings::Warnings,
    secrets::{KeyRing, reseal},
};

/// Runs the leader's loops whenever this node leads, until `stop`.
pub async fn supervise(
    handle: Handle,
    leader: LeaderClient,
    key_ring: Arc<KeyRing>,
    warnings: Arc<Warnings>,
    stop: CancellationToken,
) {
    let handle = &handle;
    let leader = &leader;
    let key_ring = &key_ring;
    let warnings = &warnings;

    let lead = |term| async move {
        tracing::info!(term, "leading");
        let inbox = leader.open();
        tokio::join!(
            term::Term::new(handle.clone(), key_ring.clone(), warnings.clone(), term).run(inbox),
            start_times::run(handle.clone(), term),
            wall_clock::run(handle, term),
            reseal::run(handle, key_ring, term),
            retention::run(handle.clone(), warnings, term),
        );
    };
    while_leading(handle, &stop, lead, || leader.close()).await;
}

/// Runs `lead` in each term in which this node leads, until `stop` is cancelled. When the leadership changes, drops the
/// future of `lead` and calls `resign`.
pub async fn while_leading<F: Future<Output = ()>>(
    handle: &Handle,
    stop: &CancellationToken,
    lead: impl Fn(u64) -> F,
    resign: impl Fn(),
) {
    let mut leadership = handle.leadership();
    loop {
        let current = *leadership.borrow_and_update();
        let leading = match current {
            Leadership::Leading { term } => Either::Left(lead(term)),
            _ => Either::Right(pending()),
        };

        tokio::select! {
            () = stop.cancelled() => return,
            changed = leadership.changed() => if changed.is_err() { return },
            () = leading => {}
        }
        resign();
    }
}
