//! Which pipelines wait for limits and which hold them, and whose turn it is.
//!
//! - Pipelines take a limit in the order of their creation. One that waits keeps later ones from all of its limits.
//! - A pipeline does not start if it could close a cycle: its jobs need a limit that a pipeline holds, and it would hold one
//!   that the jobs of a running pipeline need. So pipelines never deadlock, however limits change.
//!
//! The scheduler decides between the pipelines in turn and single jobs (`leader/scheduler/pipelines.rs`).

use std::{
    collections::BTreeSet,
    iter::successors,
    ops::Bound::{Excluded, Unbounded},
};

use imbl::{OrdMap, OrdSet};

use super::groups::Groups;
use crate::model::{
    ids::{PipelineId, Position},
    job::Job,
    limit::{FullLimit, Group, Measure},
    pipeline::{LimitDemand, Pipeline, PipelineState, SCHEDULED_PIPELINES_LEVEL},
    registry::Capacity,
};
use crate::state::State;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Admission {
    /// Pipelines that wait, by their limits and then by age.
    pub(crate) waiting: OrdMap<(LimitDemand, Position), PipelineId>,
    /// Limits with the pipelines that hold them.
    held: OrdSet<(Group, PipelineId)>,
    /// The limits that the jobs of these pipelines need.
    needed: OrdSet<(Group, PipelineId)>,
    /// The active pipelines of each group of [`Pipeline::REPLACE`].
    replaceable: OrdSet<(Group, PipelineId)>,
    /// Cancelled pipelines of such groups whose jobs have not all ended.
    pub(crate) replaced: OrdSet<PipelineId>,
}

fn set<T: Ord + Clone>(set: &mut OrdSet<T>, item: T, is_in: bool) {
    if is_in {
        set.insert(item)
    } else {
        set.remove(&item)
    };
}

fn pipelines_of(index: &OrdSet<(Group, PipelineId)>, group: Group) -> impl Iterator<Item = PipelineId> {
    index.range((group, PipelineId(0))..=(group, PipelineId(u128::MAX))).map(|(_, id)| *id)
}

impl Admission {
    /// Adds the row of a pipeline, or removes it.
    pub(super) fn count(&mut self, pipeline: &Pipeline, groups: &mut Groups, is_in: bool) {
        let id = pipeline.id;
        if pipeline.waits_for_limits() {
            let key = (pipeline.demand(), pipeline.position());
            if is_in {
                self.waiting.insert(key, id)
            } else {
                self.waiting.remove(&key)
            };
        }
        if pipeline.holds_limits() {
            let LimitDemand { own, of_jobs } = pipeline.demand();
            groups.count(own.iter().copied(), &Capacity::default(), None, is_in);
            own.into_iter().for_each(|group| set(&mut self.held, (group, id), is_in));
            of_jobs.into_iter().for_each(|group| set(&mut self.needed, (group, id), is_in));
        }
        match pipeline.replace_group().filter(|_| !pipeline.is_at_rest()).zip(Some(pipeline.state)) {
            Some((group, PipelineState::Active)) => set(&mut self.replaceable, (group, id), is_in),
            Some((_, PipelineState::Cancelled)) => set(&mut self.replaced, id, is_in),
            _ => {}
        }
    }

    /// The oldest waiting pipeline for each set of limits.
    fn heads(&self) -> impl Iterator<Item = (&LimitDemand, Position, PipelineId)> {
        let heads = successors(self.waiting.iter().next(), |((demand, _), _)| {
            self.waiting.range((Excluded((demand.clone(), (u64::MAX, u32::MAX))), Unbounded)).next()
        });
        heads.map(|((demand, position), id)| (demand, *position, *id))
    }

    pub(crate) fn is_held(&self, limit: Group) -> bool {
        pipelines_of(&self.held, limit).next().is_some()
    }

    pub(crate) fn could_deadlock(&self, demand: &LimitDemand) -> bool {
        demand.of_jobs.iter().any(|limit| self.is_held(*limit))
            && demand.own.iter().any(|limit| pipelines_of(&self.needed, *limit).next().is_some())
    }

    /// The waiting pipelines that may take their limits as soon as these are free, oldest first. No two have a limit in common.
    pub(crate) fn in_turn(&self) -> Vec<(&LimitDemand, Position, PipelineId)> {
        let mut heads = self.heads().collect::<Vec<_>>();
        let mut awaited = BTreeSet::<Group>::new();
        heads.sort_unstable_by_key(|(_, position, _)| *position);
        heads.retain(|(demand, ..)| {
            let is_first = demand.own.iter().all(|limit| !awaited.contains(limit));
            let could_deadlock = is_first && self.could_deadlock(demand);
            // Otherwise later pipelines could hold the limits of its jobs in turns, for ever.
            awaited.extend(demand.own.iter().chain(demand.of_jobs.iter().filter(|_| could_deadlock)));
            is_first && !could_deadlock
        });
        heads
    }

    pub(crate) fn replaceable(&self, group: Group) -> impl Iterator<Item = PipelineId> {
        pipelines_of(&self.replaceable, group)
    }
}

impl State {
    /// Below [`SCHEDULED_PIPELINES_LEVEL`]: the oldest waiting pipeline whose limits, and those of its jobs, all have a free slot.
    pub(crate) fn next_admission(&self) -> Option<&Pipeline> {
        if self.feature_level() >= SCHEDULED_PIPELINES_LEVEL {
            return None;
        }
        let is_free = |limit: &Group| self.indexes.groups.has_free_slot(*limit);
        let free = self.indexes.admission.heads().filter(|(it, ..)| it.own.iter().chain(&it.of_jobs).all(is_free));
        self.pipelines.get(&free.min_by_key(|(_, position, _)| *position)?.2)
    }

    /// The names of the limits for which a pipeline may have to wait.
    #[must_use]
    pub fn awaited_limits(&self, pipeline: &Pipeline) -> Vec<String> {
        let awaits_jobs = self.feature_level() < SCHEDULED_PIPELINES_LEVEL
            || self.indexes.admission.could_deadlock(&pipeline.demand());
        [pipeline.limits(), if awaits_jobs { pipeline.job_limits() } else { Vec::new() }].concat()
    }

    /// The limit that the job's pipeline waits for: the first that is full, or else one that others get first.
    pub(crate) fn pipeline_limit(&self, job: &Job) -> Option<FullLimit> {
        let pipeline = self.pipeline(self.terms(job.id)?.pipeline?).filter(|it| it.waits_for_limits())?;
        let named = self.awaited_limits(pipeline).into_iter().map(|name| (Group::of_limit(&name).ok(), name));
        let replaced = pipeline.replace().map(|name| (pipeline.replace_group(), format!("replace:{name}")));
        let groups = &self.indexes.groups;
        let limits = named.chain(replaced).filter_map(|(group, name)| {
            let running = groups.running(group?).into();
            let most = groups.most(group?)?;
            Some(FullLimit { name, group: group?, measure: Measure::Jobs, running, most, needed: 1, hint: None })
        });
        limits.min_by_key(|limit| limit.running < limit.most)
    }
}
