//! Finds a worker for each waiting job, in the order of the scheduler ([`QueueOrder`]).
//!
//! A job counts on the free capacity of a worker, or orders a worker, or claims a place in a full pool. In each case it
//! is charged to its share and its limits as if it had started. If a job gets nothing, the rest of its class is
//! skipped. So the work depends on the capacity and on the number of classes, not on the number of jobs. With very many
//! classes, a walk takes several calls ([`WalkProgress`]).

use std::collections::{BTreeMap, VecDeque};

use hodei_state::{
    MAX_REMOVALS,
    command::Command,
    extensions::Extensions,
    ids::{JobId, Millis, Now},
    index::queue::{JobClass, class_of},
    job::Job,
    provider::{Pool, Provider},
    providers::counted_pool_size,
    registry::Capacity,
};
use imbl::OrdSet;

use super::{
    MAX_ORDERS, PlannedWorker, Provisioner,
    available::{Allocation, AvailableWorker, Offer},
};
use crate::placement::{
    demand::{Demand, UnfitWorkers},
    memory::{LeaderMemory, WalkProgress},
    order::{QueueItem, QueueOrder, shares::Shares},
    planner::{
        Context,
        limits::{PlannedBorrowing, PlannedUsage},
        overdue_jobs,
        reserved::Precedence,
    },
    pools::{self, next_try, ranked},
    verdict::PoolVerdict,
};

/// Maximum number of classes that one call examines.
const MAX_CLASSES: usize = 1_000;
/// Maximum number of workers that one call examines, summed over all classes.
const MAX_PROBES: usize = 200_000;

/// The search for workers for one class, which all of its jobs share within a call.
struct ClassSearch<'a> {
    demand: Demand,
    /// The indexes of the available workers on which the class may still fit, best first.
    candidates: VecDeque<usize>,
    /// How many available workers have been considered for `candidates`. Each order appends another worker.
    known: usize,
    /// What the pools would order, best first. Computed when the first job fits on no available worker.
    offers: Option<Vec<Offer<'a>>>,
    /// How many more jobs to skip, because they were declined and perhaps no worker can start them.
    in_doubt: u64,
}

impl<'a> Provisioner<'a> {
    /// Finds a second machine for each kind of job that only one worker has declined. That shows whether the job or the
    /// first machine is at fault ([`crate::placement::start_checks`]).
    pub(super) fn serve_trials(&mut self, memory: &LeaderMemory) {
        let state = self.state;
        for job in memory.start_checks.trials(state) {
            let Some(demand) = memory.demand(state, job) else { continue };
            let item =
                (state.queue_position(job, &demand.spec), class_of(job, &demand.spec, state.job_options(job.id)));
            let mut search = self.search(demand, 0);
            self.serve(job, item, &mut search, None, 1);
        }
    }

    /// Finds workers for the waiting jobs, except in the classes that earlier calls of this walk have handled.
    pub(super) fn serve_all(&mut self, memory: &LeaderMemory, now: Now) {
        let state = self.state;
        let cx = Context { state, memory, now };
        let handled_classes = memory.provision_progress.as_ref().map_or_default(|progress| progress.handled.clone());
        let skipped = handled_classes.clone();
        let mut order = QueueOrder::new(state, Some(&memory.recent_usage), now, move |class| skipped.contains(&class));
        if let Some(overdue) = overdue_jobs(cx, order.shares()).first() {
            order.put_first(overdue.item);
        }

        // The search of each class seen so far. It becomes `None` once the class can get no more workers.
        let mut searches = BTreeMap::<JobClass, Option<ClassSearch<'a>>>::new();
        // For each array that the walk will visit again, how many of its tasks are already handled.
        let mut served_tasks = BTreeMap::<JobId, u64>::new();
        let mut limits = PlannedUsage::default();
        let mut borrowing = PlannedBorrowing::default();
        let mut attempts_left = memory.attempts_left(state);

        while let Some(item @ (position, class)) = order.next() {
            if self.result.orders.len() >= MAX_ORDERS {
                // The next call sees these orders in the state, and restarts at the head of the queue.
                return;
            }

            // Find or start the search of the job's class. A plain `continue` skips the rest of the class.
            let Some(job) = state.queued_job(position) else { continue };
            let is_over_budget = searches.len() >= MAX_CLASSES || self.probes >= MAX_PROBES;
            if is_over_budget && !searches.contains_key(&class) {
                return self.pause(handled_classes, &searches);
            }
            let entry = searches.entry(class).or_insert_with(|| self.begin_class(cx, job, item));
            let Some(search) = entry else { continue };

            // Count the tasks that need a worker, without those that a start check, a limit or the attempt cap blocks.
            let handled_before = served_tasks.get(&job.id).copied().unwrap_or_default();
            let startable_tasks = state.array(job.id).map_or(1, |array| u64::from(array.startable().max(1)));
            let waiting_tasks = startable_tasks - handled_before;
            let declined_tasks = waiting_tasks.min(search.in_doubt);
            search.in_doubt -= declined_tasks;

            let within_limits = limits.allowed_starts(state, job).min(borrowing.allowed_starts(state, job, &limits));
            let allowed_starts = attempts_left.min(within_limits.into());
            let max_per_turn = if order.shares().is_some() { 1 } else { u64::MAX };
            let tasks = (waiting_tasks - declined_tasks).min(allowed_starts).min(max_per_turn);

            // Find their workers, and charge the tasks as if they had started.
            let allocation = self.serve(job, item, search, order.shares(), tasks);
            attempts_left -= allocation.tasks;
            let starts = u32::try_from(allocation.tasks).unwrap_or(u32::MAX);
            limits.add(state, job, starts);
            borrowing.add(state, job, starts);
            order.charge(job, &search.demand.requested(), usize::try_from(allocation.tasks).unwrap_or(usize::MAX));

            // Close the class, or return to this array later, or continue with the next job of the class.
            let handled_now = declined_tasks + allocation.tasks;
            if allocation.closes_class || allowed_starts == 0 {
                *entry = None;
            } else if handled_now < waiting_tasks {
                served_tasks.insert(job.id, handled_before + handled_now);
                order.put(item);
            } else {
                order.continue_class(item);
            }
        }

        self.saw_all = !self.is_resumed && self.result.orders.len() < MAX_ORDERS;
    }

