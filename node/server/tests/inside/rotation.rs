//! Who accepts whom while CAs are added, used and removed.

#[path = "rotation/world.rs"]
mod world;

use std::{collections::BTreeSet, iter, sync::Arc};

use hodei_client::{
    net::tls,
    pki::{ca::SigningCa, subject::Subject},
};
use hodei_common::{certificate::Certificate, durable, refusal::ConnectError, verify::NodeVerifier};
use hodei_state::{
    ca::{CaNumber, CaState},
    ids::{Caller, Role},
};
use hodei_test_support::{fixture::ADMIN, sample};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use rustls::{
    client::{WebPkiServerVerifier, danger::ServerCertVerifier as _},
    server::WebPkiClientVerifier,
};

use self::world::{CLUSTER, Node, Party, World, certificates, handshake};
use crate::api::cluster::renew::bundle_for;

/// How released agents and command lines verify a node: with plain `rustls`, at the end date of the node's certificate.
fn release_accepts(ca_pem: &str, node: &Node) -> bool {
    let chain = certificates(&node.dir.read_pem("pki/node.pem").unwrap().unwrap());
    let roots = tls::roots(certificates(ca_pem)).unwrap();
    let verifier =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::new(hodei_common::verify::crypto_provider()))
            .build()
            .unwrap();
    let (name, end) = (tls::ANY_NODE.try_into().unwrap(), Certificate::parse(&chain[0]).unwrap().validity.valid_time());
    verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], end).is_ok()
}

/// What an agent checks of its files when it starts.
fn agent_starts(ca_pem: &str, chain: &str) -> bool {
    let (roots, chain) = (tls::roots(certificates(ca_pem)).unwrap(), certificates(chain));
    let end = Certificate::parse(&chain[0]).unwrap().validity.valid_time();
    WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::new(hodei_common::verify::crypto_provider()))
        .build()
        .unwrap()
        .verify_client_cert(&chain[0], &chain[1..], end)
        .is_ok()
}

fn renew(party: &mut Party, at: &Node) {
    let authority = &at.credentials.ca;
    party.ca_pem = bundle_for(party.caller, &certificates(&party.chain), authority);
    let is_agent = matches!(party.caller, Caller::Agent(_));
    assert!(!is_agent || agent_starts(&party.ca_pem, &party.chain), "after a crash between the two files");
    party.chain = authority.issue(Subject { cluster: CLUSTER, caller: party.caller }, &party.key).unwrap();
    assert!(agent_starts(&party.ca_pem, &party.chain));
}

fn token_accepts(world: &World, ca: CaNumber, node: &Node) -> bool {
    let client = NodeVerifier::pinned(world.ca(ca).hash()).client_config(None).unwrap();
    handshake(client, tls::ANY_NODE, node.credentials.server_config().unwrap()).is_ok()
}

#[test]
fn a_released_agent_that_knows_only_the_first_ca_connects_after_six_rotations() {
    let mut world = World::new();
    let (agent, mut node) = (world.enrol(Role::Agent), world.join());
    for rotations in 1..=7 {
        world.rotate();
        world.remove(rotations);
        node.apply(world.state());
        let connects =
            [release_accepts(&agent.ca_pem, &node), node.serves(agent.config()), token_accepts(&world, 1, &node)];
        assert_eq!(connects, [rotations <= 6; 3], "after {rotations} rotations");
    }
}

#[test]
fn a_ca_that_cannot_verify_a_chain_of_any_length_gets_one_explanation() {
    let mut world = World::new();
    let (mut node, of_copy) = (world.join(), SigningCa::create(CLUSTER).unwrap());
    let refusal = |ca: &SigningCa, node: &Node| {
        let chain = certificates(&node.dir.read_pem("pki/node.pem").unwrap().unwrap());
        let (verifier, name) =
            (NodeVerifier::trusting(vec![ca.der().clone()]).unwrap(), tls::ANY_NODE.try_into().unwrap());
        let now = Certificate::parse(&chain[0]).unwrap().validity.valid_time();
        ConnectError::from_error(&verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], now).unwrap_err())
    };
    for rotations in 1..=7 {
        world.rotate();
        node.apply(world.state());
        assert_eq!(refusal(&of_copy, &node), ConnectError::Foreign, "after {rotations} rotations");
    }
    assert_eq!(refusal(world.ca(1), &node), ConnectError::Foreign);
}

#[test]
fn a_node_sleeps_through_use_and_remove() {
    let mut world = World::new();
    let (mut sleeper, mut awake) = (world.join(), world.join());
    sleeper.apply(world.state());
    world.rotate();
    world.remove(1);
    awake.apply(world.state());
    let mut newcomer = world.join();
    newcomer.apply(world.state());
    for other in [&awake, &newcomer] {
        assert!(sleeper.reaches(other) && other.reaches(&sleeper));
    }
    sleeper.apply(world.state());
    sleeper.restart();
    assert_eq!(sleeper.credentials.ca.bundle_pem(), world.ca(2).pem());
}

#[test]
fn a_stolen_ca_lets_nobody_in_after_use() {
    let mut world = World::new();
    let (agent, mut node, other) = (world.enrol(Role::Agent), world.join(), world.join());
    let id = other.identity.node_id;
    let callers = [Caller::Admin(ADMIN), agent.caller, Caller::Node(id), Caller::Node(99)];
    let forged = callers.map(|caller| Party::forged(caller, world.ca(1)));
    world.add();
    for (ca, is_fooled) in [(1, true), (2, false)] {
        world.use_ca(ca);
        node.apply(world.state());
        assert_eq!(forged.each_ref().map(|thief| node.serves(thief.config())), [is_fooled; 4]);
        assert_eq!(node.dials(id, forged[2].server_config()), is_fooled);
        assert!(node.serves(agent.config()) && node.dials(id, other.credentials.server_config().unwrap()));
    }
    // Nor does the key of one member, which the state knows, pass for another.
    let stolen = world.enrol(Role::Node);
    node.apply(world.state());
    assert!(!node.dials(id, Party::new(Caller::Node(id), stolen.key, world.ca(1)).server_config()));
}

