//! Lets fractions fill a GPU that preemption frees, before one of them preempts for another.
//!
//! Only the first fraction on a GPU has victims and a reservation. The others wait, and then
//! [join](crate::placement::planner::fractions) it like any shared GPU. The tasks of an array count only on the GPUs that
//! are freed for that array.

use hodei_state::{
    ids::WorkerId,
    limit::{LimitBound, Measure},
    registry::Capacity,
};

use super::{tasks::has_tasks, victims::Victims};
use crate::placement::planner::{Planner, Request, limits::start_count, reserved::Reservation};

/// What waiting fractions will take beside the job for which a GPU is being freed.
#[derive(Clone, Copy, Default)]
pub(super) struct Joiners {
    hundredths: u32,
    others: Capacity,
}

impl Planner<'_> {
    /// Whether the job will fit on a GPU that is being freed for another fraction. If so, it counts on that GPU.
    pub(in crate::placement::planner) fn awaits_freed_gpu(&mut self, request: &Request<'_>) -> bool {
        let state = self.cx.state;
        let Some(share) = request.demand.gpu_share.filter(|_| !has_tasks(state, request.job.id)) else { return false };
        let needed = request.demand.requested().without_gpus();

        let is_for_fraction = |first: &&Reservation| first.is_guaranteed && first.footprint.shares_gpu;
        let is_of_other_job = |first: &&Reservation| first.job != request.job.id && first.tasks.is_empty();
        let firsts = self.waitlist.reserved.all().filter(is_for_fraction).filter(is_of_other_job);
        let firsts = firsts.filter_map(|first| {
            let worker = state.worker(*first.workers.keys().next()?)?;
            Some((first.job, first.footprint.requested, state.gpu_share(state.job(first.job)?)?, worker))
        });

        for (first, requested, first_share, worker) in firsts.collect::<Vec<_>>() {
            let joiners = self.preemption.joiners.get(&first).copied().unwrap_or_default();
            let fits = first_share.payer == share.payer
                && share.fraction.fit_count(first_share.fraction.hundredths() + joiners.hundredths) > 0
                && request.demand.verdict_on(state, worker, self.cx.now.stamp).allows()
                && self.free_after_victims(worker.id).minus(&requested).minus(&joiners.others).can_hold(&needed);
            if fits {
                let hundredths = joiners.hundredths + share.fraction.hundredths();
                self.preemption.joiners.insert(first, Joiners { hundredths, others: joiners.others.plus(&needed) });
                return true;
            }
        }
        false
    }

    /// How many further tasks of an array will fit on the GPU that is freed on a worker for one task. `earlier` tasks,
    /// including that one, already count on the worker.
    pub(super) fn joining_tasks(&mut self, request: &Request<'_>, worker: WorkerId, earlier: u32) -> u32 {
        let Some(share) = request.demand.gpu_share else { return 0 };
        let on_worker = self.free_after_victims(worker).fit_count(&request.demand.requested().without_gpus());
        let beside_earlier = u32::try_from(on_worker).unwrap_or(u32::MAX).saturating_sub(earlier);
        beside_earlier.min(share.fraction.fit_count(share.fraction.hundredths()))
    }

    /// How many tasks of an array with a fraction its limits allow, apart from those on GPUs.
    pub(super) fn max_fractions(&self, request: &Request<'_>) -> u32 {
        let state = self.cx.state;
        let left =
            |bound: LimitBound| (bound, bound.max.saturating_sub(self.decisions.limits.counted(state, bound.key)));
        start_count(state.limits_on(request.job).filter(|bound| bound.key.1 != Measure::Gpus).map(left)).max(1)
    }

    fn free_after_victims(&mut self, id: WorkerId) -> Capacity {
        let cx = self.cx;
        let victims = self.preemption.victims.get_or_insert_with(|| Victims::new(cx));
        let free = cx.state.worker(id).map_or_default(|worker| self.fleet.free_on(worker));
        free.plus(&victims.stopping.on_worker(id))
    }
}
