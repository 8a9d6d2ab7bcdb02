//! Converts the core's types to messages. Nothing here can fail.

use hodei_proto::v1;
use hodei_scheduler::upgrade::UnfinalizedUpgrade;
use hodei_state::{
    State,
    flapping::{SetAside, SetAsidePolicy},
    ids::{AttemptRef, Caller, Millis, Role, WallTime},
    job::{
        Attempt, Deadline, EndedBy, Eviction, Job, JobState, LogEnd, Reason, RetryBudget, RetryDecision, StartFailure,
    },
    registry::{Capacity, Worker, WorkerState},
    score::Weights,
    spec::{Action, Constraint, Execution, JobSpec, OutputPolicy, Resources, Retry},
};

use crate::reason::{cause_text, worker_lost_text};

/// An upgrade that is not finalized.
pub fn pending_upgrade(state: &State, pending: UnfinalizedUpgrade) -> v1::PendingUpgrade {
    let UnfinalizedUpgrade { level, begun, unreachable, outdated, manual_only, losses, due_in_ms } = pending;
    v1::PendingUpgrade {
        feature_level: level,
        begun,
        off: unreachable,
        old: outdated,
        never: manual_only,
        losses: crate::upgrade::describe_losses(state, &losses),
        due_in_ms,
    }
}

pub fn attempt_ref(attempt: &AttemptRef) -> v1::AttemptRef {
    v1::AttemptRef { job_id: attempt.job.to_string(), attempt: attempt.attempt, fence: attempt.fence }
}

pub fn identity(caller: &Caller) -> v1::Identity {
    let (role, id) = match caller {
        Caller::Node(id) => (v1::Role::Node, id.to_string()),
        Caller::Agent(id) => (v1::Role::Agent, id.to_string()),
        Caller::User(id) => (v1::Role::User, id.to_string()),
        Caller::Admin(id) => (v1::Role::Admin, id.to_string()),
    };
    v1::Identity { role: role.into(), id, name: String::new() }
}

/// Converts an identity, including the user's current name.
pub fn named_identity(state: &State, caller: &Caller) -> v1::Identity {
    v1::Identity { name: state.name_of(*caller).unwrap_or_default().to_owned(), ..identity(caller) }
}

pub fn role(role: Role) -> v1::Role {
    match role {
        Role::Node => v1::Role::Node,
        Role::Agent => v1::Role::Agent,
        Role::User => v1::Role::User,
        Role::Admin => v1::Role::Admin,
    }
}

/// Converts a job with its attempts. `spec` is `None` if the spec could not be read.
pub fn job<'a>(job: &Job, attempts: impl Iterator<Item = &'a Attempt>, spec: Option<v1::JobSpec>) -> v1::Job {
    let attempts: Vec<v1::Attempt> = attempts.map(attempt).collect();
    let newest = attempts.last();
    let log = newest.and_then(|attempt| attempt.log).unwrap_or_default();

    v1::Job {
        id: job.id.to_string(),
        name: spec.as_ref().map_or_default(|spec| spec.name.clone()),
        state: state(job.state).into(),
        reason: job.reason.as_deref().map(reason),
        attempt: job.attempt,
        exit_code: job.reason.as_deref().and_then(Reason::exit_code),
        worker_id: newest.map_or_default(|attempt| attempt.worker_id.clone()),
        submitted_at_ms: ms(job.submitted_at),
        started_at_ms: optional_ms(job.started_at),
        finished_at_ms: optional_ms(job.finished_at),
        log_lines: log.lines,
        log_dropped: log.dropped,
        spec,
        submitted_by: Some(identity(&job.owner)),
        attempts,
        cancel_requested: job.cancel.is_some(),
        retry_of: job.retry_of.as_deref().map_or_default(ToString::to_string),
        not_before_ms: optional_ms(job.not_before),
        retries_used: Some(v1::RetriesUsed {
            infrastructure: job.retries.infrastructure,
            failure: job.retries.failure,
            timeout: job.retries.timeout,
            preemption: job.retries.preemption,
        }),
        cancel: job.cancel.as_deref().map(|cancel| v1::CancelRequest {
            by: cancel.by.to_string(),
            by_name: String::new(),
            reason: cancel.reason.clone(),
            at_ms: ms(cancel.at),
        }),
        // `pipelines::add_job_options` fills in the rest.
        ..v1::Job::default()
    }
}

