//! What each pool could do for a job: the rules by which [`hodei_scheduler::provision()`] chooses, and what
//! [`hodei_scheduler::explain::explain`] tells people.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

pub use super::ends::exited;
use super::{
    ends::{SHORTAGE_TIMEOUT_MS, gpu_deadline, is_unused},
    orders::{MachineOrder, is_unconnected, made_by, will_fit},
    prospect::prospect,
};
use crate::{
    demand::Demand,
    explain::verdict::{Blocker, PoolVerdict},
};
pub use hodei_state::provider::with_default;
use hodei_state::{
    State,
    providers::{IMAGE_FAILURE_WINDOW_MS, counted, image_failures, is_custom, is_written_off, size_of},
};
use hodei_state::{
    delivery::SHORT_ATTEMPT_MS,
    fit,
    ids::{Millis, WorkerId},
    provider::{
        Failure, MadeWorker, PROVIDER_BACKOFF_RANGE_MS, Phase, Pool, Provider, ProviderState, Trouble, backoff_ms,
    },
    registry::Capacity,
    spec::JobSpec,
};

/// How often workers of an image are tried before its jobs fail.
const IMAGE_TRIES: usize = 3;
/// The time before the next try, by the number of failures so far.
const IMAGE_RETRY_DELAYS_MS: [u64; 3] = [0, 2_000, 10_000];
/// The longest time before the next try with an image if something fails for the moment.
const MAX_RETRY_DELAY_MS: u64 = 60_000;
/// The most classes of waiting jobs that are compared with a worker.
const MAX_WAITING: usize = 1_000;

/// How well a pool's machines suit a job. The least is the best, and the fields count in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PoolRank {
    affinity: Reverse<i64>,
    unneeded_gpus: u32,
    /// Cores, memory and storage of the order.
    size: (u64, u64, u64),
    /// Cores, memory and slots of the pool. They decide between pools that order just what the job asks for.
    usual_size: (u64, u64, u32),
}

pub(super) fn rank(state: &State, pool: &Pool, provider: Option<&str>, demand: &Demand, now: Millis) -> PoolRank {
    let needed = demand.requested();
    let size = pool.size_for(&needed);
    let usual = with_default(pool.size);
    let provider = provider.and_then(|name| state.provider(name));
    let worker = prospect(state, pool, provider, WorkerId(0), size, now).worker;
    PoolRank {
        affinity: Reverse(fit::affinity(fit::preferences(&demand.spec), &worker)),
        unneeded_gpus: size.gpu.max(worker.capacity.gpu).saturating_sub(needed.gpu),
        size: (size.cpu_millis, size.memory_mb, size.storage_mb),
        usual_size: (usual.cpu_millis, usual.memory_mb, usual.slots),
    }
}

/// All pools with their verdicts, in the order in which a job tries them.
pub(super) fn ranked<'a>(state: &'a State, demand: &Demand, now: Millis) -> Vec<(&'a Pool, PoolVerdict)> {
    let mut pools: Vec<_> = state.pools().map(|pool| (pool, verdict(state, pool, demand, now))).collect();
    pools.sort_by_cached_key(|(pool, verdict)| {
        let provider = match verdict {
            PoolVerdict::Serves { provider, .. } => Some(provider),
            _ => pool.providers.first(),
        };
        rank(state, pool, provider.map(String::as_str), demand, now)
    });
    pools
}

/// The pool whose worker a job waits for, or else the one that would order a worker for it now.
pub(crate) fn chosen(state: &State, demand: &Demand, now: Millis) -> Option<String> {
    if let Some(made) = awaited(state, demand, now) {
        return Some(made.pool.clone());
    }
    let serves = |pool: &&Pool| matches!(verdict_at_size(state, pool, demand, now), PoolVerdict::Serves { .. });
    ranked(state, demand, now).into_iter().map(|(pool, _)| pool).find(serves).map(|pool| pool.name.clone())
}

