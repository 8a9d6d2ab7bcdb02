//! Hides the content that the caller may not read ([`State::may_read`]) if the cluster's rights mode is `private`.
//!
//! Each read operation declares what it [shows](crate::operations::Disclosure). A handler that describes objects passes
//! its response through [`Call::redact`]. A handler that returns logs or files calls [`Call::check_read`] first.
//! [`Redact`] uses allowlists, so a new field of a job, a pipeline or a schedule is private until it is listed.

use std::{fmt::Display, mem::take};

use hodei_api_types::convert::files::hex;
use hodei_common::blocking::spawn_blocking;
use hodei_proto::v1;
use hodei_raft::Handle;
use hodei_state::{
    State,
    files::Digest,
    ids::{Caller, JobId, Millis},
    team::{Ownership, Viewer},
};
use tonic::Status;

use crate::{api::Call, audit, error};

impl Call {
    /// Redacts the parts of a response that the caller may not read.
    pub fn redact<T: Redact>(self, state: &State, mut answer: T) -> T {
        if !state.may_read_all(self.viewer()) {
            answer.redact(state, self.viewer());
        }
        answer
    }

    /// Checks that the caller may read the content of an object. `noun` is its kind, such as `job`.
    ///
    /// # Errors
    /// The object is private to others.
    pub fn check_read(
        self,
        state: &State,
        noun: &str,
        id: impl Display,
        ownership: Option<Ownership>,
    ) -> Result<(), Status> {
        if state.may_read(self.viewer(), || ownership.clone()) {
            return Ok(());
        }

        audit::record_object(|| Some(id.to_string()));
        let owner =
            ownership.as_ref().map_or_else(|| "its owner".to_owned(), |object| state.display_name(object.owner));
        let team = ownership.and_then(|object| object.team).map_or_default(|team| format!(" and team {team}"));
        Err(error::not_allowed(format!("{noun} {id} is private to {owner}{team}")))
    }

    /// [`Call::check_read`] for a job in the state.
    ///
    /// # Errors
    /// The job is private to others.
    pub fn check_read_job(self, state: &State, job: JobId) -> Result<(), Status> {
        self.check_read(state, "job", job, state.job_ownership(job))
    }

    /// The bundles among these that the caller may neither read nor give to a job.
    pub async fn private_bundles(self, handle: &Handle, mut digests: Vec<Digest>) -> Result<Vec<Digest>, Status> {
        let viewer = self.viewer();
        handle.inspect(|state| {
            digests.retain(|digest| !state.may_read_all(viewer) && !state.has_uploaded(viewer, digest));
        });
        if digests.is_empty() {
            return Ok(digests);
        }

        let state = self.view(handle, false).await?.state;
        let private = move || digests.into_iter().filter(|digest| !state.may_use_bundle(viewer, digest)).collect();
        spawn_blocking(private).await.map_err(error::internal)
    }

    /// Checks that the caller may give these uploads to a job.
    ///
    /// # Errors
    /// The caller has no access to one of the bundles; no quorum.
    pub async fn check_uploads(self, handle: &Handle, digests: Vec<Digest>) -> Result<(), Status> {
        if let Some(digest) = self.private_bundles(handle, digests).await?.first() {
            return Err(error::invalid("bundles", format!("a bundle that you have uploaded, not {}", hex(digest))));
        }
        Ok(())
    }
}

/// Derives a job's ownership from its protobuf message, which is all that the archive stores. If the state still has
/// the job, the creation time comes from the state. The job in the state must have the same owner as well as the same
/// id, because another user may have reused the id.
pub fn ownership(state: &State, job: &v1::Job) -> Option<Ownership> {
    let submitter = job.submitted_by.as_ref()?;
    let user = submitter.id.parse().ok()?;
    let owner = if submitter.role() == v1::Role::Admin { Caller::Admin(user) } else { Caller::User(user) };

    let stored = job.id.parse().ok().and_then(|id| state.job_ownership(id)).filter(|stored| stored.owner == owner);
    let team = job.spec.as_ref().map(|spec| spec.team.clone()).filter(|team| !team.is_empty());
    Some(Ownership {
        owner,
        team,
        created_at: stored.map_or(Millis(job.submitted_at_ms.unsigned_abs()), |stored| stored.created_at),
    })
}

