//! Findings about providers.

use hodei_proto::v1::Finding;
use hodei_state::State;

use super::{Severity::Warning, finding};

/// Reports providers whose node was removed. No other node runs them or reports their errors.
pub fn orphaned_providers(state: &State) -> Vec<Finding> {
    let orphaned = state.providers().filter_map(|provider| {
        let node = provider.node.filter(|node| !state.is_member(state.data_holder(*node)))?;
        let name = &provider.name;
        let kind = &provider.kind;
        let message = format!(
            "provider {name} creates no workers, because its node {node} is removed: add it again with its settings and another --node, \
             or remove it"
        );
        let command = format!("hodei-node provider add {name} --kind {kind} --node NODE");
        Some(finding("provider_node_removed", Warning, format!("provider/{name}"), message, &command))
    });
    orphaned.collect()
}

#[cfg(test)]
mod tests {
    use hodei_state::{
        command::{Command, PutProvider},
        extensions::Extensions,
        ids::Caller,
    };

    use super::*;
    use hodei_test_support::fixture::{ADMIN, Replica};

    #[test]
    fn only_the_provider_of_a_removed_node_is_orphaned() {
        let replica = Replica::new();
        for (name, node) in [("anywhere", None), ("first", Some(1)), ("second", Some(2))] {
            let put = PutProvider {
                name: name.into(),
                kind: "process".into(),
                settings: [].into(),
                node,
                extensions: Extensions::default(),
            };
            replica.done(Caller::Admin(ADMIN), Command::PutProvider(Box::new(put)));
        }
        assert!(orphaned_providers(&replica.state()).is_empty());
        replica.done(Caller::Admin(ADMIN), Command::RemoveNode { node: 2 });
        let about: Vec<_> = orphaned_providers(&replica.state()).into_iter().map(|finding| finding.about).collect();
        assert_eq!(about, ["provider/second"]);
    }
}
