//! Converts between requests and the [`Submission`] of a job, in both directions.

use std::collections::BTreeSet;

use hodei_proto::v1;
use hodei_state::{
    array::{self, TaskNumbers, TaskSet},
    captured,
    command::Submission,
    dependencies::{Dependencies, RunWhen},
    files::JobFiles,
    ids::{JobId, PipelineId, WallTime},
    limit::QueueOptions,
    spec::Execution,
    start_time::DEFERRED,
    team::check_team_name,
    validate,
};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::{
    checkpoints, files,
    from_proto::{self, FieldError, id, optional},
    gpu_fractions, interactive,
    limits::stored_name,
    notifications, services, to_proto,
};

/// Variables that Hodei sets for tasks.
const TASK_VARIABLES: [&str; 3] = ["HODEI_ARRAY_ID", "HODEI_TASK_ID", "HODEI_ENTRY"];
/// Variables that Hodei sets for the members of a gang, in addition to those for tasks.
pub const RANK_VARIABLES: [&str; 5] =
    ["HODEI_MACHINES", "HODEI_RANK", "HODEI_HOSTS", "HODEI_MAIN_ADDRESS", "HODEI_MAIN_PORT"];
/// The variable with a job's team. Jobs that are submitted from within the job inherit the team through it.
pub const JOB_TEAM_VARIABLE: &str = "HODEI_JOB_TEAM";
/// Like [`JOB_TEAM_VARIABLE`], for the team that the job is charged to.
pub const CHARGED_TEAM_VARIABLE: &str = "HODEI_CHARGED_TEAM";
/// The maximum size of an array entry, which its task receives in an environment variable.
const MAX_ENTRY_BYTES: usize = 32 << 10;

/// The features of a spec that nodes of earlier releases would silently ignore.
pub const FEATURES: [&str; 16] = [
    "queue",
    "limits",
    "start_time",
    "attended",
    "files",
    "team",
    "excluded_outputs",
    "checkpoint",
    "machines",
    "gpu_fraction",
    "notify",
    "captured_env",
    "charged_team",
    "exclusive",
    "checkpoint_directories",
    "services",
];

/// Which of [`FEATURES`] a spec uses.
pub fn features(spec: &v1::JobSpec) -> Vec<String> {
    let has_start = spec.start_at_ms != 0 || spec.start_within_ms.is_some();
    let has_files = files::of_spec(spec).is_some();
    let used = [
        !spec.queue.is_empty(),
        !spec.limits.is_empty(),
        has_start,
        spec.attended.is_some(),
        has_files,
        !spec.team.is_empty(),
        spec.files.as_ref().is_some_and(|files| !files.excluded_outputs.is_empty()),
        spec.files.as_ref().is_some_and(|files| !files.checkpoint.is_empty()),
        spec.machines > 0,
        gpu_fractions::hundredths(spec) > 0,
        !spec.notify.is_empty(),
        !spec.captured_env.is_empty(),
        !spec.charged_team.is_empty(),
        spec.exclusive,
        spec.files.as_ref().is_some_and(checkpoints::has_later_directories),
        !spec.services.is_empty(),
    ];

    let used = FEATURES.into_iter().zip(used).filter(|(_, used)| *used);
    used.map(|(feature, _)| feature.to_owned()).collect()
}

