//! Reads providers, pools and their workers, and records what providers deliver.

use std::cmp::Reverse;

use super::State;
use crate::format::{invalid::shorten, more::More};
use crate::model::{
    delivery::{Defect, Delivery},
    ids::{Caller, Millis, WorkerId},
    provider::{
        COST_CONTROL_LEVEL, Failure, MadeWorker, POOL_SHAPES_LEVEL, Phase, Pool, Provider, ProviderState, name_key,
    },
    registry::WorkerState,
};

/// Maximum number of deliveries in a provider's row. The oldest one is forgotten first.
const MAX_DELIVERIES: usize = 12;
/// Maximum length of the message about an unfit machine in a provider's row, in bytes.
const MAX_UNFIT_MESSAGE: usize = 200;
/// How long a failure of an image counts.
pub(crate) const IMAGE_FAILURE_WINDOW_MS: u64 = 60_000;

impl State {
    #[must_use]
    pub fn provider(&self, name: &str) -> Option<&Provider> {
        self.providers.get(&name_key(name))
    }

    /// All providers, in no particular order.
    pub fn providers(&self) -> impl Iterator<Item = &Provider> {
        self.providers.iter().map(|(_, provider)| provider)
    }

    #[must_use]
    pub fn pool(&self, name: &str) -> Option<&Pool> {
        self.pools.get(&name_key(name))
    }

    /// All pools, in no particular order.
    pub fn pools(&self) -> impl Iterator<Item = &Pool> {
        self.pools.iter().map(|(_, pool)| pool)
    }

    /// What the cluster knows of a worker that it makes or has made.
    #[must_use]
    pub fn made_worker(&self, worker: WorkerId) -> Option<&MadeWorker> {
        self.made_workers.get(&worker)
    }

    /// The workers that the cluster makes or has made, including those that went lately.
    pub fn made_workers(&self) -> impl DoubleEndedIterator<Item = &MadeWorker> {
        self.made_workers.iter().map(|(_, made)| made)
    }

    /// Whether the cluster has no more use for a worker that it has made, so that its agent should exit.
    #[must_use]
    pub fn is_dismissed(&self, worker: WorkerId) -> bool {
        self.made_worker(worker).is_some_and(MadeWorker::is_over)
    }

    /// Whether no job has had a process on a worker. Below [`COST_CONTROL_LEVEL`], an assignment counts as one.
    pub(crate) fn never_ran(&self, made: &MadeWorker) -> bool {
        made.assigned == 0 || (self.feature_level() >= COST_CONTROL_LEVEL && !made.more.has(MadeWorker::HAS_RUN))
    }

    /// Records that a job has a process on a worker. The first one proves that the pool's machines work.
    pub(crate) fn record_run(&mut self, id: WorkerId) {
        let is_first = |made: &&MadeWorker| self.feature_level() >= COST_CONTROL_LEVEL && self.never_ran(made);
        let Some(made) = self.made_worker(id).filter(is_first).cloned() else { return };
        self.forget_defect(&made, Defect::RanNothing);
        self.put_made(made.with(MadeWorker::HAS_RUN, &()));
    }

    /// Records that a job has finished on a worker, or has run for long. The first one proves that the pool's machines last.
    pub(crate) fn record_work(&mut self, id: WorkerId) {
        let Some(made) = self.unproven_machine(id).cloned() else { return };
        self.forget_defect(&made, Defect::FinishedNothing);
        self.put_made(made.with(MadeWorker::HAS_WORKED, &()));
    }

    /// Records that a worker has ended unasked under a short attempt. If it has done no work, it was billed in vain. This bounds the
    /// bill of many jobs that end their machines, each of which stays within its own bound.
    pub(crate) fn record_early_end(&mut self, id: WorkerId) {
        let Some(made) = self.unproven_machine(id) else { return };
        let Some(provider) = self.provider(&made.provider) else { return };
        let why =
            (Failure::StartTimeout, "machines end before they finish a job; check whether jobs end them".to_owned());
        self.write_provider(provider.with_unfit_machine(made, Defect::FinishedNothing, why, self.stamp()));
    }

    fn unproven_machine(&self, id: WorkerId) -> Option<&MadeWorker> {
        let made = self.made_worker(id).filter(|_| self.feature_level() >= COST_CONTROL_LEVEL)?;
        (!made.more.has(MadeWorker::HAS_WORKED) && is_custom(self, made)).then_some(made)
    }

    fn forget_defect(&mut self, made: &MadeWorker, defect: Defect) {
        if let Some(provider) =
            self.provider(&made.provider).and_then(|it| it.without_unfit_machines(&made.pool, Some(defect)))
        {
            self.write_provider(provider);
        }
    }

