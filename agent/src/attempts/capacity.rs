//! The capacity of the agent: its slots, and the resources that attempts ask for.

use hodei_proto::v1::Capacity;

use super::attempt::{Attempt, Phase};
use crate::store::intent::Needs;

/// How many attempts may wait for free capacity.
pub const MAX_WAITING: usize = 64;

/// How many attempts may be queued at a place, behind the one that runs there.
pub const MAX_QUEUED: usize = 8;

/// The agent's capacity, as it was registered.
#[derive(Default)]
pub struct WorkerCapacity {
    slots: usize,
    total: Needs,
    gpus: Vec<Gpu>,
    /// How many attempts have got their capacity.
    starts: u64,
}

struct Gpu {
    id: String,
    /// If a warm process may wait on it: the [`Needs::warm`] of its last attempt, and the number of that start.
    warm: Option<(u64, u64)>,
}

impl Gpu {
    /// The lowest goes first: a GPU with a process for this attempt, then one without any process, then the least recently used.
    fn cost(&self, needs: &Needs) -> (u8, u64) {
        match self.warm {
            Some((hash, start)) if Some(hash) == needs.warm => (0, u64::MAX - start),
            None => (1, 0),
            Some((_, start)) => (2, start),
        }
    }
}

impl WorkerCapacity {
    /// A capacity for attempts that together need no more than `capacity`. They share `gpus`.
    #[must_use]
    pub fn new(capacity: &Capacity, gpus: Vec<String>) -> Self {
        let Capacity { cpu_millis, memory_mb, storage_mb, .. } = *capacity;
        let total = Needs { cpu_millis, memory_mb, storage_mb, ..Needs::default() };
        let mut this = Self { slots: usize::try_from(capacity.slots).unwrap_or(usize::MAX), total, ..Self::default() };
        this.set_gpus(gpus);
        this
    }

    /// The memory that attempts may request together, in MiB.
    #[must_use]
    pub fn memory_mb(&self) -> u64 {
        self.total.memory_mb
    }

    pub fn set_gpus(&mut self, gpus: Vec<String>) {
        self.total.gpu = gpus.len();
        self.gpus = gpus.into_iter().map(|id| Gpu { id, warm: None }).collect();
    }

    #[must_use]
    pub fn gpu_count(&self) -> usize {
        self.gpus.len()
    }

    /// Whether an attempt with these needs would fit if nothing else ran.
    #[must_use]
    pub fn could_hold(&self, needs: &Needs) -> bool {
        self.total.cpu_millis >= needs.cpu_millis
            && self.total.memory_mb >= needs.memory_mb
            && self.total.storage_mb >= needs.storage_mb
            && self.total.gpu >= needs.gpu
    }

    /// Whether there is a slot for each of these, and the resources for all.
    pub fn could_hold_all(&self, all: impl Iterator<Item = Needs>) -> bool {
        let (count, sum) = all.fold((0, Needs::default()), |(count, sum), needs| (count + 1, sum.plus(&needs)));
        count <= self.slots && self.could_hold(&sum)
    }

    /// Gives an attempt its GPUs if it fits beside the running ones among `attempts`; `None` if it does not fit.
    ///
    /// An attempt whose processes have ended does not count. The leader frees its place later than the agent, so an
    /// attempt that the leader assigns to a free place also fits here.
    pub fn fit_beside<'a>(
        &mut self,
        attempts: impl Iterator<Item = &'a Attempt>,
        needs: &Needs,
    ) -> Option<Vec<String>> {
        let mut slots = 1;
        let mut taken = *needs;
        let mut gpus = Vec::new();
        for attempt in attempts.filter(|attempt| matches!(attempt.phase(), Phase::Starting | Phase::Running)) {
            slots += 1;
            taken = taken.plus(&attempt.needs);
            gpus.extend(attempt.gpus());
        }
        // Count GPUs by name, because an adopted attempt may have a GPU that this process does not assign.
        taken.gpu = needs.gpu;
        let free = || self.gpus.iter().enumerate().filter(|(_, gpu)| !gpus.contains(&&gpu.id));
        let ranks = || free().map(|(at, gpu)| (gpu.cost(needs), at));
        let is_among_best = |rank: &_| ranks().filter(|other| other < rank).count() < needs.gpu;
        let chosen: Vec<_> = ranks().filter(is_among_best).take(needs.gpu).map(|(_, at)| at).collect();
        if slots > self.slots || !self.could_hold(&taken) || chosen.len() < needs.gpu {
            return None;
        }
        self.starts += 1;
        let take = |at: usize| {
            self.gpus[at].warm = needs.warm.map(|hash| (hash, self.starts));
            self.gpus[at].id.clone()
        };
        Some(chosen.into_iter().map(take).collect())
    }
}