/// Validates and converts a submission. `pipeline` is the id of the pipeline that the request names. The digest covers
/// the request, except the id and the idempotency key.
pub fn submission(request: v1::SubmitJobRequest, pipeline: Option<PipelineId>) -> Result<Submission, FieldError> {
    let v1::SubmitJobRequest { job, pipeline: pipeline_selector, description, hold, after_same_name } = request;
    let mut job = job.unwrap_or_default();

    // Extract the options that the core stores beside the spec. This must come first, because converting the spec
    // consumes the message.
    let interactive = job.spec.as_mut().map(interactive::prepare).transpose()?.flatten();
    if let Some(spec) = &job.spec {
        files::check_directory(spec)?;
    }
    let spec = job.spec.as_ref();
    let files = spec.and_then(files::of_spec).map(files::job_files).transpose()?.filter(|files| !files.is_empty());
    let has_external_outputs = spec.is_some_and(files::has_external_outputs);
    let checkpoint = spec.and_then(files::of_spec).map(checkpoints::options).transpose()?.flatten();
    let tasks = spec.and_then(|spec| spec.array.as_ref()).map(tasks).transpose()?;
    let dependencies = spec.map(|spec| dependencies(spec, files.as_ref())).transpose()?.flatten();
    let upstream_tasks = spec.iter().flat_map(|spec| &spec.depends_on).filter_map(|job| task_of_array(job)).collect();
    let queuing = spec.map(queue_options).transpose()?.unwrap_or_default();

    let team = spec.and_then(|spec| optional(spec.team.clone()));
    if let Some(team) = &team {
        check_team_name(team, "team")?;
    }
    let charged_team = spec.and_then(|spec| optional(spec.charged_team.clone()));
    if let Some(team) = &charged_team {
        check_team_name(team, "charged_team")?;
    }

    let warm = spec.and_then(|spec| optional(spec.warm.clone()));
    let setup_timeout_ms = spec.map(|spec| spec.setup_timeout_ms).filter(|ms| *ms > 0);
    validate::hints(warm.as_deref(), setup_timeout_ms)?;
    let notify = spec.map(|spec| notifications::notify_on(&spec.notify)).transpose()?.flatten();
    let machines = spec.map(|spec| spec.machines).filter(|machines| *machines > 0);
    let variables: BTreeSet<String> = spec.map_or_default(|spec| spec.env.keys().cloned().collect());
    let has_captured_env = spec.is_some_and(|spec| !spec.captured_env.is_empty());
    let is_exclusive = spec.is_some_and(|spec| spec.exclusive);
    let gpu_fraction = gpu_fractions::from_wire(spec.map_or(0, gpu_fractions::hundredths))?;
    let services = spec.map(services::from_wire).transpose()?.unwrap_or_default();

    // Convert the spec. Its digest identifies retries of this request, so also hash the request's other fields if set.
    let mut job = from_proto::submission(job)?;
    validate::description(optional(description.clone()).as_deref())?;
    let other_fields = v1::SubmitJobRequest {
        job: None,
        pipeline: pipeline_selector,
        description: description.clone(),
        hold,
        after_same_name,
    };
    if other_fields != v1::SubmitJobRequest::default() {
        job.digest =
            Sha256::new().chain_update(job.digest).chain_update(other_fields.encode_to_vec()).finalize().into();
    }

    // Reject variables that Hodei would overwrite.
    let task_variables = TASK_VARIABLES.into_iter().filter(|_| tasks.is_some() || machines.is_some());
    let rank_variables = RANK_VARIABLES.into_iter().filter(|_| machines.is_some());
    if let Some(name) = task_variables.chain(rank_variables).find(|name| variables.contains(*name)) {
        return Err(FieldError::new(format!("env.{name}"), "a name that Hodei does not set itself"));
    }

    let (tasks, entries) = tasks.map_or((None, Vec::new()), |(tasks, entries)| (Some(tasks), entries));
    let description = optional(description);
    let submission = Submission {
        job,
        pipeline,
        description,
        hold,
        tasks,
        dependencies,
        after_same_name,
        upstream_tasks,
        queuing,
        interactive,
        files,
        has_external_outputs,
        checkpoint,
        team,
        charged_team,
        warm,
        notify,
        setup_timeout_ms,
        machines,
        has_captured_env,
        is_exclusive,
        gpu_fraction,
        services,
        entries,
        ..Submission::default()
    };
    submission.check_gang()?;
    submission.check_gpu_fraction()?;
    submission.check_checkpoint()?;
    Ok(submission)
}

