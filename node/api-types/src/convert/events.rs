//! Converts the core's events to protobuf messages.

use hodei_proto::v1;
use hodei_state::{
    events::{EndReason, Event, EventPosition, EventRecord},
    ids::Caller,
    schedule::Run,
};

use super::{
    schedules,
    to_proto::{self, identity, ms, optional_ms, state},
};

/// The API names of all event kinds. A kind's group is the prefix before its first `_`, with a few exceptions (see
/// `group`).
pub const KINDS: &[&str] = &[
    "cluster_initialised",
    "node_joined",
    "node_started",
    "node_removed",
    "feature_level_raised",
    "token_created",
    "token_used",
    "token_revoked",
    "job_submitted",
    "job_scheduled",
    "job_started",
    "job_cancel_requested",
    "attempt_lost",
    "job_requeued",
    "job_ended",
    "jobs_removed",
    "worker_registered",
    "worker_attached",
    "worker_detached",
    "worker_closed",
    "worker_drained",
    "worker_drain_overdue",
    "worker_undrained",
    "worker_removed",
    "worker_set_aside",
    "worker_set_aside_ended",
    "job_preempted",
    "secret_used",
    "node_replaced",
    "cluster_recovered",
    "user_revoked",
    "provider_put",
    "provider_state_set",
    "provider_health",
    "provider_removed",
    "pool_put",
    "pool_removed",
    "worker_wanted",
    "worker_not_made",
    "worker_released",
    "pipeline_created",
    "pipeline_started",
    "pipeline_cancelled",
    "pipeline_ended",
    "job_held",
    "job_released",
    "key_created",
    "key_revoked",
    "limit_put",
    "limit_removed",
    "job_priority_changed",
    "job_updated",
    "schedule_put",
    "schedule_removed",
    "schedule_paused",
    "schedule_ran",
    "template_put",
    "template_removed",
    "user_renamed",
    "secret_users_set",
    "cluster_rights_set",
];

pub fn kind(event: &Event) -> &'static str {
    match event {
        Event::ClusterInitialised => "cluster_initialised",
        Event::NodeJoined { .. } => "node_joined",
        Event::NodeStarted { .. } => "node_started",
        Event::NodeRemoved { .. } => "node_removed",
        Event::FeatureLevelRaised { .. } => "feature_level_raised",
        Event::TokenCreated { .. } => "token_created",
        Event::TokenUsed { .. } => "token_used",
        Event::TokenRevoked { .. } => "token_revoked",
        Event::JobSubmitted { .. } => "job_submitted",
        Event::JobScheduled { .. } => "job_scheduled",
        Event::JobStarted { .. } => "job_started",
        Event::JobCancelRequested { .. } => "job_cancel_requested",
        Event::AttemptLost { .. } => "attempt_lost",
        Event::JobRequeued { .. } => "job_requeued",
        Event::JobEnded { .. } => "job_ended",
        Event::JobsRemoved { .. } => "jobs_removed",
        Event::WorkerRegistered { .. } => "worker_registered",
        Event::WorkerAttached { .. } => "worker_attached",
        Event::WorkerDetached { .. } => "worker_detached",
        Event::WorkerClosed { .. } => "worker_closed",
        Event::WorkerDrained { .. } => "worker_drained",
        Event::WorkerDrainOverdue { .. } => "worker_drain_overdue",
        Event::WorkerUndrained { .. } => "worker_undrained",
        Event::WorkerRemoved { .. } => "worker_removed",
        Event::WorkerSetAside { .. } => "worker_set_aside",
        Event::WorkerSetAsideEnded { .. } => "worker_set_aside_ended",
        Event::JobPreempted { .. } => "job_preempted",
        Event::SecretUsed { .. } => "secret_used",
        Event::NodeReplaced { .. } => "node_replaced",
        Event::ClusterRecovered { .. } => "cluster_recovered",
        Event::UserRevoked { .. } => "user_revoked",
        Event::ProviderPut { .. } => "provider_put",
        Event::ProviderStateSet { .. } => "provider_state_set",
        Event::ProviderHealth { .. } => "provider_health",
        Event::ProviderRemoved { .. } => "provider_removed",
        Event::PoolPut { .. } => "pool_put",
        Event::PoolRemoved { .. } => "pool_removed",
        Event::WorkerOrdered { .. } => "worker_wanted",
        Event::WorkerProvisioningFailed { .. } => "worker_not_made",
        Event::WorkerReleased { .. } => "worker_released",
        Event::PipelineCreated { .. } => "pipeline_created",
        Event::PipelineStarted { .. } => "pipeline_started",
        Event::PipelineCancelled { .. } => "pipeline_cancelled",
        Event::PipelineEnded { .. } => "pipeline_ended",
        Event::JobHeld { .. } => "job_held",
        Event::JobReleased { .. } => "job_released",
        Event::KeyCreated { .. } => "key_created",
        Event::KeyRevoked { .. } => "key_revoked",
        Event::LimitPut { .. } => "limit_put",
        Event::LimitRemoved { .. } => "limit_removed",
        Event::PriorityChanged { .. } => "job_priority_changed",
        Event::JobUpdated { .. } => "job_updated",
        Event::SchedulePut { .. } => "schedule_put",
        Event::ScheduleRemoved { .. } => "schedule_removed",
        Event::SchedulePaused { .. } => "schedule_paused",
        Event::ScheduleRan { .. } => "schedule_ran",
        Event::TemplatePut { .. } => "template_put",
        Event::TemplateRemoved { .. } => "template_removed",
        Event::UserRenamed { .. } => "user_renamed",
        Event::SecretUsersSet { .. } => "secret_users_set",
        Event::RightsSet { .. } => "cluster_rights_set",
    }
}

