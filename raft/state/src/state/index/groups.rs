//! The index for limits ([`crate::limit`]): the bounds of each group, its running jobs and their resources.

use imbl::{OrdMap, OrdSet};

use super::{Change, slot_memory::SlotMemory};
use crate::model::{
    borrowing::Lenders,
    footprint::services_memory_mb,
    ids::{Caller, JobId},
    job::Job,
    limit::{
        BlockingLimit, EACH_USER, Group, Limit, LimitBound, LimitKey, Measure, RequestMaxima, SLOT_MEMORY_LEVEL,
        groups_of,
    },
    pipeline::JobOptions,
    registry::Capacity,
    timeout::LimitTimeouts,
};
use crate::state::State;

pub use crate::model::shares::Payer;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Groups {
    limits: OrdMap<Group, Bounds>,
    /// The groups that have a weight.
    weighted: OrdSet<Group>,
    /// The setting of each limit that allows or forbids borrowing.
    allows_borrowing: OrdMap<Group, bool>,
    running: OrdMap<Group, GroupUsage>,
    /// The part of `running` that is borrowed. There are no entries with 0.
    borrowed: OrdMap<LimitKey, u64>,
    /// The resources that live attempts occupy, for each combination of queue, user and team.
    by_payer: OrdMap<Payer, Capacity>,
    /// The number of live members of each gang that has any.
    members: OrdMap<JobId, u32>,
    /// The number of running jobs that request no memory, by their queue, user and team.
    without_memory: OrdMap<Vec<Group>, u32>,
    pub(super) slot_memory: SlotMemory,
    /// How a job without a memory request counts against a memory limit: as its worker's memory per slot if `true`, and
    /// as the whole limit if `false`.
    counts_slots: bool,
}

/// The decoded settings of a limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Bounds {
    /// The maxima, indexed by [`Measure`].
    max: [Option<u64>; 4],
    weight: Option<u32>,
    timeouts: LimitTimeouts,
    maxima: RequestMaxima,
    /// See [`Limit::replaces_default`].
    replaces_default: bool,
}

/// The totals of a group's live attempts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct GroupUsage {
    /// A gang counts as one job.
    jobs: u32,
    used: Capacity,
    /// Unlike in `used`, an attempt that requests no CPU counts as one core here ([`Measure::of`]).
    cpu_millis: u64,
}

impl Groups {
    pub(crate) fn set_feature_level(&mut self, level: u32) {
        self.counts_slots = level >= SLOT_MEMORY_LEVEL;
    }

    pub(crate) fn set_limit(&mut self, group: Group, limit: Option<&Limit>) {
        match limit {
            Some(limit) => {
                let bounds = Bounds {
                    max: Measure::ALL.map(|measure| limit.max_of(measure)),
                    weight: limit.weight,
                    timeouts: limit.timeouts().unwrap_or_default(),
                    maxima: limit.maxima().unwrap_or_default(),
                    replaces_default: limit.replaces_default(),
                };
                self.limits.insert(group, bounds);
            }
            None => drop(self.limits.remove(&group)),
        }

        match limit.and_then(|limit| limit.weight) {
            Some(_) => self.weighted.insert(group),
            None => self.weighted.remove(&group),
        };
        match limit.and_then(Limit::allows_borrowing) {
            Some(is_allowed) => self.allows_borrowing.insert(group, is_allowed),
            None => self.allows_borrowing.remove(&group),
        };
    }

    /// The limits that would lend to a filler with this owner and these options.
    pub(crate) fn lenders(&self, owner: Caller, options: Option<&JobOptions>) -> Lenders {
        if self.allows_borrowing.is_empty() {
            return Lenders::NONE;
        }

        let setting = |group: Group| self.allows_borrowing.get(&group).copied();
        let lends = |group: &Group| setting(*group).or_else(|| setting(self.limiting_group(*group))) == Some(true);
        Lenders::of(groups_of(owner, options).filter(lends))
    }

