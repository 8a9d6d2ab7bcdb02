//! What only the leader does: schedule jobs, expire leases, remove old jobs, and start what schedules say.
//!
//! [`supervise`] watches who leads. While this node leads, one [`Term`](term::Term) owns the table of leases and runs
//! the scheduler. It ends with the leadership, so that nothing decided in one term is proposed in another. What it
//! knows apart from the state is rebuilt after the next election. Gateways reach it through the [`client`].

pub mod client;
mod retention;
mod schedules;
mod start_times;
mod term;

use std::sync::Arc;

use hodei_raft::{Handle, Leadership};
use tokio_util::sync::CancellationToken;

use self::client::LeaderClient;
use crate::{api::schedules::Schedules, members::peers::warnings::Warnings, secrets::Vault};

/// Runs the leader's loops whenever this node leads, until `stop`.
pub async fn supervise(
    handle: Handle,
    leader: LeaderClient,
    vault: Arc<Vault>,
    schedules: Schedules,
    warnings: Arc<Warnings>,
    stop: CancellationToken,
) {
    let mut leadership = handle.leadership();
    loop {
        let now = *leadership.borrow_and_update();
        tokio::select! {
            () = stop.cancelled() => return,
            changed = leadership.changed() => if changed.is_err() { return },
            () = lead(&handle, &leader, &vault, &schedules, &warnings, now) => {}
        }
        leader.close();
    }
}

/// Runs the leader's loops if this node leads. Does not end by itself; the caller drops it when the leadership changes.
async fn lead(
    handle: &Handle,
    leader: &LeaderClient,
    vault: &Arc<Vault>,
    schedules: &Schedules,
    warnings: &Warnings,
    now: Leadership,
) {
    let Leadership::Leading { term } = now else { return std::future::pending().await };
    tracing::info!(term, "leading");
    let inbox = leader.open();
    tokio::join!(
        term::Term::new(handle.clone(), vault.clone(), term).run(inbox),
        start_times::run(handle.clone(), term),
        retention::run(handle.clone(), warnings, term),
        schedules::run(handle.clone(), schedules.clone(), term),
    );
}
