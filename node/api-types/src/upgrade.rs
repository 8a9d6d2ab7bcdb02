//! Describes the progress of an upgrade to the user.

/// Describes the offline and outdated nodes that block finalization; `None` if there are none.
pub fn describe_blocking_nodes(offline: &[u64], outdated: &[u64]) -> Option<String> {
    let describe = |nodes: &[u64], singular: &str, plural: &str| match nodes {
        [] => None,
        [node] => Some(format!("node {node} {singular}")),
        nodes => {
            let nodes: Vec<_> = nodes.iter().map(u64::to_string).collect();
            Some(format!("nodes {} {plural}", nodes.join(", ")))
        }
    };

    let parts =
        [describe(offline, "is off", "are off"), describe(outdated, "runs an older release", "run an older release")];
    let parts: Vec<_> = parts.into_iter().flatten().collect();
    (!parts.is_empty()).then(|| parts.join(" and "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_are_waited_for_are_named() {
        assert_eq!(describe_blocking_nodes(&[], &[]), None);
        assert_eq!(describe_blocking_nodes(&[3], &[]).unwrap(), "node 3 is off");
        assert_eq!(
            describe_blocking_nodes(&[3], &[1, 2]).unwrap(),
            "node 3 is off and nodes 1, 2 run an older release"
        );
    }
}