/// What a pool could do for a job with this spec.
pub(crate) fn verdict(state: &State, pool: &Pool, demand: &Demand, now: Millis) -> PoolVerdict {
    if demand.unfit.pools.contains(&pool.name) {
        return PoolVerdict::Declines;
    }
    let image = fit::image(&demand.spec);
    let size = |provider: &Provider| MachineOrder::new(state, pool, provider, demand).size;
    let objection = |provider: &Provider| MachineOrder::new(state, pool, provider, demand).objection(now);
    let (provider, one) = match provider_of(state, pool, image, size, now, objection) {
        Ok(found) => found,
        Err(verdict) => return verdict,
    };
    let order = MachineOrder::new(state, pool, provider, demand);
    let one = one || order.is_try();
    let size = order.size;
    match tries(state, pool, image, now) {
        RetryAllowance::Now => PoolVerdict::Serves { provider: provider.name.clone(), size, one },
        RetryAllowance::One => PoolVerdict::Serves { provider: provider.name.clone(), size, one: true },
        RetryAllowance::Fails(verdict) => verdict,
    }
}

/// When the pool tries the next machine for a job that did not fit the last one, if that is still to come.
pub(crate) fn next_try(state: &State, pool: &Pool, demand: &Demand, now: Millis) -> Option<Millis> {
    let providers = pool.providers.iter().filter_map(|name| state.provider(name));
    providers
        .filter_map(|provider| MachineOrder::new(state, pool, provider, demand).next_try())
        .filter(|at| *at > now)
        .min()
}

/// The pools that a spec names and that do not exist.
pub fn missing<'a>(state: &'a State, spec: &'a JobSpec) -> impl Iterator<Item = &'a str> {
    fit::pools(spec).filter(|name| state.pool(name).is_none())
}

/// What each pool could do for a job with this spec, ordered by name. Those that the job wants in vain are among them.
pub(crate) fn verdicts(state: &State, demand: &Demand, now: Millis) -> Vec<(String, PoolVerdict)> {
    let mut verdicts: Vec<_> =
        state.pools().map(|pool| (pool.name.clone(), verdict_at_size(state, pool, demand, now))).collect();
    verdicts.extend(missing(state, &demand.spec).map(|name| (name.to_string(), PoolVerdict::Missing)));
    verdicts.sort_by(|a, b| a.0.cmp(&b.0));
    verdicts
}

/// Like [`verdict`], but a pool without room for another worker is [`PoolVerdict::Full`]. If its provider fails, that
/// is why: workers that have failed take up room until the engine says that nothing is left of them.
fn verdict_at_size(state: &State, pool: &Pool, demand: &Demand, now: Millis) -> PoolVerdict {
    match verdict(state, pool, demand, now) {
        PoolVerdict::Serves { provider, .. } if size_of(state, pool, &provider) >= pool.max as usize => {
            match state.provider(&provider).and_then(|provider| provider.trouble.clone()) {
                // The next try comes when one of them is gone, and nobody knows when that is.
                Some(trouble) => PoolVerdict::Trouble { provider, trouble: Trouble { next_try: Millis(0), ..trouble } },
                None => PoolVerdict::Full { max: pool.max },
            }
        }
        verdict => verdict,
    }
}

/// The workers to release even if jobs wait for them: those that are too old, and those that their pool would not order any more.
/// Beyond a pool's maximum, those that have not started go first, then those that are being made, then idle ones, and among equals
/// the newest.
pub(crate) fn unwanted(state: &State, now: Millis) -> BTreeSet<WorkerId> {
    let mut workers: Vec<_> = state.made_workers().filter(|made| !made.is_over()).collect();
    workers.sort_by_cached_key(|made| {
        let is_idle = state.live_attempts(made.id).next().is_none();
        (made.is_coming(), made.is_coming() && made.phase != Phase::Started, !made.takes_jobs(), is_idle)
    });
    let mut kept = BTreeMap::<&str, u32>::new();
    let mut unwanted = BTreeSet::new();
    for made in workers {
        let kept = kept.entry(&made.pool).or_default();
        let is_disabled =
            state.provider(&made.provider).is_some_and(|provider| provider.state == ProviderState::Disabled);
        let would_order = |pool: &Pool| {
            let is_alike = (sized_by_pool(pool, made.size) == pool.size || !pool.has_fixed_size())
                && made.team() == pool.team()
                && !made.more.has(MadeWorker::OUTDATED);
            *kept < pool.max && pool.providers.contains(&made.provider) && is_alike
        };
        let is_old = expiry(state, made).is_some_and(|at| at <= now);
        if is_disabled || is_old || !state.pool(&made.pool).is_some_and(would_order) {
            unwanted.insert(made.id);
        } else {
            *kept += 1;
        }
    }
    unwanted
}