/// The inverse of [`submission`], except that array entries are omitted. `execution` is the job's decoded body.
pub fn to_wire(submission: Submission, execution: Option<&Execution>) -> v1::JobSpec {
    let Submission { job, dependencies, queuing, .. } = submission;
    let Dependencies { jobs, when, .. } = dependencies.filter(|upstream| !upstream.jobs.is_empty()).unwrap_or_default();
    let mut spec = to_proto::spec(&job.spec, execution);
    spec.depends_on.extend(jobs.iter().map(ToString::to_string));

    v1::JobSpec {
        run_if: match when {
            RunWhen::Failure => "failure".to_owned(),
            RunWhen::Always => "always".to_owned(),
            RunWhen::Success | RunWhen::Never => String::new(),
        },
        array: submission.tasks.as_ref().map(task_set).or(spec.array),
        queue: queuing.queue.unwrap_or_default(),
        limits: queuing.limits,
        start_at_ms: to_proto::wall_ms(queuing.start_at),
        start_within_ms: queuing.start_within_ms,
        attended: submission.interactive.as_ref().map(interactive::to_wire),
        files: checkpoints::with_options(submission.files.map(files::to_wire), submission.checkpoint),
        team: submission.team.unwrap_or_default(),
        charged_team: submission.charged_team.unwrap_or_default(),
        warm: submission.warm.unwrap_or_default(),
        notify: notifications::to_wire(submission.notify),
        setup_timeout_ms: submission.setup_timeout_ms.unwrap_or_default(),
        machines: submission.machines.unwrap_or_default(),
        exclusive: submission.is_exclusive,
        services: services::to_wire(submission.services),
        resources: spec.resources.map(|resources| gpu_fractions::with_fraction(resources, submission.gpu_fraction)),
        captured_env: execution.map_or_default(|execution| captured::list(&execution.captured, &execution.env)),
        ..spec
    }
}

/// Checks that a job's replacement spec changes no immutable field. The new spec may leave such fields unset.
///
/// # Errors
/// An immutable field differs from its submitted value.
pub fn check_immutable_fields(new: &mut v1::JobSpec, mut old: Submission) -> Result<(), FieldError> {
    let submitted_files = old.files.take();
    let submitted_checkpoint = old.checkpoint.take();
    let new_checkpoint = new.files.as_ref().map(checkpoints::options).transpose()?.flatten();
    let has_same_services = new.services.is_empty() || services::from_wire(new)? == old.services;
    let may_capture = old.has_captured_env;
    let old = to_wire(old, None);

    let is_unchanged_by_field = [
        ("spec.queue", new.queue.is_empty() || new.queue == old.queue),
        (
            "spec.limits",
            new.limits.is_empty() || new.limits.iter().map(|name| stored_name(name)).eq(old.limits.iter().cloned()),
        ),
        ("spec.start_at", new.start_at_ms == 0 || new.start_at_ms == old.start_at_ms),
        ("spec.start_within", new.start_within_ms.is_none() || new.start_within_ms == old.start_within_ms),
        ("spec.attended", new.attended.is_none() || new.attended == old.attended),
        ("spec.team", new.team.is_empty() || new.team == old.team),
        ("spec.charged_team", new.charged_team.is_empty() || new.charged_team == old.charged_team),
        ("spec.checkpoint", new_checkpoint.is_none() || new_checkpoint == submitted_checkpoint),
        ("spec.warm", new.warm.is_empty() || new.warm == old.warm),
        ("spec.notify", new.notify.is_empty() || new.notify == old.notify),
        ("spec.setup_timeout", new.setup_timeout_ms == 0 || new.setup_timeout_ms == old.setup_timeout_ms),
        ("spec.machines", new.machines == 0 || new.machines == old.machines),
        ("spec.resources.gpu", gpu_fractions::hundredths(new) == gpu_fractions::hundredths(&old)),
        ("spec.exclusive", !new.exclusive || old.exclusive),
        ("spec.services", has_same_services),
        ("spec.captured_env", new.captured_env.is_empty() || may_capture),
    ];

    if let Some((field, _)) = is_unchanged_by_field.into_iter().find(|(_, is_unchanged)| !is_unchanged) {
        return Err(FieldError::new(field, "the value that the job was submitted with, which cannot be changed"));
    }

    files::keep_submitted(new, submitted_files)?;
    new.files = checkpoints::with_options(new.files.take(), submitted_checkpoint);
    files::check_directory(new)
}

