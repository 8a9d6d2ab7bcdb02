//! The walk through the queue: what the plan does with each job.

use hodei_state::{
    gang::{Assignment, PORTS},
    ids::WorkerId,
    job::Job,
};

use super::{
    Context, Planner, Request, WalkStep, fleet::Placement, overdue_jobs, preemption::preempts_for, reserved::Precedence,
};
use crate::placement::{
    demand::{DemandKey, key_of},
    order::{QueueItem, families::Timeouts},
};

/// Why the walk visits a job.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    /// The job is next in the queue.
    InOrder,
    /// The job was deferred for backfill, and has the shortest estimated run time of the deferred jobs.
    Overtaking,
}

impl<'a> Planner<'a> {
    /// Walks the queue as long as any job could be placed. If `last` is given, the walk continues even without free
    /// capacity, and stops after the first job of that class.
    pub(super) fn walk(&mut self, last: Option<QueueItem>) {
        if self.can_continue() || last.is_some() {
            self.prepare_order(last);
        }

        while self.can_continue() || (last.is_some() && self.can_decide()) {
            let Some(item) = self.order.next() else {
                // The walk has reached the end. Place the jobs that were deferred for backfill. That may add the next
                // jobs of their classes to the walk.
                if self.overtakers.is_empty() || !self.can_continue() {
                    self.skipped.has_more_classes = self.order.is_truncated();
                    return;
                }
                self.backfill();
                continue;
            };

            match self.place(item, Turn::InOrder) {
                WalkStep::AfterOvertakers => {
                    self.order.put(item);
                    self.backfill();
                }
                _ if last.is_some_and(|(_, class)| class == item.1) => return,
                next => self.take_step(item, next),
            }
        }
    }

    /// Puts the overdue job first. Ensures that the walk visits `last`, and each job that others may be waiting for
    /// because it has a reservation.
    fn prepare_order(&mut self, last: Option<QueueItem>) {
        self.waitlist.overdue = overdue_jobs(self.cx, self.order.shares()).first().copied();
        if let Some(overdue) = self.waitlist.overdue {
            self.order.put_first(overdue.item);
        }

        let reserving = self.waitlist.reserved.all().map(|reservation| reservation.class);
        for class in reserving.chain(last.map(|(_, class)| class)) {
            self.order.pin(class);
        }
    }

    fn can_continue(&self) -> bool {
        (self.fleet.has_free_slot() || self.preemption.is_possible(self.cx.state)) && self.can_decide()
    }

    fn can_decide(&self) -> bool {
        !self.decisions.is_full(self.cx) && !self.is_over_budget()
    }

    /// Whether the plan has used up its work budget, and should leave the rest of the queue to the next plan.
    pub(super) fn is_over_budget(&self) -> bool {
        self.fleet.is_over_budget() || self.skipped.is_over_budget()
    }

    fn take_step(&mut self, item: QueueItem, next: WalkStep) {
        match next {
            WalkStep::SameJob | WalkStep::AfterOvertakers => self.order.put(item),
            WalkStep::NextInClass => self.order.continue_class(item),
            WalkStep::SkipClass => {}
            WalkStep::SkipFamily { gap_ms } => {
                let gap_ms = gap_ms.max(self.missed_gap_to_join_ms(item));

                // A worker that ends too soon for this job takes jobs with a shorter timeout, and those with none.
                let (_, class) = item;
                let lifetime_ms = self.fleet.outlasted_ms(class.timeout_ms());
                let timeouts = Timeouts { longest_ms: gap_ms.max(lifetime_ms), allows_none: lifetime_ms.is_some() };
                self.order.narrow_family(class.family, timeouts);
            }
        }
    }

    /// Places the jobs that were deferred because they overtake a reservation, shortest first. Under fair share it
    /// places only one and returns the others to the walk, because each start can change the order.
    fn backfill(&mut self) {
        let has_weights = self.order.shares().is_some();
        let before = self.decisions.commands.len();
        while let Some(item) = self.overtakers.pop_shortest() {
            if !self.can_continue() {
                continue;
            }
            if has_weights && self.decisions.commands.len() > before {
                self.skipped.job();
                self.order.put(item);
                continue;
            }
            match self.place(item, Turn::Overtaking) {
                WalkStep::NextInClass if !has_weights => self.overtake_with_next(item),
                next => self.take_step(item, next),
            }
        }
    }

