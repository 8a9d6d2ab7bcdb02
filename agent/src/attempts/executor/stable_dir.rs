//! Gives all attempts and retries of a job with checkpoints the same directory, because programs save absolute paths:
//! a virtual environment in its scripts, joblib in the keys of its cache, and Lightning in its list of best models.
//!
//! The directory is named after what the job runs, since a retry has another id. So its path is the same on all workers
//! whose data directories have the same path. If an identical job is using it, the attempt gets a directory of its own.

use std::path::{Path, PathBuf};

use hodei_bundle::Digest;
use hodei_proto::v1::JobSpec;
use prost::Message;

use crate::{
    host::job_dir::{Access, JobDir, User},
    slurm::variables::RANK,
};

/// The cluster sets variables with these prefixes anew for each attempt or retry, except [`TASK_VARIABLES`].
const CHANGING_PREFIXES: [&str; 2] = ["HODEI_", "SLURM_"];
const TASK_VARIABLES: [&str; 2] = ["HODEI_TASK_ID", RANK];
const NAME_DIGITS: usize = 16;

/// Creates the job's stable private directory beside `usual`, and returns its path. Returns `None` if it exists or
/// cannot be created. If the agent dies before the intent names it, the next agent removes it as unused. Blocking.
pub(super) fn claim(usual: &Path, owner: &str, spec: &JobSpec, user: Option<&User>, access: Access) -> Option<PathBuf> {
    let path = usual.with_file_name(name(owner, spec));
    JobDir::create(&path, user, access).is_ok().then_some(path)
}

fn name(owner: &str, spec: &JobSpec) -> String {
    let is_stable =
        |name: &str| TASK_VARIABLES.contains(&name) || !CHANGING_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    let mut variables: Vec<_> = spec.env.iter().filter(|(name, _)| is_stable(name)).collect();
    variables.sort();

    let command = spec.command.as_ref().map(Message::encode_to_vec);
    let identity = serde_json::to_vec(&(owner, &spec.name, command, variables)).expect("strings and bytes are JSON");
    format!("job-{}", &Digest::of(&identity).to_string()[..NAME_DIGITS])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::data_dir::discard;

    fn spec(variables: &[(&str, &str)]) -> JobSpec {
        let env = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        JobSpec { env, ..JobSpec::default() }
    }

    #[test]
    fn a_retry_has_the_name_of_its_original_but_other_owners_tasks_and_parameters_do_not() {
        let original = name("ann", &spec(&[("HODEI_ARRAY_ID", "a"), ("HODEI_TASK_ID", "1")]));
        let retry = JobSpec { timeout_ms: 5, ..spec(&[("HODEI_ARRAY_ID", "b"), ("HODEI_TASK_ID", "1")]) };
        assert_eq!(name("ann", &retry), original);

        assert_ne!(name("bob", &retry), original);
        assert_ne!(name("ann", &spec(&[("HODEI_TASK_ID", "2")])), original);
        assert_ne!(name("ann", &spec(&[("HODEI_TASK_ID", "1"), ("RATE", "3")])), original);
    }

    #[test]
    fn only_one_attempt_at_a_time_has_the_directory() {
        let work = tempfile::tempdir().unwrap();
        let claim_it = || claim(&work.path().join("usual"), "ann", &spec(&[]), None, Access::Owner);

        let first = claim_it().unwrap();
        assert_eq!(claim_it(), None);

        discard(&first);
        assert_eq!(claim_it(), Some(first));
    }
}
