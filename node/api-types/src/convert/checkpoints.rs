//! Converts checkpoints and their options.

use hodei_proto::v1;
use hodei_state::{
    State,
    checkpoint::{Checkpoint, CheckpointOptions, DEFAULT_INTERVAL_MS, Resume, WHOLE_DIRECTORY},
};

use super::{files, from_proto::FieldError, to_proto};

/// Validates and converts a job's checkpoint options, if it has any.
pub fn options(files: &v1::JobFiles) -> Result<Option<CheckpointOptions>, FieldError> {
    let interval_ms = Some(files.checkpoint_every_ms).filter(|ms| *ms > 0);
    if files.checkpoint.is_empty() && files.other_checkpoints.is_empty() {
        return match interval_ms {
            Some(_) => Err(FieldError::new("checkpoint_every", "a job with a checkpoint directory")),
            None => Ok(None),
        };
    }

    let mut directories = Vec::new();
    for directory in [&files.checkpoint].into_iter().chain(&files.other_checkpoints) {
        let directory = normalized(directory)?;
        if !directories.contains(&directory) {
            directories.push(directory);
        }
    }
    if directories.iter().any(|directory| directory == WHOLE_DIRECTORY) {
        directories = vec![WHOLE_DIRECTORY.to_owned()];
    }

    let first = directories.remove(0);
    let options = CheckpointOptions::new(first, &directories, interval_ms.unwrap_or(DEFAULT_INTERVAL_MS));
    options.check()?;
    Ok(Some(options))
}

fn normalized(directory: &str) -> Result<String, FieldError> {
    if directory.is_empty() || directory.starts_with(['/', '~']) {
        return Err(FieldError::new("checkpoint", "a path relative to the job's directory, such as ckpt"));
    }
    if directory.contains(['*', '?', '$']) {
        return Err(FieldError::new("checkpoint", "a directory without wildcards or variables, such as ckpt"));
    }

    let names: Vec<_> = directory.split('/').filter(|name| !["", "."].contains(name)).collect();
    Ok(if names.is_empty() { WHOLE_DIRECTORY.to_owned() } else { names.join("/") })
}

/// The checkpoint directories that a message names.
pub fn directories(files: &v1::JobFiles) -> Vec<String> {
    [&files.checkpoint].into_iter().filter(|first| !first.is_empty()).chain(&files.other_checkpoints).cloned().collect()
}

/// Whether a job's checkpoint is more than one subdirectory, which nodes of release 0.7.0 cannot save.
pub fn has_later_directories(files: &v1::JobFiles) -> bool {
    matches!(options(files), Ok(Some(options)) if options.bundle_root().is_none())
}

/// Adds checkpoint options to the message with a job's other files.
pub(super) fn with_options(files: Option<v1::JobFiles>, options: Option<CheckpointOptions>) -> Option<v1::JobFiles> {
    let Some(options) = options else { return files };
    Some(v1::JobFiles {
        other_checkpoints: options.directories().split_off(1),
        checkpoint: options.directory,
        checkpoint_every_ms: options.interval_ms,
        ..files.unwrap_or_default()
    })
}

pub fn to_wire(state: &State, checkpoints: &[Checkpoint]) -> Vec<v1::Checkpoint> {
    let convert = |checkpoint: &Checkpoint| v1::Checkpoint {
        bundle: state.bundle(&checkpoint.digest).map(|bundle| files::bundle(&bundle.info)),
        job_id: checkpoint.job.to_string(),
        attempt: checkpoint.attempt,
        saved_at_ms: to_proto::ms(checkpoint.saved_at),
        lost: state.is_checkpoint_lost(checkpoint),
    };
    checkpoints.iter().map(convert).collect()
}

/// Converts the field `resume` of a request.
pub fn resume(value: i32) -> Result<Resume, FieldError> {
    match v1::Resume::try_from(value) {
        Ok(v1::Resume::Newest) => Ok(Resume::Newest),
        Ok(v1::Resume::Previous) => Ok(Resume::Previous),
        Ok(v1::Resume::None) => Ok(Resume::None),
        Ok(v1::Resume::Unconfirmed) => Ok(Resume::Unconfirmed),
        Err(_) => Err(unknown_resume()),
    }
}

/// Parses `resume` as users write it.
pub fn parse_resume(text: Option<&str>) -> Result<v1::Resume, FieldError> {
    match text {
        Some("newest") | None => Ok(v1::Resume::Newest),
        Some("previous") => Ok(v1::Resume::Previous),
        Some("none") => Ok(v1::Resume::None),
        Some("unconfirmed") => Ok(v1::Resume::Unconfirmed),
        Some(_) => Err(unknown_resume()),
    }
}

fn unknown_resume() -> FieldError {
    FieldError::new("resume", "newest, previous, unconfirmed or none")
}
