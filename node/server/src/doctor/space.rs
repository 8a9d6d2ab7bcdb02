//! Findings about this node's space for logs and files. Each names the job that uses the most space.

use hodei_logs::{hub::Hub, space::Usage};
use hodei_proto::v1::Finding;
use hodei_state::{State, ids::Caller};

use super::{Severity, finding};

/// A clause that names the largest job, to append to a message. Empty if no job uses at least 1 MiB.
pub fn largest_job(logs: &Hub) -> String {
    name_largest(&logs.ledger().state(), logs.usage())
}

fn name_largest(state: &State, usage: Usage) -> String {
    let Some((job, bytes)) = usage.largest.filter(|(_, bytes)| *bytes >= 1 << 20) else { return String::new() };
    let name = state.spec(job).and_then(|spec| spec.name).map_or_default(|name| format!(" ({name})"));
    format!("; the largest job is {job}{name}, with {} MiB", bytes >> 20)
}

pub fn examine(logs: &Hub) -> Option<Finding> {
    let node = logs.node();
    let usage = logs.usage();

    let state = logs.ledger().state();
    let over_share: Vec<_> = logs.over_share().into_iter().map(|user| state.display_name(Caller::User(user))).collect();

    // A used-up `log_space` alone is no problem: ended jobs normally fill it, and retention then removes old ones.
    let (problem, remedy) = if !over_share.is_empty() {
        let users = over_share.join(", ");
        (format!("results have nearly filled node {node}, so it rejects the files of {users}"), "remove jobs")
    } else if logs.is_space_used_up() && state.bundles().next().is_some() {
        (format!("node {node} rejects files, because its log_space is used up"), "remove jobs")
    } else if usage.running > usage.limit {
        (format!("the logs of running jobs exceed the log_space of node {node}"), "cancel jobs")
    } else {
        return None;
    };

    let message = format!("{problem}: {remedy}, or raise log_space{}", largest_job(logs));
    Some(finding("files_space", Severity::Warning, format!("node/{node}"), message, "hodei-node cluster space"))
}
