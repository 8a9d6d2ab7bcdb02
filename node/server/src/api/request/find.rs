//! Finds the job, the pipeline, the worker or the user that a request names.

use std::collections::BTreeSet;

use hodei_api_types::json;
use hodei_proto::v1::JobSelector;
use hodei_raft::Handle;
use hodei_state::{
    SelectError, SelectWorkerError, State,
    access::MAX_SECRET_USERS,
    array::{PREPARED_TASKS_LEVEL, TaskState, task_id},
    command::Command,
    extensions::Extensions,
    ids::{Caller, JobId, UserId},
    pipeline::Pipeline,
    registry::Worker,
    secret::{ADMINISTRATORS, ADMINISTRATORS_NAME},
    team::{self, team_id},
};
use tokio::time::timeout_at;
use tonic::Status;

use super::{notes, pin, privacy};
use crate::{
    api::Call,
    archive::{Archive, ArchivedJob},
    describe, error,
};

/// How many ids the response's note about other jobs or pipelines of the same name lists.
const MAX_NOTED_IDS: usize = 5;
/// How many of the newest pipelines are searched for the name of an unknown job.
const MAX_HINT_PIPELINES: usize = 1_000;

const EXPECTED_JOB: &str = "a job's id, its name, at least four of its last hex digits, or `last`";
const EXPECTED_WORKER: &str = "a worker's id, at least four of its last hex digits, or its host's name";
const EXPECTED_USER: &str = "a user's name or id, or at least four of its last hex digits";

/// The job that a selector names.
///
/// # Errors
/// The selector is malformed, or it names no job or several.
pub fn job(state: &State, selector: Option<&JobSelector>, caller: Caller) -> Result<JobId, Status> {
    let text = selector.map_or("", |selector| selector.text.as_str());
    select_job(state, text, caller).map_err(|reason| match reason {
        SelectError::Unknown if array_part(text).parse().is_ok_and(|id| state.was_removed(id)) => error::not_found(
            error::code::UNKNOWN_JOB,
            format!("no job {text:?}: it was removed{}", early_removal_hint(state)),
        ),
        SelectError::Unknown => error::not_found(
            error::code::UNKNOWN_JOB,
            unknown(state, "job", text, state.newest_named(text).map(|job| job.owner))
                + pipeline_hint(state, text, caller),
        ),
        SelectError::Malformed => error::invalid("job", EXPECTED_JOB),
        SelectError::NoJob { array, number, state: task } => {
            let reason = match task {
                None => format!("array {array} has no task {number}"),
                Some(TaskState::Unstarted) => format!("task {number} of array {array} has not started"),
                Some(task) => format!(
                    "task {number} of array {array} has ended ({task:?}), and its job was removed{}",
                    early_removal_hint(state)
                ),
            };
            error::not_found(error::code::UNKNOWN_JOB, reason)
        }
        SelectError::Ambiguous(candidates) => {
            let candidates = candidates.iter().map(ToString::to_string).collect();
            error::ambiguous(format!("several jobs end in {text:?}"), candidates)
        }
    })
}

/// As [`State::find_job`], but adds a note to the response if the job that a name selects could surprise the caller:
/// the job is another user's, another user has a newer job of that name, or its owner has other live jobs of that
/// name.
pub fn select_job(state: &State, text: &str, caller: Caller) -> Result<JobId, SelectError> {
    let found = match (state.find_job(text, caller), state.newest_named(array_part(text))) {
        (Err(SelectError::Unknown), Some(newest)) if are_administrators(caller, newest.owner) => {
            state.find_job(text, newest.owner)
        }
        (found, _) => found,
    };
    let (name, job_or_array) = match &found {
        Ok(job) => state.task(*job).map_or((text, *job), |(array, _)| (array_part(text), array)),
        Err(SelectError::NoJob { array, .. }) => (array_part(text), *array),
        Err(_) => return found,
    };

    if let Some((newest, chosen)) = state.newest_named(name).zip(state.job(job_or_array))
        && state.spec(job_or_array).is_some_and(|spec| spec.name.as_deref() == Some(name))
    {
        note_owner(state, ("job", name), caller, chosen.owner, newest.owner);

        // Under private rights, a name reaches another user's jobs only through a team.
        let is_own = chosen.owner == caller;
        let is_visible = |job: JobId| is_own || !state.is_private() || state.team_of(job) == state.team_of(chosen.id);
        let live = state.live_named(name, chosen.owner).filter(|job| is_visible(job.id)).map(|job| job.id.0);
        let whose = if is_own { "your" } else { "that user's" };
        note_same_name(("job", name), whose, job_or_array.0, live);
    }
    found
}

