//! Translates `--dependency` to `depends_on` and `if`. Forms that would mean something else in Hodei are rejected.

use futures::StreamExt as _;
use hodei_api_types::jobfile::{JobFile, RunIf};
use hodei_proto::v1::Job;
use hodei_state::array::PREPARED_TASKS_LEVEL;

use super::{options::Settings, singleton};
use crate::{
    Global,
    client::Client,
    commands::job::{
        selection::concurrently,
        status::{
            ending::has_ended,
            get::{get, is_unstarted_task},
        },
    },
    exit::{Failure, code},
};

/// Parses a list such as `afterok:1:2,afterok:3` into its condition and the selectors of its jobs.
pub fn parse(text: &str) -> Result<(RunIf, Vec<String>), &'static str> {
    const EXPECTED: &str = "expected afterok, afterany or afternotok with job ids, such as afterok:ID:ID, and only one of them; \
        singleton counts as afterany";

    let mut condition: Option<RunIf> = None;
    let mut jobs = Vec::new();
    for item in text.split(',') {
        // A bare id continues the previous condition, or means `afterany` if it comes first.
        let is_bare = item.starts_with(|first: char| first.is_ascii_digit());
        let (kind, ids) = match item.split_once(':').filter(|_| !is_bare) {
            Some(("afterok", ids)) => (RunIf::Success, ids),
            Some(("afterany", ids)) => (RunIf::Always, ids),
            Some(("afternotok", ids)) => (RunIf::Failure, ids),
            None if item == singleton::KEYWORD => (RunIf::Always, ""),
            None if is_bare => (condition.unwrap_or(RunIf::Always), item),
            _ => return Err(EXPECTED),
        };
        if condition.is_some_and(|earlier| earlier != kind) {
            return Err(EXPECTED);
        }
        condition = Some(kind);
        if item != singleton::KEYWORD {
            jobs.extend(ids.split(':').map(selector));
        }
    }

    let jobs: Vec<_> = jobs.into_iter().collect::<Option<_>>().ok_or(EXPECTED)?;
    match condition.ok_or(EXPECTED)? {
        // With `afternotok`, Slurm starts the job if all listed jobs fail, but Hodei would if any one fails.
        RunIf::Failure if jobs.len() > 1 => Err("expected one job after afternotok"),
        condition => Ok((condition, jobs)),
    }
}

/// The selector for `ID`, or for the task `ID_7`.
fn selector(text: &str) -> Option<String> {
    let (id, task) = match text.split_once('_') {
        Some((id, task)) => (id, format!("[{}]", task.parse::<u32>().ok()?)),
        None => (text, String::new()),
    };
    let is_valid = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    is_valid.then(|| format!("{id}{task}"))
}

/// Whether the job runs only after an upstream failure, and has not started. It may then be skipped. Hodei counts such
/// a skip as a success and Slurm does not, so `afterok` on this job would behave differently.
fn may_be_skipped(job: &Job) -> bool {
    let has_started = job.attempt > 0 || job.array.as_ref().is_some_and(|tasks| tasks.running + tasks.succeeded > 0);
    !has_started && job.spec.as_ref().is_some_and(|spec| spec.run_if == "failure")
}

/// Looks up the jobs of `--dependency`, and adds them to the job file.
pub async fn resolve(
    global: &Global,
    client: &Client,
    settings: &Settings,
    feature_level: u32,
    file: &mut JobFile,
) -> Result<(), Failure> {
    let Some(setting) = settings.get("dependency") else { return Ok(()) };
    let (condition, ids) = parse(&setting.value).map_err(|problem| setting.reject(problem))?;

    let mut answers = concurrently(ids.iter().map(async |id| (id, get(client, id, false).await)));
    while let Some((id, answer)) = answers.next().await {
        let job = match answer {
            Err(failure) if failure.exit == code::FAILURE => {
                return Err(setting.reject(&failure).with_code(failure.code));
            }
            found => found?,
        };
        if is_unstarted_task(&job) && has_ended(&job) {
            return Err(setting.reject(format_args!("task {id} will never start; name its whole array")));
        }
        if is_unstarted_task(&job) && feature_level < PREPARED_TASKS_LEVEL {
            let advice = "name its whole array, or finish the upgrade to Hodei 0.8";
            return Err(setting.reject(format_args!("task {id} has not started; {advice}")));
        }
        if condition == RunIf::Success && may_be_skipped(&job) {
            return Err(
                setting.reject(format_args!("job {id} runs only after a failure, so only afterany can follow it"))
            );
        }
        file.depends_on.push(job.id);
    }

    if singleton::is_requested(settings) && !singleton::is_resolved_by_cluster(feature_level) {
        singleton::emulate(global, file).await?;
    }
    file.run_if = (!file.depends_on.is_empty()).then_some(condition);
    Ok(())
}