/// The part of an order that its pool decides. If that names no disk, the job does.
fn sized_by_pool(pool: &Pool, order: Capacity) -> Capacity {
    if pool.size.storage_mb == 0 { Capacity { storage_mb: 0, ..order } } else { order }
}

/// When a worker reaches its pool's maximum age, or has lacked a GPU for too long. Before its first job, that fails its order.
pub(super) fn expiry(state: &State, made: &MadeWorker) -> Option<Millis> {
    let max_age_ms = state.pool(&made.pool)?.max_age_ms();
    let old_at = max_age_ms.and_then(|ms| Some(state.worker(made.id)?.registered_at.plus(ms)));
    old_at.into_iter().chain(gpu_deadline(state, made).filter(|_| !is_unused(state, made))).min()
}

/// Whether a worker for the job is on its way, or could be made now.
pub(crate) fn may_serve(state: &State, demand: &Demand, now: Millis) -> bool {
    state.pools().next().is_some() && blocker(state, demand, now) == Some(Blocker::Making)
}

/// What the pools do about a job for which there is no room: whether a worker is being made, or cannot be made now.
/// `None`: no pool has workers for the job.
pub(crate) fn blocker(state: &State, demand: &Demand, now: Millis) -> Option<Blocker> {
    if coming(state, demand).next().is_some() {
        return Some(Blocker::Making);
    }
    let verdicts = state.pools().map(|pool| verdict_at_size(state, pool, demand, now));
    let blockers = verdicts.filter_map(|verdict| match verdict {
        PoolVerdict::Serves { .. } => Some(Blocker::Making),
        PoolVerdict::Full { .. } | PoolVerdict::Trouble { .. } | PoolVerdict::ImageFails { .. } => {
            Some(Blocker::NotMade)
        }
        PoolVerdict::Missing
        | PoolVerdict::OtherImages
        | PoolVerdict::Unsuitable
        | PoolVerdict::Barred(_)
        | PoolVerdict::Declines
        | PoolVerdict::TooSmall(_)
        | PoolVerdict::EndsTooSoon { .. }
        | PoolVerdict::NoProvider => None,
    });
    blockers.min()
}

/// Of the workers that are on their way for jobs with this spec, the oldest order of the best pool.
pub(crate) fn awaited<'a>(state: &'a State, demand: &'a Demand, now: Millis) -> Option<&'a MadeWorker> {
    coming(state, demand).min_by_key(|made| {
        let rank = state.pool(&made.pool).map(|pool| rank(state, pool, Some(&made.provider), demand, now));
        (rank, made.wanted_at)
    })
}

/// The workers that are on their way and could take a job with this spec.
fn coming<'a>(state: &'a State, demand: &'a Demand) -> impl Iterator<Item = &'a MadeWorker> {
    state.made_workers().filter(move |made| is_unconnected(state, made) && will_fit(state, made, demand))
}

/// The waiting jobs that could run on a worker which is being made; one of each class.
fn waiting<'a>(state: &'a State, made: &'a MadeWorker) -> impl Iterator<Item = Demand> + 'a {
    let heads = state.indexes().queue.heads().take(MAX_WAITING);
    let demands = heads.filter_map(|(order, _)| Demand::of(state, state.queued_job(order)?));
    demands.filter(move |demand| will_fit(state, made, demand))
}