    /// Whether a machine has fewer GPUs than its pool orders for every worker. That is its defect, and says nothing of the next one.
    pub(crate) fn lacks_gpus(&self, made: &MadeWorker) -> bool {
        let (Some(pool), Some(worker)) = (self.pool(&made.pool), self.worker(made.id)) else { return false };
        worker.capacity.gpu < pool.size.gpu.min(made.size.gpu)
            && is_custom(self, made)
            && self.feature_level() >= COST_CONTROL_LEVEL
    }

    /// The workers of a pool that has changed from `old` to `new`, if they differ from its next ones in more than their rows record.
    pub fn outdated_workers<'a>(&'a self, old: &'a Pool, new: &'a Pool) -> impl Iterator<Item = &'a MadeWorker> {
        let all_differ =
            old.labels != new.labels || old.jobs_per_worker != new.jobs_per_worker || old.size.slots != new.size.slots;
        let architecture = (old.architecture() != new.architecture()).then(|| new.architecture());
        let differs = move |made: &MadeWorker| {
            // Only a worker's agent knows what the default architecture is.
            let is_named =
                |name: &Option<String>| self.worker(made.id).is_some_and(|it| name.as_ref() == Some(&it.architecture));
            all_differ
                || (made.image.is_none() && old.image != new.image)
                || architecture.as_ref().is_some_and(|name| !is_named(name))
        };
        self.made_workers().filter(move |made| made.pool == new.name && !made.is_over() && differs(made))
    }

    /// Starts or lengthens the backoff of a pool if this worker, which fails now, is a machine that was billed in vain.
    pub(crate) fn record_unfit(&mut self, made: &MadeWorker, failure: Failure, message: &str) {
        let Some(provider) = self.provider(&made.provider).filter(|provider| provider.is_custom()) else { return };
        // A machine may boot and fail between two polls. A timeout or a lack of capacity means that it never left its queue.
        let has_booted = matches!(made.phase, Phase::Started | Phase::Enrolled)
            || (made.phase == Phase::Created && !failure.is_passing() && !failure.is_of_size());
        // An image may be the cause, and must not keep the jobs of others waiting.
        let counts = has_booted && made.image.is_none() && !failure.is_of_image();
        if self.feature_level() < COST_CONTROL_LEVEL || !counts || !self.never_ran(made) {
            return;
        }
        let why = (failure, shorten(message, MAX_UNFIT_MESSAGE));
        self.write_provider(provider.with_unfit_machine(made, Defect::RanNothing, why, self.stamp()));
    }

    /// Records what a custom provider has delivered, when the worker has opened its first session.
    pub(crate) fn record_delivery(&mut self, id: WorkerId) {
        let (Some(made), Some(worker)) = (self.made_worker(id), self.worker(id)) else { return };
        let Some(provider) = self.provider(&made.provider).filter(|provider| provider.is_custom()) else { return };
        if self.feature_level() < POOL_SHAPES_LEVEL || !worker.past_sessions.is_empty() || self.lacks_gpus(made) {
            return;
        }
        let mut deliveries = provider.deliveries();
        let last = deliveries.iter().position(|one| one.is_for(&made.pool, made.size)).map(|at| deliveries.remove(at));
        let unused_tries = last.map_or(1, |last| last.unused_tries.saturating_add((made.wanted_at > last.at).into()));
        deliveries.drain(..deliveries.len().saturating_sub(MAX_DELIVERIES - 1));
        deliveries.push(Delivery {
            pool: made.pool.clone(),
            ordered: made.size,
            capacity: worker.capacity,
            architecture: worker.architecture.clone(),
            lifetime_ms: worker.lifetime_ms(),
            at: self.stamp(),
            unused_tries,
            more: More::default(),
        });
        self.write_provider(provider.with_deliveries(&deliveries));
    }

    /// Ends the backoff for orders like this one, because its worker has got a job.
    pub(crate) fn record_use(&mut self, made: &MadeWorker) {
        let Some(provider) = self.provider(&made.provider) else { return };
        let mut deliveries = provider.deliveries();
        if let Some(last) = deliveries.iter_mut().find(|one| one.is_for(&made.pool, made.size) && one.unused_tries > 0)
        {
            last.unused_tries = 0;
            self.write_provider(provider.with_deliveries(&deliveries));
        }
    }

    /// Forgets what was delivered for a pool. Returns whether anything was known.
    pub(crate) fn forget_deliveries(&mut self, pool: &str) -> bool {
        let without = |provider: &Provider| {
            let (forgotten, kept): (Vec<_>, Vec<_>) =
                provider.deliveries().into_iter().partition(|one| one.pool == pool);
            let changed = provider.without_unfit_machines(pool, None);
            changed.or_else(|| (!forgotten.is_empty()).then(|| provider.clone())).map(|it| it.with_deliveries(&kept))
        };
        let changed: Vec<_> = self.providers().filter_map(without).collect();
        let was_known = !changed.is_empty();
        changed.into_iter().for_each(|provider| self.write_provider(provider));
        was_known
    }
}