/// Even under private rights, a name reaches the work of a fellow administrator, who has the caller's rights anyway.
fn are_administrators(caller: Caller, owner: Caller) -> bool {
    matches!((caller, owner), (Caller::Admin(_), Caller::Admin(_)))
}

pub(super) fn array_part(selector: &str) -> &str {
    selector.rsplit_once('[').map_or(selector, |(array, _)| array)
}

/// Adds a note if the chosen object is not the caller's, or if another user has a newer object of the same name.
fn note_owner(state: &State, (noun, name): (&str, &str), caller: Caller, chosen: Caller, newest: Caller) {
    let name = name.escape_default();
    if chosen != caller {
        notes::add(&format!(
            "\"{name}\" means the {noun} of {}, because you have none of that name",
            state.display_name(chosen)
        ));
    }
    // Under private rights, a plain user's name cannot mean the work of a user outside their teams.
    let is_teammate = || state.teams().any(|team| team.has_member(caller) && team.has_member(newest));
    if newest != chosen && (!state.is_private() || matches!(caller, Caller::Admin(_)) || is_teammate()) {
        let whose = if chosen == caller { "your own" } else { "your team's" };
        notes::add(&format!(
            "\"{name}\" means {whose} {noun}; {} has a newer one of that name",
            state.display_name(newest)
        ));
    }
}

/// Tells the caller if a name also matches other jobs or pipelines than `chosen`. `live` has the ids of the
/// unfinished ones with that name and owner.
fn note_same_name((noun, name): (&str, &str), whose: &str, chosen: u128, live: impl Iterator<Item = u128>) {
    let short = |id: u128| format!("{:08x}", id & 0xffff_ffff);
    let mut others = live.filter(|id| *id != chosen).map(short);
    let mut listed: Vec<_> = others.by_ref().take(MAX_NOTED_IDS).collect();
    listed.extend(others.next().map(|_| "and more".to_owned()));

    let which = match listed.len() {
        0 => return,
        1 => "another one of that name has",
        _ => "others of that name have",
    };
    let name = name.escape_default();
    notes::add(&format!(
        "\"{name}\" means {whose} newest {noun}, {}; {which} not ended: {}",
        short(chosen),
        listed.join(", ")
    ));
}

/// The message for a selector that matches nothing. `other_owner` is the owner of a private object of that name.
fn unknown(state: &State, noun: &str, text: &str, other_owner: Option<Caller>) -> String {
    let hint = |owner| format!(" of yours or of your teams; to name that of {}, use its id", state.display_name(owner));
    format!("no {noun} {text:?}{}", other_owner.map_or_else(|| early_removal_hint(state), hint))
}

/// For the error about an unknown job: says so if the text names one of the caller's recent pipelines instead.
fn pipeline_hint(state: &State, text: &str, caller: Caller) -> &'static str {
    let is_own = |pipeline: &Pipeline| pipeline.owner == caller;
    let is_pipeline = match text.parse() {
        Ok(id) => state.pipeline(id).is_some_and(is_own),
        Err(_) => {
            let mut recent = state.pipelines_newest_first(None).take(MAX_HINT_PIPELINES);
            recent.any(|pipeline| pipeline.name == text && is_own(pipeline))
        }
    };
    if is_pipeline {
        "; that is a pipeline: use `hodei-node pipeline`, or --pipeline if the command has it"
    } else {
        ""
    }
}