/// Whether a job waits that a worker like the ordered one could run.
pub(super) fn is_awaited(state: &State, made: &MadeWorker) -> bool {
    waiting(state, made).next().is_some()
}

/// The least that jobs have asked for which wait for a worker that is being made. What is 0 here may be only a default
/// in the worker's size.
#[must_use]
pub fn asked(state: &State, made: &MadeWorker) -> Capacity {
    let needs = waiting(state, made).map(|demand| demand.requested());
    let least = needs.reduce(|least, needed| Capacity {
        slots: least.slots.min(needed.slots),
        cpu_millis: least.cpu_millis.min(needed.cpu_millis),
        memory_mb: least.memory_mb.min(needed.memory_mb),
        storage_mb: least.storage_mb.min(needed.storage_mb),
        gpu: least.gpu.min(needed.gpu),
    });
    least.unwrap_or_default()
}

/// Whether another provider could make a worker for a job that waits for this one. Then nobody has to wait until the
/// engine of this one has room.
#[must_use]
pub fn has_alternative(state: &State, made: &MadeWorker) -> bool {
    let others = || {
        let pools = state.pools().flat_map(|pool| pool.providers.iter().map(move |name| (pool, name)));
        let known = pools.filter_map(|(pool, name)| Some((pool, state.provider(name)?)));
        known.filter(|(_, provider)| provider.name != made.provider && provider.state == ProviderState::Active)
    };
    waiting(state, made).any(|demand| {
        others().any(|(pool, provider)| {
            let order = MachineOrder::new(state, pool, provider, &demand);
            provider.trouble.is_none()
                && provider.unfit_troubles(&pool.name).all(|trouble| trouble.next_try <= state.stamp())
                && provider.serves(pool, fit::image(&demand.spec))
                && order.misfit(state.stamp()).is_none()
                && no_place(state, provider, order.size, state.stamp()).is_none()
                && (pool.name == made.pool || size_of(state, pool, &provider.name) < pool.max as usize)
        })
    })
}

/// What the pool could do for a worker of its own image that no job needs yet.
pub(crate) fn warm(state: &State, pool: &Pool, now: Millis) -> Option<(String, Capacity)> {
    let size = with_default(pool.size);
    let (provider, _) = provider_of(state, pool, None, |_| size, now, |_| None).ok()?;
    let works = matches!(tries(state, pool, None, now), RetryAllowance::Now);
    works.then(|| (provider.name.clone(), size))
}

/// The first of a pool's providers that makes workers of this size now, and whether only one should be tried.
/// `objection` says why a provider's workers would be of no use.
fn provider_of<'a>(
    state: &'a State,
    pool: &Pool,
    image: Option<&str>,
    size: impl Fn(&Provider) -> Capacity,
    now: Millis,
    objection: impl Fn(&Provider) -> Option<PoolVerdict>,
) -> Result<(&'a Provider, bool), PoolVerdict> {
    let mut objected = None;
    let mut blocked = None;
    let mut first: Option<(&Provider, Trouble)> = None;
    let known = || pool.providers.iter().filter_map(|name| state.provider(name));
    if known().next().is_some() && !known().any(|provider| provider.serves(pool, image)) {
        return Err(PoolVerdict::OtherImages);
    }
    for provider in known().filter(|provider| provider.serves(pool, image)) {
        if provider.state != ProviderState::Active {
            continue;
        }
        if let Some(verdict) = objection(provider) {
            objected.get_or_insert(verdict);
            continue;
        }
        let lately = [
            unfit(state, provider, pool, now),
            no_place(state, provider, size(provider), now),
            passing(state, provider, pool, image, now),
        ];
        let lately: Vec<_> = lately.into_iter().flatten().collect();
        let one = !lately.is_empty();
        match provider.trouble.clone().into_iter().chain(lately).find(|trouble| trouble.next_try > now) {
            Some(trouble) if first.as_ref().is_none_or(|(_, first)| trouble.next_try < first.next_try) => {
                first = Some((provider, trouble));
            }
            Some(_) => {}
            None if is_blocked(state, pool, provider) => blocked = blocked.or(Some((provider, one))),
            None => return Ok((provider, one)),
        }
    }
    if let Some(found) = blocked.filter(|_| first.is_none()) {
        return Ok(found);
    }
    Err(first.map_or(objected.unwrap_or(PoolVerdict::NoProvider), |(provider, trouble)| PoolVerdict::Trouble {
        provider: provider.name.clone(),
        trouble,
    }))
}

