//! The finding about the work of revoked users.

use hodei_proto::v1::Finding;
use hodei_state::{State, pipeline::Pipeline};

use super::{Severity::Warning, finding};

/// How many of the newest pipelines are searched for a held rollback.
const MAX_PIPELINES_SEARCHED: usize = 10_000;

/// Reports failed pipelines whose rollback jobs cannot start because the owner was revoked. The broken deployment stays
/// live until an administrator acts.
pub fn held_rollbacks(state: &State) -> impl Iterator<Item = Finding> {
    let is_stuck = |pipeline: &&Pipeline| {
        !pipeline.all_jobs_ended()
            && state.is_revoked(pipeline.owner)
            && state.is_handling_failure(pipeline)
            && state.pipeline_jobs(pipeline.id, None).any(|job| state.hold(job).is_some())
    };

    state.pipelines_newest_first(None).take(MAX_PIPELINES_SEARCHED).filter(is_stuck).map(|Pipeline { id, name, .. }| {
        let message = format!(
            "pipeline {name} has failed, and its rollback is held because its owner is revoked: release all its held jobs, or cancel \
             it with --all"
        );
        finding("rollback_held", Warning, format!("pipeline/{id}"), message, &format!("hodei-node pipeline get {id}"))
    })
}
