//! Places gangs ([`hodei_state::gang`]) on the best workers that have free capacity, all members at once or none.
//!
//! A waiting gang is handled like a large job ([`super::backfill`]). A single reservation covers all of its workers,
//! and never blocks a job with an earlier reservation. So two gangs cannot deadlock by each holding workers that the
//! other needs.

use hodei_state::fit;

use super::{
    Request,
    fleet::{Fleet, Placement},
    ranking::Ranking,
    reserved::Reservations,
};

impl Fleet<'_> {
    /// Chooses a distinct worker for each member of a gang, or returns why the gang must wait.
    pub(super) fn best_for_gang(
        &mut self,
        ranking: &Ranking,
        request: &Request<'_>,
        reserved: &Reservations,
    ) -> Placement {
        let Request { job, demand, .. } = request;
        let machines = demand.machines;
        let with_capacity = ranking.best().count();
        self.probes += with_capacity;

        let worker = |index: usize| self.candidates[index].worker;
        let is_avoided = |index: &usize| job.avoid_worker == Some(worker(*index).id);
        let can_take = |index: &usize| self.can_take(*index, request, reserved);

        // Take one more of the best workers than the gang needs, and then drop one: the worker on which the gang has
        // just failed if it is among them, or else the worst.
        let mut best: Vec<_> = ranking.best().filter(can_take).take(machines + 1).collect();
        best.sort_by_key(is_avoided);
        best.truncate(machines);
        // Order the ranks by address, because programs assume that the first host of a sorted list is rank 0.
        best.sort_by(|a, b| fit::compare(worker(*a).address(), worker(*b).address()));

        // Use the avoided worker only if no other suitable worker is about to send a heartbeat.
        let uses_avoided = best.iter().any(is_avoided);
        let stale = ranking.stale.iter().filter(|index| !is_avoided(index) && can_take(index));
        let expected_heartbeats =
            stale.filter(|index| self.cx.memory.may_answer(worker(**index), &demand.spec, self.cx.now.mono)).count();
        let awaits_replacement = uses_avoided && expected_heartbeats > 0;
        if best.len() == machines && !awaits_replacement {
            let member = |index: &usize| Some((*index, self.assignment(ranking, *index, demand)?));
            if let Some(members) = best.iter().map(member).collect() {
                return Placement::Round(members);
            }
        }

        // The gang cannot start now. Ask the workers whose heartbeat is too old for a new one.
        let fits_after_heartbeat = best.len() + expected_heartbeats >= machines;
        let has_unfit = ranking.best().any(|index| demand.unfit.has(worker(index).id));
        self.heartbeats.asked.extend(ranking.stale.iter().map(|index| self.candidates[*index].worker.id));
        if has_unfit {
            Placement::OnlyUnfit { fits_after_heartbeat }
        } else {
            Placement::Nowhere { fits_after_heartbeat, reserved: with_capacity >= machines }
        }
    }
}
