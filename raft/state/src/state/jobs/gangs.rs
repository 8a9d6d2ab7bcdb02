//! Reads gangs ([`crate::gang`]).

use crate::model::{
    array::task_id,
    gang::{GangAccessError, PORTS, RoundCause},
    ids::{AttemptRef, Caller, JobId},
    interactive::Interactive,
    job::{Attempt, Job},
    pipeline::JobOptions,
};
use crate::state::State;

impl State {
    /// The size of a gang, or of a member's gang; 1 for any other job.
    pub fn machines(&self, job: JobId) -> u32 {
        self.job_options(job).and_then(JobOptions::machines).unwrap_or(1)
    }

    /// The gang that a member belongs to; `None` for any other job, including the gang itself.
    pub fn gang_of(&self, member: JobId) -> Option<JobId> {
        self.job_options(member)?.gang()
    }

    /// The job that a user enters by naming `job`: rank 0 of a gang, which may not exist yet, or else the job itself.
    pub fn first_rank_or_self(&self, job: JobId) -> JobId {
        match self.array(job) {
            Some(array) if array.is_gang() => task_id(job, 0),
            _ => job,
        }
    }

    /// A job's options for stdin and a terminal. Of a gang's members, only rank 0 has them.
    pub fn interactive(&self, job: JobId) -> Option<Interactive> {
        let options = self.job_options(job)?;
        match options.gang() {
            Some(gang) if task_id(gang, 0) == job => self.job_options(gang)?.interactive(),
            _ => options.interactive(),
        }
    }

    /// The members of a gang, ordered by rank. Empty before the first round, or if the job is not a gang.
    pub fn gang_members(&self, gang: JobId) -> impl Iterator<Item = &Job> {
        let started = self.array(gang).filter(|array| array.is_gang()).map_or(0, |array| array.next_position);
        (0..started).filter_map(move |rank| self.job(task_id(gang, rank)))
    }

    /// The attempts of a gang's newest round, by rank.
    pub fn round(&self, gang: JobId) -> impl Iterator<Item = &Attempt> {
        self.gang_members(gang).filter_map(|member| self.attempt(member.id, member.attempt))
    }

    /// Given the attempt of a gang member, returns the concurrent attempt of the gang's first member (rank 0).
    ///
    /// `caller` must be the agent that runs `member`. The fencing token in `member` is public, so it does not authorize
    /// the caller.
    ///
    /// # Errors
    /// If the attempt is unknown, has ended or is not the caller's.
    pub fn first_rank_for(&self, caller: Caller, member: AttemptRef) -> Result<&Attempt, GangAccessError> {
        let attempt = self.attempt(member.job, member.attempt).filter(|attempt| attempt.id == member);
        let attempt = attempt.ok_or(GangAccessError::Unknown)?;
        let gang = self.gang_of(member.job).filter(|_| caller == Caller::Agent(attempt.worker));
        let gang = gang.ok_or(GangAccessError::Foreign)?;

        let rank_zero = self.attempt(task_id(gang, 0), member.attempt);
        rank_zero.filter(|rank_zero| rank_zero.is_live() && attempt.is_live()).ok_or(GangAccessError::Ended)
    }

    /// The number of a gang's next round.
    pub fn next_round(&self, gang: JobId) -> u32 {
        self.gang_members(gang).next().map_or(1, |member| member.attempt.saturating_add(1))
    }

    /// Whether a member of this gang has a live attempt.
    pub(crate) fn is_round_live(&self, gang: JobId) -> bool {
        self.array(gang).is_some_and(|array| array.tasks.live > 0)
    }

    /// Whether an attempt was declined. For a gang member, whether any attempt of the same round was declined.
    pub(crate) fn counts_as_declined(&self, attempt: &Attempt) -> bool {
        let Some(gang) = self.gang_of(attempt.id.job) else { return attempt.was_declined() };
        let mut round = self.gang_members(gang).filter_map(|member| self.attempt(member.id, attempt.id.attempt));
        round.any(|attempt| RoundCause::of(attempt) == RoundCause::Declined)
    }

    /// Picks a network port for a gang that is about to start. The port differs from those of all running gangs, even
    /// on other workers, because two workers may share a host.
    ///
    /// The gang's previous round may have failed because another program uses its port, `last`, and perhaps
    /// neighbouring ports. So `last` is skipped, and the search starts at a pseudo-random port that is derived from
    /// `fence`.
    pub(crate) fn free_port(&self, fence: u64, last: Option<u16>) -> Option<u16> {
        const STRIDE: u64 = 2_503;
        let skipped = usize::try_from(fence.wrapping_mul(STRIDE) % PORTS.len() as u64).unwrap_or_default();

        let is_used =
            |port: u16| self.indexes.ports.range((port, JobId(0))..=(port, JobId(u128::MAX))).next().is_some();
        let is_free = |port: &u16| last != Some(*port) && !is_used(*port);
        PORTS.skip(skipped).chain(PORTS.take(skipped)).find(is_free)
    }
}