/// For the error about an unknown pipeline: says so if the text is the name or id of one of the caller's jobs instead.
fn job_hint(state: &State, text: &str, caller: Caller) -> &'static str {
    let job = text.parse().map_or_else(|_| state.newest_named(text), |id| state.job(id));
    if job.is_some_and(|job| job.owner == caller) { "; that is a job: use `hodei-node job`" } else { "" }
}

fn early_removal_hint(state: &State) -> String {
    describe::early_removal(state, state.stamp()).map_or_default(|reason| format!("; note that {reason}"))
}

/// Finds a pipeline by id, by name (with the rules of [`State::find_job`]), by `last`, or by at least four trailing hex
/// digits, in that order.
///
/// # Errors
/// The selector matches no pipeline, or several.
pub fn pipeline<'a>(state: &'a State, text: &str, caller: Caller) -> Result<&'a Pipeline, Status> {
    let not_found = |other_owner| {
        let message = unknown(state, "pipeline", text, other_owner) + job_hint(state, text, caller);
        error::not_found(error::code::UNKNOWN_PIPELINE, message)
    };
    if let Ok(id) = text.strip_prefix("pipe_").unwrap_or(text).parse() {
        return state.pipeline(id).ok_or_else(|| not_found(None));
    }

    // An abandoned pipeline never ran, so it must not shadow another pipeline of the same name.
    let same_name = || state.pipelines_newest_first(None).filter(|pipeline| pipeline.name == text);
    let candidates = || same_name().filter(|pipeline| !pipeline.is_abandoned());
    let is_of_team = |pipeline: &Pipeline| {
        pipeline.team().and_then(|name| state.team(&name)).is_some_and(|team| team.has_member(caller))
    };
    // The owner of the newest pipeline of this name, for notes and error messages.
    let newest_owner = candidates().next().map(|pipeline| pipeline.owner);

    // Prefer the caller's own pipeline, then a shared one, then the caller's abandoned one.
    let chosen = candidates()
        .find(|pipeline| pipeline.owner == caller)
        .or_else(|| candidates().find(|pipeline| !state.is_private() || is_of_team(pipeline)))
        .or_else(|| candidates().next().filter(|newest| are_administrators(caller, newest.owner)))
        .or_else(|| same_name().find(|pipeline| pipeline.owner == caller));
    if let Some(chosen) = chosen {
        note_owner(state, ("pipeline", text), caller, chosen.owner, newest_owner.unwrap_or(chosen.owner));
        let live = candidates().filter(|pipeline| pipeline.owner == caller && !pipeline.all_jobs_ended());
        note_same_name(("pipeline", text), "your", chosen.id.0, live.map(|pipeline| pipeline.id.0));
        return Ok(chosen);
    }

    if text == "last" {
        return state.last_pipeline(caller).ok_or_else(|| not_found(newest_owner));
    }

    pipeline_by_suffix(state, text)?.ok_or_else(|| not_found(newest_owner))
}

fn pipeline_by_suffix<'a>(state: &'a State, text: &str) -> Result<Option<&'a Pipeline>, Status> {
    let digits = text.to_ascii_lowercase();
    let is_suffix = (4..=32).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_match = |pipeline: &&Pipeline| is_suffix && format!("{:032x}", pipeline.id.0).ends_with(&digits);

    let mut matching = state.pipelines_newest_first(None).filter(is_match);
    match (matching.next(), matching.next()) {
        (Some(one), None) => Ok(Some(one)),
        (Some(one), Some(other)) => {
            let candidates = [one, other].into_iter().chain(matching.take(18)).map(|pipeline| pipeline.id.to_string());
            Err(error::ambiguous(format!("several pipelines end in {text:?}"), candidates.collect()))
        }
        (None, _) => Ok(None),
    }
}

/// Whether a job was found in the state or in the archive.
pub enum JobLocation {
    InState(JobId),
    Archived(Box<ArchivedJob>),
}

