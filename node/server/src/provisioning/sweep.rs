//! Removes orphaned workers: those that exist on an engine, but are unknown or gone according to the state. A node that
//! dies while it creates or removes a worker can leave one behind.

use std::time::Duration;

use hodei_providers::{Failure, WorkerEntry};
use hodei_state::ids::WorkerId;
use tokio::time::{Instant, interval};

use super::{Provisioner, RETRY_DELAY, engines::EngineResult, health::ListHistory};

/// Orphans must be removed within 30 seconds, which includes the time that the sweep takes.
const SWEEP_INTERVAL: Duration = Duration::from_secs(20);
const READ_TIMEOUT: Duration = Duration::from_secs(10);

enum SweepOutcome {
    Completed,
    /// The state could not be read, for example during an election.
    StateUnavailable,
}

/// Sweeps one engine at once and then every [`SWEEP_INTERVAL`]. Never ends by itself.
pub(super) async fn run(provisioner: Provisioner, name: String, engine: EngineResult) {
    let mut ticks = interval(SWEEP_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut history = ListHistory::default();

    loop {
        ticks.tick().await;
        match sweep(&provisioner, &name, &engine, &mut history).await {
            Ok(SweepOutcome::Completed) => {}
            Ok(SweepOutcome::StateUnavailable) => ticks.reset_after(RETRY_DELAY),
            Err(failure) => tracing::debug!(provider = name, %failure, "cannot sweep an engine"),
        }
    }
}

/// Destroys the engine's orphaned workers, and updates the provider's health.
///
/// Lists the engine's workers before reading the state. In the opposite order, a node that stalls in between could
/// remove a worker that was ordered after its read.
async fn sweep(
    provisioner: &Provisioner,
    name: &str,
    engine: &EngineResult,
    history: &mut ListHistory,
) -> Result<SweepOutcome, Failure> {
    let began = Instant::now();
    let listing: Result<_, Failure> = async {
        let provider = engine.as_deref().map_err(Clone::clone)?;
        let can_list = provisioner.describe(name, provider).await?;
        let workers = if can_list { provider.list().await? } else { Vec::new() };
        Ok((provider, workers))
    }
    .await;
    history.report(provisioner, name, listing.as_ref().err(), began).await;

    let (provider, workers) = listing?;
    if workers.is_empty() {
        return Ok(SweepOutcome::Completed);
    }

    let Ok(view) = provisioner.handle.read(provisioner.handle.deadline(READ_TIMEOUT)).await else {
        return Ok(SweepOutcome::StateUnavailable);
    };
    let is_orphan = |entry: &WorkerEntry| {
        let id = entry.worker.parse::<WorkerId>().ok();
        id.and_then(|id| view.state.provisioned_worker(id)).is_none_or(|provisioned| provisioned.gone_at.is_some())
    };

    let mut swept = Ok(SweepOutcome::Completed);
    for entry in workers.into_iter().filter(is_orphan) {
        tracing::info!(worker = entry.worker, "removing an orphaned worker");
        hodei_state::failpoint!("provision::before-sweep");
        // Continue after a failure, so that one stuck worker does not block the others.
        if let Err(failure) = provider.destroy(&entry.id).await {
            swept = Err(failure);
        }
    }
    swept
}