/// Whether `wanted` is this kind, or the kind's group.
pub fn matches_kind(kind: &str, wanted: &str) -> bool {
    kind == wanted || group(kind) == wanted
}

fn group(kind: &str) -> &str {
    match kind {
        "attempt_lost" | "jobs_removed" => "job",
        "cluster_initialised" | "cluster_recovered" | "cluster_rights_set" | "feature_level_raised" => "node",
        _ => kind.split('_').next().unwrap_or(kind),
    }
}

pub fn position(position: EventPosition) -> v1::EventPosition {
    v1::EventPosition { index: position.index, offset: position.offset }
}

pub fn event(record: &EventRecord) -> v1::ExecutionEvent {
    let EventRecord { position, at, event } = record;
    let mut wire = v1::ExecutionEvent {
        position: Some(self::position(*position)),
        at_ms: ms(*at),
        kind: kind(event).into(),
        job_id: event.job().map_or_default(|job| job.to_string()),
        worker_id: event.worker().map_or_default(|worker| worker.to_string()),
        by: by(event).map(|by| identity(&by)),
        ..v1::ExecutionEvent::default()
    };
    fill_details(&mut wire, event);
    wire
}

/// The caller whose request caused the event, if any.
fn by(event: &Event) -> Option<Caller> {
    match event {
        Event::NodeRemoved { by, .. }
        | Event::FeatureLevelRaised { by, .. }
        | Event::TokenCreated { by, .. }
        | Event::TokenRevoked { by, .. }
        | Event::JobSubmitted { by, .. }
        | Event::JobCancelRequested { by, .. }
        | Event::JobsRemoved { by, .. }
        | Event::WorkerDrained { by, .. }
        | Event::WorkerUndrained { by, .. }
        | Event::WorkerRemoved { by, .. }
        | Event::UserRevoked { by, .. }
        | Event::ProviderPut { by, .. }
        | Event::ProviderStateSet { by, .. }
        | Event::ProviderRemoved { by, .. }
        | Event::PoolPut { by, .. }
        | Event::PoolRemoved { by, .. }
        | Event::PipelineCreated { by, .. }
        | Event::PipelineCancelled { by, .. }
        | Event::JobHeld { by, .. }
        | Event::JobReleased { by, .. }
        | Event::KeyCreated { by, .. }
        | Event::KeyRevoked { by, .. }
        | Event::LimitPut { by, .. }
        | Event::LimitRemoved { by, .. }
        | Event::PriorityChanged { by, .. }
        | Event::JobUpdated { by, .. }
        | Event::SchedulePut { by, .. }
        | Event::ScheduleRemoved { by, .. }
        | Event::SchedulePaused { by, .. }
        | Event::TemplatePut { by, .. }
        | Event::UserRenamed { by, .. }
        | Event::SecretUsersSet { by, .. }
        | Event::RightsSet { by, .. }
        | Event::TemplateRemoved { by, .. } => Some(*by),
        Event::WorkerSetAsideEnded { by, .. } => *by,
        _ => None,
    }
}

