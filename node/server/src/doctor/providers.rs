//! Findings about providers.

use hodei_proto::v1::Finding;
use hodei_state::{State, access::Rights, provider::Provider};

use super::{
    Severity::{Notice, Warning},
    finding,
};

/// Reports providers whose node was removed. No other node runs them or reports their errors.
pub fn orphaned_providers(state: &State) -> Vec<Finding> {
    let orphaned = state.providers().filter_map(|provider| {
        let node = provider.node.filter(|node| !state.is_member(state.data_holder(*node)))?;
        let name = &provider.name;
        let message = format!(
            "provider {name} creates no workers, because its node {node} is removed: give it another --node, or remove it"
        );
        let command = format!("hodei-node provider add {name} --node NODE");
        Some(finding("provider_node_removed", Warning, format!("provider/{name}"), message, &command))
    });
    orphaned.collect()
}

/// Under private rights, says that every user can read a provider's mounts, if a pool without a team uses it. A job's
/// image chooses its uid, so the permissions of the files do not protect them.
pub fn mount_warning(state: &State, provider: &Provider) -> Option<String> {
    let has_mounts = provider.settings.get("mounts").is_some_and(|mounts| !mounts.trim().is_empty());
    if !has_mounts || state.rights() != Rights::Private {
        return None;
    }

    let open = state.pools().filter(|pool| pool.team().is_none() && pool.providers.contains(&provider.name));
    let pools: Vec<_> = open.map(|pool| pool.name.as_str()).collect();
    (!pools.is_empty()).then(|| {
        format!(
            "every user can read all files in the mounts of provider {}, because an image can run as any uid and these \
             pools have no team: {}",
            provider.name,
            pools.join(", ")
        )
    })
}

pub fn open_mounts(state: &State) -> impl Iterator<Item = Finding> {
    state.providers().filter_map(|provider| {
        let message = mount_warning(state, provider)?;
        let about = format!("provider/{}", provider.name);
        Some(finding("open_mounts", Notice, about, message, "hodei-node pool set POOL --team TEAM"))
    })
}

#[cfg(test)]
mod tests {
    use hodei_state::{
        command::{AccessCommand, Command, PutProvider},
        extensions::Extensions,
        ids::Caller,
    };

    use super::*;
    use hodei_test_support::fixture::{ADMIN, Replica};

    #[test]
    fn only_a_mount_that_a_pool_exposes_under_private_rights_is_reported() {
        let replica = Replica::at_level(8);
        let admin = |command| replica.done(Caller::Admin(ADMIN), command);
        let reported = || open_mounts(&replica.state()).map(|finding| finding.about).collect::<Vec<_>>();
        for (name, mounts) in [("plain", ""), ("data", "/srv:/data:ro"), ("unused", "/srv:/data:ro")] {
            let settings = [("mounts".to_owned(), mounts.to_owned())].into();
            let extensions = Extensions::default();
            let put = PutProvider { name: name.into(), kind: "docker".into(), settings, node: None, extensions };
            admin(Command::PutProvider(Box::new(put)));
        }
        let providers = vec!["plain".to_owned(), "data".to_owned()];
        let pool = hodei_proto::v1::Pool { name: "all".into(), providers, max: 1, ..Default::default() };
        admin(Command::PutPool(Box::new(hodei_api_types::pool::put_command(pool))));
        assert_eq!(reported(), [""; 0]);

        let private = AccessCommand::SetRights { rights: Rights::Private, extensions: Extensions::default() };
        admin(Command::Access(Box::new(private)));
        assert_eq!(reported(), ["provider/data"]);
    }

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