pub fn state(state: JobState) -> v1::JobState {
    match state {
        JobState::Pending => v1::JobState::Pending,
        JobState::Scheduled => v1::JobState::Scheduled,
        JobState::Running => v1::JobState::Running,
        JobState::Succeeded => v1::JobState::Succeeded,
        JobState::Failed => v1::JobState::Failed,
        JobState::Cancelled => v1::JobState::Cancelled,
        JobState::Timeout => v1::JobState::Timeout,
    }
}

pub fn attempt(attempt: &Attempt) -> v1::Attempt {
    let end = attempt.end.as_ref();
    let (image_digest, pull_error) = attempt.image().map_or_default(|image| (image.digest, image.pull_error));
    v1::Attempt {
        image_digest,
        pull_error: pull_error.unwrap_or_default(),
        number: attempt.id.attempt,
        worker_id: attempt.worker.to_string(),
        fence: attempt.id.fence,
        session_id: attempt.session.to_string(),
        assigned_at_ms: ms(attempt.assigned_at),
        started_at_ms: optional_ms(attempt.started_at),
        finished_at_ms: optional_ms(end.map(|end| end.at)),
        reason: end.map(|end| reason(&end.reason)),
        log: end.and_then(|end| end.log.as_ref()).map(log_end),
        choice: Some(super::explanation::choice(&attempt.choice)),
        ended_by: end.map_or_default(|end| ended_by(end.by)).into(),
        next: end.map(|end| next(&end.next)),
        taken_back: attempt.eviction.map_or_default(eviction_name).into(),
        preempted_for: match attempt.eviction {
            Some(Eviction::Preempted { for_job }) => for_job.to_string(),
            Some(Eviction::Drained | Eviction::WorkerShortage | Eviction::NoCapacity | Eviction::RoundEnded) | None => {
                String::new()
            }
        },
        usage: None,
        outputs: None,
        hostname: String::new(),
        preempted_for_name: String::new(),
    }
}

pub(super) fn eviction_name(eviction: Eviction) -> &'static str {
    match eviction {
        Eviction::Drained => "drained",
        Eviction::Preempted { .. } => "preempted",
        Eviction::WorkerShortage => "lacking",
        Eviction::NoCapacity => "no_room",
        Eviction::RoundEnded => "round_ended",
    }
}

pub(super) fn start_failure_name(failure: StartFailure) -> &'static str {
    match failure {
        StartFailure::NotFound => "not_found",
        StartFailure::NotPermitted => "not_permitted",
        StartFailure::NoSecret => "no_secret",
        StartFailure::NoDirectory => "no_directory",
        StartFailure::NoInput => "no_input",
        StartFailure::Declined => "declined",
        StartFailure::Other => "other",
    }
}

fn ended_by(by: EndedBy) -> &'static str {
    match by {
        EndedBy::Result => "result",
        EndedBy::Declined => "declined",
        EndedBy::Expiry => "expiry",
        EndedBy::Dead => "dead",
    }
}

fn next(next: &RetryDecision) -> v1::Next {
    let kind = |kind: &str| v1::Next { kind: kind.into(), ..v1::Next::default() };
    match next {
        RetryDecision::End => kind("end"),
        RetryDecision::Retry { budget, not_before } => {
            v1::Next { budget: self::budget(*budget).into(), not_before_ms: optional_ms(*not_before), ..kind("retry") }
        }
        RetryDecision::Requeue => kind("put_back"),
        RetryDecision::BudgetExhausted { budget } => v1::Next { budget: self::budget(*budget).into(), ..kind("spent") },
        RetryDecision::MaxAttempts => kind("max_attempts"),
    }
}