    /// Adds a starting attempt to what its lenders have lent, or removes an ended one.
    pub(crate) fn count_borrowed(
        &mut self,
        owner: Caller,
        options: Option<&JobOptions>,
        needed: &Capacity,
        change: Change,
    ) {
        let Some(lenders) = options.and_then(JobOptions::lenders) else { return };
        let keys = groups_of(owner, options).flat_map(|group| Measure::ALL.map(|measure| (group, measure)));

        for key @ (_, measure) in keys.filter(|key| lenders.covers(*key)) {
            let old = self.borrowed.remove(&key).unwrap_or_default();
            let new = match change {
                Change::Add => old.saturating_add(measure.of(needed)),
                Change::Remove => old.saturating_sub(measure.of(needed)),
            };
            if new > 0 {
                self.borrowed.insert(key, new);
            }
        }
    }

    /// Whether any live attempt is borrowing.
    pub fn has_borrowers(&self) -> bool {
        !self.borrowed.is_empty()
    }

    /// Adds or removes a live member of a gang. Returns whether the gang has no other live member.
    fn count_member(&mut self, gang: JobId, change: Change) -> bool {
        let old = self.members.remove(&gang).unwrap_or_default();
        let new = change.apply(old, 1);
        if new > 0 {
            self.members.insert(gang, new);
        }
        old == 0 || new == 0
    }

    /// Adds a starting attempt to its groups, or removes an ended one. `gang` is set if the attempt is a gang member.
    pub(crate) fn count(
        &mut self,
        groups: impl Iterator<Item = Group>,
        needed: &Capacity,
        gang: Option<JobId>,
        change: Change,
    ) {
        // A gang counts as one job, from its first live member to its last.
        let counts_as_job = match gang {
            Some(gang) => self.count_member(gang, change),
            None => true,
        };
        let jobs = u32::from(counts_as_job);

        // Count the attempt in each group, and then for the combination of its queue, user and team.
        let mut payer_groups = Vec::new();
        for group in groups {
            self.count_group(group, jobs, needed, change);
            if !matches!(group, Group::Named(_)) {
                payer_groups.push(group);
            }
        }
        self.count_payer(Payer::of(payer_groups.iter().copied()), needed, change);

        // Jobs without a memory request are counted separately, because the memory that they count as depends on the
        // current limits.
        if needed.memory_mb == 0 {
            let old = self.without_memory.remove(&payer_groups).unwrap_or_default();
            let new = change.apply(old, jobs);
            if new > 0 {
                self.without_memory.insert(payer_groups, new);
            }
        }
    }

    /// Adds or removes a GPU that fractions share.
    pub(super) fn count_shared_gpu(&mut self, payer: Payer, change: Change) {
        for group in [Some(payer.queue), payer.user, payer.team].into_iter().flatten() {
            self.count_group(group, 0, &Capacity::ONE_GPU, change);
        }
        self.count_payer(payer, &Capacity::ONE_GPU, change);
    }

    fn count_group(&mut self, group: Group, jobs: u32, needed: &Capacity, change: Change) {
        let old = self.running.get(&group).copied().unwrap_or_default();
        let cpu_millis = Measure::Cpu.of(needed);
        let new = match change {
            Change::Add => GroupUsage {
                jobs: old.jobs.saturating_add(jobs),
                used: old.used.plus(needed),
                cpu_millis: old.cpu_millis.saturating_add(cpu_millis),
            },
            Change::Remove => GroupUsage {
                jobs: old.jobs.saturating_sub(jobs),
                used: old.used.minus(needed),
                cpu_millis: old.cpu_millis.saturating_sub(cpu_millis),
            },
        };

        if new.jobs == 0 {
            self.running.remove(&group);
        } else {
            self.running.insert(group, new);
        }
    }

    fn count_payer(&mut self, payer: Payer, needed: &Capacity, change: Change) {
        let used = self.by_payer.entry(payer).or_default();
        *used = match change {
            Change::Add => used.plus(needed),
            Change::Remove => used.minus(needed),
        };
        if used.slots == 0 {
            self.by_payer.remove(&payer);
        }
    }

