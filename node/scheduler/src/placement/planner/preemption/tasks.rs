//! The tasks for which an array preempts at once. They share the array's reservation.

use hodei_state::{
    State,
    ids::{JobId, WorkerId},
    registry::Capacity,
};

/// Whether a job is an array whose tasks start independently, unlike the members of a gang.
pub(crate) fn has_tasks(state: &State, job: JobId) -> bool {
    state.array(job).is_some_and(|array| !array.is_gang())
}

/// What tasks need together on one worker. `tasks` lists the worker of each task.
pub(crate) fn needed_by_tasks(tasks: &[WorkerId], worker: WorkerId, each: &Capacity) -> Capacity {
    tasks.iter().filter(|id| **id == worker).fold(Capacity::default(), |sum, _| sum.plus(each))
}
