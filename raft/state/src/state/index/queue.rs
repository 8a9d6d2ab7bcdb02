//! The queue: the pending jobs that may be scheduled now. Its structure lets a plan skip jobs that cannot be placed.
//!
//! Jobs with equal requirements for their worker, the same limits and the same secrets form a class. The queue keeps
//! the jobs of each class in order (by priority, then by age). Separately, it keeps the first job of each class, its
//! head, in the same order. A walk starts with the heads and continues within a class only as long as its jobs can be
//! placed: if one job of a class fits nowhere, no other does either. A million jobs that wait for a worker with a GPU
//! therefore cost a single check.
//!
//! Classes that differ only in their timeout form a family. The queue also keeps the first job of each family, so that
//! a plan can skip a whole family when the timeout is not what keeps its jobs waiting.

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    ops::Bound::{Excluded, Included},
};

use imbl::{OrdMap, OrdSet};
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use crate::format::codec;
use crate::model::{fit, job::Job, pipeline::JobOptions, spec::JobSpec};

/// A job's position in the queue: its priority, then the log index and offset of its submission or release.
pub type QueuePosition = (Reverse<i32>, u64, u32);

const FIRST: QueuePosition = (Reverse(i32::MAX), 0, 0);
const LAST: QueuePosition = (Reverse(i32::MIN), u64::MAX, u32::MAX);

/// Everything that decides when a job can start. The classes of a family sort by timeout, the shortest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct JobClass {
    pub family: Family,
    /// [`Self::NO_TIMEOUT`] instead of an `Option` saves eight bytes for each queued job.
    timeout_ms: u64,
}

impl JobClass {
    const NO_TIMEOUT: u64 = u64::MAX;

    pub fn needs_gpus(self) -> bool {
        self.family & GPU_BIT != 0
    }

    pub fn timeout_ms(self) -> Option<u64> {
        (self.timeout_ms != Self::NO_TIMEOUT).then_some(self.timeout_ms)
    }
}

/// A hash of a class without its timeout. The upper half is the job's [`FitHash`]. The lower half covers its user,
/// queue, limits and secrets, whether it is a filler, and whether it returns files. If two families collide, their jobs can at worst delay each
/// other.
pub type Family = u64;

/// The bit of a [`Family`] that says whether its jobs need GPUs. It is the highest, so these families are one range.
const GPU_BIT: Family = 1 << 63;

/// A hash of everything that decides which workers a job fits and how well, apart from its owner and its timeout.
pub type FitHash = u32;

/// The class of a job with this spec.
pub fn class_of(job: &Job, spec: &JobSpec, options: Option<&JobOptions>) -> JobClass {
    let named_groups = options
        .filter(|options| options.queue.is_some() || !options.limits.is_empty())
        .map(|options| (&options.queue, &options.limits));
    let secrets = spec.extras.as_ref().map_or(&[][..], |extras| &extras.secrets);

    // A gang's row does not count its rounds, so it cannot tell whether the gang has used up its attempts and is no
    // longer a filler. Such a gang gets a class of its own.
    let is_filler = job.is_filler(spec, options.and_then(|options| options.priority).unwrap_or(spec.priority));
    let may_be_used_up = is_filler && spec.retry.max_attempts > 0 && job.started_at.is_some();
    let own_class = (may_be_used_up && options.and_then(JobOptions::machines).is_some()).then_some(job.id);
    let mut limits_hash = xxh3_64(&codec::encode_row(&(job.owner, named_groups, secrets, is_filler, own_class)));
    if options.and_then(JobOptions::returns_files).is_some() {
        limits_hash = limits_hash.rotate_left(32);
    }

    let mut fit_hash = hash_fit(spec, options);
    // An exclusive job takes a whole worker, so its limits also decide which workers it fits.
    if options.is_some_and(JobOptions::is_exclusive) {
        fit_hash ^= !limits_hash;
    }

    let gpu_bit = if spec.resources.gpu > 0 { GPU_BIT } else { 0 };
    let family = gpu_bit | ((fit_hash >> 32 << 32) & !GPU_BIT) | (limits_hash >> 32);
    JobClass { family, timeout_ms: spec.timeout_ms.unwrap_or(JobClass::NO_TIMEOUT) }
}

