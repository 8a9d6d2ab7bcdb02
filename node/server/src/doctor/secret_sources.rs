//! Findings about secret sources.

use std::collections::BTreeMap;

use hodei_proto::v1::Finding;
use hodei_state::ids::NodeId;

use super::{
    Severity::{Critical, Warning},
    finding,
};
use crate::{
    members::peers::warnings::Warnings,
    secret_sources::{health, outages},
};

/// Reports each secret source, or single reference in one, that fails: as critical if it fails on all nodes, and
/// otherwise as a warning.
pub fn examine(warnings: &Warnings, me: NodeId) -> Vec<Finding> {
    let mut down = outages(warnings, me);
    let examine = |(source, errors): (String, BTreeMap<NodeId, String>)| {
        let about = format!("source/{source}");
        if let Some(outage) = down.remove(&source) {
            return Some(finding(
                "secret_source_down",
                Critical,
                about,
                format!("{outage}. Jobs that need it wait"),
                "hodei-node queue",
            ));
        }

        let failing = errors.iter().filter(|(_, error)| !error.is_empty());
        let failing: Vec<_> = failing.map(|(node, error)| format!("node {node}: {error}")).collect();
        let message = format!("secret source {source} works on only some nodes; {}", failing.join("; "));
        (!failing.is_empty()).then(|| finding("secret_source", Warning, about, message, ""))
    };
    health(warnings, me).into_iter().filter_map(examine).collect()
}
