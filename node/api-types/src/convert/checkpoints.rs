//! Converts checkpoints and their options.

use hodei_proto::v1;
use hodei_state::{
    State,
    checkpoint::{Checkpoint, CheckpointOptions, DEFAULT_INTERVAL_MS, Resume},
    extensions::Extensions,
};

use super::{files, from_proto::FieldError, to_proto};

/// Validates and converts a job's checkpoint options, if it has any.
pub fn options(files: &v1::JobFiles) -> Result<Option<CheckpointOptions>, FieldError> {
    let interval_ms = Some(files.checkpoint_every_ms).filter(|ms| *ms > 0);
    if files.checkpoint.is_empty() {
        return match interval_ms {
            Some(_) => Err(FieldError::new("checkpoint_every", "a job with a checkpoint directory")),
            None => Ok(None),
        };
    }
    if files.checkpoint.starts_with(['/', '~']) {
        return Err(FieldError::new("checkpoint", "a path relative to the job's directory, such as ckpt"));
    }
    if files.checkpoint.contains(['*', '?', '$']) {
        return Err(FieldError::new("checkpoint", "a directory without wildcards or variables, such as ckpt"));
    }

    let names: Vec<_> = files.checkpoint.split('/').filter(|name| !["", "."].contains(name)).collect();
    let options = CheckpointOptions {
        directory: names.join("/"),
        interval_ms: interval_ms.unwrap_or(DEFAULT_INTERVAL_MS),
        extensions: Extensions::default(),
    };
    options.check()?;
    Ok(Some(options))
}

/// Adds checkpoint options to the message with a job's other files.
pub(super) fn with_options(files: Option<v1::JobFiles>, options: Option<CheckpointOptions>) -> Option<v1::JobFiles> {
    let Some(CheckpointOptions { directory, interval_ms, .. }) = options else { return files };
    Some(v1::JobFiles { checkpoint: directory, checkpoint_every_ms: interval_ms, ..files.unwrap_or_default() })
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
        Err(_) => Err(unknown_resume()),
    }
}

/// Parses `resume` as users write it.
pub fn parse_resume(text: Option<&str>) -> Result<v1::Resume, FieldError> {
    match text {
        Some("newest") | None => Ok(v1::Resume::Newest),
        Some("previous") => Ok(v1::Resume::Previous),
        Some("none") => Ok(v1::Resume::None),
        Some(_) => Err(unknown_resume()),
    }
}

fn unknown_resume() -> FieldError {
    FieldError::new("resume", "newest, previous or none")
}
