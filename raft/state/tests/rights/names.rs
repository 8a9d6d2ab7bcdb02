//! The names of users.

use std::collections::BTreeMap;

use hodei_state::{
    command::{AccessCommand, Command, Envelope},
    extensions::Extensions,
    ids::{Caller, Millis, UserId},
    outcome::{Outcome, Refusal},
};
use proptest::prelude::*;

use super::{ADMIN, ANA_ID, BOB_ID, NODE, enrol, invite, outcome, team};

fn rename(user: UserId, name: &str) -> Command {
    AccessCommand::RenameUser { user, name: name.to_owned(), extensions: Extensions::default() }.into()
}

#[test]
fn a_name_is_checked_and_stays_with_its_user() {
    let mut world = team();
    world.apply(ADMIN, rename(ANA_ID, "Ana.Lopez@example.com"));
    let long = "a".repeat(64);
    for name in
        ["ANA", "ana.lopez@EXAMPLE.com", "", "1a", "a b", "user/a", "añ", &long, "a199a1b2-c3d4-7e5f-8a9b-0c1d2e3f4a5b"]
    {
        for command in [rename(BOB_ID, name), invite(0xc0, name)] {
            let refused = outcome(&world, ADMIN, &command);
            assert!(
                matches!(&refused, Outcome::Refused(Refusal::Invalid { field, .. }) if field == "name"),
                "{name}: {refused:?}"
            );
        }
    }
    assert_eq!(world.state.user_named("aNa"), Some(ANA_ID));
    world.apply(ADMIN, rename(ANA_ID, "ana"));
    assert_eq!(world.state.name_of(Caller::User(ANA_ID)), Some("ana"));
}

#[test]
fn a_second_token_for_a_name_replaces_the_first_and_is_for_the_same_user() {
    let mut world = team();
    for token in [0xc0, 0xc1, 0xc0] {
        world.apply(ADMIN, invite(token, "cleo"));
    }
    assert_eq!(outcome(&world, NODE, &enrol(0xc0)), Outcome::Refused(Refusal::TokenRevoked));
    let enrolled = outcome(&world, NODE, &enrol(0xc1));
    assert!(matches!(enrolled, Outcome::Enrolled { issued: Caller::User(UserId(0xc0)), .. }), "{enrolled:?}");

    assert!(matches!(outcome(&world, ADMIN, &rename(BOB_ID, "cleo")), Outcome::Refused(_)), "its token is valid");
    world.now += 1_000;
    world.apply(ADMIN, rename(BOB_ID, "cleo"));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_name_of_an_enrolled_user_ever_means_another(steps in prop::collection::vec((0..4_u8, 0xc0..0xc6_u8, 0..6_usize), 60)) {
        let mut world = team();
        let mut used = BTreeMap::new();
        for (index, (action, id, name)) in (1_000_u64..).zip(steps) {
            let name = ["ana", "cleo", "Cleo", "dan", "eve", "EVE"][name];
            let (caller, command) = match action {
                0 => (ADMIN, invite(id, name)),
                1 => (NODE, enrol(id)),
                2 => (ADMIN, rename(UserId(id.into()), name)),
                _ => (ADMIN, rename(ANA_ID, name)),
            };
            let state = &mut world.state;
            state.apply(index, 0, Millis(world.now + index * 100), &Envelope { caller, command });
            for person in state.user_identities() {
                if let Some(name) = state.name_of(person.caller) {
                    let first = *used.entry(name.to_lowercase()).or_insert(person.caller);
                    prop_assert_eq!(first, person.caller);
                }
            }
            for (name, who) in &used {
                prop_assert_eq!(state.user_named(name), who.user());
            }
        }
    }
}
