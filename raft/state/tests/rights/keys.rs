//! API keys that other keys have created.

use hodei_state::{
    command::{Command, CreateKey},
    extensions::Extensions,
    ids::KeyId,
    key::{ApiKey, Scope},
    outcome::Outcome,
};

use super::{ANA, BOB, denial, outcome, team};
use crate::world::World;

const YEAR_MS: u64 = 365 * 24 * 3_600_000;

fn create(id: u8, parent: Option<u128>, ttl_ms: u64) -> Command {
    let extensions =
        parent.map_or_else(Extensions::default, |parent| Extensions::default().with(CreateKey::PARENT, &KeyId(parent)));
    let (key, name) = (KeyId(id.into()), "ci".to_owned());
    Command::CreateKey(Box::new(CreateKey { key, secret: [id; 32], name, scope: Scope::User, ttl_ms, extensions }))
}

fn revoke(id: u128) -> Command {
    Command::RevokeKey { key: KeyId(id), extensions: Extensions::default() }
}

fn revoke_with_descendants(id: u128) -> Command {
    Command::RevokeKey { key: KeyId(id), extensions: Extensions::default().with(Command::DESCENDANTS, &()) }
}

fn not_revoked(world: &World) -> Vec<u128> {
    world.state.api_keys().filter(|key| key.revoked_at.is_none()).map(|key| key.id.0).collect()
}

#[test]
fn descendants_are_revoked_only_on_request_and_also_later() {
    let mut world = team();
    for (id, parent) in [(1, None), (2, Some(1)), (3, Some(2)), (4, Some(3)), (5, Some(1))] {
        world.apply(ANA, create(id, parent, YEAR_MS));
    }
    world.apply(ANA, revoke(2));
    assert_eq!(not_revoked(&world), [1, 3, 4, 5]);
    assert!(matches!(outcome(&world, BOB, &revoke_with_descendants(2)), Outcome::Refused(_)));
    assert_eq!(world.apply(ANA, revoke_with_descendants(2)), Outcome::Done);
    assert_eq!(not_revoked(&world), [1, 5]);
    assert_eq!(world.apply(ANA, revoke_with_descendants(2)), Outcome::Unchanged);
    assert_eq!(denial(&world, ANA, &create(6, Some(4), 1)).unwrap(), "this API key was revoked");
    let levels = [revoke(1), revoke_with_descendants(1), create(6, None, 1), create(6, Some(1), 1)];
    assert_eq!(levels.map(|command| command.feature_level()), [2, 5, 2, 5]);
}

#[test]
fn a_forgotten_key_does_not_hide_its_children() {
    let mut world = team();
    for (id, parent, ttl_ms) in [(1, None, YEAR_MS), (2, Some(1), 1), (3, Some(2), YEAR_MS)] {
        world.apply(ANA, create(id, parent, ttl_ms));
    }
    world.now += 2 * ApiKey::RETENTION_MS;
    world.apply(ANA, create(4, None, YEAR_MS));
    assert_eq!(not_revoked(&world), [1, 3, 4]);
    world.apply(ANA, revoke_with_descendants(1));
    assert_eq!(not_revoked(&world), [4]);
}
