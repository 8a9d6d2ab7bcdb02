//! Adds the names of jobs, pipelines, workers and users to messages that refer to them by id.
//!
//! A name is looked up when a message is sent, so it is empty once the object has been removed. Every user may read
//! these names, whatever the cluster's rights.

use std::collections::BTreeMap;

use hodei_proto::v1;
use hodei_state::{State, ids::Caller};

use super::users;

/// The name of a job; empty if it has none. A task is named after its array, such as `sweep[7]`.
pub fn job_name(state: &State, id: &str) -> String {
    let Ok(job) = id.parse() else { return String::new() };
    let name_of = |job| state.spec(job).and_then(|spec| spec.name);

    let name = match state.task(job) {
        Some((array, number)) => name_of(array).map(|name| format!("{name}[{number}]")),
        None => name_of(job),
    };
    name.unwrap_or_default()
}

/// The host name of a worker; empty if the cluster has forgotten the worker.
pub fn hostname(state: &State, id: &str) -> String {
    let worker = id.parse().ok().and_then(|id| state.worker(id));
    worker.map_or_default(|worker| worker.hostname.clone())
}

fn pipeline_name(state: &State, id: &str) -> String {
    let pipeline = id.parse().ok().and_then(|id| state.pipeline(id));
    pipeline.map_or_default(|pipeline| pipeline.name.clone())
}

/// The name of a caller that is written as `role/id`.
fn user_name(state: &State, caller: &str) -> String {
    let id = caller.strip_prefix("user/").or_else(|| caller.strip_prefix("admin/"));
    let user = id.and_then(|id| id.parse().ok());
    user.and_then(|user| state.name_of(Caller::User(user))).unwrap_or_default().to_owned()
}

pub fn reason(state: &State, reason: v1::Reason) -> v1::Reason {
    v1::Reason { job_name: job_name(state, &reason.job_id), by_name: user_name(state, &reason.by), ..reason }
}

pub fn attempt(state: &State, mut attempt: v1::Attempt) -> v1::Attempt {
    attempt.hostname = hostname(state, &attempt.worker_id);
    attempt.preempted_for_name = job_name(state, &attempt.preempted_for);
    attempt.reason = attempt.reason.take().map(|end| reason(state, end));
    attempt
}

pub fn event(state: &State, mut event: v1::ExecutionEvent) -> v1::ExecutionEvent {
    for identity in [&mut event.by, &mut event.issued, &mut event.revoked].into_iter().flatten() {
        users::add_name(state, identity);
    }

    event.job_name = job_name(state, &event.job_id);
    event.for_job_name = job_name(state, &event.for_job_id);
    event.pipeline_name = pipeline_name(state, &event.pipeline_id);
    event.hostname = hostname(state, &event.worker_id);
    event.reason = event.reason.take().map(|end| reason(state, end));
    event
}

/// The names of a job's pipeline and of the jobs whose outputs it gets, by id.
pub fn related_to(state: &State, job: &v1::Job) -> BTreeMap<String, String> {
    let inputs = job.spec.iter().flat_map(|spec| &spec.files).flat_map(|files| &files.inputs);
    let upstream = inputs.map(|input| (input.job_id.clone(), job_name(state, &input.job_id)));
    let pipeline = (job.pipeline_id.clone(), pipeline_name(state, &job.pipeline_id));

    upstream.chain([pipeline]).filter(|(_, name)| !name.is_empty()).collect()
}