/// Shows the real start time and start deadline of a job that waits for its `start_at`. Until then, the state holds the
/// placeholder [`DEFERRED`] as the job's earliest start.
pub(super) fn show_deferred(wire: &mut v1::Job) {
    if let Some(spec) = wire.spec.as_ref().filter(|_| wire.not_before_ms == to_proto::ms(DEFERRED)) {
        wire.not_before_ms = spec.start_at_ms;
        wire.start_by_ms = spec.start_within_ms.map_or(0, |within| spec.start_at_ms.saturating_add_unsigned(within));
    }
}

/// Validates and converts a spec's queue, limits, start time and start deadline.
pub fn queue_options(spec: &v1::JobSpec) -> Result<QueueOptions, FieldError> {
    let start_at = u64::try_from(spec.start_at_ms).map_err(|_| FieldError::new("start_at", "a time after 1970"))?;
    let queuing = QueueOptions {
        queue: optional(spec.queue.clone()),
        limits: spec.limits.iter().map(|name| stored_name(name)).collect(),
        start_at: (start_at > 0).then_some(WallTime(start_at)),
        start_within_ms: spec.start_within_ms,
    };
    queuing.check()?;
    Ok(queuing)
}

/// The tasks of an array as they were submitted, without their entries.
fn task_set(tasks: &TaskSet) -> v1::Array {
    let TaskSet { max_parallel, max_fails, .. } = *tasks;
    let (count, ids) = match tasks.numbers[..] {
        [TaskNumbers { first: 1, step: 1, count }] => (count, Vec::new()),
        ref numbers => (
            0,
            numbers
                .iter()
                .map(|range| v1::TaskNumbers { first: range.first, step: range.step, count: range.count })
                .collect(),
        ),
    };
    v1::Array { count, max_parallel, ids, max_fails, ..v1::Array::default() }
}

/// Validates and converts an array. Returns its tasks, and the entries that the message itself contains.
pub fn tasks(array: &v1::Array) -> Result<(TaskSet, Vec<String>), FieldError> {
    let v1::Array { count, max_parallel, ids, max_fails, entries, entries_to_come } = array;
    let has_entries = !entries.is_empty() || entries_to_come.is_some();

    // The tasks must be specified in only one way. But entries may come with a matching `count`, or with `ids` that
    // number them.
    let is_by_count = *count > 0 && *count as usize != entries.len();
    let is_by_ids = !ids.is_empty() && !has_entries;
    let ways = [is_by_count, is_by_ids, !entries.is_empty(), entries_to_come.is_some()];
    if ways.into_iter().filter(|is_used| *is_used).count() > 1 {
        return Err(FieldError::new("array", "one of count, ids and entries"));
    }
    check_entries(entries, 0)?;

    // Number the tasks by `ids`, or else from 1. `entries_to_come` announces entries that later requests will upload.
    let task_count = match entries_to_come {
        Some(to_come) => to_come.count,
        None if has_entries => u32::try_from(entries.len()).unwrap_or(u32::MAX),
        None => *count,
    };
    let numbers = match &ids[..] {
        [] if task_count == 0 => return Err(FieldError::new("array.count", "at least 1")),
        [] => vec![TaskNumbers { first: 1, step: 1, count: task_count }],
        ids => ids.iter().map(|ids| TaskNumbers { first: ids.first, step: ids.step, count: ids.count }).collect(),
    };
    array::check_numbers(&numbers)?;
    if has_entries && numbers.iter().map(|range| range.count).sum::<u32>() != task_count {
        return Err(FieldError::new("array.ids", "one number for each entry"));
    }

    let tasks = TaskSet { numbers, max_parallel: *max_parallel, max_fails: *max_fails, has_entries };
    Ok((tasks, entries.clone()))
}

