//! Forecasts when and where a waiting job can start, from the [`Timeline`]s of workers and limits.

use std::collections::BTreeMap;

use hodei_state::{
    State,
    footprint::with_services,
    ids::{JobId, Millis, WorkerId},
    index::{LiveAttempt, LiveKey},
    job::Job,
    limit::{Group, LimitBound, Measure},
    registry::{Capacity, Worker},
};

use super::timeline::{Ends, Span, Timeline};
use crate::placement::{
    demand::Demand,
    planner::{
        Context,
        blocked::BlockedJob,
        decisions::{Decisions, Holding},
        preemption::rule::attempt_gives_way,
        reserved::Precedence,
    },
};

/// Maximum number of attempts that one forecast reads. It prefers workers with few attempts, and exceeds this bound
/// only to include as many workers as the job needs.
const MAX_ATTEMPTS: usize = 10_000;

/// The workers that could run a job if they were empty.
pub(crate) fn eligible_workers<'a>(cx: Context<'a>, demand: &'a Demand) -> impl Iterator<Item = &'a Worker> {
    cx.state.known_workers().filter(move |worker| is_eligible(cx, demand, worker))
}

pub(crate) fn is_eligible(cx: Context<'_>, demand: &Demand, worker: &Worker) -> bool {
    demand.verdict_on(cx.state, worker, cx.now.stamp).allows()
        && cx.memory.may_take_jobs(cx.state, worker)
        && cx.memory.may_answer(worker, &demand.spec, cx.now.mono)
}

/// Whether enough workers could run the job if they were idle.
pub(crate) fn has_workers(cx: Context<'_>, demand: &Demand) -> bool {
    eligible_workers(cx, demand).nth(demand.machines - 1).is_some()
}

/// When a job is expected to fit both its workers and its resource quotas, if no other job starts meanwhile.
pub(crate) fn fits_at(cx: Context<'_>, job: &Job, demand: &Demand) -> Option<Millis> {
    let decisions = Decisions::default();
    let precedence = Precedence::of(cx.state, job, cx.state.queue_position(job, &demand.spec));
    let workers = Forecast::new(cx, demand, eligible_workers(cx, demand).collect(), None, Some(precedence), &decisions);

    let charged = ChargedAttempts::read(cx);
    let bounds = cx.state.limits_on(job).filter(|bound| bound.key.1 != Measure::Jobs);
    let by_limits =
        bounds.filter_map(|bound| charged.timeline(cx, bound, None, &decisions).fits_at(Ends::Expected, cx.now.stamp));
    by_limits.chain(workers.earliest(Ends::Expected, Ends::Expected).map(|(start, _)| start)).max()
}

fn with_estimate(cx: Context<'_>, job: JobId, span: Span, since: Option<Millis>) -> Span {
    span.with_estimate(since, cx.now.stamp, || cx.memory.estimates.mean_ms(cx.state, cx.state.job(job)?))
}

fn holding_of(state: &State, worker: WorkerId, job: JobId, needed: Capacity) -> Holding {
    let gpu_group = if state.indexes().shared_gpus.is_empty() { None } else { state.gpu_group(job) };
    Holding { worker, needed, gpu_group }
}

/// What the end of a live attempt frees. A fraction holds its GPU through its group.
fn freed_holding(state: &State, key @ (worker, job, _): LiveKey, needed: Capacity) -> Holding {
    let holding = holding_of(state, worker, job, state.freed_by(key, needed));
    let gpu_group = holding.gpu_group.filter(|_| state.freed_by(key, Capacity::ONE_GPU).gpu > 0);
    Holding { gpu_group, ..holding }
}

