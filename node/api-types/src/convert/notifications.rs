//! Converts the option `notify`, and turns a notification into the message that the notify command reads.

use hodei_state::{
    State,
    notification::{EndedWork, Notification, NotifyOn},
};
use serde::Serialize;

use super::{events, from_proto::FieldError};
use crate::reason::full_reason_text;

/// Reads the field `notify` of a request.
pub fn notify_on(name: &str) -> Result<Option<NotifyOn>, FieldError> {
    if name.is_empty() {
        return Ok(None);
    }
    NotifyOn::from_name(name).map(Some).ok_or_else(|| FieldError::new("notify", "always or failure"))
}

/// The reverse of [`notify_on`].
pub fn to_wire(on: Option<NotifyOn>) -> String {
    on.map_or_default(NotifyOn::as_str).to_owned()
}

/// The JSON on the notify command's stdin.
#[derive(Debug, Serialize)]
pub struct Message {
    /// `job`, `array` or `pipeline`.
    pub kind: &'static str,
    pub id: String,
    pub name: Option<String>,
    /// `Succeeded`, `Failed`, `Cancelled` or `Timeout`. A job that cannot save checkpoints has not ended.
    pub state: String,
    /// The owner's name, or else `role/id`.
    pub owner: String,
    pub email: Option<String>,
    /// One line for a person to read.
    pub message: String,
}

impl Message {
    /// Uses the owner's current address, so that a corrected address also applies to undelivered notifications.
    pub fn new(state: &State, notification: &Notification) -> Self {
        let Notification { work, name, owner, .. } = notification;
        let (kind, id, end_state) = match work {
            EndedWork::Job { id, state, .. } => ("job", id.to_string(), format!("{state:?}")),
            EndedWork::Array { id, state, .. } => ("array", id.to_string(), format!("{state:?}")),
            EndedWork::Pipeline { id, state, .. } => ("pipeline", id.to_string(), format!("{state:?}")),
        };

        let verb = match end_state.as_str() {
            _ if notification.extensions.has(Notification::SAVES_FAIL) => "cannot save checkpoints",
            "Succeeded" => "succeeded",
            "Cancelled" => "was cancelled",
            "Timeout" => "timed out",
            _ => "failed",
        };
        let headline = format!("{kind} {} {verb}", name.as_ref().unwrap_or(&id));
        let message = match detail(work) {
            Some(detail) if !verb.ends_with(&detail) => format!("{headline}: {detail}"),
            _ => headline,
        };

        Self {
            kind,
            id,
            name: name.clone(),
            state: end_state,
            owner: state.display_name(*owner),
            email: state.email_of(*owner),
            message,
        }
    }
}

/// Why a job has ended, or how many parts of an array or a pipeline have succeeded.
fn detail(work: &EndedWork) -> Option<String> {
    match work {
        EndedWork::Job { reason, .. } => reason.as_ref().map(|reason| full_reason_text(&events::reason(reason))),
        EndedWork::Array { tasks, .. } => Some(format!("{} of {} tasks succeeded", tasks.succeeded, tasks.all)),
        EndedWork::Pipeline { jobs, .. } => {
            (jobs.failed > 0).then(|| format!("{} of {} jobs did not succeed", jobs.failed, jobs.all))
        }
    }
}

#[cfg(test)]
mod tests {
    use hodei_state::{
        array::TaskCounts,
        events::EndReason,
        extensions::Extensions,
        ids::{Caller, JobId, Millis, PipelineId, UserId},
        job::JobState,
        pipeline::{JobCounts, PipelineState},
    };

    use super::*;

    #[test]
    fn a_message_says_what_has_ended_and_how() {
        let job = |state, reason| EndedWork::Job { id: JobId(1), state, reason: Some(reason) };
        let tasks = TaskCounts { all: 9, succeeded: 7, failed: 2, ..TaskCounts::default() };
        let array = EndedWork::Array { id: JobId(1), state: JobState::Failed, tasks };
        let pipeline = |state, failed| EndedWork::Pipeline {
            id: PipelineId(1),
            state,
            jobs: JobCounts { all: 3, ended: 3, failed },
        };

        for (work, state, text) in [
            (job(JobState::Succeeded, EndReason::Exited(0)), "Succeeded", "job a succeeded: exit code 0"),
            (job(JobState::Failed, EndReason::OutOfMemory), "Failed", "job a failed: out of memory"),
            (job(JobState::Timeout, EndReason::Timeout), "Timeout", "job a timed out"),
            (job(JobState::Cancelled, EndReason::Cancelled), "Cancelled", "job a was cancelled"),
            (array, "Failed", "array a failed: 7 of 9 tasks succeeded"),
            (pipeline(PipelineState::Succeeded, 0), "Succeeded", "pipeline a succeeded"),
            (pipeline(PipelineState::Failed, 2), "Failed", "pipeline a failed: 2 of 3 jobs did not succeed"),
        ] {
            let notification = Notification {
                work,
                name: Some("a".to_owned()),
                owner: Caller::User(UserId(1)),
                ended_at: Millis(0),
                extensions: Extensions::default(),
            };
            let message = Message::new(&State::new(), &notification);
            assert_eq!((message.state.as_str(), message.message.as_str()), (state, text));
        }
    }

    #[test]
    fn a_job_that_cannot_save_has_not_failed() {
        let notification = Notification {
            work: EndedWork::Job { id: JobId(1), state: JobState::Running, reason: None },
            name: Some("a".to_owned()),
            owner: Caller::User(UserId(1)),
            ended_at: Millis(0),
            extensions: Extensions::default(),
        };
        let message = Message::new(&State::new(), &notification.with(Notification::SAVES_FAIL, &()));
        assert_eq!((message.state.as_str(), message.message.as_str()), ("Running", "job a cannot save checkpoints"));
    }
}