/// Validates array entries. `first` is the position of `entries[0]` in the array, for errors.
///
/// # Errors
/// An entry cannot be passed in an environment variable.
pub fn check_entries(entries: &[String], first: usize) -> Result<(), FieldError> {
    let bad = |entry: &String| entry.len() > MAX_ENTRY_BYTES || entry.contains('\0');
    match entries.iter().position(bad) {
        Some(at) => {
            Err(FieldError::new(format!("array.entries[{}]", first + at), "at most 32 KiB of text without NUL"))
        }
        None => Ok(()),
    }
}

/// Parses `ARRAY[NUMBER]`, which is the id that `GetJob` reports for a task without a job.
fn task_of_array(text: &str) -> Option<(JobId, u32)> {
    let (array, number) = text.strip_suffix(']')?.split_once('[')?;
    Some((id(array, "depends_on").ok()?, number.parse().ok()?))
}

/// A job's dependencies, if any: the jobs in `depends_on` and the jobs that provide its inputs.
fn dependencies(spec: &v1::JobSpec, files: Option<&JobFiles>) -> Result<Option<Dependencies>, FieldError> {
    let when = match spec.run_if.as_str() {
        "" | "success" => RunWhen::Success,
        "failure" => RunWhen::Failure,
        "always" => RunWhen::Always,
        _ => return Err(FieldError::new("if", "success, failure or always")),
    };

    let jobs = spec.depends_on.iter().enumerate().map(|(at, job)| match task_of_array(job) {
        Some((array, number)) => Ok(array::task_id(array, number)),
        None => id(job, &format!("depends_on[{at}]")),
    });
    let mut jobs: Vec<JobId> = jobs.collect::<Result<_, _>>()?;
    jobs.extend(files.iter().flat_map(|files| &files.inputs).map(|input| input.job));
    if jobs.is_empty() {
        return if when == RunWhen::Success {
            Ok(None)
        } else {
            Err(FieldError::new("if", "depends_on to be set as well"))
        };
    }

    jobs.sort_unstable();
    jobs.dedup();
    Ok(Some(Dependencies { jobs, when, ..Dependencies::default() }))
}

#[cfg(test)]
mod tests {
    use hodei_state::{
        command::{Command, SubmitWithOptions},
        ids::Millis,
        pipeline::JobOptions,
    };

    use super::*;

    const JOB: &str = "0199a1b2-c3d4-7e5f-8a9b-0c1d2e3f4a5b";

    fn submit(change: impl FnOnce(&mut v1::JobSpec)) -> Result<Submission, String> {
        let shell = v1::Shell { cmd: "true".into(), args: Vec::new() };
        let command = Some(v1::Command { kind: Some(v1::command::Kind::Shell(shell)) });
        let mut spec = v1::JobSpec { command, ..v1::JobSpec::default() };
        change(&mut spec);
        let job = Some(v1::QueueJobRequest { id: JOB.into(), spec: Some(spec), ..v1::QueueJobRequest::default() });
        submission(v1::SubmitJobRequest { job, ..v1::SubmitJobRequest::default() }, None).map_err(|bad| bad.to_string())
    }

    #[test]
    fn a_plain_job_is_submitted_as_old_nodes_know_it() {
        assert!(matches!(submit(|_| {}).unwrap().into_command(), Command::SubmitJob(_)));
        assert!(matches!(
            submit(|spec| spec.depends_on = vec![JOB.into()]).unwrap().into_command(),
            Command::SubmitWithOptions(_)
        ));
    }

