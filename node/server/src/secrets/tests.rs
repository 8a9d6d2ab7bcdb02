//! Key rings on states that real commands have made.

use std::collections::BTreeSet;

use hodei_state::{
    FEATURE_LEVEL,
    ca::CrossCertificate,
    command::{AddCa, AddSecretsKey, CaChange, Command, CreateToken, Envelope, PutSecret},
    extensions::Extensions,
    ids::{Caller, Millis, Role},
    invariants,
    outcome::Outcome,
};
use hodei_test_support::fixture::{ADMIN, founding};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;

const CLUSTER: ClusterId = ClusterId(1);

struct Cluster {
    state: State,
    index: u64,
    first_key: [u8; KEY_BYTES],
}

impl Cluster {
    fn new(first_key: [u8; KEY_BYTES]) -> Self {
        let mut cluster = Self { state: State::new(), index: 0, first_key };
        let Command::Init(mut init) = founding().remove(0).command else { panic!("a cluster starts with Init") };
        init.feature_level = FEATURE_LEVEL;
        cluster.apply(Command::Init(init));
        cluster
    }

    /// The ring of a node that has just started or joined.
    fn ring(&self) -> KeyRing {
        KeyRing::new(CLUSTER, self.first_key.into())
    }

    fn apply(&mut self, command: Command) -> Outcome {
        let is_of_node = matches!(command, Command::Init(_) | Command::Reseal(_));
        let caller = if is_of_node { Caller::Node(1) } else { Caller::Admin(ADMIN) };
        self.index += 1;
        self.state.apply(self.index, 0, Millis(self.index), &Envelope { caller, command })
    }

    fn put(&self, ring: &KeyRing, name: &str, id: u128, value: &[u8]) -> Command {
        let Sealed { key, bytes } = ring.seal(&self.state, name, SecretId(id), value).unwrap();
        Command::PutSecret(Box::new(PutSecret { secret: SecretId(id), name: name.into(), key, sealed: bytes }))
    }

    fn rotation(&self, request: u128) -> Command {
        let link = self.ring().next_key(&self.state).unwrap();
        Command::AddSecretsKey(Box::new(AddSecretsKey { request, link, extensions: Extensions::default() }))
    }

    fn rotate(&mut self) {
        assert_eq!(self.apply(self.rotation(self.index.into())), Outcome::Done);
    }

    /// Does the leader's work, and returns what it could not open.
    fn reseal_all(&mut self) -> BTreeSet<SealedItem> {
        let ring = self.ring();
        let mut unreadable = BTreeSet::new();
        loop {
            let commands = reseal::next_batch(&ring, &self.state, &mut unreadable);
            if commands.is_empty() {
                return unreadable;
            }
            for command in commands {
                assert_eq!(self.apply(command), Outcome::Done);
            }
        }
    }
}

/// A state with a secret that this ring has sealed.
pub(crate) fn with_secret(ring: &KeyRing) -> State {
    let mut cluster = Cluster::new(*ring.first_key());
    cluster.apply(cluster.put(ring, "db", 1, b"hunter2"));
    cluster.state
}

#[test]
fn a_value_opens_for_its_own_purpose_in_its_own_cluster_only() {
    let key = Key::new(CLUSTER, new_key());
    let own = Purpose::Secret { name: "db", version: SecretId(1) };
    let sealed = key.seal(own, b"hunter2 hunter2").bytes;
    assert!(!sealed.windows(7).any(|window| window == b"hunter2"));
    assert_ne!(sealed, key.seal(own, b"hunter2 hunter2").bytes, "a nonce of its own each time");
    assert_eq!(*key.open(own, sealed.clone()).unwrap(), b"hunter2 hunter2");
    for other in [
        Purpose::Secret { name: "db", version: SecretId(2) },
        Purpose::Secret { name: "dc", version: SecretId(1) },
        Purpose::CaKey { certificate: b"db" },
        Purpose::SecretsKey,
    ] {
        assert_eq!(key.open(other, sealed.clone()), Err(UnsealError::Damaged));
    }
    assert_eq!(Key::new(ClusterId(2), key.bytes.clone()).open(own, sealed.clone()), Err(UnsealError::Damaged));
    for at in 0..sealed.len() {
        let mut damaged = sealed.clone();
        damaged[at] ^= 1;
        assert_eq!(key.open(own, damaged), Err(UnsealError::Damaged), "byte {at}");
        assert_eq!(key.open(own, sealed[..at].to_vec()), Err(UnsealError::Damaged));
    }
}

#[test]
fn each_key_of_the_cluster_finds_the_others_and_no_other_key_does() {
    let mut cluster = Cluster::new(*new_key());
    cluster.rotate();
    cluster.rotate();
    let stranger = KeyRing::new(CLUSTER, new_key());
    assert!(!stranger.has_keys_for(&cluster.state), "even without secrets");
    assert!(!stranger.has_keys_for(&with_secret(&cluster.ring())), "even without rotations");
    let newest = cluster.ring().newest(&cluster.state).unwrap();
    let found = KeyRing::new(CLUSTER, newest.bytes.clone()).find(&cluster.state, cluster.ring().first.id).unwrap();
    assert_eq!(*found.bytes, cluster.first_key);

    cluster.state.become_copy(ClusterId(2), ADMIN);
    assert!(stranger.has_keys_for(&cluster.state), "a copy starts with a key of its own");
}