/// Whether the provider's written-off workers take the rest of the pool's room. The pool's other providers can still use it.
fn is_blocked(state: &State, pool: &Pool, provider: &Provider) -> bool {
    counted(state, pool, &provider.name).any(|made| is_written_off(state, made))
        && size_of(state, pool, &provider.name) >= pool.max as usize
}

/// Whether the provider's last machines for the pool were of no use, and no later one has kept a job for long.
fn unfit(state: &State, provider: &Provider, pool: &Pool, now: Millis) -> Option<Trouble> {
    let has_lasted =
        |made: &MadeWorker| state.live_attempts(made.id).any(|one| one.assigned_at.plus(SHORT_ATTEMPT_MS) <= now);
    let holds =
        |trouble: &Trouble| !made_by(state, pool, provider).any(|made| made.wanted_at > trouble.at && has_lasted(made));
    let mut trouble = provider.unfit_troubles(&pool.name).filter(holds).max_by_key(|trouble| trouble.next_try)?;
    let is_new = |made: &MadeWorker| is_unused(state, made) && now < made.active_at.plus(2 * SHORTAGE_TIMEOUT_MS);
    if made_by(state, pool, provider).any(|made| is_unconnected(state, made) || is_new(made)) {
        // The try that is under way decides.
        trouble.next_try = trouble.next_try.max(now.plus(IMAGE_RETRY_DELAYS_MS[1]));
    }
    Some(trouble)
}

/// Whether an engine had no place lately for a worker of this size or a smaller one, and none of this size was made
/// since. Jobs that need less do not suffer from that.
fn no_place(state: &State, provider: &Provider, size: Capacity, now: Millis) -> Option<Trouble> {
    let of_provider = || state.made_workers().filter(|made| made.provider == provider.name);
    let worked = of_provider().filter(|made| works(made) && made.size.holds(&size)).map(|made| made.wanted_at).max();
    let alike = of_provider().filter(|made| size.holds(&made.size) && worked.is_none_or(|at| made.active_at > at));
    trouble_of(state, provider, &alike.collect::<Vec<_>>(), Failure::is_of_size, now)
}

fn works(made: &MadeWorker) -> bool {
    made.phase == Phase::Enrolled || made.assigned > 0
}

/// Whether something failed for the moment when a worker of this image was made, and none was made since. Jobs with
/// other images do not suffer from that.
fn passing(state: &State, provider: &Provider, pool: &Pool, image: Option<&str>, now: Millis) -> Option<Trouble> {
    let alike = state.made_workers().filter(|made| {
        made.provider == provider.name
            && made.image.as_deref() == image
            // Without an image of the job, it is the pool's.
            && (image.is_some() || made.pool == pool.name)
    });
    let alike: Vec<_> = alike.collect();
    let worked = alike.iter().filter(|made| works(made)).map(|made| made.wanted_at).max();
    let since: Vec<_> = alike.into_iter().filter(|made| worked.is_none_or(|worked| made.active_at > worked)).collect();
    trouble_of(state, provider, &since, Failure::is_passing, now)
}