#[test]
fn a_joining_node_does_not_fall_back_while_it_applies_the_log() {
    let mut world = World::new();
    world.rotate();
    world.rotate();
    let mut node = world.join();
    for state in &world.log {
        node.apply(state);
        assert_eq!(node.credentials.ca.der(), world.ca(3).der());
    }
}

#[test]
fn a_node_that_crashes_between_its_files_starts_with_the_new_ca() {
    for lost in [&["pki/ca.pem", "pki/node.pem"][..], &["pki/node.pem"]] {
        let mut world = World::new();
        let mut node = world.join();
        let before: Vec<_> = lost.iter().map(|name| node.dir.read_pem(name).unwrap().unwrap()).collect();
        world.rotate();
        world.remove(1);
        node.apply(world.state());
        for (name, text) in lost.iter().zip(before) {
            node.dir.write(name, text.as_bytes(), durable::PUBLIC).unwrap();
        }
        node.restart();
        assert!(release_accepts(world.ca(2).pem(), &node), "{lost:?}");
        node.apply(world.state());
        assert_eq!(node.dir.read_pem("pki/ca.pem").unwrap().unwrap(), world.ca(2).pem(), "{lost:?}");
    }
}

#[test]
fn a_person_loses_a_removed_ca_with_one_renewal_and_an_agent_with_two() {
    let mut world = World::new();
    let (mut parties, mut node) = ([Role::User, Role::Agent].map(|role| world.enrol(role)), world.join());
    world.rotate();
    world.remove(1);
    node.apply(world.state());
    for expected in [[1, 2], [1, 1]] {
        parties.iter_mut().for_each(|party| renew(party, &node));
        assert_eq!(parties.each_ref().map(|party| certificates(&party.ca_pem).len()), expected);
    }
}

/// What the model knows of a node.
struct Knowledge {
    in_use: CaNumber,
    removed: BTreeSet<CaNumber>,
    /// Whether it has applied a state, and so has the key of the first node.
    knows_first: bool,
}

impl Knowledge {
    fn of(world: &World, knows_first: bool) -> Self {
        let removed = world.state().cas().filter(|ca| ca.state == CaState::Removed).map(|ca| ca.number);
        Self { in_use: world.in_use(), removed: removed.collect(), knows_first }
    }

    /// Whether an unknown key with a certificate of this CA is let in.
    fn lets_in(&self, world: &World, ca: CaNumber) -> bool {
        ancestry(world, ca).take_while(|ca| !self.removed.contains(ca)).any(|ca| ca == self.in_use)
    }
}

/// A CA, its signer, and so on.
fn ancestry(world: &World, ca: CaNumber) -> impl Iterator<Item = CaNumber> {
    iter::successors(Some(ca), |&ca| Some(world.state().ca(ca)?.cross.as_ref()?.signed_by))
}

#[test]
fn the_rules_hold_in_random_histories() {
    for seed in 0..sample::of(8) {
        random_history(seed);
    }
}

/// The first node is always awake. The others sleep unless a step wakes them.
fn random_history(seed: u64) {
    let (mut rng, mut world) = (StdRng::seed_from_u64(seed), World::new());
    let mut parties = Vec::from([Role::Agent, Role::Agent, Role::User].map(|role| world.enrol(role)));
    let mut nodes = Vec::from([(); 2].map(|()| (world.join(), Knowledge::of(&world, false))));
    for step in 0..30 {
        let ca = rng.random_range(1..=world.cas.len() as CaNumber);
        let is_idle = world.state().ca(ca).is_some_and(|ca| matches!(ca.state, CaState::Unused | CaState::Retired));
        let (node, party) = (rng.random_range(0..nodes.len()), rng.random_range(0..parties.len()));
        let mut woken = vec![0];
        match rng.random_range(0..10) {
            0 if world.cas.len() < 7 => _ = world.add(),
            1 if world.cas.len() < 7 => world.rotate(),
            2 | 3 if is_idle => world.use_ca(ca),
            4 if is_idle => world.remove(ca),
            5 if nodes.len() < 5 => nodes.push((world.join(), Knowledge::of(&world, false))),
            6 => nodes[node].0.restart(),
            7 => woken.push(node),
            8 => parties.push(world.enrol(Role::Agent)),
            _ => renew(&mut parties[party], &nodes[0].0),
        }
        for at in woken {
            nodes[at].0.apply(world.state());
            nodes[at].1 = Knowledge::of(&world, true);
        }

        let at = format!("seed {seed}, step {step}");
        let ((awake, now), (other, then)) = (&nodes[0], &nodes[node]);
        assert!(awake.serves(parties[party].config()), "{at}: a party of any age is served");
        let has_ancestor = ancestry(&world, now.in_use).any(|ancestor| ancestor == ca);
        assert_eq!(token_accepts(&world, ca, awake), has_ancestor, "{at}: a token of CA {ca}");
        let is_accepted = then.knows_first || then.lets_in(&world, now.in_use);
        assert_eq!([awake.reaches(other), other.reaches(awake)], [is_accepted; 2], "{at}: node {node}");
        let mut thief = Party::forged(Caller::Admin(ADMIN), &world.with_chain(ca));
        thief.ca_pem = other.credentials.ca.pem().to_owned();
        assert_eq!(other.serves(thief.config()), then.lets_in(&world, ca), "{at}: a new key under CA {ca}");
    }
}
