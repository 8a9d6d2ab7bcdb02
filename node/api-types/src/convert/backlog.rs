//! Converts the queue's status to protobuf messages.

use hodei_proto::v1;
use hodei_scheduler::{
    backlog::{Backlog, ClassStatus, WorkerCounts},
    verdict::Blocker,
};
use hodei_state::{Now, State};

use super::{explanation, gpu_fractions, to_proto};

const MAX_CLASSES: usize = 100;

/// Builds the response to `GetQueueStatus`.
pub fn response(state: &State, position: v1::Position, backlog: &Backlog, now: Now) -> v1::GetQueueStatusResponse {
    let Backlog { counts, priorities, oldest, blocked, classes, omitted, capacity, used, workers, has_heartbeats } =
        backlog;
    let WorkerCounts { ready, draining, set_aside, lacking, absent } = *workers;
    // A class is a group of jobs with the same requirements. The response lacks the classes that the scheduler has not
    // examined, and those beyond `MAX_CLASSES`.
    let (unjudged_classes, unjudged_jobs) = *omitted;
    let unlisted_classes = classes.len().saturating_sub(MAX_CLASSES) as u64;

    v1::GetQueueStatusResponse {
        pending: counts.pending,
        scheduled: counts.scheduled,
        running: counts.running,
        position: Some(position),
        as_of_ms: to_proto::ms(now.stamp),
        oldest_submitted_at_ms: to_proto::optional_ms(*oldest),
        priorities: priorities.iter().map(|&(priority, jobs)| v1::PriorityCount { priority, jobs }).collect(),
        blocked: blocked.iter().map(|(blocker, jobs)| self::blocked(*blocker, *jobs)).collect(),
        classes: classes.iter().take(MAX_CLASSES).map(|class| self::class(state, class)).collect(),
        classes_left_off: unlisted_classes.saturating_add(unjudged_classes),
        jobs_not_judged: unjudged_jobs,
        capacity: Some(to_proto::capacity(capacity)),
        used: Some(to_proto::capacity(used)),
        workers: Some(v1::WorkerCounts { ready, draining, set_aside, absent, lacking }),
        heard: *has_heartbeats,
    }
}

fn blocked(blocker: Option<Blocker>, jobs: u64) -> v1::BlockedCount {
    let until = match blocker {
        Some(Blocker::Backoff { until } | Blocker::Recovery { until } | Blocker::SetAside { until }) => Some(until),
        Some(Blocker::StartAt { at }) => Some(hodei_state::ids::Millis(at.0)),
        _ => None,
    };
    let blocker = blocker.map_or_default(explanation::blocker).to_owned();
    v1::BlockedCount { blocker, jobs, until_ms: to_proto::optional_ms(until) }
}

fn class(state: &State, class: &ClassStatus) -> v1::QueueClass {
    let ClassStatus { jobs, priorities: (highest_priority, lowest_priority), .. } = *class;
    let (start, at) = explanation::start(class.start);
    let name = |blocker: Option<Blocker>| blocker.map_or_default(explanation::blocker).to_owned();

    v1::QueueClass {
        jobs,
        highest_priority,
        lowest_priority,
        resources: Some(gpu_fractions::with_fraction(
            to_proto::resources(&class.resources),
            state.gpu_fraction(class.first),
        )),
        constraints: class.constraints.iter().map(to_proto::constraint).collect(),
        first_job_id: class.first.to_string(),
        first_name: state.spec(class.first).and_then(|spec| spec.name).unwrap_or_default(),
        first_submitted_at_ms: to_proto::ms(class.first_submitted_at),
        blocker: name(class.blocker),
        others_blocker: name(class.others),
        behind: class.behind,
        start: start.to_owned(),
        start_at_ms: to_proto::optional_ms(at),
    }
}