    /// Continues the class of a job that has just backfilled. The next job becomes a backfill candidate too if it has
    /// the same priority. Otherwise it takes its normal turn in the walk.
    fn overtake_with_next(&mut self, item: QueueItem) {
        let Some(next @ (order, _)) = self.order.behind(item) else { return };
        let ((priority, ..), _) = item;
        let job = self.cx.state.queued_job(order).filter(|_| order.0 == priority);
        match job {
            Some(job) => self.overtakers.push(next, self.waitlist.reserved.precedence(self.cx.state, job, order)),
            None => self.order.put(next),
        }
    }

    /// Tries to place a job, or tasks of an array. Returns how the walk continues.
    fn place(&mut self, item: QueueItem, turn: Turn) -> WalkStep {
        if let Some(next) = self.join_shared_gpu(item, turn) {
            return next;
        }
        let request = match self.request(item, turn) {
            Ok(request) => request,
            Err(next) => return next,
        };

        // Reservations are expensive, so those of the jobs ahead are computed only if this job could start or preempt.
        // Those reservations may cover the chosen worker, so choose again afterwards.
        let mut placement = self.choose(&request);
        let may_preempt = !placement.takes_capacity() && self.preemption.may_serve(self.cx.state, request.precedence);
        if self.waitlist.has_claims() && (placement.has_capacity() || may_preempt) {
            self.waitlist.settle(&self.decisions);
            placement = self.choose(&request);
        }

        if turn == Turn::InOrder {
            // A job that would overtake a reservation is deferred, so that the shortest such job can go first.
            if placement.takes_capacity() && self.waitlist.is_overtaking(&request, || self.fleet.workers_of(&placement))
            {
                self.overtakers.push(item, request.precedence);
                return WalkStep::SkipClass;
            }
            // The deferred jobs are ahead in the queue, so they must be placed before this job takes anything.
            if (placement.takes_capacity() || may_preempt) && !self.overtakers.is_empty() {
                return WalkStep::AfterOvertakers;
            }
        }

        self.place_tasks(&request, placement)
    }

    /// Runs all checks of a job that do not involve workers. Returns the job's request if it passes them. `Err` is not
    /// a failure: it means that the job is not placed now, and says how the walk continues.
    fn request(&mut self, item @ (order, class): QueueItem, turn: Turn) -> Result<Request<'a>, WalkStep> {
        let Context { state, memory, .. } = self.cx;
        if self.skipped.classes.contains(&class) {
            return Err(WalkStep::SkipClass);
        }
        let job = state.queued_job(order).ok_or(WalkStep::SkipClass)?;
        if memory.is_postponed(state, job.id) {
            return Err(self.skipped.class(class));
        }

        // If this job may not be reordered with the jobs that were deferred for backfill, those go first.
        let mut precedence = Precedence::of(state, job, order);
        if turn == Turn::InOrder && !self.overtakers.admits(precedence) {
            return Err(WalkStep::AfterOvertakers);
        }

        // Run the cheap checks before decoding the spec: is a limit full, or has an equal demand already failed to fit?
        let may_free_limits = self.preemption.may_serve(state, precedence) || preempts_for(state, job.id);
        if !may_free_limits && self.decisions.limits.allowed_starts(state, job) == 0 {
            self.waitlist.await_limits(job, item, precedence, &self.decisions);
            return Err(self.skipped.class(class));
        }

        let key = key_of(state, job, class, self.fleet.outlasted_ms(class.timeout_ms()));
        if self.is_known_not_to_fit(job, key, precedence) {
            return Err(self.skipped.class(class));
        }