/// Fills in the fields of the protobuf message that are specific to the event's kind.
fn fill_details(wire: &mut v1::ExecutionEvent, event: &Event) {
    match event {
        Event::NodeJoined { node }
        | Event::NodeStarted { node }
        | Event::NodeRemoved { node, .. }
        | Event::ClusterRecovered { survivor: node }
        | Event::WorkerAttached { node, .. } => wire.node_id = *node,
        Event::NodeReplaced { node, replacement } => {
            wire.node_id = *node;
            wire.issued = Some(identity(&Caller::Node(*replacement)));
        }
        Event::FeatureLevelRaised { level, .. } => wire.feature_level = *level,
        Event::TokenCreated { token, role, .. } => {
            wire.token_id = token.to_string();
            wire.set_role(to_proto::role(*role));
        }
        Event::TokenUsed { token, issued } => {
            wire.token_id = token.to_string();
            wire.issued = Some(identity(issued));
        }
        Event::UserRevoked { user, .. } => wire.revoked = Some(identity(user)),
        Event::TokenRevoked { token, .. } => wire.token_id = token.to_string(),
        Event::JobScheduled { attempt, .. }
        | Event::JobStarted { attempt, .. }
        | Event::AttemptLost { attempt, .. } => wire.attempt = *attempt,
        Event::JobRequeued { attempt, end, .. } => {
            wire.attempt = *attempt;
            wire.reason = Some(reason(end));
        }
        Event::JobEnded { attempt, state: ended, end, .. } => {
            wire.attempt = *attempt;
            wire.set_state(state(*ended));
            wire.reason = Some(reason(end));
        }
        Event::JobPreempted { attempt, for_job, .. } => {
            wire.attempt = *attempt;
            wire.for_job_id = for_job.to_string();
        }
        Event::SecretUsed { attempt, name, version, .. } => {
            wire.attempt = *attempt;
            wire.secret.clone_from(name);
            wire.secret_version = *version;
        }
        Event::JobsRemoved { jobs, .. } => wire.jobs = *jobs,
        Event::WorkerRegistered { session, .. } => wire.session_id = session.to_string(),
        Event::WorkerDrained { deadline, requeue, .. } => {
            wire.deadline_ms = optional_ms(*deadline);
            wire.requeue = *requeue;
        }
        Event::WorkerRemoved { force, .. } => wire.force = *force,
        Event::WorkerSetAside { until, sessions, attempts, .. } => {
            let until_ms = ms(*until);
            let sessions = *sessions;
            let attempts = *attempts;
            wire.set_aside = Some(v1::WorkerSetAside { since_ms: 0, until_ms, sessions, attempts });
        }
        Event::ProviderPut { name, .. }
        | Event::ProviderStateSet { name, .. }
        | Event::ProviderRemoved { name, .. } => wire.provider.clone_from(name),
        Event::ProviderHealth { name, failure } => {
            wire.provider.clone_from(name);
            wire.failure = failure.map_or_default(|failure| failure.name().to_owned());
        }
        Event::PoolPut { name, .. } | Event::PoolRemoved { name, .. } | Event::WorkerOrdered { pool: name, .. } => {
            wire.pool.clone_from(name);
        }
        Event::PipelineCreated { pipeline, .. }
        | Event::PipelineStarted { pipeline }
        | Event::PipelineCancelled { pipeline, .. } => wire.pipeline_id = pipeline.to_string(),
        Event::PipelineEnded { pipeline, result } => {
            wire.pipeline_id = pipeline.to_string();
            wire.result = result.name().to_owned();
        }
        Event::KeyCreated { key, .. } | Event::KeyRevoked { key, .. } => wire.key_id = key.to_string(),
        Event::PriorityChanged { priority, .. } => wire.priority = *priority,
        Event::LimitPut { name, .. }
        | Event::LimitRemoved { name, .. }
        | Event::SchedulePut { name, .. }
        | Event::ScheduleRemoved { name, .. }
        | Event::TemplateRemoved { name, .. } => wire.name.clone_from(name),
        Event::SchedulePaused { name, paused, .. } => {
            wire.name.clone_from(name);
            wire.paused = *paused;
        }
        Event::ScheduleRan { name, at, result } => {
            wire.name.clone_from(name);
            let run = schedules::run(name, Run { at: *at, result: *result }, None);
            // Omit the outcome: the event records only the submission, and may be read long after the run has ended.
            wire.run = Some(v1::ScheduleRun { outcome: String::new(), ..run });
        }
        Event::TemplatePut { name, version, .. } => {
            wire.name.clone_from(name);
            wire.version = *version;
        }
        Event::UserRenamed { user, name, .. } => {
            wire.user_id = user.to_string();
            wire.name.clone_from(name);
        }
        Event::SecretUsersSet { name, .. } => wire.secret.clone_from(name),
        Event::RightsSet { rights, .. } => wire.rights = rights.as_str().to_owned(),
        Event::WorkerProvisioningFailed { failure, .. } => wire.failure = failure.name().to_owned(),
        Event::ClusterInitialised
        | Event::WorkerReleased { .. }
        | Event::JobSubmitted { .. }
        | Event::JobCancelRequested { .. }
        | Event::JobHeld { .. }
        | Event::JobUpdated { .. }
        | Event::JobReleased { .. }
        | Event::WorkerDetached { .. }
        | Event::WorkerClosed { .. }
        | Event::WorkerDrainOverdue { .. }
        | Event::WorkerUndrained { .. }
        | Event::WorkerSetAsideEnded { .. } => {}
    }
}

