//! Admission of pipelines: which pipelines hold limits, which wait for them, and which may acquire them next.
//!
//! - Pipelines acquire a limit in the order of their creation. A waiting pipeline blocks later pipelines on all of its
//!   limits.
//! - A pipeline does not start if it could close a cycle: its jobs need a limit that a running pipeline holds, and it
//!   would hold a limit that the jobs of a running pipeline need. So pipelines never deadlock, however limits change.
//!
//! The scheduler decides between the eligible pipelines and single jobs.

use std::{
    collections::BTreeSet,
    iter::successors,
    ops::Bound::{Excluded, Unbounded},
};

use imbl::{OrdMap, OrdSet};

use super::{Change, groups::Groups};
use crate::model::{
    ids::{LogPosition, PipelineId},
    job::Job,
    limit::{BlockingLimit, Group, Measure},
    pipeline::{LimitDemand, Pipeline, PipelineState, SCHEDULED_PIPELINES_LEVEL},
    registry::Capacity,
};
use crate::state::State;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Admission {
    /// Pipelines that wait, by their limits and then by age.
    pub waiting: OrdMap<(LimitDemand, LogPosition), PipelineId>,
    /// Pairs of a limit and a pipeline that occupies a slot of that limit.
    held: OrdSet<(Group, PipelineId)>,
    /// Pairs of a limit and a running pipeline whose jobs need that limit.
    needed: OrdSet<(Group, PipelineId)>,
    /// The active pipelines of each [`Pipeline::REPLACE`] group.
    replaceable: OrdSet<(Group, PipelineId)>,
    /// Cancelled pipelines with a [`Pipeline::REPLACE`] group that still have unfinished jobs.
    pub replaced: OrdSet<PipelineId>,
}

fn update<T: Ord + Clone>(set: &mut OrdSet<T>, item: T, change: Change) {
    match change {
        Change::Add => set.insert(item),
        Change::Remove => set.remove(&item),
    };
}

fn pipelines_of(index: &OrdSet<(Group, PipelineId)>, group: Group) -> impl Iterator<Item = PipelineId> {
    index.range((group, PipelineId(0))..=(group, PipelineId(u128::MAX))).map(|(_, id)| *id)
}

impl Admission {
    /// Adds a pipeline's row to the index, or removes it.
    pub(super) fn count(&mut self, pipeline: &Pipeline, groups: &mut Groups, change: Change) {
        let id = pipeline.id;
        if pipeline.waits_for_limits() {
            let key = (pipeline.demand(), pipeline.position());
            match change {
                Change::Add => self.waiting.insert(key, id),
                Change::Remove => self.waiting.remove(&key),
            };
        }

        // A running pipeline counts as one job without resources in each of its own limits.
        if pipeline.holds_limits() {
            let LimitDemand { own, of_jobs } = pipeline.demand();
            groups.count(own.iter().copied(), &Capacity::default(), None, change);
            for group in own {
                update(&mut self.held, (group, id), change);
            }
            for group in of_jobs {
                update(&mut self.needed, (group, id), change);
            }
        }

        if let Some(group) = pipeline.replace_group()
            && !pipeline.all_jobs_ended()
        {
            match pipeline.state {
                PipelineState::Active => update(&mut self.replaceable, (group, id), change),
                PipelineState::Cancelled => update(&mut self.replaced, id, change),
                _ => {}
            }
        }
    }

    /// The oldest waiting pipeline for each set of limits.
    fn heads(&self) -> impl Iterator<Item = (&LimitDemand, LogPosition, PipelineId)> {
        let heads = successors(self.waiting.iter().next(), |((demand, _), _)| {
            self.waiting.range((Excluded((demand.clone(), (u64::MAX, u32::MAX))), Unbounded)).next()
        });
        heads.map(|((demand, position), id)| (demand, *position, *id))
    }

    pub fn is_held(&self, limit: Group) -> bool {
        pipelines_of(&self.held, limit).next().is_some()
    }

    pub(crate) fn could_deadlock(&self, demand: &LimitDemand) -> bool {
        demand.of_jobs.iter().any(|limit| self.is_held(*limit))
            && demand.own.iter().any(|limit| pipelines_of(&self.needed, *limit).next().is_some())
    }

    /// The waiting pipelines that are first in line for all of their limits, oldest first. No two have a limit in
    /// common.
    pub fn eligible(&self) -> Vec<(&LimitDemand, LogPosition, PipelineId)> {
        let mut heads = self.heads().collect::<Vec<_>>();
        heads.sort_unstable_by_key(|(_, position, _)| *position);

        // `awaited` collects the limits that older pipelines wait for.
        let mut awaited = BTreeSet::<Group>::new();
        heads.retain(|(demand, ..)| {
            let is_first = demand.own.iter().all(|limit| !awaited.contains(limit));
            let could_deadlock = is_first && self.could_deadlock(demand);
            awaited.extend(&demand.own);
            if could_deadlock {
                // Also reserve the limits that this pipeline's jobs need. Otherwise later pipelines could keep
                // acquiring those limits, and this pipeline would starve.
                awaited.extend(&demand.of_jobs);
            }
            is_first && !could_deadlock
        });
        heads
    }

    pub(crate) fn replaceable(&self, group: Group) -> impl Iterator<Item = PipelineId> {
        pipelines_of(&self.replaceable, group)
    }
}

impl State {
    /// The oldest waiting pipeline for which its own limits and its jobs' limits all have a free slot. Always `None`
    /// from [`SCHEDULED_PIPELINES_LEVEL`] on, because the scheduler then admits pipelines.
    pub(crate) fn next_admission(&self) -> Option<&Pipeline> {
        if self.feature_level() >= SCHEDULED_PIPELINES_LEVEL {
            return None;
        }

        let is_free = |limit: &Group| self.indexes.groups.has_free_slot(*limit);
        let admissible =
            self.indexes.admission.heads().filter(|(demand, ..)| demand.own.iter().chain(&demand.of_jobs).all(is_free));
        let (.., oldest) = admissible.min_by_key(|(_, position, _)| *position)?;
        self.pipelines.get(&oldest)
    }

    /// The names of the limits for which a pipeline may have to wait.
    pub fn awaited_limits(&self, pipeline: &Pipeline) -> Vec<String> {
        let awaits_jobs = self.feature_level() < SCHEDULED_PIPELINES_LEVEL
            || self.indexes.admission.could_deadlock(&pipeline.demand());
        [pipeline.limits(), if awaits_jobs { pipeline.job_limits() } else { Vec::new() }].concat()
    }

    /// The limit that the job's pipeline waits for. Returns a full limit if there is one. Otherwise returns a limit
    /// that has a free slot, for which the pipeline is not first in line.
    pub fn pipeline_limit(&self, job: &Job) -> Option<BlockingLimit> {
        let pipeline =
            self.pipeline(self.job_options(job.id)?.pipeline?).filter(|pipeline| pipeline.waits_for_limits())?;
        let named = self.awaited_limits(pipeline).into_iter().map(|name| (Group::of_limit(&name).ok(), name));
        let replaced = pipeline.replace().map(|name| (pipeline.replace_group(), format!("replace:{name}")));

        let groups = &self.indexes.groups;
        let limits = named.chain(replaced).filter_map(|(group, name)| {
            let group = group?;
            let running = groups.running(group).into();
            let max = groups.max_jobs(group)?;
            Some(BlockingLimit { name, group, measure: Measure::Jobs, used: running, max, needed: 1, hint: None })
        });
        limits.min_by_key(|limit| limit.used < limit.max)
    }
}
