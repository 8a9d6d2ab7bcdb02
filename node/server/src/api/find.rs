//! Finds the job, the worker or the user that a request names.

use std::collections::BTreeSet;

use hodei_proto::v1::JobSelector;
use hodei_state::{
    SelectError, SelectWorkerError, State,
    access::MAX_SECRET_USERS,
    array::TaskState,
    ids::{Caller, JobId, UserId},
    registry::Worker,
};
use tokio::time::timeout_at;
use tonic::Status;

use super::Call;
use crate::{
    archive::{Archive, ArchivedJob},
    error,
};

const EXPECTED_JOB: &str = "a job's id, its name, at least four of its last hex digits, or `last`";
const EXPECTED_WORKER: &str = "a worker's id, at least four of its last hex digits, or its host's name";
const EXPECTED_USER: &str = "a user's name or id, or at least four of its last hex digits";

/// The job that a selector names.
///
/// # Errors
/// The selector is malformed, or it names no job or several.
pub fn job(state: &State, selector: Option<&JobSelector>, caller: Caller) -> Result<JobId, Status> {
    let text = selector.map_or("", |selector| selector.text.as_str());
    state.find_job(text, caller).map_err(|why| match why {
        SelectError::Unknown => error::not_found(error::code::UNKNOWN_JOB, format!("no job {text:?}")),
        SelectError::Malformed => error::invalid("job", EXPECTED_JOB),
        SelectError::NoJob { array, number, state } => {
            let why = match state {
                None => format!("array {array} has no task {number}"),
                Some(TaskState::Open) => format!("task {number} of array {array} has not started"),
                Some(state) => format!("task {number} of array {array} has ended ({state:?}), and its job was removed"),
            };
            error::not_found(error::code::UNKNOWN_JOB, why)
        }
        SelectError::Ambiguous(candidates) => {
            let candidates = candidates.iter().map(ToString::to_string).collect();
            error::ambiguous(format!("several jobs end in {text:?}"), candidates)
        }
    })
}

/// Where a job is.
pub enum Found {
    Kept(JobId),
    Archived(Box<ArchivedJob>),
}

/// As [`job`], but a full id or a task of an array may also name a job that only the archive has.
///
/// # Errors
/// As [`job`], or the archive cannot be read.
pub async fn job_or_archived(
    state: &State,
    selector: Option<&JobSelector>,
    call: Call,
    archive: Option<&Archive>,
) -> Result<Found, Status> {
    let (unknown, archive, selector) = match (job(state, selector, call.caller), archive, selector) {
        (Err(unknown), Some(archive), Some(selector)) => (unknown, archive, selector),
        (found, ..) => return found.map(Found::Kept),
    };
    let searching = async {
        match archived(state, &selector.text, call.caller, archive).await? {
            None if selector.text.split('[').next().is_some_and(|id| id.parse::<JobId>().is_ok()) => {
                archive.check_presence(state).await.map(|()| None)
            }
            found => Ok(found),
        }
    };
    let found = timeout_at(call.by, searching).await;
    let found = found.map_err(|_| error::unavailable("the archive does not answer in time"))??;
    found.map(|job| Found::Archived(Box::new(job))).ok_or(unknown)
}

async fn archived(state: &State, text: &str, caller: Caller, archive: &Archive) -> Result<Option<ArchivedJob>, Status> {
    if let Ok(id) = text.parse() {
        return archive.job(id).await;
    }
    if let Err(SelectError::NoJob { array, number, state: task }) = state.find_job(text, caller) {
        let retry_of = state.job(array).and_then(|array| array.retry_of.as_deref().copied());
        let has_ended = task.is_some_and(|task| task != TaskState::Open);
        return if has_ended { archive.task(array, retry_of, number).await } else { Ok(None) };
    }
    let task = text.strip_suffix(']').and_then(|text| text.split_once('['));
    let Some((Ok(array), Ok(number))) = task.map(|(array, number)| (array.parse(), number.parse())) else {
        return Ok(None);
    };
    let retry_of = archive.job(array).await?.and_then(|array| array.retry_of());
    archive.task(array, retry_of, number).await
}

/// The array and the number of the task that a selector names, if that task has not started.
pub fn open_task(state: &State, selector: Option<&JobSelector>, caller: Caller) -> Option<(JobId, u32)> {
    match state.find_job(&selector?.text, caller) {
        Err(SelectError::NoJob { array, number, state: Some(TaskState::Open) }) => Some((array, number)),
        _ => None,
    }
}

/// The worker that a text names.
///
/// # Errors
/// The text is malformed, or it names no worker or several.
pub fn worker<'a>(state: &'a State, text: &str) -> Result<&'a Worker, Status> {
    let found = state.find_worker(text).map_err(|why| match why {
        SelectWorkerError::Unknown => error::not_found(error::code::UNKNOWN_WORKER, format!("no worker {text:?}")),
        SelectWorkerError::Malformed => error::invalid("worker", EXPECTED_WORKER),
        SelectWorkerError::Ambiguous(candidates) => {
            let candidates = candidates.iter().map(ToString::to_string).collect();
            error::ambiguous(format!("{text:?} matches several workers"), candidates)
        }
    })?;
    state.worker(found).ok_or_else(|| error::internal("the matched worker is missing from the state"))
}

/// The user or administrator that a text names: a present or former name, an id or its last digits. The role may stand
/// in front. A user who has a token with a name counts, even before the enrolment.
///
/// # Errors
/// The text of this `field` is empty, or names no user or several.
pub fn user(state: &State, text: &str, field: &str) -> Result<UserId, Status> {
    let typed = text.strip_prefix("user/").or_else(|| text.strip_prefix("admin/")).unwrap_or(text);
    if typed.is_empty() {
        return Err(error::invalid(field, EXPECTED_USER));
    }
    let invited = || typed.parse().ok().filter(|id| state.name_of(Caller::User(*id)).is_some());
    let digits = typed.replace('-', "").to_ascii_lowercase();
    let fits = |id: &UserId| digits.len() >= 4 && format!("{:032x}", id.0).ends_with(&digits);
    let by_digits = state.people().filter_map(|person| person.who.user()).filter(fits);
    // A name may look like the last digits of another user's id.
    let fitting: BTreeSet<_> = by_digits.chain(state.user_named(typed).or_else(invited)).collect();
    match fitting.first() {
        None => Err(error::not_found(error::code::UNKNOWN_USER, format!("no user or administrator {text}"))),
        Some(only) if fitting.len() == 1 => Ok(*only),
        Some(_) => Err(error::ambiguous(
            format!("{text:?} matches several users"),
            fitting.iter().map(ToString::to_string).collect(),
        )),
    }
}

/// The users that a list names.
///
/// # Errors
/// As [`user`], or the list is longer than that of any secret.
pub fn users(state: &State, texts: &[String], field: &str) -> Result<Vec<UserId>, Status> {
    if texts.len() > MAX_SECRET_USERS {
        return Err(error::invalid(field, format!("at most {MAX_SECRET_USERS} users")));
    }
    texts.iter().map(|text| user(state, text, field)).collect()
}
