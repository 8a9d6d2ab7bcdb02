//! Events: what happened in the cluster.

use hodei_proto::v1::{self, Role};
use serde::Serialize;
use utoipa::ToSchema;

use super::{attempt::Reason, job::state, schedule::Run};
use crate::text::{number, role, role_and_id, text, time};

/// An event. Some kinds have more fields, see [`Details`].
#[derive(Debug, Serialize, ToSchema)]
pub struct Event {
    /// The event's position, as `INDEX.OFFSET`. A client can resume the stream after it, on any node.
    pub position: String,
    /// The first number of its position: the log entry that caused it.
    pub index: u64,
    /// The second number of its position: 0 for the first event of the entry.
    pub offset: u32,
    /// When it happened.
    pub at: Option<String>,
    /// What happened: `job_submitted`, `worker_drained`, …
    pub kind: String,
    /// The caller whose request caused the event, as `role/id`.
    pub by: Option<String>,
    /// The name of the user in `by`.
    pub by_name: Option<String>,
    /// The affected job.
    pub job_id: Option<String>,
    /// The name of that job, until the job is removed.
    pub job_name: Option<String>,
    /// The number of the job's attempt.
    pub attempt: Option<u64>,
    /// The affected worker.
    pub worker_id: Option<String>,
    /// The host name of that worker, until the cluster forgets the worker.
    pub hostname: Option<String>,
    /// The affected node.
    pub node_id: Option<u64>,
    /// The affected token.
    pub token_id: Option<String>,
    /// The fields that are specific to this kind of event.
    #[serde(flatten)]
    #[schema(ignore)]
    pub details: Option<Details>,
}

/// The fields that only some kinds of events have.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum Details {
    /// `job_ended`
    JobEnded {
        /// `Succeeded`, `Failed`, `Cancelled` or `Timeout`.
        state: &'static str,
        /// Why the job ended, without the message.
        reason: Option<Reason>,
    },
    /// `job_preempted`
    JobPreempted {
        /// The preempting job.
        for_job_id: Option<String>,
        /// Its name.
        for_job_name: Option<String>,
    },
    /// `job_requeued`
    JobRequeued {
        /// Why its attempt ended, without the message.
        reason: Option<Reason>,
    },
    /// `jobs_removed`
    JobsRemoved {
        /// How many ended jobs were removed.
        jobs: u32,
    },
    /// `secret_used`
    SecretUsed {
        /// The secret's name.
        secret: Option<String>,
        /// The version that the job was given.
        version: u64,
    },
    /// `token_created`
    TokenCreated {
        /// The role that the token grants: `node`, `agent`, `user` or `admin`.
        role: Option<String>,
    },
    /// `token_used`
    TokenUsed {
        /// The identity that was issued, as `role/id`.
        issued: Option<String>,
        /// The name of the user in `issued`.
        issued_name: Option<String>,
    },
    /// `user_revoked`
    UserRevoked {
        /// The revoked user, as `role/id`.
        revoked: Option<String>,
        /// The name of the user in `revoked`.
        revoked_name: Option<String>,
    },
    /// `user_renamed`
    UserRenamed {
        /// The user's id.
        user_id: Option<String>,
        /// The new name.
        name: Option<String>,
    },
    /// `secret_users_set`
    SecretUsersSet {
        /// The secret's name.
        secret: Option<String>,
    },
    /// `cluster_rights_set`
    RightsSet {
        /// `shared` or `owners`.
        rights: Option<String>,
    },
    /// `feature_level_raised`
    FeatureLevelRaised {
        /// The new feature level.
        feature_level: u32,
    },
    /// `worker_registered`
    WorkerRegistered {
        /// The worker's new session. Each start of its agent opens one.
        session_id: Option<String>,
    },
    /// `worker_drained`
    WorkerDrained {
        /// When the remaining jobs are stopped; null: they may run to completion.
        deadline: Option<String>,
        /// Whether the worker's jobs are stopped now and requeued.
        requeue: bool,
    },
    /// `worker_set_aside`
    WorkerSetAside {
        /// When the worker gets jobs again.
        until: Option<String>,
        /// The number of lost agent sessions that caused the worker to be set aside.
        lost_sessions: u32,
        /// The number of lost attempts that caused the worker to be set aside.
        lost_attempts: u32,
    },
    /// `provider_put`, `provider_state_set`, `provider_removed`
    Provider {
        /// The provider's name.
        provider: Option<String>,
    },
    /// `provider_health`
    ProviderHealth {
        /// The provider's name.
        provider: Option<String>,
        /// The engine's error, such as `unreachable`; null: the engine has recovered.
        failure: Option<String>,
    },
    /// `pool_put`, `pool_removed`, `worker_wanted`
    Pool {
        /// The pool's name.
        pool: Option<String>,
    },
    /// `worker_not_made`
    WorkerNotMade {
        /// The cause, such as `image_missing`.
        failure: Option<String>,
    },
    /// `pipeline_created`, `pipeline_started`, `pipeline_cancelled`
    Pipeline {
        /// The pipeline.
        pipeline_id: Option<String>,
        /// Its name, until the pipeline is removed.
        pipeline_name: Option<String>,
    },
    /// `pipeline_ended`
    PipelineEnded {
        /// The pipeline.
        pipeline_id: Option<String>,
        /// Its name, until the pipeline is removed.
        pipeline_name: Option<String>,
        /// `succeeded`, `failed` or `cancelled`.
        result: Option<String>,
    },
    /// `key_created`, `key_revoked`
    Key {
        /// The API key.
        key_id: Option<String>,
    },
    /// `limit_put`, `limit_removed`
    Limit {
        /// The limit's name.
        limit: Option<String>,
    },
    /// `job_priority_changed`
    PriorityChanged {
        /// The new priority.
        priority: i32,
    },
    /// `schedule_put`, `schedule_removed`
    Schedule {
        /// The schedule's name.
        schedule: Option<String>,
    },
    /// `schedule_paused`
    SchedulePaused {
        /// The schedule's name.
        schedule: Option<String>,
        /// True if the schedule was paused, false if it was resumed.
        paused: bool,
    },
    /// `schedule_ran`
    ScheduleRan {
        /// The schedule's name.
        schedule: Option<String>,
        /// The run that was due, and whether it was started.
        run: Option<Run>,
    },
    /// `template_put`
    TemplatePut {
        /// The template's name.
        template: Option<String>,
        /// The number of the new version.
        version: u32,
    },
    /// `template_removed`
    TemplateRemoved {
        /// The template's name.
        template: Option<String>,
    },
    /// `worker_removed`
    WorkerRemoved {
        /// Whether it was removed although it ran jobs.
        force: bool,
    },
}

