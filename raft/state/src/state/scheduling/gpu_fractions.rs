//! Decides, stores and reads the GPU groups of attempts ([`crate::gpu_fraction`]).

use crate::model::{
    gpu_fraction::{GpuFraction, GpuGroup, HUNDREDTHS_PER_GPU},
    ids::{JobId, WorkerId},
    job::Job,
    limit::LimitBound,
    pipeline::JobOptions,
    registry::Capacity,
    spec::JobSpec,
};
use crate::state::{
    State,
    index::shared_gpus::{FailedGpu, GpuShare},
};

impl State {
    /// `None` if the job needs whole GPUs, or none.
    pub fn gpu_fraction(&self, job: JobId) -> Option<GpuFraction> {
        self.job_options(job)?.gpu_fraction()
    }

    pub fn gpu_share(&self, job: &Job) -> Option<GpuShare> {
        let fraction = self.gpu_fraction(job.id)?;
        Some(GpuShare { payer: self.payer(job), fraction, failed_on: self.failed_gpu(job) })
    }

    /// A plan reads this before its first decision. If its other decisions take the last free GPU, the retry rejoins
    /// in the next plan.
    fn failed_gpu(&self, job: &Job) -> Option<FailedGpu> {
        let worker = self.worker(job.avoid_worker?)?;
        let group = self.live_gpu_group(job.id, worker.id)?;

        let is_reached =
            |bound: LimitBound| self.indexes.groups.counted(bound.key).saturating_add(bound.needed) > bound.max;
        let may_rejoin = worker.free().gpu == 0 || self.limits_on(job).any(is_reached);
        Some(FailedGpu { worker: worker.id, group, may_rejoin })
    }

    /// The group of a job's newest attempt, if that group has a live attempt on this worker.
    fn live_gpu_group(&self, job: JobId, worker: WorkerId) -> Option<GpuGroup> {
        let gpus = self.indexes.shared_gpus.on(worker);
        self.gpu_group(job).filter(|group| gpus.iter().any(|gpu| gpu.group == *group))
    }

    /// The group of a job's newest attempt, if the job has a fraction.
    pub fn gpu_group(&self, job: JobId) -> Option<GpuGroup> {
        let options = self.job_options(job)?;
        options.gpu_fraction().and(options.gpu_group())
    }

    /// How many hundredths of a GPU an attempt with this footprint uses.
    pub fn gpu_hundredths(&self, job: JobId, footprint: &Capacity) -> u32 {
        let fraction = if footprint.gpu == 1 { self.gpu_fraction(job) } else { None };
        fraction.map_or(footprint.gpu.saturating_mul(HUNDREDTHS_PER_GPU), GpuFraction::hundredths)
    }

    /// What a job's next attempt takes of a worker's free capacity and of its limits. If it joins a group, it takes no
    /// GPU.
    pub(crate) fn needed_to_start(&self, job: &Job, spec: &JobSpec, worker: WorkerId) -> Capacity {
        let footprint = self.footprint_on(job.id, spec, worker);
        let can_join = |share| self.indexes.shared_gpus.on(worker).fullest_for(share).is_some();
        let joins = footprint.gpu == 1 && self.gpu_share(job).is_some_and(can_join);
        if joins { footprint.without_gpus() } else { footprint }
    }

    /// What an attempt that is about to begin takes of its worker, or one that has just ended returns. That includes
    /// its GPU only if its group has no other attempts.
    pub(crate) fn held_alone(&self, job: JobId, spec: &JobSpec, worker: WorkerId) -> Capacity {
        let footprint = self.footprint_on(job, spec, worker);
        let is_shared = footprint.gpu == 1 && self.live_gpu_group(job, worker).is_some();
        if is_shared { footprint.without_gpus() } else { footprint }
    }

    /// Stores the group of the attempt that is about to begin, if the job has a fraction.
    ///
    /// A new group's number is at least the log index. So it differs from that of a lost attempt, which the agent may
    /// still be stopping.
    pub(crate) fn set_gpu_group(&mut self, job: &Job, worker: WorkerId, log_index: u64) {
        let Some(share) = self.gpu_share(job) else { return };
        let Some(options) = self.job_options(job.id).cloned() else { return };

        let gpus = self.indexes.shared_gpus.on(worker);
        let group = gpus.fullest_for(share).map_or(gpus.next_group().max(log_index), |gpu| gpu.group);
        self.update_job_options(options.with(JobOptions::GPU_GROUP, &group), None);
    }
}