    /// Saves the walk's progress for the next call, which skips the finished classes. If fewer than half are finished,
    /// it skips all examined classes, so that the walk always advances.
    fn pause(&mut self, mut handled: OrdSet<JobClass>, searches: &BTreeMap<JobClass, Option<ClassSearch<'a>>>) {
        let finished = searches.values().filter(|search| search.is_none()).count();
        let skips_all = finished < searches.len().div_ceil(2);
        handled.extend(searches.iter().filter(|(_, search)| skips_all || search.is_none()).map(|(class, _)| *class));

        self.result.progress = Some(WalkProgress { handled, claims: self.full.claims.clone() });
        self.wake(self.now);
    }

    /// Starts the search for a class. Returns `None` if its jobs are postponed, or a limit blocks them.
    fn begin_class(&mut self, cx: Context<'_>, job: &Job, (position, class): QueueItem) -> Option<ClassSearch<'a>> {
        if self.reserved.blocking_limit(self.state, job, position).is_some()
            || cx.memory.is_postponed(self.state, job.id)
        {
            return None;
        }

        let mut demand = cx.demand(job)?;
        // Exclude the workers that have declined the job only if another can start it. Otherwise the job may be at
        // fault.
        if demand.unfit.is_in_doubt {
            demand.unfit = UnfitWorkers::default();
        }
        Some(self.search(demand, cx.memory.start_checks.in_doubt(class)))
    }

    fn search(&mut self, demand: Demand, in_doubt: u64) -> ClassSearch<'a> {
        let known = self.available.len();
        self.probes += known;
        ClassSearch { candidates: self.best_first(&demand).into(), known, offers: None, in_doubt, demand }
    }

    /// The indexes of the available workers that have capacity for a job: existing workers first, then ordered ones by
    /// the rank of their pools. Without this order, a small job could take the large machine that was ordered for a
    /// later job, which would then order another.
    fn best_first(&self, demand: &Demand) -> Vec<usize> {
        let has_capacity = |available: &AvailableWorker<'_>| available.fit_count(demand) > 0;
        let mut indexes: Vec<_> =
            (0..self.available.len()).filter(|index| has_capacity(&self.available[*index])).collect();

        let mut ranks = BTreeMap::new();
        indexes.sort_by_cached_key(|index| {
            let available = &self.available[*index];
            let pool = available.ordered_from()?;
            let provider = available.worker.provider.as_deref();
            let rank = || pools::rank(self.state, pool, provider, demand, self.now);
            Some(*ranks.entry((&pool.name, provider)).or_insert_with(rank))
        });
        indexes
    }

    /// Finds workers for a job, or for `tasks` tasks of an array.
    fn serve(
        &mut self,
        job: &Job,
        (position, class): QueueItem,
        search: &mut ClassSearch<'a>,
        shares: Option<&Shares<'_>>,
        tasks: u64,
    ) -> Allocation {
        let precedence = self.reserved.precedence(self.state, job, position);
        let precedence = self.reserved.with_demand(self.state, precedence, &search.demand);
        let mut left = tasks - self.allocate(search, precedence, tasks);

        // The remaining tasks need new workers, from the best pool that is not full.
        while left > 0 {
            let demand = &search.demand;
            let offers = search.offers.get_or_insert_with(|| self.offers(demand, class));
            offers.retain(|offer| !offer.is_trial || !self.is_trying(offer.pool, &offer.provider, offer.size));

            let can_grow =
                |offer: &&Offer<'_>| offer.workers + self.ordered_count(offer.pool) < offer.pool.max as usize;
            let served = match offers.iter().find(can_grow) {
                Some(offer) => self.order(offer, demand, left),
                None => self.await_full_pools(job, demand, offers, shares, left),
            };

            left -= served.tasks;
            if served.closes_class || served.tasks == 0 {
                return Allocation { tasks: tasks - left, closes_class: true };
            }
        }
        Allocation { tasks, closes_class: false }
    }

