//! The findings about shared rights, and about the work of revoked users.

use hodei_proto::v1::Finding;
use hodei_state::{
    State,
    access::{ACCESS_LEVEL, Rights},
    ids::Caller,
    pipeline::Pipeline,
};

use super::{
    Severity::{Notice, Warning},
    finding,
};

/// How many of the newest pipelines are searched for a held rollback.
const MAX_PIPELINES_SEARCHED: usize = 10_000;

/// Reports that rights are `shared`, so that every user may change the work of others. Administrators may do so anyway,
/// so this matters only if the cluster has at least two users, and not all of them are administrators.
pub fn examine(state: &State) -> Option<Finding> {
    let users = || state.user_identities().filter(|user| user.revoked_at.is_none());
    let matters = users().any(|user| matches!(user.caller, Caller::User(_))) && users().nth(1).is_some();
    let message = "every user may cancel, replace or remove the jobs, pipelines, schedules and templates of others";
    (matters && state.rights() == Rights::Shared && state.feature_level() >= ACCESS_LEVEL).then(|| {
        finding("shared_rights", Notice, String::new(), message.to_owned(), "hodei-node cluster set --rights owners")
    })
}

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