/// As [`job`], but looks up full ids and array tasks in the archive if the state lacks them. After a restore, the
/// archive also takes precedence for jobs that ran after the backup.
pub async fn job_or_archived(
    state: &State,
    selector: Option<&JobSelector>,
    call: Call,
    archive: Option<&Archive>,
) -> Result<JobLocation, Status> {
    let state_lookup = job(state, selector, call.caller);
    let Some(archive) = archive else { return state_lookup.map(JobLocation::InState) };

    let state_error = match state_lookup {
        Ok(job) => {
            let Some(archived) = archive.unseen_run(state, job).await else { return Ok(JobLocation::InState(job)) };
            let end = json::state(archived.job.state()).to_lowercase();
            notes::add(&format!("job {job} ended after the backup ({end}); its log and files come from the archive"));
            return Ok(JobLocation::Archived(Box::new(archived)));
        }
        Err(status) => status,
    };

    // The state lacks the job, so search the archive.
    let Some(selector) = selector else { return Err(state_error) };
    let is_full_id = selector.text.split('[').next().is_some_and(|id| id.parse::<JobId>().is_ok());
    let search = async {
        let archived = find_in_archive(state, &selector.text, call.caller, archive).await?;
        if archived.is_none() && is_full_id {
            // Do not report the job as unknown if the archive itself is missing.
            archive.check_presence(state).await?;
        }
        Ok::<_, Status>(archived)
    };

    let timed_out = |_| error::unavailable("timed out reading the archive");
    let archived = timeout_at(call.deadline, search).await.map_err(timed_out)??;
    archived.map(|job| JobLocation::Archived(Box::new(job))).ok_or(state_error)
}

/// As [`job_or_archived`], for a job whose content the caller wants to read.
///
/// # Errors
/// As [`job_or_archived`], or the job is private to other users.
pub async fn readable_job(
    state: &State,
    selector: Option<&JobSelector>,
    call: Call,
    archive: Option<&Archive>,
) -> Result<JobLocation, Status> {
    let found = job_or_archived(state, selector, call, archive).await?;
    match &found {
        JobLocation::InState(job) => call.check_read_job(state, *job)?,
        JobLocation::Archived(job) => {
            call.check_read(state, "job", job.id, privacy::ownership(state, &job.job))?;
        }
    }
    Ok(found)
}

/// Looks up a full job id, or a task of an array, in the archive.
async fn find_in_archive(
    state: &State,
    text: &str,
    caller: Caller,
    archive: &Archive,
) -> Result<Option<ArchivedJob>, Status> {
    if let Ok(id) = text.parse() {
        return archive.job(id).await;
    }

    // A task of an array that is still in the state.
    if let Err(SelectError::NoJob { array, number, state: task }) = state.find_job(text, caller) {
        let retry_of = state.job(array).and_then(|array| array.retry_of.as_deref().copied());
        let may_have_ended =
            task.is_some_and(|task| task != TaskState::Unstarted || state.may_have_run_since_backup(array));
        return if may_have_ended { archive.task(array, retry_of, number).await } else { Ok(None) };
    }

    // `ARRAY[NUMBER]`, of an array that is only in the archive.
    let task = text.strip_suffix(']').and_then(|text| text.split_once('['));
    let Some((Ok(array), Ok(number))) = task.map(|(array, number)| (array.parse(), number.parse())) else {
        return Ok(None);
    };
    let retry_of = archive.job(array).await?.and_then(|array| array.retry_of());
    archive.task(array, retry_of, number).await
}

/// The array and the number of the task that a selector names, if that task has not started.
pub fn open_task(state: &State, selector: Option<&JobSelector>, caller: Caller) -> Option<(JobId, u32)> {
    match select_job(state, &selector?.text, caller) {
        Err(SelectError::NoJob { array, number, state: Some(TaskState::Unstarted) }) => Some((array, number)),
        _ => None,
    }
}