fn budget(budget: RetryBudget) -> &'static str {
    match budget {
        RetryBudget::Infrastructure => "infrastructure",
        RetryBudget::Failure => "failure",
        RetryBudget::Timeout => "timeout",
        RetryBudget::Preemption => "preemption",
    }
}

/// Marks an OOM kill. It is a reason's `kind` if the job was killed, and its `cause` if the job exited after one of its
/// processes was killed.
pub const OUT_OF_MEMORY: &str = "out_of_memory";

/// Why a job or an attempt ended.
pub fn reason(reason: &Reason) -> v1::Reason {
    let kind = |kind: &str| v1::Reason { kind: kind.into(), ..v1::Reason::default() };
    match reason {
        Reason::Exited { code } => v1::Reason { exit_code: Some(*code), ..kind("exited") },
        Reason::ExitedAfterKill { code } => v1::Reason {
            exit_code: Some(*code),
            cause: OUT_OF_MEMORY.into(),
            message: cause_text(OUT_OF_MEMORY).into(),
            ..kind("exited")
        },
        Reason::Signaled { signal } => v1::Reason { signal: Some(*signal), ..kind("signaled") },
        Reason::OutOfMemory => kind(OUT_OF_MEMORY),
        Reason::WorkerLost { message } => {
            v1::Reason { message: worker_lost_text(message).to_owned(), ..kind("worker_lost") }
        }
        Reason::SecretUnavailable { message } => v1::Reason { message: message.clone(), ..kind("secret_unavailable") },
        Reason::NotProvisioned { message } => v1::Reason { message: message.clone(), ..kind("not_provisioned") },
        Reason::Cancelled { by, reason, exit_code, signal } => v1::Reason {
            by: by.to_string(),
            message: reason.clone(),
            exit_code: *exit_code,
            signal: *signal,
            ..kind("cancelled")
        },
        Reason::Marked { by, reason, mark: _ } => {
            v1::Reason { by: by.to_string(), message: reason.clone(), ..kind("marked") }
        }
        Reason::Timeout { deadline } => {
            let deadline = match deadline {
                Deadline::Run => "timeout",
                Deadline::Backstop => "backstop",
                Deadline::Start => "start",
            };
            v1::Reason { deadline: deadline.into(), ..kind("timeout") }
        }
        Reason::Evicted { eviction, exit_code, signal } => {
            let cause = eviction_name(*eviction);
            let (message, job_id) = match eviction {
                Eviction::Preempted { for_job } => (format!("preempted by job {for_job}"), for_job.to_string()),
                _ => (cause_text(cause).to_owned(), String::new()),
            };
            let cause = cause.into();
            v1::Reason { cause, message, job_id, exit_code: *exit_code, signal: *signal, ..kind("taken_back") }
        }
        Reason::Skipped { failed: Some(job) } => {
            let message = format!("its dependency {job} did not succeed");
            v1::Reason { message, job_id: job.to_string(), ..skipped(true) }
        }
        Reason::Skipped { failed: None } => v1::Reason { message: cause_text("condition").into(), ..skipped(false) },
        Reason::OutputsMissing { code, message } => {
            v1::Reason { exit_code: Some(*code), message: message.clone(), ..kind("outputs_missing") }
        }
        Reason::CouldNotStart { cause, message } => {
            v1::Reason { cause: start_failure_name(*cause).into(), message: message.clone(), ..kind("could_not_start") }
        }
    }
}

/// As [`reason`], with the names of the job and the user that it refers to.
pub fn named_reason(state: &State, end: &Reason) -> v1::Reason {
    super::names::reason(state, reason(end))
}

/// Why a job was skipped: because an upstream job failed if `failed` is true, and otherwise because of its condition.
pub fn skipped(failed: bool) -> v1::Reason {
    let cause = if failed { "needs_failed" } else { "condition" };
    v1::Reason { kind: "skipped".into(), cause: cause.into(), ..v1::Reason::default() }
}

/// The size and checksum of a log.
pub fn log_end(end: &LogEnd) -> v1::LogEnd {
    v1::LogEnd {
        last_sequence: end.last_sequence,
        lines: end.lines,
        dropped: end.dropped,
        bytes: end.bytes,
        checksum: end.checksum,
    }
}

