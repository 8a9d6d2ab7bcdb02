//! Places gangs ([`crate::gang`]): on the best workers that have room now, all at once or not at all.
//!
//! A gang that waits is handled like a large job (`waiting`). Its one reservation covers all of its workers, and binds no holder
//! of an earlier one. So two gangs never hold a part of what the other needs.

use super::{
    Placement, Planner,
    ranking::Ranking,
    reserved::{Rank, Resource},
};
use crate::command::Command;
use crate::format::more::More;
use crate::leader::demand::Demand;
use crate::model::{
    gang::{Assignment, PORTS},
    job::Job,
};
use crate::state::index::queue::{Class, Order};

impl Planner<'_> {
    pub(super) fn best_for_gang(&mut self, ranking: &Ranking, job: &Job, demand: &Demand, rank: Rank) -> Placement {
        let (machines, spec) = (demand.machines, &demand.spec);
        let is_capped = self.memory.attempts_left(self.state) < (self.commands.len() + machines) as u64;
        if is_capped || self.state.indexes.ports.len() >= PORTS.len() {
            return Placement::Nowhere { hopeful: false, reserved: false };
        }
        self.probes += ranking.best().count();
        let worker = |at: usize| self.candidates[at].worker;
        let is_avoided = |at: &usize| job.avoid == Some(worker(*at).id);
        let mut best: Vec<_> = ranking.best().filter(|at| self.takes(*at, demand, rank)).take(machines + 1).collect();
        best.sort_by_key(is_avoided);
        best.truncate(machines);
        let uses_avoided = best.iter().any(is_avoided);
        let stale = ranking.stale.iter().filter(|at| !is_avoided(at) && self.takes(**at, demand, rank));
        let awaited = stale.filter(|at| self.memory.may_answer(worker(**at), spec, self.now.mono)).count();
        if best.len() == machines && !(uses_avoided && awaited > 0) {
            let assignment = |at: usize| {
                let candidate = &self.candidates[at];
                let choice = ranking.choice(candidate, &self.weights, spec);
                Some((at, Assignment { on: worker(at).session_ref(), heartbeat: candidate.fresh(spec)?, choice }))
            };
            if let Some(members) = best.iter().copied().map(assignment).collect() {
                return Placement::Round(members);
            }
        }
        let hopeful = best.len() + awaited >= machines;
        let with_room: Vec<_> = ranking.best().map(|at| worker(at).id).collect();
        self.asked.extend(ranking.stale.iter().map(|at| self.candidates[*at].worker.id));
        if with_room.iter().any(|worker| demand.unfit.has(*worker)) {
            return Placement::OnlyUnfit { hopeful };
        }
        let reserved = with_room.len() >= machines;
        for worker in with_room.into_iter().filter(|_| reserved && self.order.shares().is_some()) {
            self.reserved.make_firm(Resource::Worker(worker), rank);
        }
        Placement::Nowhere { hopeful, reserved }
    }

    /// `members`: each with its candidate.
    pub(super) fn start_round(
        &mut self,
        job: &Job,
        demand: &Demand,
        item: (Order, Class),
        members: Vec<(usize, Assignment)>,
    ) {
        members.iter().for_each(|(at, _)| self.take(*at, demand));
        self.count(job, demand);
        self.blocked.started(item);
        self.tasks.insert(job.id, 1);
        let (round, members) = (self.state.next_round(job.id), members.into_iter().map(|(_, it)| it).collect());
        self.commands.push(Command::StartRound { gang: job.id, round, members, more: More::default() });
    }
}
