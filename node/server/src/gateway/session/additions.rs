//! Extends a job's spec before it is sent to the worker: adds variables about its cores, pipeline and task, and fills
//! in the values that its upstream jobs wrote.

use std::io;

use hodei_api_types::{
    convert::{
        submissions::{CHARGED_TEAM_VARIABLE, JOB_TEAM_VARIABLE, RANK_VARIABLES},
        to_proto,
    },
    pipelinefile::fill_values,
    reason::reason_text,
};
use hodei_proto::v1;
use hodei_raft::Handle;
use hodei_state::{
    State,
    dependencies::planned_job_id,
    ids::{Caller, JobId, WorkerId},
    job::{Attempt, Job},
    pipeline::JobOptions,
    registry::Capacity,
    team::CHARGING_LEVEL,
};

use crate::describe;

/// The maximum number of failed jobs in `HODEI_FAILURES` and related variables.
const MAX_FAILURES: usize = 50;

/// Adds the variables that tell a job its teams, its pipeline, what has failed before it, and which task or rank it is.
pub async fn add_variables(handle: &Handle, state: &State, job: JobId, spec: &mut v1::JobSpec) -> io::Result<()> {
    let task = state.task(job);
    let submitted_job = task.map_or(job, |(array, _)| array);
    for (name, value) in team_variables(state, job).chain(pipeline_variables(state, submitted_job)) {
        // A job that sets such a variable itself keeps its value.
        spec.env.entry(name.to_owned()).or_insert(value);
    }

    let Some((array, number)) = task else { return Ok(()) };
    let mut add = |name: &str, value: String| drop(spec.env.insert(name.to_owned(), value));
    add("HODEI_ARRAY_ID", array.to_string());
    add("HODEI_TASK_ID", number.to_string());
    if let Some(values) = rank_values(state, array, number) {
        for (name, value) in RANK_VARIABLES.into_iter().zip(values) {
            add(name, value);
        }
    }
    if let Some(entry) = describe::entry(handle, state, array, number).await? {
        add("HODEI_ENTRY", entry);
    }
    Ok(())
}

/// The values of [`RANK_VARIABLES`]; `None` if the array is not a gang.
fn rank_values(state: &State, gang: JobId, rank: u32) -> Option<[String; 5]> {
    let port = state.array(gang)?.port()?;
    let address = |attempt: &Attempt| Some(state.worker(attempt.worker)?.address());
    let hosts: Vec<_> = state.round(gang).map(|attempt| address(attempt).unwrap_or_default()).collect();
    Some([hosts.len().to_string(), rank.to_string(), hosts.join(","), (*hosts.first()?).to_owned(), port.to_string()])
}

/// Sets the spec's CPU and GPUs to `held`, what the job occupies on its worker. The memory limit stays as requested.
///
/// `HODEI_CPUS` is the held CPU rounded up to whole cores or, if the job holds none, one slot's share of the worker.
pub fn add_resources(held: Capacity, worker: Capacity, spec: &mut v1::JobSpec) {
    let resources = spec.resources.get_or_insert_default();
    resources.cpu_millis = held.cpu_millis;
    resources.gpu = held.gpu;

    let share = worker.cpu_millis / 1_000 / u64::from(worker.slots.max(1));
    let cores = if held.cpu_millis > 0 { held.cpu_millis.div_ceil(1_000) } else { share.max(1) };
    spec.env.entry("HODEI_CPUS".to_owned()).or_insert_with(|| cores.to_string());
}

/// The job's owner, from which the worker's agent decides whether to isolate the job, and under which Unix account.
pub fn owner(state: &State, job: JobId, worker: WorkerId) -> Option<v1::JobOwner> {
    let owner = state.job(job)?.owner;
    Some(v1::JobOwner {
        id: owner.user()?.to_string(),
        name: state.name_of(owner).unwrap_or("unnamed").to_owned(),
        account: state.account_of(owner).unwrap_or_default().to_owned(),
        is_admin: matches!(owner, Caller::Admin(_)),
        is_confined: state.is_confined(owner, worker),
    })
}