/// What attempts hold, and for how long. A shared GPU is an entry of its own, which lasts until its last attempt ends.
fn held_capacity(attempts: impl Iterator<Item = (Span, Holding)>) -> Vec<(Span, Capacity)> {
    let mut held = Vec::new();
    let mut shared_gpus = BTreeMap::<_, Span>::new();
    for (span, Holding { worker, mut needed, gpu_group }) in attempts {
        if let Some(group) = gpu_group {
            shared_gpus.entry((worker, group)).and_modify(|all| *all = all.union(span)).or_insert(span);
            needed = needed.without_gpus();
        }
        held.push((span, needed));
    }

    held.extend(shared_gpus.into_values().map(|span| (span, Capacity::ONE_GPU)));
    held
}

/// The timelines of the workers among which a reservation chooses.
pub(crate) struct Forecast {
    workers: BTreeMap<WorkerId, Timeline<Capacity>>,
    machines: usize,
    now: Millis,
}

impl Forecast {
    /// Builds the workers' timelines from their live attempts and the plan's `decisions` so far. The fillers that give
    /// way to `preempting` end now.
    pub(crate) fn new(
        cx: Context<'_>,
        demand: &Demand,
        mut workers: Vec<&Worker>,
        waiting: Option<&BlockedJob>,
        preempting: Option<Precedence>,
        decisions: &Decisions,
    ) -> Self {
        let mut forecast = Self { workers: BTreeMap::new(), machines: demand.machines, now: cx.now.stamp };
        let kept = waiting.map_or_default(|waiting| &waiting.workers[..]);
        let since = waiting.and_then(|waiting| waiting.since);
        let span_of = |job: JobId, live: &LiveAttempt| match preempting {
            Some(waiting) if attempt_gives_way(cx.state, job, live, waiting) => Span::giving_way(live, cx.now.stamp),
            _ => with_estimate(cx, job, Span::of(live, cx.now.stamp), since),
        };

        // The workers that the reservation already keeps come first, so that `MAX_ATTEMPTS` never excludes them.
        let mut attempts = 0;
        workers.sort_by_key(|worker| (!kept.contains(&worker.id), worker.used.slots));
        for worker in workers {
            attempts += worker.used.slots as usize;
            if attempts > MAX_ATTEMPTS && forecast.workers.len() >= demand.machines {
                break;
            }

            // Each attempt contributes the period for which it runs, and the capacity that it will free.
            let live = cx.state.indexes().live_on(worker.id).map(|(id, live)| {
                (span_of(id.job, live), freed_holding(cx.state, (worker.id, id.job, id.attempt), live.needed))
            });
            let planned = decisions.started_on(worker.id).map(|started| (started.span, started.holding));
            let gpu = cx.state.lasting_gpus(worker.id).unwrap_or(worker.capacity.gpu);
            let lasting = Capacity { gpu, ..worker.capacity };
            let needed = demand.footprint.on(&lasting);
            let timeline = Timeline::new(lasting, needed, held_capacity(live.chain(planned)));
            forecast.workers.insert(worker.id, timeline);
        }
        forecast
    }

    /// See [`Timeline::trust_estimates`].
    pub(super) fn trust_estimates(&mut self) {
        self.workers.values_mut().for_each(Timeline::trust_estimates);
    }

    /// The number of attempts that were read.
    pub(super) fn attempts(&self) -> usize {
        self.workers.values().map(Timeline::attempts).sum()
    }

    pub(super) fn newest_attempt(&self) -> Option<Millis> {
        self.workers.values().filter_map(Timeline::newest).max()
    }

    /// Whether the job could start beside the attempts that were assigned up to `until`, ignoring newer ones.
    pub(super) fn fits_beside_older(&self, until: Millis) -> bool {
        self.workers.values().filter(|timeline| timeline.fits_beside_older(until)).count() >= self.machines
    }

