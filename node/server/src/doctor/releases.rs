//! Findings about an upgrade in progress. They are only notices, because an operator waits until `doctor` has no
//! warnings before upgrading the next node.

use std::collections::BTreeSet;

use hodei_api_types::upgrade::describe_blocking_nodes;
use hodei_proto::v1::Finding;
use hodei_state::State;

use super::{Severity::Notice, finding, nodes::node_list};
use crate::members::upgrade::Finalizer;

pub fn examine(finalizer: &Finalizer, state: &State) -> Vec<Finding> {
    let others = state.members().filter(|member| member.removed_at.is_none() && member.id != finalizer.myself.node);
    let versions = others.map(|member| {
        finalizer.peers.last_contact(member.id).map_or_else(|| member.version.clone(), |seen| seen.version)
    });
    let versions: BTreeSet<_> = versions.chain([env!("CARGO_PKG_VERSION").to_owned()]).collect();
    let mixed = (versions.len() > 1).then(|| {
        let message = format!("the nodes run different releases: {}", Vec::from_iter(versions).join(", "));
        finding("mixed_releases", Notice, String::new(), message, "hodei-node cluster status")
    });

    let upgrade = finalizer.pending();
    let losses = upgrade.iter().map(|upgrade| &upgrade.losses).filter(|losses| !losses.is_empty()).map(|losses| {
        let message = format!("only an administrator finalizes the upgrade, because then {}", losses.join(". Also, "));
        finding("upgrade_restricts_users", Notice, String::new(), message, "hodei-node cluster upgrade finalize")
    });

    let pending = upgrade.as_ref().map(|upgrade| {
        let manual = || format!("only an administrator finalizes it on {}", node_list(&upgrade.never));
        let reason =
            describe_blocking_nodes(&upgrade.off, &upgrade.old).or_else(|| (!upgrade.never.is_empty()).then(manual));
        let message = format!("an upgrade is not finalized{}", reason.map_or_default(|reason| format!(": {reason}")));
        finding("upgrade_pending", Notice, String::new(), message, "hodei-node cluster upgrade finalize")
    });

    mixed.into_iter().chain(pending).chain(losses).collect()
}
