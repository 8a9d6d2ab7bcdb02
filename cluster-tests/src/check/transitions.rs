//! The states of a job: which one can follow which, as the next step or later.

use crate::history::JobState::{self, Cancelled, Failed, Pending, Running, Scheduled};

/// A job's state and the number of its newest attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct JobStatus {
    pub state: JobState,
    /// The number of the current attempt, or 0 before the first one.
    pub attempt: u32,
}

impl std::fmt::Display for JobStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} in attempt {}", self.state, self.attempt)
    }
}

impl JobStatus {
    /// Orders statuses by how far the job has come. All terminal states of an attempt are equal.
    pub fn progress(self) -> (u32, u8) {
        let rank = match (self.state, self.attempt) {
            (Scheduled, _) => 0,
            (Running, _) => 1,
            (Pending, _) => 2,
            _ => 3,
        };
        (self.attempt, rank)
    }

    /// Whether a job can have this status at all.
    pub fn is_possible(self) -> bool {
        self.attempt > 0 || matches!(self.state, Pending | Cancelled | Failed)
    }
}

/// Whether a job with status `from` can have status `to` later, or still has it.
pub fn reachable(from: JobStatus, to: JobStatus) -> bool {
    if from == to {
        return true;
    }
    if from.state.is_terminal() || !to.is_possible() {
        return false;
    }
    match from.attempt.cmp(&to.attempt) {
        std::cmp::Ordering::Greater => false,
        std::cmp::Ordering::Less => true,
        // While a job waits for an attempt, it can only be cancelled, or fail because no worker can be made for it.
        std::cmp::Ordering::Equal if from.state == Pending => matches!(to.state, Cancelled | Failed),
        std::cmp::Ordering::Equal => from.progress() < to.progress(),
    }
}

/// Whether `to` can be the next event of a job after status `from`. A process may end before its start is reported, so
/// any end can follow `Scheduled`.
pub fn follows(from: JobStatus, to: JobStatus) -> bool {
    match (from.state, to.state) {
        (Pending, Scheduled) => to.attempt == from.attempt + 1,
        (Pending, Cancelled | Failed) => to.attempt == from.attempt,
        (Scheduled, _) => to.attempt == from.attempt && to.state != Scheduled,
        (Running, _) => to.attempt == from.attempt && !matches!(to.state, Scheduled | Running),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use JobState::Succeeded;

    const STATES: [JobState; 7] = [Pending, Scheduled, Running, Succeeded, Failed, Cancelled, JobState::Timeout];

    #[test]
    fn a_status_is_reachable_if_steps_lead_to_it() {
        let statuses: Vec<_> = (0..4).flat_map(|attempt| STATES.map(|state| JobStatus { state, attempt })).collect();
        let statuses: Vec<_> = statuses.into_iter().filter(|status| status.is_possible()).collect();
        for &from in &statuses {
            let mut reached = vec![from];
            let mut next = 0;
            while next < reached.len() {
                let here = reached[next];
                reached.extend(
                    statuses
                        .iter()
                        .filter(|to| follows(here, **to) && !reached.contains(to))
                        .copied()
                        .collect::<Vec<_>>(),
                );
                next += 1;
            }
            for &to in &statuses {
                assert_eq!(reachable(from, to), reached.contains(&to), "{from} to {to}");
            }
        }
    }
}