/// How many of a pool's workers count against its maximum when it orders from this provider.
pub(crate) fn size_of(state: &State, pool: &Pool, provider: &str) -> usize {
    counted(state, pool, provider).count()
}

/// A worker counts from the wish to make it until nothing is left of it. One that is written off counts only for its own provider,
/// which may be unable to confirm for a long time that nothing is left.
pub(crate) fn counted<'a>(state: &'a State, pool: &Pool, provider: &str) -> impl Iterator<Item = &'a MadeWorker> {
    let left = state.made_workers().filter(move |made| made.pool == pool.name && made.gone_at.is_none());
    left.filter(move |made| made.provider == provider || !is_written_off(state, made))
}

/// Whether a worker that is not gone costs nothing, as far as the cluster can tell without its provider.
/// `apply` asks this, so a change of the answer needs a new feature level.
pub(crate) fn is_written_off(state: &State, made: &MadeWorker) -> bool {
    made.is_over()
        && state.feature_level() >= COST_CONTROL_LEVEL
        && (is_refused(state, made) || is_abandoned(state, made))
}

/// Whether the agent has exited or was removed, and its provider is out of order. The contract ends a machine with its agent.
fn is_abandoned(state: &State, made: &MadeWorker) -> bool {
    let is_out_of_order = |provider: &Provider| provider.trouble.is_some() || provider.state != ProviderState::Active;
    state.provider(&made.provider).is_some_and(|provider| provider.is_custom() && is_out_of_order(provider))
        && state.worker(made.id).is_some_and(|worker| worker.state == WorkerState::Terminated)
}

/// Whether the platform has clearly refused an order. After any other failure, such as a timeout, a machine may exist and be billed.
fn is_refused(state: &State, made: &MadeWorker) -> bool {
    matches!(made.phase, Phase::Failed { failure: Failure::NotAllowed | Failure::Quota | Failure::Unschedulable, .. })
        && made.engine_id.is_none()
        && state.identity(Caller::Agent(made.id)).is_none()
}

/// Whether a custom provider makes the worker.
pub(crate) fn is_custom(state: &State, made: &MadeWorker) -> bool {
    state.provider(&made.provider).is_some_and(Provider::is_custom)
}

/// The workers of a pool and image whose failures count against the image at this time, the oldest first.
pub(crate) fn image_failures<'a>(
    state: &'a State,
    pool: &str,
    image: Option<&str>,
    now: Millis,
) -> Vec<(&'a MadeWorker, Failure, &'a String)> {
    let of_image = || state.made_workers().filter(|made| made.pool == pool && made.image.as_deref() == image);
    let mut failed: Vec<_> = of_image()
        .filter_map(|made| match &made.phase {
            Phase::Failed { failure, message } if failure.is_of_image() => Some((made, *failure, message)),
            _ => None,
        })
        .collect();
    failed.sort_by_key(|(made, ..)| Reverse(made.active_at));
    // A machine may take longer than the window to fail. So a failure also counts as long as the try that followed it does.
    let mut tried: Vec<_> = of_image().filter(|made| made.is_coming()).map(|made| made.wanted_at).collect();
    failed.retain(|(made, ..)| {
        let window = made.active_at..made.active_at.plus(IMAGE_FAILURE_WINDOW_MS);
        let counts = window.end > now || (is_custom(state, made) && tried.iter().any(|at| window.contains(at)));
        tried.extend(counts.then_some(made.wanted_at));
        counts
    });
    failed.reverse();
    failed
}

/// Whether the row of a worker that is gone has to stay, because its failure counts and the next machines are still queued.
/// `apply` asks this, so a change of the answer needs a new feature level.
pub(crate) fn still_counts(state: &State, made: &MadeWorker) -> bool {
    let failures = || image_failures(state, &made.pool, made.image.as_deref(), state.stamp());
    state.feature_level() >= POOL_SHAPES_LEVEL
        && matches!(made.phase, Phase::Failed { failure, .. } if failure.is_of_image())
        && failures().iter().any(|(one, ..)| one.id == made.id)
}