    #[test]
    fn an_array_has_its_tasks_from_one_source() {
        let with = |array: v1::Array| submit(|spec| spec.array = Some(array));
        let entries = vec!["a".to_owned(), "b".to_owned()];
        let submitted = with(v1::Array { entries: entries.clone(), ..v1::Array::default() }).unwrap();
        assert_eq!(submitted.entries, entries);
        let Command::SubmitWithOptions(command) = submitted.into_command() else { panic!("it has tasks") };
        let tasks = command.extensions.get(SubmitWithOptions::TASKS).unwrap().unwrap();
        assert_eq!((tasks.has_entries, tasks.numbers), (true, vec![TaskNumbers { first: 1, step: 1, count: 2 }]));
        let error = |array| with(array).unwrap_err();
        let numbered = |step, count| {
            let ids = vec![v1::TaskNumbers { first: 1, step, count }];
            v1::Array { ids, entries: entries.clone(), ..v1::Array::default() }
        };
        assert_eq!([1, 2].map(|step| with(numbered(step, 2)).unwrap().into_command().feature_level()), [3, 4]);
        assert_eq!(error(numbered(1, 3)), "array.ids: expected one number for each entry");
        assert_eq!(error(v1::Array::default()), "array.count: expected at least 1");
        let both = v1::Array { count: 3, entries, ..v1::Array::default() };
        assert_eq!(error(both), "array: expected one of count, ids and entries");
        let nul = v1::Array { entries: vec!["a".into(), "\0".into()], ..v1::Array::default() };
        assert!(error(nul).starts_with("array.entries[1]: expected"));
        let taken = submit(|spec| {
            spec.array = Some(v1::Array { count: 1, ..v1::Array::default() });
            spec.env.insert("HODEI_TASK_ID".into(), "1".into());
        });
        assert_eq!(taken.unwrap_err(), "env.HODEI_TASK_ID: expected a name that Hodei does not set itself");
    }

    #[test]
    fn captured_variables_need_values_and_level_6() {
        let set = |spec: &mut v1::JobSpec| drop(spec.env.insert("TOKEN".into(), "mine".into()));
        let mark = |spec: &mut v1::JobSpec| spec.captured_env.push("TOKEN".into());
        assert_eq!(submit(mark).unwrap_err(), "captured_env: expected names that env gives a value");
        let plain = submit(set).unwrap();
        let captured = submit(|spec| {
            set(spec);
            mark(spec);
        });
        let captured = captured.unwrap();
        assert_eq!(captured.job.digest, plain.job.digest);
        let mut new = v1::JobSpec::default();
        mark(&mut new);
        assert!(check_immutable_fields(&mut new, plain).is_err());
        assert!(check_immutable_fields(&mut new, captured.clone()).is_ok());
        assert_eq!(captured.into_command().feature_level(), 6);
    }

    #[test]
    fn what_a_job_needs_is_checked() {
        let error = |change: fn(&mut v1::JobSpec)| submit(change).unwrap_err();
        assert!(error(|spec| spec.depends_on = vec!["x".into()]).starts_with("depends_on[0]: expected a UUID"));
        assert_eq!(error(|spec| spec.run_if = "always".into()), "if: expected depends_on to be set as well");
        assert_eq!(error(|spec| spec.run_if = "allways".into()), "if: expected success, failure or always");
    }

    #[test]
    fn a_new_spec_keeps_the_place_in_the_queue() {
        let submitted = Millis(1_000);
        let start_by = Some(Millis(61_000));
        let terms =
            JobOptions { queue: Some("ci".into()), limits: vec!["deploy".into()], start_by, ..JobOptions::default() };
        let old = Submission { queuing: QueueOptions::of(&terms, submitted), ..Submission::default() };
        let check =
            |mut spec: v1::JobSpec| check_immutable_fields(&mut spec, old.clone()).map_err(|bad| bad.to_string());
        let same = v1::JobSpec {
            queue: "ci".into(),
            limits: vec!["deploy".into()],
            start_within_ms: Some(60_000),
            ..v1::JobSpec::default()
        };
        assert_eq!((check(same.clone()), check(v1::JobSpec::default())), (Ok(()), Ok(())));
        let refused = check(v1::JobSpec { limits: vec!["other".into()], ..same }).unwrap_err();
        assert!(refused.starts_with("spec.limits"), "{refused}");
        assert!(
            check_immutable_fields(
                &mut v1::JobSpec { queue: "ci".into(), ..v1::JobSpec::default() },
                Submission::default()
            )
            .is_err()
        );
    }
}
