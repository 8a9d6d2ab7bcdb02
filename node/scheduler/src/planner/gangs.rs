//! Places gangs ([`hodei_state::gang`]): on the best workers that have room now, all at once or not at all.
//!
//! A gang that waits is handled like a large job (`backfill`). Its one reservation covers all of its workers, and binds no holder
//! of an earlier one. So two gangs never hold a part of what the other needs.

use hodei_state::fit;

use super::{
    Request,
    fleet::{Fleet, Placement},
    ranking::Ranking,
    reserved::Reserved,
};

impl Fleet<'_> {
    pub(super) fn best_for_gang(&mut self, ranking: &Ranking, request: &Request<'_>, reserved: &Reserved) -> Placement {
        let Request { job, demand, .. } = request;
        let machines = demand.machines;
        let with_room = ranking.best().count();
        self.probes += with_room;
        let worker = |at: usize| self.candidates[at].worker;
        let is_avoided = |at: &usize| job.avoid == Some(worker(*at).id);
        let takes = |at: &usize| self.takes(*at, request, reserved);
        let mut best: Vec<_> = ranking.best().filter(takes).take(machines + 1).collect();
        best.sort_by_key(is_avoided);
        best.truncate(machines);
        // Programs take the first name of a sorted list of hosts for that of rank 0.
        best.sort_by(|a, b| fit::order(worker(*a).address(), worker(*b).address()));
        let uses_avoided = best.iter().any(is_avoided);
        let stale = ranking.stale.iter().filter(|at| !is_avoided(at) && takes(at));
        let awaited =
            stale.filter(|at| self.cx.memory.may_answer(worker(**at), &demand.spec, self.cx.now.mono)).count();
        if best.len() == machines && !(uses_avoided && awaited > 0) {
            let member = |at: &usize| Some((*at, self.assignment(ranking, *at, demand)?));
            if let Some(members) = best.iter().map(member).collect() {
                return Placement::Round(members);
            }
        }
        let hopeful = best.len() + awaited >= machines;
        let has_unfit = ranking.best().any(|at| demand.unfit.has(worker(at).id));
        self.heartbeats.asked.extend(ranking.stale.iter().map(|at| self.candidates[*at].worker.id));
        match has_unfit {
            true => Placement::OnlyUnfit { hopeful },
            false => Placement::Nowhere { hopeful, reserved: with_room >= machines },
        }
    }
}