    /// The lowest memory limit among these groups, in MiB. A job without a memory request may use at most this much,
    /// and counts as at most this much.
    pub(crate) fn lowest_memory_bound(&self, groups: impl Iterator<Item = Group>) -> Option<u64> {
        groups.filter_map(|group| self.bounds(group)[Measure::Memory as usize]).min()
    }

    /// The timeouts of a group's limit. A user gets each unset value from [`Group::EachUser`].
    pub(crate) fn timeouts(&self, group: Group) -> LimitTimeouts {
        let of = |group: Group| self.limits.get(&group).map_or_default(|bounds| bounds.timeouts);
        if matches!(group, Group::User(_)) { of(group).or(of(Group::EachUser)) } else { of(group) }
    }

    /// As for timeouts, a user gets each unset value from `user:*`.
    pub(crate) fn maxima(&self, group: Group) -> RequestMaxima {
        let of = |group: Group| self.limits.get(&group).map_or_default(|bounds| bounds.maxima);
        if matches!(group, Group::User(_)) { of(group).or(of(Group::EachUser)) } else { of(group) }
    }

    /// The maximum number of concurrent jobs of a group; `None` means unlimited.
    pub fn max_jobs(&self, group: Group) -> Option<u64> {
        self.bounds(group)[Measure::Jobs as usize]
    }

    /// The maxima of a group, indexed by [`Measure`]. A named limit that was never set allows one job.
    pub(crate) fn bounds(&self, group: Group) -> [Option<u64>; 4] {
        let is_named = matches!(group, Group::Named(_));
        let unset = || Measure::ALL.map(|measure| (is_named && measure == Measure::Jobs).then_some(1));
        self.limits.get(&self.limiting_group(group)).map_or_else(unset, |bounds| bounds.max)
    }

    /// The group whose limit applies: [`Group::EachUser`] for a user without a limit, and otherwise `group` itself.
    fn limiting_group(&self, group: Group) -> Group {
        let has_own = || self.limits.get(&group).is_some_and(|bounds| bounds.replaces_default);
        if matches!(group, Group::User(_)) && !has_own() { Group::EachUser } else { group }
    }

    /// Whether a group's limit allows one more job.
    pub fn has_free_slot(&self, group: Group) -> bool {
        self.max_jobs(group).is_none_or(|max| u64::from(self.running(group)) < max)
    }

    /// The number of a group's jobs that have a live attempt.
    pub(crate) fn running(&self, group: Group) -> u32 {
        self.running.get(&group).map_or(0, |running| running.jobs)
    }

    /// The amount of a measure that a group's running jobs count against its limit.
    pub fn counted(&self, key: LimitKey) -> u64 {
        self.held(key).saturating_sub(self.borrowed(key))
    }

    /// The amount of a measure that a group's running jobs have borrowed.
    pub fn borrowed(&self, key @ (group, measure): LimitKey) -> u64 {
        let requested = self.borrowed.get(&key).copied().unwrap_or_default();
        if measure != Measure::Memory || !self.has_borrowers() {
            return requested;
        }
        requested.saturating_add(self.slot_memory_mb(group, |lenders| lenders.contains(group)))
    }

    /// The memory of a group's attempts without a memory request whose lenders pass `filter`.
    fn slot_memory_mb(&self, group: Group, filter: impl Fn(Lenders) -> bool) -> u64 {
        self.slot_memory.counted(group, filter, |groups| self.lowest_memory_bound(groups.iter().copied()))
    }