fn hash_fit(spec: &JobSpec, options: Option<&JobOptions>) -> u64 {
    let constraints = fit::constraints(spec);
    let preferences = fit::preferences(spec);
    let image = fit::image(spec);
    let mut hash = xxh3_64(&codec::encode_row(&(&spec.resources, spec.lost_after_ms, constraints, preferences, image)));

    hash ^= options.and_then(JobOptions::team).map_or(0, |team| xxh3_64(team.as_bytes()));
    // A job that a team pays for but may not read can run on fewer of the team's workers. Inverting the hash separates
    // it from the team's own jobs.
    hash ^= options.and_then(JobOptions::only_charged_team).map_or(0, |team| !xxh3_64(team.as_bytes()));
    hash ^= options.and_then(JobOptions::default_timeout).map_or(0, |ms| xxh3_64(&ms.to_le_bytes()));
    hash ^= options.and_then(JobOptions::machines).map_or(0, |machines| xxh3_64(&machines.to_le_bytes()));
    hash ^= options.and_then(JobOptions::gpu_fraction).map_or(0, |part| !xxh3_64(&part.hundredths().to_le_bytes()));
    hash ^= options.and_then(JobOptions::services).map_or(0, |services| services.hash);
    hash
}

/// The hash of what the jobs of a class require of a worker.
pub fn fit_of(class: JobClass) -> FitHash {
    FitHash::try_from(class.family >> 32).unwrap_or_default()
}

/// The pending jobs that may be scheduled now, by class and order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Queue {
    by_class: OrdSet<(JobClass, QueuePosition)>,
    heads: OrdSet<(QueuePosition, JobClass)>,
    /// The same jobs as in `heads` by family, each with the timeout of its class.
    heads_by_family: OrdMap<(Family, QueuePosition), u64>,
    family_heads: OrdSet<(QueuePosition, JobClass)>,
    /// Number of jobs of each class, by priority. There are no entries with 0.
    sizes: OrdMap<(JobClass, Reverse<i32>), u64>,
    /// Number of jobs of all classes, by priority. There are no entries with 0.
    priorities: OrdMap<Reverse<i32>, u64>,
}

impl Queue {
    pub(crate) fn insert(&mut self, class: JobClass, position: QueuePosition) {
        let head = self.head(class);
        if self.by_class.insert((class, position)).is_none() {
            *self.sizes.entry((class, position.0)).or_default() += 1;
            *self.priorities.entry(position.0).or_default() += 1;
        }

        if head.is_none_or(|head| position < head) {
            self.replace_head(class, head, Some(position));
        }
    }

    pub(crate) fn remove(&mut self, class: JobClass, position: QueuePosition) {
        if self.by_class.remove(&(class, position)).is_none() {
            return;
        }
        decrement(&mut self.sizes, &(class, position.0));
        decrement(&mut self.priorities, &position.0);

        if self.heads.contains(&(position, class)) {
            self.replace_head(class, Some(position), self.head(class));
        }
    }

    fn replace_head(&mut self, class: JobClass, old: Option<QueuePosition>, new: Option<QueuePosition>) {
        if let Some(head) = self.family_head(class.family) {
            self.family_heads.remove(&head);
        }

        if let Some(old) = old {
            self.heads.remove(&(old, class));
            self.heads_by_family.remove(&(class.family, old));
        }
        if let Some(new) = new {
            self.heads.insert((new, class));
            self.heads_by_family.insert((class.family, new), class.timeout_ms);
        }

        if let Some(head) = self.family_head(class.family) {
            self.family_heads.insert(head);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.heads.is_empty()
    }

    pub fn contains(&self, class: JobClass, position: QueuePosition) -> bool {
        self.by_class.contains(&(class, position))
    }

    /// The first job of each class, in the order of the queue.
    pub fn heads(&self) -> impl ExactSizeIterator<Item = (QueuePosition, JobClass)> + '_ {
        self.heads.iter().copied()
    }

