//! Hands out limits to whole pipelines, in the same order as to jobs: a pipeline stands in the queue like a job of priority 0 that
//! was submitted with it.
//!
//! A pipeline in turn (`state/index/admission.rs`) **claims** a place in each of its limits, which jobs behind it may not take. It gets
//! the limits that the jobs ahead have left and not reserved.
//!
//! Nobody keeps a limit while waiting for a pipeline, whose jobs may need that limit. This holds for claims, and for the reservations
//! of jobs (`backfill`). So each wait ends at a running job.

use std::{cmp::Reverse, collections::BTreeMap};

use hodei_state::{
    State,
    command::Command,
    ids::{PipelineId, Position},
    index::queue::Order,
    limit::{Group, Measure},
    more::More,
    pipeline::{LimitDemand, SCHEDULED_PIPELINES_LEVEL},
};

use super::Planner;

/// Maximum number of pipelines that one plan admits.
const MAX_ADMITTED: usize = 1_000;

fn in_turn(state: &State) -> impl Iterator<Item = (&LimitDemand, Order, PipelineId)> {
    let is_scheduled = state.feature_level() >= SCHEDULED_PIPELINES_LEVEL;
    let pipelines = is_scheduled.then(|| state.indexes().admission.in_turn()).into_iter().flatten();
    pipelines.map(|(demand, (index, offset), id): (_, Position, _)| (demand, (Reverse(0), index, offset), id))
}

/// The claimed limits, each with the place of its pipeline in the queue.
pub(super) fn claims(state: &State) -> BTreeMap<Group, Order> {
    let groups = &state.indexes().groups;
    let comes = |limit: &Group| {
        groups.has_free_slot(*limit) || (groups.most(*limit) != Some(0) && !state.indexes().admission.is_held(*limit))
    };
    let claiming = in_turn(state).filter(|(demand, ..)| demand.own.iter().all(comes));
    claiming.flat_map(|(demand, order, _)| demand.own.iter().map(move |limit| (*limit, order))).collect()
}

impl Planner<'_> {
    /// The pipelines that get their limits after the jobs of this plan.
    pub(super) fn admitted_pipelines(&mut self) -> Vec<PipelineId> {
        let state = self.cx.state;
        if self.waitlist.has_claims() && in_turn(state).next().is_some() {
            self.waitlist.settle(&self.decisions);
        }
        let has_place = |limit: Group, order: Order| {
            let key = (limit, Measure::Jobs);
            let free = state.indexes().groups.most(limit).map(|most| self.decisions.limits.free(state, key, most));
            free.is_none_or(|free| free > self.waitlist.reserved.before(key, order))
        };
        let free = in_turn(state).filter(|(it, order, _)| it.own.iter().all(|limit| has_place(*limit, *order)));
        free.map(|(.., id)| id).take(MAX_ADMITTED).collect()
    }

    /// The command for a replaced pipeline that has had too many jobs to cancel at once.
    pub(super) fn unfinished_replacement(&self) -> Option<Command> {
        let state = self.cx.state;
        let mut replaced = state.indexes().admission.replaced.iter().filter_map(|id| state.pipeline(*id));
        let pipeline = replaced.find(|pipeline| !state.to_cancel(pipeline, false, 1).is_empty())?.id;
        let reason = "its pipeline was cancelled or replaced".to_owned();
        Some(Command::CancelPipeline { pipeline, reason, more: More::default() })
    }
}