    /// The amount of a measure that a group's running jobs hold, whether it is borrowed or not.
    pub fn held(&self, (group, measure): LimitKey) -> u64 {
        self.running.get(&group).map_or(0, |running| match measure {
            Measure::Jobs => running.jobs.into(),
            Measure::Cpu => running.cpu_millis,
            Measure::Gpus => running.used.gpu.into(),
            Measure::Memory if self.counts_slots => {
                running.used.memory_mb.saturating_add(self.slot_memory_mb(group, |_| true))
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

    /// For a job without a memory request, returns two amounts in MiB: how much of its memory limit must be free for it
    /// to start, and how much of the limit it can occupy at most. `None` if no limit bounds its memory.
    fn unrequested_memory(&self, groups: impl Iterator<Item = Group>, machines: u64) -> Option<(u64, u64)> {
        let limit_mb = self.lowest_memory_bound(groups)?.max(1);
        let range = self.slot_memory.range(machines, limit_mb).filter(|_| self.counts_slots);
        Some(range.unwrap_or((limit_mb, limit_mb)))
    }

    /// Explains how jobs without a memory request are counted, if that may be why a job waits for this bound.
    fn hint(&self, LimitBound { key, max, needed, .. }: LimitBound) -> Option<&'static str> {
        let (group, measure) = key;
        if measure != Measure::Memory || needed > max {
            None
        } else if self.counts_slots {
            let requested = self.running.get(&group).map_or(0, |running| running.used.memory_mb);
            (self.held(key) > requested)
                .then_some("a job without --memory counts with its slot's part of the worker's memory")
        } else {
            (needed == max || self.counted(key) >= max).then_some("a job without --memory takes the whole limit")
        }
    }

    /// The users who have live attempts and no limit of their own, so that [`Group::EachUser`] applies.
    pub(crate) fn users_without_limit(&self) -> impl Iterator<Item = Group> + '_ {
        self.running.keys().copied().filter(|user| self.limiting_group(*user) == Group::EachUser)
    }

    /// Each combination of queue, user and team that has live attempts, with the resources of those attempts.
    pub fn payers(&self) -> impl Iterator<Item = (Payer, Capacity)> + '_ {
        self.by_payer.iter().map(|(payer, used)| (*payer, *used))
    }

    pub fn has_weight(&self, group: Group) -> bool {
        self.weighted.contains(&group)
    }

    /// A group's fair-share weight.
    pub fn weight(&self, group: Group) -> u32 {
        let configured = |group| self.limits.get(&group)?.weight;
        let default = || if matches!(group, Group::User(_)) { configured(Group::EachUser) } else { None };
        configured(group).or_else(default).unwrap_or(1).max(1)
    }

    pub fn has_weights(&self) -> bool {
        !self.weighted.is_empty()
    }
}

impl State {
    /// The concurrency limits and resource quotas that apply to a job, each with the amount that the job needs.
    pub fn limits_on<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = LimitBound> + 'a {
        self.bounds_on(job.owner, self.job_options(job.id), self.lenders_for(job), || self.max_footprint(job))
    }