    /// The job's earliest start, and the workers on which it would start. Both arguments say whether to trust all
    /// predicted ends of running attempts, or only certain ones: `ends` for the start time, and `rely_on` for the
    /// capacity that each worker must keep free until then.
    pub(crate) fn earliest(&self, ends: Ends, rely_on: Ends) -> Option<(Millis, Vec<WorkerId>)> {
        // A job that needs n workers can start when the n-th worker becomes free.
        let fit_times = self.workers.iter().filter_map(|(id, timeline)| Some((timeline.fits_at(ends, self.now)?, *id)));
        let mut fit_times: Vec<_> = fit_times.collect();
        fit_times.sort_unstable();
        let (start, _) = *fit_times.get(self.machines - 1)?;

        // Among the workers that are free by then, prefer those that withhold the least from later jobs.
        fit_times.retain(|(at, _)| *at <= start);
        fit_times.sort_by_cached_key(|(_, id)| {
            let withheld = self.withheld(*id, start, rely_on);
            (withheld.gpu, withheld.cpu_millis, withheld.memory_mb, withheld.storage_mb, withheld.slots)
        });
        Some((start, fit_times.iter().take(self.machines).map(|(_, id)| *id).collect()))
    }

    /// When the job is expected to fit on all of these workers. Returns `None` if the list is empty, or contains a
    /// worker that is not in the forecast.
    pub(super) fn start_on(&self, workers: &[WorkerId]) -> Option<Millis> {
        let fit_times = workers.iter().map(|id| self.workers.get(id)?.fits_at(Ends::Expected, self.now));
        fit_times.collect::<Option<Vec<_>>>()?.into_iter().max()
    }

    /// See [`Timeline::released_by`].
    pub(crate) fn released_by(&self, worker: WorkerId, start: Millis, ends: Ends) -> Capacity {
        self.workers.get(&worker).map_or_default(|timeline| timeline.released_by(start, ends))
    }

    /// See [`Timeline::withheld`].
    fn withheld(&self, worker: WorkerId, start: Millis, ends: Ends) -> Capacity {
        self.workers.get(&worker).map_or_default(|timeline| timeline.withheld(start, ends))
    }
}

/// The live attempts of each queue, user and team, for the timelines of limits. A plan reads them once.
pub(super) struct ChargedAttempts(BTreeMap<Group, Vec<(JobId, Span, Holding)>>);

impl ChargedAttempts {
    pub(super) fn read(Context { state, now, .. }: Context<'_>) -> Self {
        let mut by_group = BTreeMap::<_, Vec<_>>::new();
        for (&(worker, job, _), live) in state.indexes().live.iter().take(MAX_ATTEMPTS) {
            let Some(row) = state.job(job) else { continue };
            // A job that requests no memory is charged the memory of its slot.
            let mut counted = live.needed;
            if counted.memory_mb == 0 {
                counted.memory_mb = state.slot_memory_mb(job, worker).unwrap_or_default();
            }
            let holding = holding_of(state, worker, job, with_services(counted, state.job_options(job)));
            for group in state.charged_groups(row) {
                by_group.entry(group).or_default().push((job, Span::of(live, now.stamp), holding));
            }
        }
        Self(by_group)
    }

    /// The timeline of a resource quota.
    pub(super) fn timeline(
        &self,
        cx: Context<'_>,
        bound: LimitBound,
        since: Option<Millis>,
        decisions: &Decisions,
    ) -> Timeline<u64> {
        let (group, measure) = bound.key;
        let live = self.0.get(&group).into_iter().flatten();
        let live = live.map(|(job, span, counted)| (with_estimate(cx, *job, *span, since), *counted));
        let planned =
            decisions.started().filter(|started| started.payer.is_in(group) && !started.lenders.contains(group));
        let all = live.chain(planned.map(|started| (started.span, started.holding)));
        let held: Vec<_> = held_capacity(all).into_iter().map(|(span, needed)| (span, measure.of(&needed))).collect();

        // Attempts beyond `MAX_ATTEMPTS` were not read. Assume that they never end.
        let read: u64 = held.iter().map(|(_, amount)| amount).sum();
        let unread = decisions.limits.counted(cx.state, bound.key).saturating_sub(read);
        Timeline::new(bound.max.saturating_sub(unread), bound.needed, held)
    }
}