    /// The first job of each family, in the order of the queue.
    pub fn family_heads(&self) -> impl Iterator<Item = (QueuePosition, JobClass)> + '_ {
        self.family_heads.iter().copied()
    }

    /// The first job of each family that needs GPUs, in no particular order.
    pub fn gpu_family_heads(&self) -> impl Iterator<Item = (QueuePosition, JobClass)> + '_ {
        let first_from = move |from: Family| {
            let (&(family, position), &timeout_ms) = self.heads_by_family.range((from, FIRST)..).next()?;
            Some((position, JobClass { family, timeout_ms }))
        };
        std::iter::successors(first_from(GPU_BIT), move |(_, class)| first_from(class.family.checked_add(1)?))
    }

    pub fn has_jobs_without_gpus(&self) -> bool {
        self.by_class.get_min().is_some_and(|(class, _)| !class.needs_gpus())
    }

    /// The first job of a family.
    pub fn family_head(&self, family: Family) -> Option<(QueuePosition, JobClass)> {
        self.heads_in(family, None).next()
    }

    /// The first job of each class of a family, in the order of the queue, without those up to the position `after`.
    pub fn heads_in(
        &self,
        family: Family,
        after: Option<QueuePosition>,
    ) -> impl Iterator<Item = (QueuePosition, JobClass)> + '_ {
        let start = after.map_or(Included((family, FIRST)), |position| Excluded((family, position)));
        let heads = self.heads_by_family.range((start, Included((family, LAST))));
        heads.map(|(&(family, position), &timeout_ms)| (position, JobClass { family, timeout_ms }))
    }

    /// The shortest timeout in a family; `None` if none of its jobs has a timeout.
    pub fn shortest_timeout_ms(&self, family: Family) -> Option<u64> {
        let (class, _) = self.by_class.range((JobClass { family, timeout_ms: 0 }, FIRST)..).next()?;
        class.timeout_ms().filter(|_| class.family == family)
    }

    /// Number of jobs of a class, and the highest and the lowest priority among them.
    pub fn size(&self, class: JobClass) -> (u64, (i32, i32)) {
        let by_priority = self.sizes.range((class, Reverse(i32::MAX))..=(class, Reverse(i32::MIN)));

        let mut total = 0;
        let mut highest = 0;
        let mut lowest = 0;
        for (&(_, Reverse(priority)), jobs) in by_priority {
            if total == 0 {
                highest = priority;
            }
            lowest = priority;
            total += jobs;
        }
        (total, (highest, lowest))
    }

    /// Number of jobs of each priority, highest priority first.
    pub fn priorities(&self) -> impl Iterator<Item = (i32, u64)> + '_ {
        self.priorities.iter().map(|(Reverse(priority), jobs)| (*priority, *jobs))
    }

    /// The jobs of a class, in order.
    pub fn of_class(&self, class: JobClass) -> impl Iterator<Item = QueuePosition> + '_ {
        std::iter::successors(self.head(class), move |position| self.after(class, Some(*position)))
    }

    /// The first job of a class.
    pub fn head(&self, class: JobClass) -> Option<QueuePosition> {
        self.after(class, None)
    }

    /// The next job of a class after `position`, or the class's first job if `position` is `None`.
    pub fn after(&self, class: JobClass, position: Option<QueuePosition>) -> Option<QueuePosition> {
        let start = position.map_or(Included((class, FIRST)), |position| Excluded((class, position)));
        self.by_class.range((start, Included((class, LAST)))).next().map(|&(_, position)| position)
    }

    /// Walks the queue in order. After a job of a class, the walk skips the rest of that class unless
    /// [`Walk::continue_class`] is called.
    pub fn walk(&self) -> Walk<'_> {
        let mut heads: Box<dyn Iterator<Item = (QueuePosition, JobClass)> + '_> = Box::new(self.heads.iter().copied());
        let head = heads.next();
        Walk { queue: self, heads, head, continuations: BTreeSet::new() }
    }
}

fn decrement<K: Ord + Clone>(counts: &mut OrdMap<K, u64>, key: &K) {
    match counts.get_mut(key) {
        Some(count) if *count > 1 => *count -= 1,
        _ => drop(counts.remove(key)),
    }
}

/// An iterator over queued jobs, in queue order. It yields the first job of each class (jobs with equal requirements),
/// and further jobs of a class only after [`Walk::continue_class`].
pub struct Walk<'a> {
    queue: &'a Queue,
    heads: Box<dyn Iterator<Item = (QueuePosition, JobClass)> + 'a>,
    head: Option<(QueuePosition, JobClass)>,
    continuations: BTreeSet<(QueuePosition, JobClass)>,
}

impl Walk<'_> {
    /// The job that [`Iterator::next`] will return.
    pub(crate) fn peek(&self) -> Option<(QueuePosition, JobClass)> {
        match (self.head, self.continuations.first().copied()) {
            (Some(head), Some(continuations)) => Some(head.min(continuations)),
            (head, continuations) => head.or(continuations),
        }
    }

    /// Adds the next job of the same class to the walk. Pass the item that the walk has just returned. Without this
    /// call, the walk skips the rest of that class.
    pub fn continue_class(&mut self, (position, class): (QueuePosition, JobClass)) {
        if let Some(next) = self.queue.after(class, Some(position)) {
            self.continuations.insert((next, class));
        }
    }
}

impl Iterator for Walk<'_> {
    type Item = (QueuePosition, JobClass);

    fn next(&mut self) -> Option<(QueuePosition, JobClass)> {
        let next = self.peek()?;
        if self.head == Some(next) {
            self.head = self.heads.next();
        } else {
            self.continuations.remove(&next);
        }
        Some(next)
    }
}