#[test]
fn the_token_of_a_worker_outlasts_rotations() {
    let mut cluster = Cluster::new(*new_key());
    let mut hashes = Vec::new();
    for worker in 1..=3 {
        let secret = cluster.ring().new_worker_secret(&cluster.state, WorkerId(worker)).unwrap().hash();
        let token = CreateToken { token: TokenId(worker), role: Role::Agent, secret, ttl_ms: 1_000, uses: 1 };
        cluster.apply(Command::CreateToken(token));
        cluster.rotate();
        assert_ne!(cluster.ring().new_worker_secret(&cluster.state, WorkerId(worker)).unwrap().hash(), secret);
        hashes.push(Some(secret));
    }
    hashes.push(None);
    let found = (1..=4)
        .map(|worker| cluster.ring().worker_secret(&cluster.state, WorkerId(worker)).map(|secret| secret.hash()));
    assert_eq!(found.collect::<Vec<_>>(), hashes);
}

#[test]
fn the_keys_of_cas_are_resealed_and_a_damaged_secret_holds_up_nothing() {
    let mut cluster = Cluster::new(*new_key());
    let ring = cluster.ring();
    let seal = |certificate: &[u8]| ring.seal_ca_key(&cluster.state, certificate, b"private").unwrap();
    let add = AddCa {
        first: Some((b"one".into(), seal(b"one"))),
        certificate: b"two".into(),
        cross: CrossCertificate { signed_by: 1, certificate: b"cross".into() },
        key: seal(b"two"),
        csr: None,
        issuers: Vec::new(),
        extensions: Extensions::default(),
    };
    cluster.apply(Command::ChangeCa(Box::new(CaChange::Add(add))));
    let damaged = PutSecret { secret: SecretId(1), name: "a".into(), key: ring.first.id, sealed: vec![0; 40] };
    cluster.apply(Command::PutSecret(Box::new(damaged)));
    cluster.apply(cluster.put(&ring, "b", 2, b"intact"));
    cluster.rotate();
    assert_eq!(cluster.state.stale_seals().count(), 4);

    assert_eq!(cluster.reseal_all(), [SealedItem::Secret(SecretId(1))].into());
    assert_eq!(cluster.state.stale_seals().count(), 1);
    for (_, certificate, sealed) in cluster.state.sealed_ca_keys() {
        assert_eq!(*ring.open_ca_key(&cluster.state, certificate, sealed).unwrap(), b"private");
    }
}

/// Commands are made from the state of their time and applied much later, twice or never, as with lagging nodes, lost
/// answers and dying leaders. Each secret always opens to the value and version of its last `put`.
#[test]
fn secrets_keep_their_values_whatever_crosses_a_rotation() {
    for seed in 0..10 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut cluster = Cluster::new(*new_key());
        let ring = cluster.ring();
        let mut delayed = Vec::new();
        let mut expected = BTreeMap::new();
        let mut rotations = BTreeSet::new();
        let value = |SecretId(id)| id.to_string().repeat(if id % 9 == 0 { 1_000 } else { 1 }).into_bytes();
        for id in 1..=150 {
            let name = format!("s{}", random.random_range(0..5));
            match random.random_range(0..10) {
                0 | 1 => delayed.push(cluster.put(&ring, &name, id, &value(SecretId(id)))),
                2 => delayed.push(cluster.rotation(id / 8)),
                3 => delayed.extend(reseal::next_batch(&ring, &cluster.state, &mut BTreeSet::new())),
                4 => delayed.extend(
                    cluster.state.secret_named(&name).map(|secret| Command::RemoveSecret { secret: secret.id }),
                ),
                _ if delayed.is_empty() => {}
                _ => {
                    let at = random.random_range(0..delayed.len());
                    let command = if random.random_bool(0.2) { delayed[at].clone() } else { delayed.remove(at) };
                    let outcome = cluster.apply(command.clone());
                    match command {
                        Command::AddSecretsKey(add) if outcome == Outcome::Done => {
                            assert!(rotations.insert(add.request), "seed {seed}");
                        }
                        Command::PutSecret(_) | Command::RemoveSecret { .. } => expected = versions(&cluster.state),
                        _ => {}
                    }
                }
            }
            assert_eq!(versions(&cluster.state), expected, "seed {seed}");
            for secret in cluster.state.secrets() {
                assert_eq!(*ring.open(&cluster.state, secret).unwrap(), value(secret.id), "seed {seed}");
            }
        }
        assert!(!rotations.is_empty() && cluster.reseal_all().is_empty(), "seed {seed}");
        let newest = ring.newest(&cluster.state).unwrap();
        for secret in cluster.state.secrets() {
            let purpose = Purpose::Secret { name: &secret.name, version: secret.id };
            assert_eq!(
                *newest.open(purpose, cluster.state.sealed_value(secret.id)).unwrap(),
                value(secret.id),
                "seed {seed}"
            );
        }
        assert_eq!(
            (versions(&cluster.state), invariants::check(&cluster.state)),
            (expected, Vec::new()),
            "seed {seed}"
        );
        assert!(cluster.ring().has_keys_for(&cluster.state), "seed {seed}");
    }
}

/// All that a rotation must leave as it is.
fn versions(state: &State) -> BTreeMap<SecretId, Secret> {
    state.secrets().map(|secret| (secret.id, Secret { key: [0; 8], ..secret.clone() })).collect()
}
