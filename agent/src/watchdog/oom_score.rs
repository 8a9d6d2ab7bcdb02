//! Sets the order in which the OOM killer picks its victims: first jobs without a memory request, then the other jobs,
//! and only then the agent and the machine's other services.
//!
//! The kernel kills the process with the highest sum of its `oom_score_adj` and its memory use in thousandths of the
//! total. The agent may be the largest process of a container, and lowering its own score needs privileges. Raising a
//! score needs none, so the jobs' scores are raised instead.

const MAX_SCORE: i32 = 1_000;
/// How far a job's score is above the agent's.
const USUAL_MARGIN: i32 = 500;
/// The margin shrinks to this for a job that requests most of the worker's memory.
const MIN_MARGIN: i32 = 50;

/// A job's request in thousandths of its worker's memory, rounded up. `None` if it requests none.
pub fn requested_permille(requested_mb: u64, worker_mb: u64) -> Option<u16> {
    let part = requested_mb.saturating_mul(1_000).div_ceil(worker_mb.max(1)).min(1_000);
    u16::try_from(part).ok().filter(|part| *part > 0)
}

/// The `oom_score_adj` for a job with this [`requested_permille`].
pub(super) fn of_job(agent_score: i32, requested_permille: Option<u16>) -> i32 {
    let Some(part) = requested_permille else { return MAX_SCORE };
    // Lower the score by the job's requested share of memory. A large job that stays within its request is then killed
    // only after small jobs that have requested nothing.
    let score = (MAX_SCORE - i32::from(part)).clamp(agent_score + MIN_MARGIN, agent_score + USUAL_MARGIN);
    score.clamp(0, MAX_SCORE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_is_killed_before_its_agent() {
        assert_eq!([-500, -1_000, 0, 300, 999].map(|agent| of_job(agent, Some(1))), [0, 0, 500, 800, 1_000]);
        assert_eq!(of_job(0, Some(1_000)), 50);
    }

    #[test]
    fn a_job_without_a_request_is_killed_before_one_that_uses_all_of_its_request() {
        for agent in [-1_000, -500, 0] {
            for requested_mb in [1, 400, 600, 760] {
                let part = requested_permille(requested_mb, 800);
                let badness = of_job(agent, part) + i32::from(part.unwrap());
                assert!(badness <= of_job(agent, requested_permille(0, 800)), "{agent}, {requested_mb}");
            }
        }
    }
}
