//! The top-level `limits` of a file: concurrency limits that count the entire pipeline once, from its start to its end.

use std::collections::BTreeSet;

use hodei_state::limit::QueueOptions;

use super::{Plan, file::field_error, params::Params, scope::Scope};
use crate::{convert::limits::stored_name, jobfile::JobFileError};

/// The names of the limits, with parameters filled in.
pub(super) fn read(written: &[String], params: &Params) -> Result<Vec<String>, JobFileError> {
    let scope = Scope::from_params(params);
    let name = |(at, text): (usize, &String)| {
        scope.text(text).map(|name| stored_name(&name)).map_err(|problem| field_error(format!("limits[{at}]"), problem))
    };
    let queuing = QueueOptions {
        limits: written.iter().enumerate().map(name).collect::<Result<_, _>>()?,
        ..QueueOptions::default()
    };
    queuing.check()?;
    Ok(queuing.limits)
}

impl Plan {
    /// The concurrency limits that individual jobs name, except those that are also in the file's top-level `limits`.
    pub(super) fn job_limits(&self) -> Vec<String> {
        let all: BTreeSet<_> = self.jobs.iter().flat_map(|job| &job.spec.limits).map(|it| stored_name(it)).collect();
        all.into_iter().filter(|limit| !self.limits.contains(limit)).collect()
    }
}