    /// The concurrency limits and resource quotas that apply to a job with this owner and these options, each with the
    /// amount that the job needs.
    ///
    /// `capacity` returns the resources that one attempt occupies. It is called at most once, and only if a quota
    /// applies.
    pub(crate) fn bounds_on<'a>(
        &'a self,
        owner: Caller,
        options: Option<&'a JobOptions>,
        lenders: Lenders,
        capacity: impl Fn() -> Capacity + 'a,
    ) -> impl Iterator<Item = LimitBound> + 'a {
        let groups = &self.indexes.groups;
        // Fast path: most clusters set no limits, and most jobs name none.
        let has_no_limits = groups.limits.is_empty() && options.is_none_or(|options| options.limits.is_empty());
        let is_unlimited = has_no_limits || crate::armed!("bug::limit-unchecked");

        // List the maximum, if any, for each of the job's groups and each measure.
        let maxima = groups_of(owner, options)
            .filter(move |_| !is_unlimited)
            .flat_map(|group| Measure::ALL.map(|measure| (group, measure)).into_iter().zip(groups.bounds(group)));

        // Pair each maximum with the amount that the job needs, and skip measures that it does not use.
        let machines = u64::from(options.and_then(JobOptions::machines).unwrap_or(1));
        let mut footprint = None;
        maxima.filter_map(move |((group, measure), max)| {
            let max = max.filter(|_| !lenders.covers((group, measure)))?;
            let requested = match measure {
                Measure::Jobs => 1,
                _ => measure.of(footprint.get_or_insert_with(&capacity)).saturating_mul(machines),
            };
            let (needed, max_used) = match (measure, requested) {
                // A job without a memory request still counts against a memory limit, by an amount that depends on its
                // worker.
                (Measure::Memory, 0) => {
                    let range = groups.unrequested_memory(groups_of(owner, options), machines.max(1));
                    match services_memory_mb(options) {
                        0 => range?,
                        // The job gets no more than its services leave of the limit, and its worker may not exist yet.
                        services_mb => {
                            let total = |own_mb: u64| own_mb.min(max.saturating_sub(services_mb)).max(1) + services_mb;
                            let (min_mb, max_mb) = range.unwrap_or_default();
                            (total(min_mb), total(max_mb))
                        }
                    }
                }
                (Measure::Memory, _) => {
                    let total_mb = requested.saturating_add(services_memory_mb(options));
                    (total_mb, total_mb)
                }
                _ => (requested, requested),
            };
            (needed > 0).then_some(LimitBound { key: (group, measure), max, needed, max_used })
        })
    }

    /// The first limit that keeps a job from starting.
    pub fn blocking_limit_of(&self, job: &Job) -> Option<BlockingLimit> {
        self.blocking_limit_with(job, |_, free| free)
    }

    /// Like [`State::blocking_limit_of`], but lets the caller reserve capacity for other jobs. `available` gets a bound
    /// and its free amount, and returns how much of that amount this job may use.
    pub fn blocking_limit_with(&self, job: &Job, available: impl Fn(LimitBound, u64) -> u64) -> Option<BlockingLimit> {
        self.first_blocking_limit(self.limits_on(job), self.job_options(job.id), available)
    }

    /// The first of `bounds` that blocks a job. `available` says how much of a bound's free amount the job may use.
    pub(crate) fn first_blocking_limit(
        &self,
        bounds: impl Iterator<Item = LimitBound>,
        options: Option<&JobOptions>,
        available: impl Fn(LimitBound, u64) -> u64,
    ) -> Option<BlockingLimit> {
        let groups = &self.indexes.groups;
        let is_full = |bound: &LimitBound| {
            let free = bound.max.saturating_sub(groups.counted(bound.key));
            available(*bound, free) < bound.needed
        };
        // Prefer a bound that the job exceeds on its own, because waiting does not help then.
        let bound = bounds.filter(is_full).min_by_key(|bound| bound.needed <= bound.max)?;

        let LimitBound { key, max, needed, .. } = bound;
        let (group, measure) = key;
        let name = limit_name(groups.limiting_group(group), options);
        Some(BlockingLimit { name, group, measure, used: groups.counted(key), max, needed, hint: groups.hint(bound) })
    }

    /// The queue, user and team that a job is charged to.
    pub fn payer(&self, job: &Job) -> Payer {
        Payer::of(groups_of(job.owner, self.job_options(job.id)))
    }
}

/// The name of one of a job's limits. A group holds only a hash of the name, so it is looked up in the job's options.
fn limit_name(group: Group, options: Option<&JobOptions>) -> String {
    match group {
        Group::Named(_) => {
            let names = options.map_or_default(|options| &options.limits[..]);
            names.iter().find(|name| Group::of_limit(name) == Ok(group)).cloned().unwrap_or_default()
        }
        Group::Queue(_) => {
            let queue = options.and_then(|options| options.queue.as_deref());
            format!("queue:{}", queue.unwrap_or(crate::model::limit::DEFAULT_QUEUE))
        }
        Group::User(id) => format!("user:{id}"),
        Group::EachUser => EACH_USER.to_owned(),
        Group::Team(_) => format!("team:{}", options.and_then(JobOptions::charged_team).unwrap_or_default()),
    }
}
