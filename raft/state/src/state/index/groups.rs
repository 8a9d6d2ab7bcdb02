//! The index of what limits count ([`crate::limit`]): how many jobs of each group run, and what they use.

use imbl::{OrdMap, OrdSet};

use super::slot_memory::SlotMemory;
use crate::model::{
    ids::{Caller, JobId},
    job::Job,
    limit::{Bound, EACH_USER, FullLimit, Group, Limit, LimitKey, Measure, SLOT_MEMORY_LEVEL, groups_of},
    pipeline::Terms,
    registry::Capacity,
};
use crate::state::State;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Groups {
    limits: OrdMap<Group, Bounds>,
    /// The groups that have a weight.
    weighted: OrdSet<Group>,
    running: OrdMap<Group, GroupUsage>,
    /// What the live attempts of each payer use.
    by_payer: OrdMap<Payer, Capacity>,
    /// The number of live members of each gang that has any.
    members: OrdMap<JobId, u32>,
    /// The number of running jobs that request no memory, by their queue, user and team.
    without_memory: OrdMap<Vec<Group>, u32>,
    pub(super) slot_memory: SlotMemory,
    /// Whether such jobs count by `slot_memory`, and not with a whole limit each.
    counts_slots: bool,
}

/// The groups that a job is charged to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Payer {
    pub(crate) queue: Group,
    pub(crate) user: Option<Group>,
    pub(crate) team: Option<Group>,
}

impl Payer {
    pub(crate) fn is_in(&self, group: Group) -> bool {
        [Some(self.queue), self.user, self.team].contains(&Some(group))
    }

    pub(crate) fn of(groups: impl Iterator<Item = Group>) -> Self {
        let mut payer = Self { queue: Group::Queue(0), user: None, team: None };
        for group in groups {
            match group {
                Group::Named(_) | Group::EachUser => {}
                Group::Queue(_) => payer.queue = group,
                Group::User(_) => payer.user = Some(group),
                Group::Team(_) => payer.team = Some(group),
            }
        }
        payer
    }
}

/// What the row of a limit says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Bounds {
    /// By [`Measure`].
    most: [Option<u64>; 4],
    weight: Option<u32>,
    /// See [`Limit::replaces_default`].
    replaces_default: bool,
}

/// The live attempts of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct GroupUsage {
    /// The members of a gang are one.
    jobs: u32,
    used: Capacity,
    /// As [`Measure::Cpu`] counts them.
    cpu_millis: u64,
}

impl Groups {
    pub(crate) fn set_feature_level(&mut self, level: u32) {
        self.counts_slots = level >= SLOT_MEMORY_LEVEL;
    }

    pub(crate) fn set_limit(&mut self, group: Group, limit: Option<&Limit>) {
        match limit {
            Some(limit) => {
                let most = Measure::ALL.map(|measure| limit.most(measure));
                self.limits
                    .insert(group, Bounds { most, weight: limit.weight, replaces_default: limit.replaces_default() });
            }
            None => drop(self.limits.remove(&group)),
        }
        match limit.and_then(|limit| limit.weight) {
            Some(_) => self.weighted.insert(group),
            None => self.weighted.remove(&group),
        };
    }

    /// Counts a member of a gang that begins or has ended. Returns whether it is the first or the last.
    fn count_member(&mut self, gang: JobId, begins: bool) -> bool {
        let others = self.members.remove(&gang).unwrap_or_default().saturating_sub((!begins).into());
        if begins || others > 0 {
            self.members.insert(gang, others + u32::from(begins));
        }
        others == 0
    }

    /// Counts an attempt that begins or has ended. `gang`: that of which it is a member.
    pub(crate) fn count(
        &mut self,
        groups: impl Iterator<Item = Group>,
        needed: &Capacity,
        gang: Option<JobId>,
        begins: bool,
    ) {
        let jobs = u32::from(gang.is_none_or(|gang| self.count_member(gang, begins)));
        let cpu_millis = Measure::Cpu.of(needed);
        let mut parties = Vec::new();
        for group in groups {
            parties.extend(Some(group).filter(|group| !matches!(group, Group::Named(_))));
            let old = self.running.get(&group).copied().unwrap_or_default();
            let new = if begins {
                GroupUsage {
                    jobs: old.jobs.saturating_add(jobs),
                    used: old.used.plus(needed),
                    cpu_millis: old.cpu_millis.saturating_add(cpu_millis),
                }
            } else {
                GroupUsage {
                    jobs: old.jobs.saturating_sub(jobs),
                    used: old.used.minus(needed),
                    cpu_millis: old.cpu_millis.saturating_sub(cpu_millis),
                }
            };
            if new.jobs == 0 {
                self.running.remove(&group);
            } else {
                self.running.insert(group, new);
            }
        }
        self.count_payer(Payer::of(parties.iter().copied()), needed, begins);
        if needed.memory_mb == 0 {
            let old = self.without_memory.remove(&parties).unwrap_or_default();
            let new = if begins { old.saturating_add(jobs) } else { old.saturating_sub(jobs) };
            if new > 0 {
                self.without_memory.insert(parties, new);
            }
        }
    }