/// The newest failure among these workers of a provider, and when to try again. If the engine lacked room, the end of
/// another worker is the time for the next try.
fn trouble_of(
    state: &State,
    provider: &Provider,
    alike: &[&MadeWorker],
    counts: fn(Failure) -> bool,
    now: Millis,
) -> Option<Trouble> {
    let mut failed: Vec<_> = alike
        .iter()
        .filter_map(|made| match &made.phase {
            Phase::Failed { failure, message } if counts(*failure) => Some((*made, *failure, message)),
            _ => None,
        })
        .collect();
    failed.sort_by_key(|(made, ..)| made.active_at);
    let (newest, failure, message) = *failed.last()?;
    let times = count_tries(failed.iter().map(|(made, ..)| *made));
    let at = newest.active_at;
    let longest = if failure.is_of_size() { PROVIDER_BACKOFF_RANGE_MS.1 } else { MAX_RETRY_DELAY_MS };
    let mut next_try = at.plus(backoff_ms(times).min(longest));
    if provider.lacked_room(failure) {
        // One that went while the newest try was under way may have been too late for it.
        let went = |made: &MadeWorker| {
            let had_none = matches!(made.phase, Phase::Failed { failure, .. } if provider.lacked_room(failure));
            let had_room = made.assigned > 0 || (made.engine_id.is_some() && !had_none);
            made.gone_at.filter(|at| had_room && *at >= newest.wanted_at)
        };
        let of_provider = state.made_workers().filter(|made| made.provider == provider.name);
        next_try = of_provider.filter_map(went).min().map_or(next_try, |went| next_try.min(went.max(at)));
    }
    if alike.iter().any(|made| made.is_coming()) {
        // The try that is under way decides.
        next_try = next_try.max(now.plus(IMAGE_RETRY_DELAYS_MS[1]));
    }
    Some(Trouble { failure, message: message.clone(), times, at, next_try })
}

/// How many tries these workers were, in the order of their failures. Those ordered before a failure was known belong to its try.
fn count_tries<'a>(failed: impl Iterator<Item = &'a MadeWorker>) -> u32 {
    let mut tries = 0;
    let mut ended = None;
    for made in failed {
        if ended.is_none_or(|ended| made.wanted_at > ended) {
            (tries, ended) = (tries + 1, Some(made.active_at));
        }
    }
    tries
}

/// Whether another worker of an image may be tried.
enum RetryAllowance {
    /// As many as needed.
    Now,
    /// Only one, because others have failed.
    One,
    /// Not now.
    Fails(PoolVerdict),
}

fn tries(state: &State, pool: &Pool, image: Option<&str>, now: Millis) -> RetryAllowance {
    let of_image = || state.made_workers().filter(|made| made.pool == pool.name && made.image.as_deref() == image);
    let failed = image_failures(state, &pool.name, image, now);
    let (Some((oldest, ..)), Some((newest, failure, message))) = (failed.first(), failed.last()) else {
        return RetryAllowance::Now;
    };
    let fails = |next_try| {
        let failure = *failure;
        let message = (*message).clone();
        let first = oldest.wanted_at;
        RetryAllowance::Fails(PoolVerdict::ImageFails { failure, message, next_try, first })
    };
    // One outage of the nodes fails all machines that leave their queue meanwhile.
    let count = if is_custom(state, newest) {
        count_tries(failed.iter().map(|(made, ..)| *made)) as usize
    } else {
        failed.len()
    };
    let Some(pause) = IMAGE_RETRY_DELAYS_MS.get(count).filter(|_| count < IMAGE_TRIES) else {
        // Some machines of a provider may be broken while others work.
        let others_may_work = of_image().any(|made| is_custom(state, made) && !made.is_over());
        let next = newest.active_at.plus(IMAGE_FAILURE_WINDOW_MS).max(now.plus(IMAGE_RETRY_DELAYS_MS[1]));
        return fails(others_may_work.then_some(next));
    };
    let next = newest.active_at.plus(*pause);
    if of_image().any(MadeWorker::is_coming) {
        // The try that is under way decides.
        return fails(Some(next.max(now.plus(IMAGE_RETRY_DELAYS_MS[1]))));
    }
    if next > now { fails(Some(next)) } else { RetryAllowance::One }
}
