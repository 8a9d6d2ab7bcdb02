//! Reads and writes the GPUs of workers and containers, and keeps each worker's count in line ([`crate::gpus`]).

use crate::model::{
    agent,
    gpus::{GpuClaim, GpuId, GpuReport, WorkerGpu},
    ids::{JobId, WorkerId},
    registry::{Capacity, Worker},
};
use crate::state::{State, index::LiveKey};

/// Whether the agents of a host have let go of the GPUs that a container has claimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClaimStatus {
    Confirmed,
    /// An agent may still give one of the GPUs to a job.
    Unconfirmed,
    /// An agent has given one of the GPUs to a job.
    Lost,
}

impl State {
    /// Empty if the worker's agent does not report its GPUs.
    pub fn gpus_of(&self, worker: WorkerId) -> impl Iterator<Item = &WorkerGpu> {
        self.worker_gpus.range((worker, 0)..=(worker, u32::MAX)).map(|(_, gpu)| gpu)
    }

    /// The claims of all containers, each with the id of its worker.
    pub fn gpu_claims(&self) -> impl Iterator<Item = (WorkerId, &GpuClaim)> {
        self.gpu_claims.iter().map(|(worker, claim)| (*worker, claim))
    }

    /// The worker whose container has this GPU of this host.
    pub fn container_with(&self, host: &str, gpu: &GpuId) -> Option<WorkerId> {
        let has_gpu = |claim: &GpuClaim| claim.host == host && claim.gpus.iter().any(|claimed| claimed.is_same(gpu));
        self.gpu_claims().find(|(_, claim)| has_gpu(claim)).map(|(worker, _)| worker)
    }

    /// Whether no new attempt may get this GPU of the worker.
    pub fn is_withheld(&self, worker: &Worker, gpu: &WorkerGpu) -> bool {
        gpu.drain.is_some() || self.container_with(&worker.hostname, &gpu.id).is_some()
    }

    /// Whether a report would change the worker's GPUs or their count.
    pub fn is_changed_by(&self, id: WorkerId, report: &GpuReport) -> bool {
        let Some(worker) = self.worker(id) else { return false };
        let is_miscounted = worker.capacity.gpu != self.gpu_count(worker) && !self.is_held_exclusively(id);
        is_miscounted || self.gpus_of(id).ne(&self.gpus_after(id, report))
    }

    pub(crate) fn gpus_after(&self, id: WorkerId, report: &GpuReport) -> Vec<WorkerGpu> {
        report.applied_to(self.gpus_of(id).cloned().collect())
    }

    /// The lowest `count` indexes on a host that no agent's job, drain or other container has, and that are not among
    /// the `taken` ones. An index may exceed the host's GPUs, because only its engine knows their number.
    pub fn free_gpus_on(&self, host: &str, container: WorkerId, count: u32, taken: &[u32]) -> Vec<GpuId> {
        let known: Vec<_> = self.agents_on(host).flat_map(|worker| self.gpus_of(worker.id)).collect();
        let if_free = |index: u32| {
            let name = index.to_string();
            let mut rows = known.iter().filter(|row| row.is_present() && row.id.answers_to(&name));
            let described = rows.clone().next().map_or_default(|row| row.id.clone());
            let gpu = GpuId { name: name.clone(), ..described };

            let is_free = rows.all(|row| row.drain.is_none() && row.usage.is_idle())
                && self.container_with(host, &gpu).is_none_or(|holder| holder == container);
            is_free.then_some(gpu)
        };
        (0..).filter(|index| !taken.contains(index)).filter_map(if_free).take(count as usize).collect()
    }

    /// A claim is lost only once the agents have confirmed all of it. Otherwise a late confirmation of an earlier claim
    /// could pass for that of the next one.
    pub fn claim_status(&self, container: WorkerId) -> ClaimStatus {
        let Some(claim) = self.gpu_claims.get(&container) else { return ClaimStatus::Lost };
        let mut status = ClaimStatus::Confirmed;
        for worker in self.agents_on(&claim.host).filter(|worker| worker.id != container) {
            let will_report = agent::version(&worker.labels) >= agent::GPU_REPORTS;
            if will_report && worker.used.gpu > 0 && self.gpus_of(worker.id).next().is_none() {
                return ClaimStatus::Unconfirmed;
            }

            for row in self.gpus_of(worker.id).filter(|row| claim.gpus.iter().any(|gpu| gpu.is_same(&row.id))) {
                // A worker without jobs on GPUs need not answer: it learns of the claim before its next job.
                if row.is_present() && worker.used.gpu > 0 && row.usage.withheld_for != Some(container) {
                    return ClaimStatus::Unconfirmed;
                }
                if !row.usage.is_idle() {
                    status = ClaimStatus::Lost;
                }
            }
        }
        status
    }

    /// The workers with this host name that may still have processes.
    pub fn agents_on<'a>(&'a self, host: &'a str) -> impl Iterator<Item = &'a Worker> {
        self.known_workers().filter(move |worker| worker.hostname == host)
    }

    /// How many GPUs further jobs can expect of a worker, if that may differ from its capacity.
    pub fn lasting_gpus(&self, id: WorkerId) -> Option<u32> {
        self.gpus_of(id).next()?;
        let worker = self.worker(id)?;
        let is_irregular = |gpu: &WorkerGpu| {
            self.is_any_live(id, &gpu.usage.aliases)
                || (self.is_any_live(id, &gpu.usage.attempts) && !self.is_offered(worker, gpu))
        };
        self.gpus_of(id).any(is_irregular).then(|| count(self.gpus_of(id).filter(|gpu| self.is_lasting(worker, gpu))))
    }

