//! Which source works on which node.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{StreamExt as _, stream};
use hodei_providers::secret_source;
use hodei_raft::Topic;
use hodei_state::{State, ids::NodeId, secret_link::Outages};
use tokio::time::sleep;

use super::{MAX_CALLS, Sources};
use crate::members::peers::warnings::Warnings;

const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The same while a source fails, so that jobs start soon after an outage.
const FAILING_CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// Keeps failing reads from causing one check after the other.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Errors travel in each Hello.
const MAX_ERROR_CHARS: usize = 300;

impl Sources {
    /// Checks the sources that links name on this node. Ends only with the replica.
    pub async fn monitor(self) {
        let mut secrets = self.0.handle.subscribe(Topic::Secrets);
        let mut errors = BTreeMap::new();
        loop {
            secrets.borrow_and_update();
            let named: BTreeSet<String> =
                self.0.handle.inspect(|state: &State| state.secret_links().map(|link| link.source.clone()).collect());
            let checks: Vec<_> = named.into_iter().map(|source| self.check(source)).collect();
            let checked: BTreeMap<String, String> = stream::iter(checks).buffer_unordered(MAX_CALLS).collect().await;
            for (source, error) in &checked {
                match (errors.get(source).is_none_or(String::is_empty), error.is_empty()) {
                    (true, false) => tracing::warn!(source, error, "a secret source does not work"),
                    (false, true) => tracing::info!(source, "a secret source works again"),
                    _ => {}
                }
            }
            errors = checked;
            self.0.warnings.checked_sources(errors.clone());
            let interval = if errors.values().all(String::is_empty) { CHECK_INTERVAL } else { FAILING_CHECK_INTERVAL };
            sleep(MIN_CHECK_INTERVAL).await;
            tokio::select! {
                () = sleep(interval.saturating_sub(MIN_CHECK_INTERVAL)) => {}
                () = self.0.check_now.notified() => {}
                changed = secrets.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Returns the source with its error; empty: it works.
    async fn check(&self, source: String) -> (String, String) {
        let error = match secret_source::check(&self.0.directory.join(&source), &self.calling_node()).await {
            Ok(()) => String::new(),
            Err(error) if error.to_string().is_empty() => "it refuses the check".to_owned(),
            Err(error) => error.to_string().chars().take(MAX_ERROR_CHARS).collect(),
        };
        (source, error)
    }

    /// The nodes on which to call a source, this one first, or why there are none. This node counts until it has checked.
    pub(super) fn candidates(&self, source: &str) -> Result<Vec<NodeId>, String> {
        let me = self.0.handle.node_id();
        let errors = self.0.warnings.secret_sources(me).remove(source).unwrap_or_default();
        let here = errors.get(&me).is_none_or(String::is_empty).then_some(me);
        let others = errors.iter().filter(|(node, error)| **node != me && error.is_empty()).map(|(node, _)| *node);
        let nodes: Vec<_> = here.into_iter().chain(others).collect();
        if nodes.is_empty() { Err(outage(source, &errors).unwrap_or_default()) } else { Ok(nodes) }
    }
}

/// The sources that fail on all nodes that have checked them lately.
#[must_use]
pub fn outages(warnings: &Warnings, me: NodeId) -> Outages {
    let sources = warnings.secret_sources(me).into_iter();
    sources.filter_map(|(source, errors)| outage(&source, &errors).map(|error| (source, error))).collect()
}

/// Describes an outage with each distinct error: a node that lacks the source must not hide why it fails on the others.
fn outage(source: &str, errors: &BTreeMap<NodeId, String>) -> Option<String> {
    let mut nodes: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (node, error) in errors {
        nodes.entry(error).or_default().push(node.to_string());
    }
    if nodes.is_empty() || nodes.contains_key("") {
        return None;
    }
    let errors: Vec<_> = nodes.iter().map(|(error, nodes)| format!("{error} (node {})", nodes.join(", "))).collect();
    Some(format!("source {source} is down: {}", errors.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_down_only_if_it_works_on_no_node() {
        let of = |errors: &[&str]| outage("vault", &(1..).zip(errors.iter().map(ToString::to_string)).collect());
        assert_eq!(of(&[]), None);
        assert_eq!(of(&["missing", ""]), None);
        assert_eq!(
            of(&["sealed", "missing", "sealed"]).unwrap(),
            "source vault is down: missing (node 2); sealed (node 1, 3)"
        );
    }
}
