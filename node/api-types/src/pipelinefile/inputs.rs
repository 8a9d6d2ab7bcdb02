//! Resolves the `inputs` of a job. An input from a matrix expands to one input per combination, each in its own folder.

use std::collections::BTreeSet;

use hodei_proto::v1;
use hodei_state::files::MAX_INPUTS;

use super::{
    budget::{Budget, Cost},
    file::field_error,
    scope::JobIndex,
};
use crate::{files::folder_of_combination, jobfile::JobFileError};

/// Expands the spec's inputs so that each names a single job. Returns the positions of those jobs.
///
/// # Errors
/// An input's job is unknown or has no outputs, or there are too many inputs.
pub(super) fn resolve(
    spec: &mut v1::JobSpec,
    names: &JobIndex<'_>,
    budget: &Budget,
) -> Result<BTreeSet<u32>, JobFileError> {
    let mut upstream = BTreeSet::new();
    let Some(files) = &mut spec.files else { return Ok(upstream) };

    for (at, input) in std::mem::take(&mut files.inputs).into_iter().enumerate() {
        let to_error = |problem: String| field_error(format!("inputs[{at}].job"), problem);
        let jobs = names.with_outputs(&input.job_id).map_err(to_error)?;
        if files.inputs.len() + jobs.len() > MAX_INPUTS {
            return Err(field_error("inputs", "expected at most 1,000 inputs; each combination of a matrix counts"));
        }

        for (position, name) in jobs {
            budget
                .spend(Cost { values: 1, bytes: input.path.len() + input.to.len() + name.len() })
                .map_err(to_error)?;

            // If the input names a whole matrix, each combination's files go into their own folder.
            let names_single_job = name == input.job_id;
            let to = match input.to.as_str() {
                to if names_single_job => to.to_owned(),
                "" => folder_of_combination(name),
                to => format!("{to}/{}", folder_of_combination(name)),
            };
            files.inputs.push(v1::Input {
                job_id: name.to_owned(),
                path: input.path.clone(),
                to,
                optional: input.optional,
            });
            upstream.insert(position);
        }
    }
    Ok(upstream)
}