/// Whether the owner of the archived `job` may read the outputs of `upstream`, as in [`State::check_inputs`].
pub fn may_use_outputs(state: &State, job: &v1::Job, upstream: &v1::Job) -> bool {
    !state.is_private()
        || ownership(state, job)
            .is_some_and(|reader| state.may_read(reader.owner.into(), || ownership(state, upstream)))
}

/// Whether the viewer may read warnings about an object. Only those about a `schedule` or a `template` can be private.
pub fn may_read_about(state: &State, viewer: Viewer, noun: &str, name: &str) -> bool {
    match noun {
        "schedule" => state.may_read(viewer, || Some(state.schedule(name)?.ownership())),
        "template" => state.may_read_template(viewer, name),
        _ => true,
    }
}

fn may_read_job(state: &State, viewer: Viewer, id: &str) -> bool {
    id.parse().is_ok_and(|id| state.may_read_job(viewer, id))
}

/// A message that may have content of several owners.
pub trait Redact {
    /// Removes the content that the viewer may not read.
    fn redact(&mut self, state: &State, viewer: Viewer);
}

/// Resets all fields of a message except the listed ones.
macro_rules! keep {
    ($message:expr, $type:ident { $($field:ident),+ $(,)? }) => {{
        let message: &mut v1::$type = $message;
        *message = v1::$type { $($field: take(&mut message.$field),)+ ..Default::default() };
    }};
}

impl<T: Redact> Redact for Option<T> {
    fn redact(&mut self, state: &State, viewer: Viewer) {
        if let Some(item) = self {
            item.redact(state, viewer);
        }
    }
}

impl<T: Redact> Redact for Vec<T> {
    fn redact(&mut self, state: &State, viewer: Viewer) {
        for item in self {
            item.redact(state, viewer);
        }
    }
}

fn hide_message(reason: &mut Option<v1::Reason>) {
    if let Some(reason) = reason {
        reason.message.clear();
        reason.job_id.clear();
        reason.job_name.clear();
    }
}

impl Redact for v1::Job {
    fn redact(&mut self, state: &State, viewer: Viewer) {
        if state.may_read(viewer, || ownership(state, self)) {
            return;
        }

        #[rustfmt::skip]
        keep!(self, Job {
            id, name, state, reason, attempt, exit_code, worker_id, submitted_at_ms, started_at_ms, finished_at_ms, spec,
            submitted_by, attempts, cancel_requested, cancel, retry_of, not_before_ms, retries_used, pipeline_id, hold, array, task,
            open_needs, start_by_ms, default_timeout_ms, times_out_at_ms,
        });
        if let Some(spec) = &mut self.spec {
            #[rustfmt::skip]
            keep!(spec, JobSpec {
                name, team, resources, priority, timeout_ms, lost_after_ms, grace_period_ms, retry, preemptible, start_at_ms,
                start_within_ms, machines, charged_team, exclusive,
            });
        }

        hide_message(&mut self.reason);
        for attempt in &mut self.attempts {
            hide_attempt_content(attempt);
            attempt.log = None;
            attempt.outputs = None;
        }
        if let Some(cancel) = &mut self.cancel {
            cancel.reason.clear();
        }
        if let Some(task) = &mut self.task {
            task.entry = None;
        }
        self.redacted = true;
    }
}

fn hide_attempt_content(attempt: &mut v1::Attempt) {
    hide_message(&mut attempt.reason);
    attempt.image_digest.clear();
    attempt.pull_error.clear();
}