/// Converts the reason why an attempt or a job ended. Unlike [`to_proto::reason`], it has no message, because events do
/// not store one.
pub(super) fn reason(end: &EndReason) -> v1::Reason {
    let kind = |kind: &str| v1::Reason { kind: kind.into(), ..v1::Reason::default() };
    match end {
        EndReason::Exited(code) => v1::Reason { exit_code: Some(*code), ..kind("exited") },
        EndReason::Signaled(signal) => v1::Reason { signal: Some(*signal), ..kind("signaled") },
        EndReason::OutOfMemory => kind("out_of_memory"),
        EndReason::WorkerLost => kind("worker_lost"),
        EndReason::NotProvisioned => kind("not_provisioned"),
        EndReason::Cancelled => kind("cancelled"),
        EndReason::Timeout => kind("timeout"),
        EndReason::CouldNotStart(cause) => {
            v1::Reason { cause: to_proto::start_failure_name(*cause).into(), ..kind("could_not_start") }
        }
        EndReason::Evicted(eviction) => {
            v1::Reason { cause: to_proto::eviction_name(*eviction).into(), ..kind("taken_back") }
        }
        EndReason::SecretUnavailable => kind("secret_unavailable"),
        EndReason::OutputsMissing => kind("outputs_missing"),
        EndReason::Skipped(failed) => to_proto::skipped(*failed),
        EndReason::Marked(by) => v1::Reason { by: by.to_string(), ..kind("marked") },
    }
}

#[cfg(test)]
mod tests {
    use hodei_state::ids::{JobId, Millis, TokenId, UserId, WorkerId};

    use super::*;

    #[test]
    fn kinds_have_groups() {
        for kind in KINDS {
            let groups = "job worker node token secret user provider pool pipeline key limit schedule template";
            assert!(groups.split(' ').any(|known| known == group(kind)), "{kind}");
            assert!(matches_kind(kind, kind) && matches_kind(kind, group(kind)));
        }
        assert!(!matches_kind("job_ended", "worker"));
    }

    #[test]
    fn who_did_it_and_to_whom_is_said() {
        let worker = WorkerId(7);
        let token = TokenId(8);
        let used = Event::TokenUsed { token, issued: Caller::Agent(worker) };
        let record = |event| EventRecord { position: EventPosition { index: 3, offset: 1 }, at: Millis(5), event };
        let wire = event(&record(used));
        assert_eq!((wire.token_id, wire.worker_id), (token.to_string(), worker.to_string()));
        assert_eq!(wire.issued.unwrap().role(), v1::Role::Agent);
        let revoked =
            event(&record(Event::UserRevoked { user: Caller::Admin(UserId(7)), by: Caller::Admin(UserId(9)) }));
        let whom = revoked.revoked.unwrap();
        assert_eq!((whom.role(), whom.id), (v1::Role::Admin, UserId(7).to_string()));
        assert!(KINDS.contains(&revoked.kind.as_str()) && revoked.by.is_some());
        let submitted = event(&record(Event::JobSubmitted { job: JobId(1), by: Caller::Node(1) }));
        assert!(KINDS.contains(&submitted.kind.as_str()) && submitted.by.is_some());
        assert_eq!(submitted.position, Some(v1::EventPosition { index: 3, offset: 1 }));
    }
}