    fn count_payer(&mut self, payer: Payer, needed: &Capacity, begins: bool) {
        let used = self.by_payer.entry(payer).or_default();
        *used = if begins { used.plus(needed) } else { used.minus(needed) };
        if used.slots == 0 {
            self.by_payer.remove(&payer);
        }
    }

    /// The most that a job of these groups may use, and counts for, if it requests no memory.
    pub(crate) fn lowest_memory_bound(&self, groups: impl Iterator<Item = Group>) -> Option<u64> {
        groups.filter_map(|group| self.bounds(group)[Measure::Memory as usize]).min()
    }

    /// How many jobs of a group may run at once; `None`: any number.
    pub(crate) fn most(&self, group: Group) -> Option<u64> {
        self.bounds(group)[Measure::Jobs as usize]
    }

    pub(crate) fn bounds(&self, group: Group) -> [Option<u64>; 4] {
        let is_named = matches!(group, Group::Named(_));
        let unset = || Measure::ALL.map(|measure| (is_named && measure == Measure::Jobs).then_some(1));
        self.limits.get(&self.bounded_as(group)).map_or_else(unset, |bounds| bounds.most)
    }

    /// The group whose row has the bounds of this one.
    fn bounded_as(&self, group: Group) -> Group {
        let has_own = || self.limits.get(&group).is_some_and(|bounds| bounds.replaces_default);
        if matches!(group, Group::User(_)) && !has_own() { Group::EachUser } else { group }
    }

    /// Whether a group's limit allows one more.
    pub(crate) fn has_free_slot(&self, group: Group) -> bool {
        self.most(group).is_none_or(|most| u64::from(self.running(group)) < most)
    }

    /// How many jobs of a group have a worker.
    pub(crate) fn running(&self, group: Group) -> u32 {
        self.running.get(&group).map_or(0, |running| running.jobs)
    }

    /// How much the running jobs of a group count.
    pub(crate) fn counted(&self, (group, measure): LimitKey) -> u64 {
        self.running.get(&group).map_or(0, |running| match measure {
            Measure::Jobs => running.jobs.into(),
            Measure::Cpu => running.cpu_millis,
            Measure::Gpus => running.used.gpu.into(),
            Measure::Memory if self.counts_slots => {
                let slots = self.slot_memory.counted(group, |groups| self.lowest_memory_bound(groups.iter().copied()));
                running.used.memory_mb.saturating_add(slots)
            }
            Measure::Memory => {
                let own = self.without_memory.iter().filter(|(groups, _)| groups.contains(&group));
                own.filter_map(|(groups, jobs)| {
                    Some(self.lowest_memory_bound(groups.iter().copied())?.saturating_mul((*jobs).into()))
                })
                .fold(running.used.memory_mb, u64::saturating_add)
            }
        })
    }

    /// What one start of a job without a request for memory needs to be free, and what it takes at most.
    fn unrequested_memory(&self, groups: impl Iterator<Item = Group>, machines: u64) -> Option<(u64, u64)> {
        let limit_mb = self.lowest_memory_bound(groups)?.max(1);
        let range = self.slot_memory.range(machines, limit_mb).filter(|_| self.counts_slots);
        Some(range.unwrap_or((limit_mb, limit_mb)))
    }

    /// What to tell a job that waits for this bound about jobs without a request for memory.
    fn hint(&self, Bound { key, most, needed, .. }: Bound) -> Option<&'static str> {
        if key.1 != Measure::Memory || needed > most {
            None
        } else if self.counts_slots {
            let requested = self.running.get(&key.0).map_or(0, |running| running.used.memory_mb);
            (self.counted(key) > requested)
                .then_some("a job without --memory counts with its slot's part of the worker's memory")
        } else {
            (needed == most || self.counted(key) >= most).then_some("a job without --memory takes the whole limit")
        }
    }

    /// The users with live attempts whom [`Group::EachUser`] limits.
    pub(crate) fn users_without_limit(&self) -> impl Iterator<Item = Group> + '_ {
        self.running.keys().copied().filter(|user| self.bounded_as(*user) == Group::EachUser)
    }

    /// The payers that have live attempts, with what these use.
    pub(crate) fn payers(&self) -> impl Iterator<Item = (Payer, Capacity)> + '_ {
        self.by_payer.iter().map(|(payer, used)| (*payer, *used))
    }

    /// The queue and the user of a payer. A team with a weight takes its turns as one user.
    pub(crate) fn party(&self, payer: Payer) -> (Group, Option<Group>) {
        (payer.queue, payer.team.filter(|team| self.has_weight(*team)).or(payer.user))
    }

    pub(crate) fn has_weight(&self, group: Group) -> bool {
        self.weighted.contains(&group)
    }

    /// How much a group gets compared to others.
    pub(crate) fn weight(&self, group: Group) -> u32 {
        let set = |group| self.limits.get(&group)?.weight;
        let default = || matches!(group, Group::User(_)).then_some(Group::EachUser).and_then(set);
        set(group).or_else(default).unwrap_or(1).max(1)
    }

    pub(crate) fn has_weights(&self) -> bool {
        !self.weighted.is_empty()
    }
}