fn team_variables(state: &State, job: JobId) -> impl Iterator<Item = (&'static str, String)> + use<> {
    let is_inherited = state.feature_level() >= CHARGING_LEVEL;
    let teams = [(JOB_TEAM_VARIABLE, state.team_of(job)), (CHARGED_TEAM_VARIABLE, state.charged_team_of(job))];
    teams.into_iter().filter(move |_| is_inherited).filter_map(|(name, team)| Some((name, team?)))
}

/// The environment variables that name a job's pipeline and list the jobs that have failed before it, one per line.
fn pipeline_variables(state: &State, job: JobId) -> Vec<(&'static str, String)> {
    let mut variables = Vec::new();
    let pipeline = state.job_options(job).and_then(|options| state.pipeline(options.pipeline?));
    if let Some(pipeline) = pipeline {
        variables.push(("HODEI_PIPELINE_ID", pipeline.id.to_string()));
        variables.push(("HODEI_PIPELINE_NAME", one_line(&pipeline.name)));
    }

    let Some(failed_jobs) = state.failures_before(job, MAX_FAILURES) else { return variables };
    if let Some(pipeline) = pipeline {
        variables.push(("HODEI_PIPELINE_RESULT", state.pipeline_result(pipeline).name().to_owned()));
    }

    let name =
        |job: &Job| one_line(&state.spec(job.id).and_then(|spec| spec.name).unwrap_or_else(|| job.id.to_string()));
    let owner = state.job(job).map(|job| job.owner);
    let reason = |job: &Job| {
        let mut reason = to_proto::reason(job.reason.as_deref()?);
        if !state.may_read_job(owner?.into(), job.id) {
            reason.message.clear();
        }
        Some(one_line(&reason_text(&reason)))
    };

    let line_per_job =
        |line: &dyn Fn(&Job) -> String| failed_jobs.iter().map(|job| line(job)).collect::<Vec<_>>().join("\n");
    variables.push(("HODEI_FAILED_JOBS", line_per_job(&name)));
    variables.push(("HODEI_FAILED_JOB_IDS", line_per_job(&|job| job.id.to_string())));
    variables
        .push(("HODEI_FAILURES", line_per_job(&|job| format!("{}: {}", name(job), reason(job).unwrap_or_default()))));
    variables
}

/// Replaces control characters: a variable cannot contain NUL, and line breaks separate its items.
fn one_line(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Fills in the values of earlier jobs where the spec refers to them.
///
/// # Errors
/// A value is missing. The message is shown to the user.
pub fn add_values(state: &State, job: JobId, spec: &mut v1::JobSpec) -> Result<(), String> {
    // A task has the spec of its array.
    let job = state.task(job).map_or(job, |(array, _)| array);
    let options = state
        .job_options(job)
        .filter(|options| options.dependency_state().is_some_and(|dependent| dependent.uses_values));
    let Some(pipeline) = options.and_then(|options: &JobOptions| options.pipeline) else { return Ok(()) };
    fill_values(spec, &|name, key| state.values(planned_job_id(pipeline, name))?.get(key).cloned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_gets_the_cores_that_it_asked_for_or_those_of_a_slot() {
        let cores = |requested, cpu_millis, slots, own: Option<&str>| {
            let env = own.map(|own| ("HODEI_CPUS".to_owned(), own.to_owned())).into_iter().collect();
            let mut spec = v1::JobSpec { env, ..v1::JobSpec::default() };
            let held = Capacity { cpu_millis: requested, ..Capacity::default() };
            add_resources(held, Capacity { slots, cpu_millis, ..Capacity::default() }, &mut spec);
            spec.env["HODEI_CPUS"].clone()
        };
        assert_eq!([cores(2_500, 64_000, 1, None), cores(100, 64_000, 1, None)], ["3", "1"]);
        assert_eq!([cores(0, 64_000, 4, None), cores(0, 2_000, 8, None), cores(0, 0, 0, None)], ["16", "1", "1"]);
        assert_eq!(cores(2_000, 64_000, 1, Some("all")), "all");
    }
}