/// A page of tasks, and the ownership of their array.
impl Redact for (v1::ListTasksResponse, Option<Ownership>) {
    fn redact(&mut self, state: &State, viewer: Viewer) {
        if state.may_read(viewer, || self.1.clone()) {
            return;
        }

        for task in &mut self.0.tasks {
            #[rustfmt::skip]
            keep!(task, Task {
                number, state, job_id, attempt, exit_code, reason, worker_id, started_at_ms, finished_at_ms, last_attempt,
                cancel_requested, held, hostname,
            });
            hide_message(&mut task.reason);
            if let Some(attempt) = &mut task.last_attempt {
                hide_attempt_content(attempt);
            }
        }
    }
}

impl Redact for v1::Pipeline {
    fn redact(&mut self, state: &State, viewer: Viewer) {
        self.last_started.redact(state, viewer);
        if state.may_read(viewer, || Some(state.pipeline(self.id.parse().ok()?)?.ownership())) {
            return;
        }

        #[rustfmt::skip]
        keep!(self, Pipeline {
            id, name, state, created_by, team, created_at_ms, updated_at_ms, started_at_ms, ended_at_ms, jobs, jobs_ended,
            jobs_failed, jobs_running, last_started, retry_of, waits_for_limits, has_file, schedule, result, changed,
            jobs_skipped, jobs_cancelled,
        });
        self.redacted = true;
    }
}

impl Redact for v1::PipelineJob {
    fn redact(&mut self, state: &State, viewer: Viewer) {
        if !may_read_job(state, viewer, &self.id) {
            #[rustfmt::skip]
            keep!(self, PipelineJob {
                id, name, state, held, submitted_at_ms, started_at_ms, finished_at_ms, reason, array, allowed_failure,
            });
            hide_message(&mut self.reason);
        }
    }
}

impl Redact for v1::Schedule {
    fn redact(&mut self, state: &State, viewer: Viewer) {
        if !may_read_about(state, viewer, "schedule", &self.name) {
            #[rustfmt::skip]
            keep!(self, Schedule {
                name, owner, team, cron, timezone, missed, overlap, put_at_ms, next_at_ms, paused, runs, health, last_success,
                live_runs, expect_success_within_ms,
            });
            self.redacted = true;
        }
    }
}

impl Redact for v1::GetSchedulingDecisionResponse {
    fn redact(&mut self, state: &State, viewer: Viewer) {
        // Without a job, the answer is about the caller's own spec.
        if self.job_id.is_empty() || may_read_job(state, viewer, &self.job_id) {
            return;
        }

        #[rustfmt::skip]
        keep!(self, GetSchedulingDecisionResponse {
            position, job_id, standing, attempt, state, reason, ended_at_ms, ahead, blocker, backoff_until_ms, chosen_worker_id,
            start, start_at_ms, heard, open, job_name,
        });

        hide_message(&mut self.reason);
        if let Some(attempt) = &mut self.attempt {
            hide_message(&mut attempt.reason);
            attempt.log = None;
        }
        "the details are private to the job's owner".clone_into(&mut self.note);
    }
}

impl Redact for v1::GetQueueStatusResponse {
    fn redact(&mut self, state: &State, viewer: Viewer) {
        for class in self.classes.iter_mut().filter(|class| !may_read_job(state, viewer, &class.first_job_id)) {
            class.constraints.clear();
        }
    }
}

/// Hides the provider's error message, because it may name the container image of any user's job.
impl Redact for v1::Provider {
    fn redact(&mut self, _: &State, _: Viewer) {
        if let Some(error) = &mut self.trouble {
            error.message.clear();
        }
    }
}

impl Redact for v1::MadeWorker {
    fn redact(&mut self, _: &State, _: Viewer) {
        keep!(self, MadeWorker { id, pool, provider, phase, failure, wanted_at_ms, engine_id });
    }
}

/// The findings of `doctor`.
pub struct Findings(pub Vec<v1::Finding>);

impl Redact for Findings {
    fn redact(&mut self, state: &State, viewer: Viewer) {
        self.0.retain(|finding| {
            finding.about.split_once('/').is_none_or(|(noun, name)| may_read_about(state, viewer, noun, name))
        });
    }
}
