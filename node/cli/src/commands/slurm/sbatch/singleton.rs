//! `--dependency=singleton`: a job waits for the user's unfinished jobs of the same name.
//!
//! The cluster looks these jobs up when it accepts the submission. Until an upgrade from 0.7 is finalized, it cannot, and
//! [`emulate`] stands in.

use hodei_api_types::jobfile::JobFile;
use hodei_bundle::Digest;
use hodei_slurm::filter::Filter;
use hodei_state::dependencies::{MAX_DEPENDENCIES, SAME_NAME_LEVEL};

use super::options::Settings;
use crate::{
    Global,
    commands::slurm::queries::table::{self, Scope},
    exit::Failure,
    output::printable,
};

pub const KEYWORD: &str = "singleton";

pub fn is_requested(settings: &Settings) -> bool {
    settings.text("dependency").is_some_and(|list| list.split(',').any(|item| item == KEYWORD))
}

pub fn is_resolved_by_cluster(feature_level: u32) -> bool {
    feature_level >= SAME_NAME_LEVEL
}

/// Adds the earlier jobs to the job file. Two simultaneous submissions do not see each other, so the job also gets a
/// named limit that lets one job run at a time. That limit also keeps the tasks of an array apart, unlike Slurm.
pub async fn emulate(global: &Global, file: &mut JobFile) -> Result<(), Failure> {
    let name = file.labels.get("slurm.name").or(file.name.as_ref()).cloned().unwrap_or_default();
    let filter = Filter { names: vec![printable(&name)], only_mine: true, ..Filter::default() };
    let scope = Scope { filter: &filter, ended_since: None, has_details: false, has_task_limits: false };
    for earlier in table::read(global, scope).await? {
        if !file.depends_on.contains(&earlier.id) {
            file.depends_on.push(earlier.id);
        }
    }

    if file.depends_on.len() > MAX_DEPENDENCIES {
        let message = format!("--dependency: singleton can wait for at most {MAX_DEPENDENCIES} jobs named {name:?}");
        return Err(Failure::bad_input(message).with_field("--dependency"));
    }
    file.limits.push(limit_name(&global.caller_id()?, &name));
    Ok(())
}

/// A job's name can have any characters, so the limit is named after a hash.
fn limit_name(owner: &str, job_name: &str) -> String {
    let hash = Digest::of(format!("{owner}/{job_name}").as_bytes()).to_string();
    format!("singleton-{}", &hash[..16])
}

#[cfg(test)]
mod tests {
    use hodei_state::limit::is_valid_name;

    use super::*;

    #[test]
    fn each_owner_and_name_have_a_limit_of_their_own() {
        let limit = limit_name("ana", "my job/ü");
        assert!(is_valid_name(&limit));
        assert_ne!(limit, limit_name("bob", "my job/ü"));
        assert_ne!(limit, limit_name("ana", "my job"));
    }
}