/// Converts a spec, including its defaults. `execution` is `None` if this node lacks the job's payload, and the result
/// then has no command.
pub fn spec(spec: &JobSpec, execution: Option<&Execution>) -> v1::JobSpec {
    let extras = spec.extras.as_deref().cloned().unwrap_or_default();
    v1::JobSpec {
        name: spec.name.clone().unwrap_or_default(),
        command: execution.map(|execution| command(&execution.action)),
        env: execution.map_or_default(|execution| execution.env.clone()),
        resources: Some(resources(&spec.resources)),
        timeout_ms: spec.timeout_ms.unwrap_or_default(),
        priority: spec.priority,
        labels: spec.labels.clone(),
        lost_after_ms: spec.lost_after_ms,
        retry: Some(retry(&spec.retry)),
        grace_period_ms: spec.grace_period_ms,
        output_policy: match spec.output_policy {
            OutputPolicy::Block => v1::OutputPolicy::Block.into(),
            OutputPolicy::Drop => v1::OutputPolicy::Drop.into(),
        },
        constraints: extras.constraints.iter().map(constraint).collect(),
        preferences: (extras.preferences.iter())
            .map(|p| v1::Preference { constraint: Some(constraint(&p.constraint)), weight: p.weight })
            .collect(),
        depends_on: extras.depends_on.iter().map(ToString::to_string).collect(),
        array: extras.array.map(|array| v1::Array {
            count: array.count,
            max_parallel: array.max_parallel,
            ..v1::Array::default()
        }),
        image: extras.image.unwrap_or_default(),
        secrets: (extras.secrets.into_iter())
            .map(|secret| v1::SecretRef { name: secret.name, env: secret.env.unwrap_or_default() })
            .collect(),
        user: extras.user.unwrap_or_default(),
        working_directory: execution.and_then(|execution| execution.working_directory.clone()).unwrap_or_default(),
        preemptible: spec.preemptible,
        // `submissions::to_wire` fills in the rest.
        ..v1::JobSpec::default()
    }
}

fn command(action: &Action) -> v1::Command {
    let kind = match action {
        Action::Exec { cmd, args } => v1::command::Kind::Shell(v1::Shell { cmd: cmd.clone(), args: args.clone() }),
        Action::Script { interpreter, content } => v1::command::Kind::Script(v1::Script {
            interpreter: interpreter.clone().unwrap_or_default(),
            content: content.clone(),
        }),
    };
    v1::Command { kind: Some(kind) }
}

pub(super) fn resources(resources: &Resources) -> v1::Resources {
    v1::Resources {
        cpu_millis: resources.cpu_millis,
        memory_mb: resources.memory_mb,
        storage_mb: resources.storage_mb,
        gpu: resources.gpu,
        gpu_hundredths: 0,
        architecture: resources.architecture.clone().unwrap_or_default(),
    }
}

fn retry(retry: &Retry) -> v1::Retry {
    v1::Retry {
        infrastructure: Some(retry.infrastructure),
        failure: Some(retry.failure),
        exit_codes: retry.exit_codes.clone(),
        timeout: Some(retry.timeout),
        backoff_initial_ms: retry.backoff_initial_ms,
        backoff_max_ms: retry.backoff_max_ms,
        max_attempts: retry.max_attempts,
        preemption: Some(retry.preemption),
    }
}

pub(crate) fn constraint(constraint: &Constraint) -> v1::Constraint {
    v1::Constraint {
        attribute: constraint.attribute.clone(),
        operator: constraint.operator.clone(),
        value: constraint.value.clone(),
    }
}

pub fn weights(weights: &Weights) -> v1::SchedulerWeights {
    let Weights { bin_packing, spread, load, affinity, reliability } = *weights;
    v1::SchedulerWeights { bin_packing, spread, load, affinity, reliability }
}

/// Converts the policy that decides when a flapping worker temporarily gets no jobs, and for how long.
pub fn set_aside_policy(policy: &SetAsidePolicy) -> v1::SetAsidePolicy {
    let SetAsidePolicy { flaps, window_ms, first_ms, longest_ms } = *policy;
    v1::SetAsidePolicy { flaps, window_ms, first_ms, longest_ms }
}

