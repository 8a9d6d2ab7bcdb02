//! What the level of confinement changes by default, and what an upgrade to it takes from users.

use hodei_state::{
    command::{CreateKey, NodeHello},
    ids::{KeyId, WorkerId},
    key::Scope,
    registry::AgentInfo,
    tenancy::ConfinementLosses,
};

use super::*;
use crate::world::{self, TEAM};

fn finalize(world: &mut World) {
    let hello = NodeHello {
        node: 1,
        address: "a:1".to_owned(),
        start_counter: 1,
        version: String::new(),
        feature_level: CONFINEMENT_LEVEL,
    };
    world.apply(NODE, Command::NodeHello(hello));
    world.apply(NODE, Command::SetFeatureLevel { level: CONFINEMENT_LEVEL });
}

fn create_key(id: u8, scope: Scope) -> Command {
    let key = CreateKey {
        key: KeyId(id.into()),
        secret: [id; 32],
        name: "ci".to_owned(),
        scope,
        ttl_ms: 60_000,
        extensions: Extensions::default(),
    };
    Command::CreateKey(Box::new(key))
}

#[test]
fn rights_become_private_unless_an_administrator_has_chosen_owners() {
    assert_eq!(team().state.rights(), Rights::Private);

    for (before, after) in [(Rights::Shared, Rights::Private), (Rights::Owners, Rights::Owners)] {
        let mut world = shared_team();
        world.apply(ADMIN, set_rights(before));
        finalize(&mut world);

        assert_eq!(world.state.rights(), after);
        assert!(matches!(world.try_apply(ADMIN, set_rights(Rights::Shared)), Outcome::Refused(_)));
    }
}

#[test]
fn the_losses_of_an_upgrade_are_the_workers_that_stop_serving_and_the_keys_that_stop_submitting() {
    let mut world = World::with_users(Rights::Shared);
    let capacity = Capacity { slots: 1, ..Capacity::default() };
    world.add_worker(1, capacity, false, None);
    world.add_worker(2, capacity, true, None);
    world.add_worker(3, capacity, false, Some(TEAM));
    world.add_agent(WorkerId(4), AgentInfo { capacity, ..AgentInfo::default() });
    for (id, owner, scope) in [(1, ADMIN, Scope::User), (2, ADMIN, Scope::Admin), (3, world::ANA, Scope::User)] {
        world.apply(owner, create_key(id, scope));
    }

    let expected =
        ConfinementLosses { workers: vec![WorkerId(1)], keys: vec![KeyId(1)], ..ConfinementLosses::default() };
    assert_eq!(world.state.confinement_losses(), expected);
    assert!(!world.state.is_confined(world::ANA, WorkerId(4)), "agents change nothing before the upgrade is finalized");

    finalize(&mut world);
    assert_eq!(world.state.confinement_losses(), ConfinementLosses::default());
    assert_eq!([world::ANA, ADMIN].map(|owner| world.state.is_confined(owner, WorkerId(4))), [true, false]);
}

#[test]
fn an_invitation_sets_the_account_and_the_team_or_changes_nothing() {
    let mut world = World::with_users(Rights::Private);
    let invitation = |account: &str, team: &str| -> Command {
        AccessCommand::InviteUser {
            token: CreateToken { token: TokenId(0xe0), role: Role::User, secret: [0xe0; 32], ttl_ms: 1_000, uses: 1 },
            name: "eve".to_owned(),
            account: Some(account.to_owned()),
            team: Some(team.to_owned()),
            extensions: Extensions::default(),
        }
        .into()
    };

    for refused in [invitation("e ve", TEAM), invitation("eve", "wbe")] {
        assert!(matches!(world.try_apply(ADMIN, refused), Outcome::Refused(_)));
        assert_eq!(world.state.user_named("eve"), None);
    }

    world.apply(ADMIN, invitation("eve", TEAM));
    let eve = Caller::User(UserId(0xe0));
    assert_eq!(world.state.account_of(eve), Some("eve"));
    assert_eq!(world.state.default_team(eve).as_deref(), Some(TEAM));
    assert!(world.state.is_in_team(eve.into(), TEAM));
}