impl State {
    /// The bounds on what a job needs.
    pub(crate) fn limits_on<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = Bound> + 'a {
        self.bounds_on(job.owner, self.terms(job.id), || self.most_needed(job))
    }

    /// The same for a job that need not exist. `capacity` is called only if a resource is bounded.
    pub(crate) fn bounds_on<'a>(
        &'a self,
        owner: Caller,
        terms: Option<&'a Terms>,
        capacity: impl Fn() -> Capacity + 'a,
    ) -> impl Iterator<Item = Bound> + 'a {
        let groups = &self.indexes.groups;
        // Most jobs have none, and most clusters neither.
        let is_free = groups.limits.is_empty() && terms.is_none_or(|terms| terms.limits.is_empty())
            || crate::armed!("bug::limit-unchecked");
        let counted = groups_of(owner, terms).filter(move |_| !is_free);
        let bounds = counted.flat_map(|group| Measure::ALL.map(|it| (group, it)).into_iter().zip(groups.bounds(group)));
        let at_once = u64::from(terms.and_then(Terms::machines).unwrap_or(1));
        let mut each = None;
        bounds.filter_map(move |(key, most)| {
            let most = most?;
            let needed = match key.1 {
                Measure::Jobs => 1,
                measure => measure.of(each.get_or_insert_with(&capacity)).saturating_mul(at_once),
            };
            let (needed, takes) = match (key.1, needed) {
                (Measure::Memory, 0) => groups.unrequested_memory(groups_of(owner, terms), at_once.max(1))?,
                _ => (needed, needed),
            };
            (needed > 0).then_some(Bound { key, most, needed, takes })
        })
    }

    /// The first limit that keeps a job from starting.
    pub(crate) fn full_limit(&self, job: &Job) -> Option<FullLimit> {
        self.first_limit(job, |_, free| free)
    }

    /// The first limit of which too little is `left` for a job, given what is free. One that the job alone exceeds goes first.
    pub(crate) fn first_limit(&self, job: &Job, left: impl Fn(Bound, u64) -> u64) -> Option<FullLimit> {
        self.first_of(self.limits_on(job), self.terms(job.id), left)
    }

    /// The same for the bounds on a job with these terms.
    pub(crate) fn first_of(
        &self,
        bounds: impl Iterator<Item = Bound>,
        terms: Option<&Terms>,
        left: impl Fn(Bound, u64) -> u64,
    ) -> Option<FullLimit> {
        let is_full = |it: &Bound| left(*it, it.most.saturating_sub(self.indexes.groups.counted(it.key))) < it.needed;
        let bound = bounds.filter(is_full).min_by_key(|it| it.needed <= it.most)?;
        let Bound { key, most, needed, .. } = bound;
        let (group, measure) = key;
        let groups = &self.indexes.groups;
        let name = match groups.bounded_as(group) {
            Group::Named(_) => {
                let names = terms.map(|terms| &terms.limits[..]).unwrap_or_default();
                names.iter().find(|name| Group::of_limit(name) == Ok(group)).cloned().unwrap_or_default()
            }
            Group::Queue(_) => {
                let queue = terms.and_then(|terms| terms.queue.as_deref());
                format!("queue:{}", queue.unwrap_or(crate::model::limit::DEFAULT_QUEUE))
            }
            Group::User(id) => format!("user:{id}"),
            Group::EachUser => EACH_USER.to_owned(),
            Group::Team(_) => format!("team:{}", terms.and_then(Terms::charged_team).unwrap_or_default()),
        };
        Some(FullLimit { name, group, measure, running: groups.counted(key), most, needed, hint: groups.hint(bound) })
    }

    /// The queue and the user of a job, for fair share.
    pub(crate) fn queue_and_user(&self, job: &Job) -> (Group, Option<Group>) {
        self.indexes.groups.party(Payer::of(groups_of(job.owner, self.terms(job.id))))
    }
}