/// As [`job`], for a request that changes the job. An unstarted task gets its job first. Also returns the latest state.
pub async fn job_to_change(
    handle: &Handle,
    call: Call,
    selector: Option<&JobSelector>,
) -> Result<(State, JobId), Status> {
    let mut selector = selector.cloned();
    let state = pin::job(handle, call, &mut selector).await?.state;
    let selector = selector.as_ref();

    let can_prepare =
        |(array, _): &(JobId, u32)| state.feature_level() >= PREPARED_TASKS_LEVEL && state.machines(*array) < 2;
    let Some((array, number)) = open_task(&state, selector, call.caller).filter(can_prepare) else {
        return job(&state, selector, call.caller).map(|job| (state, job));
    };

    prepare_task(handle, call, array, number).await?;
    Ok((call.view(handle, false).await?.state, task_id(array, number)))
}

/// Gives a task its job, unless it has one.
pub async fn prepare_task(handle: &Handle, call: Call, array: JobId, number: u32) -> Result<(), Status> {
    call.commit(handle, Command::PrepareTask { array, number, extensions: Extensions::default() }).await.map(drop)
}

/// Finds a worker by id, trailing hex digits or host name.
///
/// # Errors
/// The selector is malformed, or matches no worker or several.
pub fn worker<'a>(state: &'a State, text: &str) -> Result<&'a Worker, Status> {
    let found = state.find_worker(text).map_err(|reason| worker_error(text, reason))?;
    state.worker(found).ok_or_else(|| error::internal("the matched worker is missing from the state"))
}

/// Explains why the selector `text` does not name one worker.
pub fn worker_error(text: &str, reason: SelectWorkerError) -> Status {
    match reason {
        SelectWorkerError::Unknown => error::not_found(error::code::UNKNOWN_WORKER, format!("no worker {text:?}")),
        SelectWorkerError::Malformed => error::invalid("worker", EXPECTED_WORKER),
        SelectWorkerError::Ambiguous(candidates) => {
            let candidates = candidates.iter().map(ToString::to_string).collect();
            error::ambiguous(format!("{text:?} matches several workers"), candidates)
        }
    }
}

/// Finds a user or administrator by current or former name, id, or trailing hex digits, with an optional role prefix.
/// A user whose name was set in an enrollment token is found even before that user has enrolled.
///
/// # Errors
/// The selector is empty, or matches no user or several.
pub fn user(state: &State, text: &str, field: &str) -> Result<UserId, Status> {
    let name_or_id = text.strip_prefix("user/").or_else(|| text.strip_prefix("admin/")).unwrap_or(text);
    if name_or_id.is_empty() {
        return Err(error::invalid(field, EXPECTED_USER));
    }

    let invited = || name_or_id.parse().ok().filter(|id| state.name_of(Caller::User(*id)).is_some());
    let digits = name_or_id.replace('-', "").to_ascii_lowercase();
    let is_match = |id: &UserId| digits.len() >= 4 && format!("{:032x}", id.0).ends_with(&digits);
    let by_digits = state.user_identities().filter_map(|user| user.caller.user()).filter(is_match);
    // A name may look like the last digits of another user's id.
    let matching: BTreeSet<_> = by_digits.chain(state.user_named(name_or_id).or_else(invited)).collect();

    match matching.first() {
        None => Err(error::not_found(error::code::UNKNOWN_USER, format!("no user or administrator {text}"))),
        Some(only) if matching.len() == 1 => Ok(*only),
        Some(_) => Err(error::ambiguous(
            format!("{text:?} matches several users"),
            matching.iter().map(ToString::to_string).collect(),
        )),
    }
}

/// Resolves a list of user selectors and `team:NAME` entries.
///
/// # Errors
/// As [`user`], or the list exceeds [`MAX_SECRET_USERS`].
pub fn users(state: &State, texts: &[String], field: &str) -> Result<Vec<UserId>, Status> {
    if texts.len() > MAX_SECRET_USERS {
        return Err(error::invalid(field, format!("at most {MAX_SECRET_USERS} users")));
    }

    let one = |text: &String| match text.strip_prefix(team::PREFIX) {
        Some(name) => state.check_team_exists(name).map(|()| team_id(name)).map_err(|refusal| error::refusal(&refusal)),
        None if text == ADMINISTRATORS_NAME => Ok(ADMINISTRATORS),
        None => user(state, text, field),
    };
    texts.iter().map(one).collect()
}
