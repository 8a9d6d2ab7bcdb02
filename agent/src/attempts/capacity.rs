//! The capacity of the agent: its slots, and the resources that attempts ask for.

use hodei_proto::v1::Capacity;

use super::attempt::{Attempt, Phase};
use crate::store::intent::ResourceRequest;

/// How many attempts may wait for free capacity.
pub const MAX_WAITING: usize = 64;

/// How many attempts may be queued behind one running job, for the same watchdog to start them.
pub const MAX_QUEUED: usize = 8;

/// The agent's capacity, as it was registered.
#[derive(Default)]
pub struct WorkerCapacity {
    slots: usize,
    total: ResourceRequest,
    gpus: Vec<Gpu>,
    /// Counts allocations. It is the logical clock for finding the least recently used GPU.
    starts: u64,
}

struct Gpu {
    id: String,
    /// Set if the GPU's last attempt ran in a warm process. That process is kept for reuse, and may still hold the GPU.
    warm: Option<WarmUse>,
    /// Whether the last job on the GPU has failed. The GPU may be broken.
    has_failed: bool,
}

#[derive(Clone, Copy)]
struct WarmUse {
    /// The attempt's [`ResourceRequest::warm`].
    hash: u64,
    /// The value of [`WorkerCapacity::starts`] when the attempt got the GPU.
    start: u64,
}

impl Gpu {
    /// The sort key for choosing GPUs. A GPU with a matching warm process comes first, then one without a process, then
    /// the least recently used.
    fn cost(&self, request: &ResourceRequest) -> (u8, u64) {
        match self.warm {
            Some(WarmUse { hash, start }) if Some(hash) == request.warm => (0, u64::MAX - start),
            None => (1, 0),
            Some(WarmUse { start, .. }) => (2, start),
        }
    }
}

impl WorkerCapacity {
    /// `gpus` are the ids of the GPUs that attempts may use.
    pub fn new(capacity: &Capacity, gpus: Vec<String>) -> Self {
        let Capacity { cpu_millis, memory_mb, storage_mb, .. } = *capacity;
        let total = ResourceRequest { cpu_millis, memory_mb, storage_mb, ..ResourceRequest::default() };
        let mut this = Self { slots: usize::try_from(capacity.slots).unwrap_or(usize::MAX), total, ..Self::default() };
        this.set_gpus(gpus);
        this
    }

    /// The memory that attempts may request together, in MiB.
    pub fn memory_mb(&self) -> u64 {
        self.total.memory_mb
    }

    pub fn set_gpus(&mut self, gpus: Vec<String>) {
        self.total.gpu = gpus.len();
        self.gpus = gpus.into_iter().map(|id| Gpu { id, warm: None, has_failed: false }).collect();
    }

    pub fn gpu_count(&self) -> usize {
        self.gpus.len()
    }

    pub fn record_result(&mut self, gpus: &[String], has_failed: bool) {
        for gpu in self.gpus.iter_mut().filter(|gpu| gpus.contains(&gpu.id)) {
            gpu.has_failed = has_failed;
        }
    }

    /// Whether an attempt with this request would fit if nothing else ran.
    pub fn could_hold(&self, request: &ResourceRequest) -> bool {
        self.total.cpu_millis >= request.cpu_millis
            && self.total.memory_mb >= request.memory_mb
            && self.total.storage_mb >= request.storage_mb
            && self.total.gpu >= request.gpu
    }

    /// Whether all these requests fit at the same time, with one slot each. GPUs are not counted.
    pub fn could_hold_all(&self, requests: impl Iterator<Item = ResourceRequest>) -> bool {
        let (count, sum) =
            requests.fold((0, ResourceRequest::default()), |(count, sum), request| (count + 1, sum.plus(&request)));
        count <= self.slots && self.could_hold(&ResourceRequest { gpu: 0, ..sum })
    }

    /// Gives an attempt its GPUs if it fits beside the running ones among `attempts`; `None` if it does not fit.
    ///
    /// Attempts whose processes have exited do not count. The leader frees their capacity later than the agent does, so
    /// an attempt that fits in the leader's view also fits here.
    pub fn try_allocate<'a>(
        &mut self,
        attempts: impl Iterator<Item = &'a Attempt>,
        request: &ResourceRequest,
    ) -> Option<Vec<String>> {
        // Add up the requests of the new attempt and the running ones.
        let mut slots = 1;
        let mut taken = *request;
        let mut busy_gpus = Vec::new();
        let mut group = Vec::new();
        for attempt in attempts.filter(|attempt| matches!(attempt.phase(), Phase::Starting | Phase::Running)) {
            slots += 1;
            taken = taken.plus(&attempt.request);
            busy_gpus.extend(attempt.gpus());
            if request.gpu_share.zip(attempt.request.gpu_share).is_some_and(|(own, other)| own.group == other.group) {
                group.push(attempt);
            }
        }

        // Leave the running attempts' GPUs out of the sum, and exclude them by id instead. An attempt from before the
        // agent's restart may hold a GPU that is not part of the current total.
        taken.gpu = request.gpu;
        if slots > self.slots || !self.could_hold(&taken) {
            return None;
        }

        // A fraction joins the device of its group. The group's first attempt takes a free one.
        if let Some((share, member)) = request.gpu_share.zip(group.first()) {
            let fits = share.fits_beside(group.iter().map(|attempt| attempt.request.gpu_share));
            return fits.then(|| member.gpus().to_vec());
        }

        let chosen = self.cheapest_gpus(request, &busy_gpus);
        if chosen.len() < request.gpu {
            return None;
        }

        self.starts += 1;
        let take = |index: usize| {
            self.gpus[index].warm = request.warm.map(|hash| WarmUse { hash, start: self.starts });
            self.gpus[index].id.clone()
        };
        Some(chosen.into_iter().map(take).collect())
    }

    /// The indexes of the free GPUs with the lowest [cost](Gpu::cost), in ascending order. Returns fewer than requested
    /// if too few are free. A GPU whose last job has failed is the last resort.
    fn cheapest_gpus(&self, request: &ResourceRequest, busy: &[&String]) -> Vec<usize> {
        if request.gpu == 0 {
            return Vec::new();
        }

        let mut free: Vec<_> = (0..self.gpus.len()).filter(|&index| !busy.contains(&&self.gpus[index].id)).collect();
        free.sort_by_key(|&index| (self.gpus[index].has_failed, self.gpus[index].cost(request)));
        free.truncate(request.gpu);
        free.sort_unstable();
        free
    }
}