        let demand = self.cx.demand(job).ok_or(WalkStep::SkipClass)?;
        precedence.run_time = memory.estimates.of(state, job, &demand.spec);
        precedence = self.waitlist.reserved.with_demand(state, precedence, &demand);

        // Check the limits again, now also against the reservations of the jobs ahead.
        if self.waitlist.has_claims_on_limits(job, &self.decisions) {
            self.waitlist.settle(&self.decisions);
        }
        if self.waitlist.allowed_starts(job, precedence, &self.decisions) == 0 {
            return Err(self.await_limits(&Request { job, item, demand, key, precedence }, turn));
        }

        if demand.unfit.awaits_check {
            return Err(self.skipped.unfit_job(class));
        }
        if self.decisions.startable(state, job) == 0 {
            return Err(WalkStep::NextInClass);
        }
        Ok(Request { job, item, demand, key, precedence })
    }

    /// Whether a job is within its limits, but has no better chance of a worker than an equal demand that got none.
    fn is_known_not_to_fit(&self, job: &Job, key: DemandKey, precedence: Precedence) -> bool {
        let state = self.cx.state;
        self.skipped.demands.contains(&key)
            && self.waitlist.reserved.of(job.id).is_none()
            && !self.preemption.may_serve_better(state, key, precedence)
            && self.decisions.limits.allowed_starts(state, job) > 0
    }

    /// Handles a job that a limit blocks: preempts attempts for it, or else claims a reservation.
    fn await_limits(&mut self, request: &Request<'_>, turn: Turn) -> WalkStep {
        let state = self.cx.state;
        let Request { job, item, precedence, .. } = *request;
        let (_, class) = item;
        if preempts_for(state, job.id) || self.awaits_freed_gpu(request) {
            return self.skipped.job();
        }

        let may_preempt = self.preemption.may_serve(state, precedence)
            && !request.demand.unfit.awaits_check
            && self.decisions.startable(state, job) > 0
            && self.fleet.heartbeats.awaiting_better.is_empty();
        if may_preempt && turn == Turn::InOrder && !self.overtakers.is_empty() {
            return WalkStep::AfterOvertakers;
        }
        if may_preempt && self.preempt(request) {
            return self.skipped.class(class);
        }

        self.waitlist.await_limits(job, item, precedence, &self.decisions);
        self.skipped.class_behind(class, self.waitlist.reserved.missed_gap_ms(precedence))
    }

    fn choose(&mut self, request: &Request<'_>) -> Placement {
        let machines = request.demand.machines;
        let lacks_port = machines > 1 && self.cx.state.indexes().ports.len() >= PORTS.len();
        if lacks_port || self.decisions.attempts_left(self.cx) < machines as u64 {
            return Placement::NO_CAPACITY;
        }
        self.fleet.choose(request, &self.waitlist.reserved)
    }

    /// Executes a placement. An array keeps starting tasks as long as they fit, but only one per turn under fair share.
    fn place_tasks(&mut self, request: &Request<'_>, mut placement: Placement) -> WalkStep {
        let Request { job, precedence, .. } = *request;
        let mut tasks = self.decisions.startable(self.cx.state, job);
        tasks = tasks.min(self.waitlist.allowed_starts(job, precedence, &self.decisions));

        while let Placement::On(index, assignment) = placement {
            self.start(request, index, assignment);
            if request.demand.gpu_share.is_some() {
                return self.step_after_fraction(job);
            }

            tasks = tasks.saturating_sub(1);
            if tasks == 0 {
                return WalkStep::NextInClass;
            }
            if self.order.shares().is_some() || !self.can_continue() {
                return WalkStep::SameJob;
            }
            placement = self.choose(request);
        }
        self.place_otherwise(request, placement)
    }

    /// Assigns a job, or one task, to a candidate.
    pub(super) fn start(&mut self, request: &Request<'_>, index: usize, assignment: Assignment) {
        self.record_start(request, [assignment.session.worker].into_iter());
        self.fleet.take(index, &request.demand);
        self.decisions.assign(self.cx.state, request.job, assignment);
    }

    /// Executes every placement except an assignment to a single worker: starts a gang, or records why the job waits.
    /// Returns how the walk continues.
    fn place_otherwise(&mut self, request: &Request<'_>, placement: Placement) -> WalkStep {
        let Request { job, item: (_, class), .. } = *request;
        let workers = self.fleet.workers_of(&placement);
        self.skipped.record_retry(&request.demand);

        match placement {
            Placement::Round(members) => {
                self.record_start(request, workers.into_iter());
                for (index, _) in &members {
                    self.fleet.take(*index, &request.demand);
                }
                let assignments = members.into_iter().map(|(_, assignment)| assignment).collect();
                self.decisions.start_round(self.cx.state, job.id, assignments);
                WalkStep::NextInClass
            }
            Placement::AwaitBetter { better, fallback } => {
                self.record_start(request, workers.into_iter());
                self.fleet.await_better(request, better, fallback);
                self.skipped.job()
            }
            Placement::On(..) | Placement::OnlyAvoided => self.skipped.job(),
            // Capacity is already being freed and reserved for this job.
            _ if preempts_for(self.cx.state, job.id) || self.awaits_freed_gpu(request) => self.skipped.job(),
            Placement::OnlyUnfit { fits_after_heartbeat } => {
                self.await_capacity(request, fits_after_heartbeat);
                self.skipped.unfit_job(class)
            }
            Placement::Nowhere { fits_after_heartbeat, reserved } => {
                self.await_capacity(request, fits_after_heartbeat);
                // Skip equal demands too, unless only a reservation is in the way: a shorter job might still backfill.
                if reserved || self.preemption.held_back == Some(job.id) {
                    return self.skipped.class_behind(class, self.waitlist.reserved.missed_gap_ms(request.precedence));
                }
                // Equal demands may still preempt or reserve on a worker that only this job avoids.
                if request.demand.unfit.avoided_until.is_empty() {
                    self.skipped.demands.insert(request.key);
                    self.preemption.record_unplaced(self.cx.state, request);
                }
                self.skipped.class(class)
            }
        }
    }

    /// Charges a job that is about to start to its limits and its share, and releases its reservation.
    fn record_start(&mut self, request: &Request<'_>, workers: impl Iterator<Item = WorkerId>) {
        let held: Vec<_> = workers.filter_map(|worker| self.fleet.holding_on(worker, &request.demand)).collect();
        self.decisions.count(self.cx, request, &held);

        // A job that waits for a better worker holds capacity on two workers, but is charged for only one.
        for holding in held.iter().take(request.demand.machines) {
            self.order.charge(request.job, &holding.needed, 1);
        }
        self.waitlist.started(request.job.id, request.item, held.first().map(|holding| holding.worker));
    }

    /// Handles a job that fits on no worker: preempts attempts for it, or else claims a reservation.
    fn await_capacity(&mut self, request: &Request<'_>, fits_after_heartbeat: bool) {
        // Only the first waiting job of a class preempts or reserves, so stop if an earlier one was skipped.
        let (_, class) = request.item;
        if self.skipped.has_unfit_job(class) {
            return;
        }

        // Do not preempt if capacity may appear soon: after a heartbeat, or because a job that waits for a better
        // worker releases one of its two workers.
        let may_fit_soon = fits_after_heartbeat || !self.fleet.heartbeats.awaiting_better.is_empty();
        let has_guarantee = if may_fit_soon {
            self.waitlist.reserved.of(request.job.id).is_some_and(|reservation| reservation.is_guaranteed)
        } else {
            self.preempt(request)
        };
        if has_guarantee {
            return;
        }

        // A guarantee also binds the borrowers ahead of a job with a negative priority. The walk has passed them, so
        // drop the guarantee now, and plan again.
        let frees_borrowers = request.precedence.priority() < 0
            && self.waitlist.reserved.of(request.job.id).is_some_and(|reservation| reservation.is_guaranteed);
        self.waitlist.await_capacity(request);
        if frees_borrowers {
            self.waitlist.reserved.release(request.job.id);
            self.waitlist.has_released = true;
        }
    }
}
