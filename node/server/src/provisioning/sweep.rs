//! Removes orphaned workers from an engine: those whose node died between two steps, or whose rows are gone.

use std::time::Duration;

use hodei_providers::{Failure, WorkerEntry};
use hodei_state::ids::WorkerId;
use tokio::time::{Instant, interval};

use super::{Provisioner, RETRY_DELAY, engines::EngineResult, trouble::Lists};

/// Orphans must be removed within 30 seconds, which includes the time that the sweep takes.
const SWEEP_INTERVAL: Duration = Duration::from_secs(20);
const READ_TIMEOUT: Duration = Duration::from_secs(10);

enum SweepOutcome {
    Completed,
    /// The state could not be read, for example during an election.
    StateUnavailable,
}

/// Sweeps one engine at once and then every [`SWEEP_INTERVAL`]. Never ends by itself.
pub(super) async fn run(acting: Provisioner, name: String, engine: EngineResult) {
    let mut every = interval(SWEEP_INTERVAL);
    every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut lists = Lists::default();

    loop {
        every.tick().await;
        match sweep(&acting, &name, &engine, &mut lists).await {
            Ok(SweepOutcome::Completed) => {}
            Ok(SweepOutcome::StateUnavailable) => every.reset_after(RETRY_DELAY),
            Err(failure) => tracing::debug!(provider = name, %failure, "cannot sweep an engine"),
        }
    }
}

/// Lists the engine's workers before reading the state. In the opposite order, a node that stalls in between could
/// remove a worker that was ordered after its read.
async fn sweep(
    acting: &Provisioner,
    name: &str,
    engine: &EngineResult,
    lists: &mut Lists,
) -> Result<SweepOutcome, Failure> {
    let began = Instant::now();
    let listed: Result<_, Failure> = async {
        let provider = engine.as_deref().map_err(Clone::clone)?;
        let can_list = acting.describe(name, provider).await?;
        let listed = if can_list { provider.list().await? } else { Vec::new() };
        Ok((provider, listed))
    }
    .await;
    lists.report(acting, name, listed.as_ref().err(), began).await;

    let (provider, listed) = listed?;
    if listed.is_empty() {
        return Ok(SweepOutcome::Completed);
    }

    let Ok(view) = acting.handle.read(acting.handle.deadline(READ_TIMEOUT)).await else {
        return Ok(SweepOutcome::StateUnavailable);
    };
    let unwanted = |one: &WorkerEntry| {
        let id = one.worker.parse::<WorkerId>().ok();
        id.and_then(|id| view.state.made_worker(id)).is_none_or(|made| made.gone_at.is_some())
    };

    let mut swept = Ok(SweepOutcome::Completed);
    for one in listed.into_iter().filter(unwanted) {
        tracing::info!(worker = one.worker, "removing an orphaned worker");
        hodei_state::failpoint!("provision::before-sweep");
        // Continue after a failure, so that one stuck worker does not block the others.
        if let Err(failure) = provider.destroy(&one.id).await {
            swept = Err(failure);
        }
    }
    swept
}
