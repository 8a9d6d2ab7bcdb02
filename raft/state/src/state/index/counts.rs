//! The numbers of jobs by state, and the size of the queue.

use crate::model::{
    job::{Job, JobState},
    spec::{Body, JobSpec},
};

/// Numbers of jobs and attempts, updated with each change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Pending jobs, including those in backoff and those that are held.
    pub pending: u64,
    /// Jobs with an assigned attempt whose process does not run yet.
    pub scheduled: u64,
    /// Jobs whose process runs.
    pub running: u64,
    /// Jobs that succeeded and are still kept.
    pub succeeded: u64,
    /// Jobs that failed and are still kept.
    pub failed: u64,
    /// Jobs that were cancelled and are still kept.
    pub cancelled: u64,
    /// Jobs that timed out and are still kept.
    pub timeout: u64,
    pub live_attempts: u64,
    /// Bytes of the bodies of jobs that have not ended.
    pub queued_bytes: u64,
}

impl Counts {
    /// The number of all jobs in the state.
    pub fn jobs(&self) -> u64 {
        self.pending + self.scheduled + self.running + self.succeeded + self.failed + self.cancelled + self.timeout
    }

    fn counter_mut(&mut self, state: JobState) -> &mut u64 {
        match state {
            JobState::Pending => &mut self.pending,
            JobState::Scheduled => &mut self.scheduled,
            JobState::Running => &mut self.running,
            JobState::Succeeded => &mut self.succeeded,
            JobState::Failed => &mut self.failed,
            JobState::Cancelled => &mut self.cancelled,
            JobState::Timeout => &mut self.timeout,
        }
    }

    pub(crate) fn add(&mut self, job: &Job, body_bytes: u64) {
        *self.counter_mut(job.state) += 1;
        if !job.state.is_terminal() {
            self.queued_bytes = self.queued_bytes.saturating_add(body_bytes);
        }
    }

    pub(crate) fn sub(&mut self, job: &Job, body_bytes: u64) {
        let count = self.counter_mut(job.state);
        *count = count.saturating_sub(1);
        if !job.state.is_terminal() {
            self.queued_bytes = self.queued_bytes.saturating_sub(body_bytes);
        }
    }
}

pub fn body_len(spec: &JobSpec) -> u64 {
    match &spec.body {
        Body::Inline(bytes) => bytes.len() as u64,
        Body::Payload { len, .. } => *len,
    }
}