    /// What the end of a live attempt frees for other jobs, if it holds `held`.
    pub fn freed_by(&self, (id, job, number): LiveKey, held: Capacity) -> Capacity {
        let used = || self.gpus_of(id).filter(|gpu| gpu.usage.users().any(|user| *user == (job, number)));
        if held.gpu == 0 || used().next().is_none() || self.lasting_gpus(id).is_none() {
            return held;
        }

        let Some(worker) = self.worker(id) else { return held };
        Capacity { gpu: count(used().filter(|gpu| self.is_lasting(worker, gpu))), ..held }
    }

    /// Whether the GPU is free, or will be after its attempts. It will not if another attempt has an alias for it.
    fn is_lasting(&self, worker: &Worker, gpu: &WorkerGpu) -> bool {
        let is_contested =
            self.is_any_live(worker.id, &gpu.usage.attempts) && self.is_any_live(worker.id, &gpu.usage.aliases);
        self.is_offered(worker, gpu) && !is_contested
    }

    /// The GPUs that count as the worker's capacity.
    fn gpu_count(&self, worker: &Worker) -> u32 {
        let counts = |gpu: &&WorkerGpu| {
            self.is_any_live(worker.id, &gpu.usage.attempts)
                || (self.is_offered(worker, gpu) && !self.is_any_live(worker.id, &gpu.usage.aliases))
        };
        count(self.gpus_of(worker.id).filter(counts))
    }

    fn is_offered(&self, worker: &Worker, gpu: &WorkerGpu) -> bool {
        gpu.is_present() && !self.is_withheld(worker, gpu)
    }

    fn is_any_live(&self, worker: WorkerId, attempts: &[(JobId, u32)]) -> bool {
        attempts.iter().any(|&(job, number)| self.indexes.live.contains_key(&(worker, job, number)))
    }

    /// Replaces a worker's GPUs.
    pub(crate) fn put_gpus(&mut self, id: WorkerId, gpus: Vec<WorkerGpu>) {
        self.write_gpus(id, gpus);
        self.close_withheld_groups(id);
        self.set_gpu_count(id);
    }

    pub(crate) fn delete_gpus(&mut self, id: WorkerId) {
        self.write_gpus(id, Vec::new());
        self.close_withheld_groups(id);
    }

    fn write_gpus(&mut self, id: WorkerId, gpus: Vec<WorkerGpu>) {
        for number in (0..).take(self.gpus_of(id).count()).skip(gpus.len()) {
            self.worker_gpus.remove(&(id, number), &mut self.dirty);
        }
        for (number, gpu) in (0..).zip(gpus) {
            if self.worker_gpus.get(&(id, number)) != Some(&gpu) {
                self.worker_gpus.put((id, number), gpu, &mut self.dirty);
            }
        }
    }

    /// Carries a worker's GPUs over to the session that has just opened. Until its first report, the worker offers no
    /// more GPUs than it has registered, and none that is withheld.
    pub(crate) fn keep_gpus_in_new_session(&mut self, id: WorkerId) {
        let Some(worker) = self.worker(id).filter(|_| self.gpus_of(id).next().is_some()) else { return };
        if agent::version(&worker.labels) < agent::GPU_REPORTS {
            return self.delete_gpus(id);
        }

        if self.gpu_count(worker) < worker.capacity.gpu {
            self.set_gpu_count(id);
        }
        self.close_withheld_groups(id);
    }

    /// Updates the count of a worker that reports its GPUs, after an attempt has ended or a claim has changed.
    pub(crate) fn recount_gpus(&mut self, id: WorkerId) {
        if self.gpus_of(id).next().is_some() {
            self.set_gpu_count(id);
        }
    }

    /// An exclusive attempt occupies the whole capacity, so that changes only after the attempt.
    fn set_gpu_count(&mut self, id: WorkerId) {
        let Some(worker) = self.worker(id).filter(|_| !self.is_held_exclusively(id)) else { return };
        let count = self.gpu_count(worker);
        if count != worker.capacity.gpu {
            let mut worker = worker.clone();
            worker.capacity.gpu = count;
            self.put_worker(worker);
        }
    }

    /// Keeps further fractions off the GPUs that are withheld or missing, or for which an attempt has an alias.
    pub(crate) fn close_withheld_groups(&mut self, id: WorkerId) {
        let Some(worker) = self.worker(id) else { return };
        let closed = self.gpus_of(id).filter(|gpu| !self.is_offered(worker, gpu) || !gpu.usage.aliases.is_empty());
        let groups = closed.filter_map(|gpu| gpu.usage.group).collect();
        self.indexes.shared_gpus.close(id, groups);
    }

    /// Replaces or ends a container's claim.
    pub(crate) fn set_gpu_claim(&mut self, container: WorkerId, claim: Option<GpuClaim>) {
        let old = self.gpu_claims.get(&container);
        let hosts: Vec<_> = old.into_iter().chain(&claim).map(|claim| claim.host.clone()).collect();
        match claim {
            Some(claim) => self.gpu_claims.put(container, claim, &mut self.dirty),
            None if old.is_some() => self.gpu_claims.remove(&container, &mut self.dirty),
            None => return,
        }

        let neighbours = self.workers().filter(|worker| hosts.contains(&worker.hostname));
        for id in neighbours.map(|worker| worker.id).collect::<Vec<_>>() {
            self.close_withheld_groups(id);
            self.recount_gpus(id);
        }
    }
}

fn count<'a>(gpus: impl Iterator<Item = &'a WorkerGpu>) -> u32 {
    u32::try_from(gpus.count()).unwrap_or(u32::MAX)
}