/// The position of an event as `INDEX.OFFSET`.
pub fn position(event: &v1::ExecutionEvent) -> String {
    let position = event.position.unwrap_or_default();
    format!("{}.{}", position.index, position.offset)
}

impl From<&v1::ExecutionEvent> for Event {
    fn from(event: &v1::ExecutionEvent) -> Self {
        let at = event.position.unwrap_or_default();
        Self {
            position: position(event),
            index: at.index,
            offset: at.offset,
            at: time(event.at_ms),
            kind: event.kind.clone(),
            by: event.by.as_ref().map(role_and_id),
            by_name: super::name(event.by.as_ref()),
            job_id: text(&event.job_id),
            job_name: text(&event.job_name),
            attempt: number(event.attempt.into()),
            worker_id: text(&event.worker_id),
            hostname: text(&event.hostname),
            node_id: number(event.node_id),
            token_id: text(&event.token_id),
            details: Details::of(event),
        }
    }
}

impl Details {
    fn of(event: &v1::ExecutionEvent) -> Option<Self> {
        let reason = || event.reason.as_ref().map(Reason::from);
        Some(match event.kind.as_str() {
            "job_ended" => Self::JobEnded { state: state(event.state()), reason: reason() },
            "job_preempted" => {
                Self::JobPreempted { for_job_id: text(&event.for_job_id), for_job_name: text(&event.for_job_name) }
            }
            "job_requeued" => Self::JobRequeued { reason: reason() },
            "jobs_removed" => Self::JobsRemoved { jobs: event.jobs },
            "secret_used" => Self::SecretUsed { secret: text(&event.secret), version: event.secret_version },
            "token_created" => {
                let granted = Some(event.role()).filter(|role| *role != Role::Unspecified);
                Self::TokenCreated { role: granted.map(|granted| role(granted).to_owned()) }
            }
            "token_used" => Self::TokenUsed {
                issued: event.issued.as_ref().map(role_and_id),
                issued_name: super::name(event.issued.as_ref()),
            },
            "user_revoked" => Self::UserRevoked {
                revoked: event.revoked.as_ref().map(role_and_id),
                revoked_name: super::name(event.revoked.as_ref()),
            },
            "user_renamed" => Self::UserRenamed { user_id: text(&event.user_id), name: text(&event.name) },
            "secret_users_set" => Self::SecretUsersSet { secret: text(&event.secret) },
            "cluster_rights_set" => Self::RightsSet { rights: text(&event.rights) },
            "feature_level_raised" => Self::FeatureLevelRaised { feature_level: event.feature_level },
            "worker_registered" => Self::WorkerRegistered { session_id: text(&event.session_id) },
            "worker_drained" => Self::WorkerDrained { deadline: time(event.deadline_ms), requeue: event.requeue },
            "worker_set_aside" => {
                let aside = event.set_aside.unwrap_or_default();
                Self::WorkerSetAside {
                    until: time(aside.until_ms),
                    lost_sessions: aside.sessions,
                    lost_attempts: aside.attempts,
                }
            }
            "provider_put" | "provider_state_set" | "provider_removed" => {
                Self::Provider { provider: text(&event.provider) }
            }
            "provider_health" => {
                Self::ProviderHealth { provider: text(&event.provider), failure: text(&event.failure) }
            }
            "pool_put" | "pool_removed" | "worker_wanted" => Self::Pool { pool: text(&event.pool) },
            "worker_not_made" => Self::WorkerNotMade { failure: text(&event.failure) },
            "pipeline_created" | "pipeline_started" | "pipeline_cancelled" => {
                Self::Pipeline { pipeline_id: text(&event.pipeline_id), pipeline_name: text(&event.pipeline_name) }
            }
            "pipeline_ended" => Self::PipelineEnded {
                pipeline_id: text(&event.pipeline_id),
                pipeline_name: text(&event.pipeline_name),
                result: text(&event.result),
            },
            "key_created" | "key_revoked" => Self::Key { key_id: text(&event.key_id) },
            "limit_put" | "limit_removed" => Self::Limit { limit: text(&event.name) },
            "job_priority_changed" => Self::PriorityChanged { priority: event.priority },
            "schedule_put" | "schedule_removed" => Self::Schedule { schedule: text(&event.name) },
            "schedule_paused" => Self::SchedulePaused { schedule: text(&event.name), paused: event.paused },
            "schedule_ran" => Self::ScheduleRan { schedule: text(&event.name), run: event.run.as_ref().map(Run::from) },
            "template_put" => Self::TemplatePut { template: text(&event.name), version: event.version },
            "template_removed" => Self::TemplateRemoved { template: text(&event.name) },
            "worker_removed" => Self::WorkerRemoved { force: event.force },
            _ => return None,
        })
    }
}
