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
    gpus: Vec<String>,
}

impl WorkerCapacity {
    /// A capacity for attempts that together need no more than `capacity`. They share `gpus`.
    #[must_use]
    pub fn new(capacity: &Capacity, gpus: Vec<String>) -> Self {
        let Capacity { cpu_millis, memory_mb, storage_mb, .. } = *capacity;
        let total = Needs { cpu_millis, memory_mb, storage_mb, gpu: gpus.len(), ..Needs::default() };
        Self { slots: usize::try_from(capacity.slots).unwrap_or(usize::MAX), total, gpus }
    }

    pub fn set_gpus(&mut self, gpus: Vec<String>) {
        (self.total.gpu, self.gpus) = (gpus.len(), gpus);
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

    /// Returns the GPUs for an attempt if it fits beside the running ones among `attempts`; `None` if it does not fit.
    ///
    /// An attempt whose processes have ended does not count. The leader frees its place later than the agent, so an
    /// attempt that the leader assigns to a free place also fits here.
    pub fn fit_beside<'a>(&self, attempts: impl Iterator<Item = &'a Attempt>, needs: &Needs) -> Option<Vec<String>> {
        let (mut slots, mut taken, mut gpus) = (1, *needs, Vec::new());
        for attempt in attempts.filter(|attempt| matches!(attempt.phase(), Phase::Starting | Phase::Running)) {
            slots += 1;
            taken = taken.plus(&attempt.needs);
            gpus.extend(attempt.gpus());
        }
        // Count GPUs by name, because an adopted attempt may have a GPU that this process does not assign.
        taken.gpu = needs.gpu;
        let free: Vec<_> = self.gpus.iter().filter(|id| !gpus.contains(id)).take(needs.gpu).cloned().collect();
        (slots <= self.slots && self.could_hold(&taken) && free.len() == needs.gpu).then_some(free)
    }
}