pub fn set_aside(set_aside: &SetAside) -> v1::WorkerSetAside {
    let SetAside { since, until, sessions, attempts } = *set_aside;
    v1::WorkerSetAside { since_ms: ms(since), until_ms: ms(until), sessions, attempts }
}

/// Converts a worker. The caller fills in `running` and `attempts`.
pub fn worker(worker: &Worker) -> v1::Worker {
    v1::Worker {
        id: worker.id.to_string(),
        state: worker_state(worker.state).into(),
        capacity: Some(capacity(&worker.capacity)),
        free: Some(capacity(&worker.free())),
        labels: worker.labels.clone(),
        gateway: worker.gateway,
        provider: worker.provider.clone().unwrap_or_default(),
        version: worker.version.clone(),
        hostname: worker.hostname.clone(),
        architecture: worker.architecture.clone(),
        kernel: worker.kernel.clone(),
        session_id: worker.session.to_string(),
        registered_at_ms: ms(worker.registered_at),
        drain: worker.drain.as_ref().map(|drain| v1::WorkerDrain {
            by: Some(identity(&drain.by)),
            at_ms: ms(drain.at),
            deadline_ms: optional_ms(drain.deadline),
            requeue: drain.requeue,
        }),
        removed_at_ms: optional_ms(worker.removed_at),
        recent: u32::from(worker.success_rate),
        lacking: String::new(),
        running: 0,
        attempts: Vec::new(),
        set_aside: worker.set_aside.as_ref().map(set_aside),
        ends_at_ms: optional_ms(worker.ends_at()),
        drains_at_ms: wall_ms(worker.planned_drain().map(|plan| plan.at)),
        drain_reason: worker.drain_reason().unwrap_or_default(),
        plan_reason: worker.repair().and_then(|repair| repair.plan_reason).unwrap_or_default(),
        gpus: Vec::new(),
        team: worker.team().unwrap_or_default(),
    }
}

/// An attempt on a worker. `name` is the name of its job.
pub fn worker_attempt(attempt: &Attempt, name: Option<String>) -> v1::WorkerAttempt {
    let state = if attempt.started_at.is_some() { v1::JobState::Running } else { v1::JobState::Scheduled };
    v1::WorkerAttempt {
        attempt: Some(attempt_ref(&attempt.id)),
        name: name.unwrap_or_default(),
        state: state.into(),
        assigned_at_ms: ms(attempt.assigned_at),
        started_at_ms: optional_ms(attempt.started_at),
        taken_back: attempt.eviction.is_some(),
    }
}

pub(super) fn worker_state(state: WorkerState) -> &'static str {
    match state {
        WorkerState::Creating => "Creating",
        WorkerState::Connecting => "Connecting",
        WorkerState::Ready => "Ready",
        WorkerState::Busy => "Busy",
        WorkerState::Disconnected => "Disconnected",
        WorkerState::Draining => "Draining",
        WorkerState::Terminating => "Terminating",
        WorkerState::Terminated => "Terminated",
    }
}

pub fn capacity(capacity: &Capacity) -> v1::Capacity {
    v1::Capacity {
        slots: capacity.slots,
        cpu_millis: capacity.cpu_millis,
        memory_mb: capacity.memory_mb,
        storage_mb: capacity.storage_mb,
        gpu: capacity.gpu,
    }
}

/// Converts a timestamp of the replicated state to Unix milliseconds.
pub fn ms(at: Millis) -> i64 {
    i64::try_from(at.0).unwrap_or(i64::MAX)
}

/// A wall-clock time in Unix milliseconds, or 0 if there is none.
pub fn wall_ms(at: impl Into<Option<WallTime>>) -> i64 {
    at.into().map_or(0, |at| i64::try_from(at.0).unwrap_or(i64::MAX))
}

/// Unix milliseconds, or 0 if there is no time.
pub fn optional_ms(at: Option<Millis>) -> i64 {
    at.map_or(0, ms)
}