    /// Allocates free capacity of the available workers to up to `tasks` tasks, and returns how many fit.
    fn allocate(&mut self, search: &mut ClassSearch<'a>, precedence: Precedence, tasks: u64) -> u64 {
        search.candidates.extend(search.known..self.available.len());
        search.known = self.available.len();

        let mut left = tasks;
        while let Some(&index) = search.candidates.front().filter(|_| left > 0) {
            let available = &mut self.available[index];
            let free = self.reserved.usable_capacity(available.worker.id, available.free, precedence);
            let fit_count = if self.reserved.awaits_gpus(&available.worker, precedence) {
                free.fit_count(&search.demand.needed_on(&available.worker))
            } else {
                search.demand.fit_count(&available.worker, &free, &available.shared_gpus)
            };

            let has_capacity =
                available.jobs_left > 0 && fit_count > 0 && !self.released.contains(&available.worker.id);
            if has_capacity && available.suits(self.state, &search.demand, self.now) {
                left -= available.take(&search.demand, fit_count.min(left));
                self.needed.insert(available.worker.id);
            } else {
                search.candidates.pop_front();
            }
        }
        tasks - left
    }

    /// Orders a worker for up to `tasks` tasks, unless this call has reached [`MAX_ORDERS`].
    fn order(&mut self, offer: &Offer<'a>, demand: &Demand, tasks: u64) -> Allocation {
        if self.result.orders.len() >= MAX_ORDERS {
            return Allocation { tasks: 0, closes_class: true };
        }

        let mut worker = AvailableWorker::for_job(self.state, offer, demand, self.now);
        self.add_order(offer.pool, &offer.provider, demand.containers(), offer.size);
        let taken = worker.take(demand, tasks);
        self.available.push(worker);
        Allocation { tasks: taken, closes_class: offer.is_trial }
    }

    /// What the pools would order for a class, best first. Also schedules a call for the end of each backoff, and fails
    /// the jobs if a pool has given up on their image and no other pool serves them.
    fn offers(&mut self, demand: &Demand, class: JobClass) -> Vec<Offer<'a>> {
        let mut offers = Vec::new();
        let mut given_up = None;
        for (pool, verdict) in ranked(self.state, demand, self.now) {
            match verdict {
                PoolVerdict::Serves { provider, size, is_trial } => {
                    let workers = counted_pool_size(self.state, pool, &provider);
                    offers.push(Offer { pool, provider, size, is_trial, workers });
                }
                PoolVerdict::ImageFails { next_try: None, failure, message, first_try } => {
                    given_up = Some((first_try, format!("{}: {message}", failure.name())));
                }
                PoolVerdict::ImageFails { next_try: Some(at), .. } => {
                    // Wait for this pool's retry instead of trying the image in worse pools.
                    self.wake(at);
                    return offers;
                }
                PoolVerdict::ProviderFails { error, .. } => self.wake(error.next_try),
                PoolVerdict::Unsuitable | PoolVerdict::TooSmall(_) | PoolVerdict::EndsTooSoon { .. } => {
                    if let Some(at) = next_try(self.state, pool, demand, self.now) {
                        self.wake(at);
                    }
                }
                PoolVerdict::Missing
                | PoolVerdict::OtherImages
                | PoolVerdict::NoServices
                | PoolVerdict::ServiceForbidden { .. }
                | PoolVerdict::Restricted(_)
                | PoolVerdict::Declines
                | PoolVerdict::OverQuota
                | PoolVerdict::NoProvider
                | PoolVerdict::Full { .. } => {}
            }
        }

        if let Some((first, message)) = given_up.filter(|_| offers.is_empty()) {
            self.give_up(class, first, message);
        }
        offers
    }

    /// Fails the jobs of a class whose image does not work, if they were queued by `first`, when the image was first
    /// tried.
    fn give_up(&mut self, class: JobClass, first: Millis, message: String) {
        let mut jobs: Vec<JobId> = Vec::new();
        for order in self.state.indexes().queue.of_class(class).take(MAX_REMOVALS) {
            let job = self.state.queued_job(order).filter(|job| self.state.queued_at(job) <= first);
            jobs.extend(job.map(|job| job.id));
        }
        if !jobs.is_empty() {
            self.result.commands.push(Command::FailJobs { jobs, message, extensions: Extensions::default() });
        }
    }

    /// Whether this call has already ordered such a machine from a custom provider. After a failure, one machine is
    /// enough to test the provider, however many classes wait.
    fn is_trying(&self, pool: &Pool, provider: &str, size: Capacity) -> bool {
        let is_same =
            |order: &PlannedWorker| order.pool == pool.name && order.provider == provider && order.size == size;
        self.state.provider(provider).is_some_and(Provider::is_custom) && self.result.orders.iter().any(is_same)
    }
}
