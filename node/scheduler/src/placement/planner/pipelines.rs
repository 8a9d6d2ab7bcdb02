//! Admits whole pipelines to their limits, in the same order as jobs. A pipeline has the queue position of a job of
//! priority 0 that was submitted at the same time.
//!
//! A pipeline that is first in line for all of its limits **claims** a slot in each, which later jobs may not take. It
//! is admitted once each limit has a slot that earlier jobs neither use nor reserve.
//!
//! No pipeline or job keeps a claim or reservation while it waits for a limit that a pipeline holds, because that
//! pipeline's jobs may need the kept slot. So every chain of waits ends at a running job, and cannot deadlock.

use std::{cmp::Reverse, collections::BTreeMap};

use hodei_state::{
    State,
    command::Command,
    extensions::Extensions,
    ids::{LogPosition, PipelineId},
    index::queue::QueuePosition,
    limit::{Group, Measure},
    pipeline::{LimitDemand, SCHEDULED_PIPELINES_LEVEL},
};

use super::Planner;

/// Maximum number of pipelines that one plan admits.
const MAX_ADMITTED: usize = 1_000;

/// The waiting pipelines that are first in line for all of their limits, with their queue positions.
fn eligible_pipelines(state: &State) -> impl Iterator<Item = (&LimitDemand, QueuePosition, PipelineId)> {
    let is_scheduled = state.feature_level() >= SCHEDULED_PIPELINES_LEVEL;
    let pipelines = is_scheduled.then(|| state.indexes().admission.eligible()).into_iter().flatten();
    pipelines.map(|(demand, (index, offset), id): (_, LogPosition, _)| (demand, (Reverse(0), index, offset), id))
}

/// The limits in which a slot is kept for a waiting pipeline, each with that pipeline's queue position.
pub(super) fn claims(state: &State) -> BTreeMap<Group, QueuePosition> {
    let groups = &state.indexes().groups;
    let will_have_slot = |limit: &Group| {
        groups.has_free_slot(*limit)
            || (groups.max_jobs(*limit) != Some(0) && !state.indexes().admission.is_held(*limit))
    };
    let claiming = eligible_pipelines(state).filter(|(demand, ..)| demand.own.iter().all(will_have_slot));
    claiming.flat_map(|(demand, order, _)| demand.own.iter().map(move |limit| (*limit, order))).collect()
}

impl Planner<'_> {
    /// The pipelines whose limits still have a slot after this plan's starts and reservations.
    pub(super) fn admitted_pipelines(&mut self) -> Vec<PipelineId> {
        let state = self.cx.state;
        if self.waitlist.has_claims() && eligible_pipelines(state).next().is_some() {
            self.waitlist.settle(&self.decisions);
        }

        let has_slot = |limit: Group, order: QueuePosition| {
            let key = (limit, Measure::Jobs);
            let free = state.indexes().groups.max_jobs(limit).map(|max| self.decisions.limits.free(state, key, max));
            free.is_none_or(|free| free > self.waitlist.reserved.reserved_before(key, order))
        };
        let admitted = eligible_pipelines(state)
            .filter(|(demand, order, _)| demand.own.iter().all(|limit| has_slot(*limit, *order)));
        admitted.map(|(.., id)| id).take(MAX_ADMITTED).collect()
    }

    /// Continues cancelling a replaced pipeline that had too many jobs for one command.
    pub(super) fn unfinished_replacement(&self) -> Option<Command> {
        let state = self.cx.state;
        let mut replaced = state.indexes().admission.replaced.iter().filter_map(|id| state.pipeline(*id));
        let pipeline = replaced.find(|pipeline| !state.jobs_to_cancel(pipeline, false, 1).is_empty())?.id;
        let reason = "its pipeline was cancelled or replaced".to_owned();
        Some(Command::CancelPipeline { pipeline, reason, extensions: Extensions::default() })
    }
}
