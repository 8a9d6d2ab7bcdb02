//! Lists what a job has saved before its end: checkpoints, and the outputs of individual attempts.

use hodei_state::{State, checkpoint::Checkpoint, files::BundleInfo, ids::JobId, job::JobState};
use tonic::Status;

use super::{Listing, Part, Placement, is_stopping};
use crate::error::{self, code};

/// Files that a request selects in place of a job's inputs or final outputs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Intermediate {
    Attempt(u32),
    Checkpoint,
    UnconfirmedCheckpoint,
}

impl Listing {
    /// The outputs of one attempt of a job or a task. For a gang, those of one round, with a folder for each rank.
    ///
    /// # Errors
    /// The job is an array, or the attempt has no outputs.
    pub fn of_attempt(state: State, job: JobId, attempt: u32) -> Result<Self, Status> {
        if state.array(job).is_some_and(|array| !array.is_gang()) {
            return Err(error::invalid("attempt", "a job or a single task, because each task has its own attempts"));
        }

        let outputs = attempt_parts(&state, job);
        let stopping = attempt == newest_attempt(&state, job) && is_stopping(&state, job);
        if !stopping && outputs.iter().all(|(number, _)| *number != attempt) {
            let newest = outputs.iter().map(|(number, _)| *number).max();
            let hint = newest.map_or_default(|newest| format!("; the newest attempt with files is {newest}"));
            let message = format!("job {job} has no output files of attempt {attempt}{hint}");
            return Err(error::not_found(code::UNKNOWN_ATTEMPT, message));
        }
        Ok(Self { stopping, attempt, ..Self::new(state, parts_of(outputs, attempt), 0) })
    }

    /// Names the attempt behind a job's final outputs. If these have no files and the job has not succeeded, lists the
    /// newest attempt with files instead. The listing then stays unfinished or incomplete.
    pub(super) fn or_newest_attempt(self, job: JobId) -> Self {
        let totals = self.state.output_totals(job);
        let has_succeeded = self.state.job(job).is_some_and(|job| job.state == JobState::Succeeded);
        let has_files = totals.is_some_and(|(files, _)| files > 0);

        let mut outputs = attempt_parts(&self.state, job);
        outputs.retain(|(_, part)| part.bundle.is_some_and(|bundle| bundle.files > 0));
        match outputs.iter().map(|(number, _)| *number).max() {
            Some(attempt) if !has_succeeded && !has_files => {
                let is_fallback = totals.is_none();
                let incomplete = if is_fallback { self.unsuccessful } else { self.incomplete };
                Self { parts: parts_of(outputs, attempt), attempt, is_fallback, incomplete, ..self }
            }
            _ if totals.is_some() => Self { attempt: newest_attempt(&self.state, job), ..self },
            _ => self,
        }
    }

    /// The newest checkpoint that is not lost, or the unconfirmed one, in the folder from which it was saved. An array
    /// has a folder for each task, unless `task` selects one.
    ///
    /// # Errors
    /// The job has no checkpoint.
    pub fn of_checkpoint(state: State, job: JobId, task: Option<u32>, files: Intermediate) -> Result<Self, Status> {
        let missing = |reason| error::not_found(code::UNKNOWN_BUNDLE, format!("job {job} {reason}"));
        let options = state.checkpoint_options(job).ok_or_else(|| missing("has no checkpoint directory"))?;
        let is_unconfirmed = files == Intermediate::UnconfirmedCheckpoint;
        let folder = |task_folder: Option<String>| {
            task_folder.as_deref().into_iter().chain(options.bundle_root()).collect::<Vec<_>>().join("/")
        };

        let mut parts = Vec::new();
        if state.array(job).is_some_and(|array| !array.is_gang()) {
            let by_task: Vec<(u32, Vec<Checkpoint>)> = if is_unconfirmed {
                state.unconfirmed_by_task(job).map(|(number, checkpoint)| (number, vec![checkpoint])).collect()
            } else {
                state.checkpoints_by_task(job).map(|(number, kept)| (number, kept.to_vec())).collect()
            };
            for (number, kept) in by_task.into_iter().filter(|(number, _)| task.is_none_or(|task| task == *number)) {
                parts.extend(checkpoint_part(&state, job, &kept, folder(task.is_none().then(|| number.to_string()))));
            }
        } else {
            let kept =
                if is_unconfirmed { Vec::from_iter(state.unconfirmed_checkpoint(job)) } else { state.checkpoints(job) };
            parts.extend(checkpoint_part(&state, job, &kept, folder(None)));
        }

        // A job that is being cancelled may save once more.
        let stopping = is_stopping(&state, job);
        if parts.is_empty() && !stopping {
            return Err(missing(match state.unconfirmed_by_task(job).next() {
                _ if is_unconfirmed => "has no unconfirmed checkpoint",
                Some(_) => "has not saved a checkpoint, but has left an unconfirmed one",
                None => "has not saved a checkpoint",
            }));
        }
        Ok(Self { stopping, ..Self::new(state, parts, 0) })
    }
}

/// If all checkpoints are lost, this is the newest, so that reading it reports the loss.
fn checkpoint_part(state: &State, job: JobId, kept: &[Checkpoint], folder: String) -> Option<Part> {
    let checkpoint = kept.iter().find(|checkpoint| !state.is_checkpoint_lost(checkpoint)).or(kept.first())?;
    Some(part(job, state.bundle(&checkpoint.digest)?.info, folder))
}

/// The kept outputs of a job or of a gang's members, each with the number of its attempt.
fn attempt_parts(state: &State, job: JobId) -> Vec<(u32, Part)> {
    let members = state.gang_members(job).filter_map(|member| Some((member.id, state.task(member.id)?.1.to_string())));

    let mut parts = Vec::new();
    for (producer, folder) in members.chain([(job, String::new())]) {
        for (attempt, bundle) in state.attempt_outputs(producer) {
            parts.push((attempt, part(state.array_or_job(job), bundle, folder.clone())));
        }
    }
    parts
}

fn parts_of(outputs: Vec<(u32, Part)>, attempt: u32) -> Vec<Part> {
    outputs.into_iter().filter(|(number, _)| *number == attempt).map(|(_, part)| part).collect()
}

/// The number of a job's newest attempt, or of a gang's newest round; 0 for an array.
fn newest_attempt(state: &State, job: JobId) -> u32 {
    state.gang_members(job).next().or_else(|| state.job(job)).map_or(0, |job| job.attempt)
}

fn part(job: JobId, bundle: BundleInfo, folder: String) -> Part {
    Part { job, bundle: Some(bundle), placement: Placement { folder, ..Placement::default() } }
}
