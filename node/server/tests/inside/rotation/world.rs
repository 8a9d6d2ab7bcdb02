//! A cluster without Raft and without sockets: a list of states, nodes with real files that have applied some of them, and
//! handshakes in memory.

use std::sync::Arc;

use hodei_client::{
    net::tls,
    pki::{
        ca::SigningCa,
        lineage::Lineage,
        subject::{CertifiedIdentity, Subject},
    },
};
use hodei_common::{durable, pem::generate_key, request};
use hodei_state::{
    FEATURE_LEVEL, State,
    ca::{CaNumber, CaRequest, CrossCertificate, FIRST_CA},
    command::{AddCa, CaChange, Command, CreateToken, Envelope, Init, UseToken},
    extensions::Extensions,
    ids::{Caller, ClusterId, Millis, Role, TokenId},
    outcome::Outcome,
};
use hodei_test_support::fixture::ADMIN;
use rcgen::KeyPair;
use rustls::{ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection};
use rustls_pki_types::{CertificateDer, ServerName};
use tempfile::TempDir;
use zeroize::Zeroizing;

use crate::{
    data_dir::{DataDir, Identity},
    pki::{
        ca_tracker::successor,
        credentials::{self, Credentials},
        dialing::MemberKeys,
    },
    secrets::KeyRing,
};

pub const CLUSTER: ClusterId = ClusterId(1);
const SECRETS_KEY: [u8; 32] = [7; 32];

pub struct World {
    /// The state after each command, beginning with the empty one.
    pub log: Vec<State>,
    /// Each CA by its number, less one, as a thief would have it.
    pub cas: Vec<SigningCa>,
    key_ring: KeyRing,
}

impl World {
    pub fn new() -> Self {
        hodei_client::install_crypto();
        let first = SigningCa::create(CLUSTER).unwrap();
        let init = Init {
            cluster: CLUSTER,
            ca: first.der().to_vec(),
            address: "127.0.0.1:1".into(),
            key: [1; 32],
            version: "0".into(),
            feature_level: FEATURE_LEVEL,
            admin: (ADMIN, [9; 32]),
        };
        let key_ring = KeyRing::new(CLUSTER, Zeroizing::new(SECRETS_KEY));
        let mut world = Self { log: vec![State::default()], cas: vec![first], key_ring };
        world.apply(Caller::Node(1), Command::Init(init));
        world
    }

    pub fn state(&self) -> &State {
        self.log.last().unwrap()
    }

    fn apply(&mut self, caller: Caller, command: Command) -> Outcome {
        let (mut state, index) = (self.state().clone(), self.log.len() as u64);
        let outcome = state.apply(index, 0, Millis(index), &Envelope { caller, command });
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        self.log.push(state);
        outcome
    }

    fn change(&mut self, change: CaChange) {
        self.apply(Caller::Admin(ADMIN), Command::ChangeCa(Box::new(change)));
    }

    pub fn in_use(&self) -> CaNumber {
        self.state().ca_in_use().map_or(FIRST_CA, |ca| ca.number)
    }

    pub fn ca(&self, number: CaNumber) -> &SigningCa {
        &self.cas[number as usize - 1]
    }

    /// A CA with the chain that it has, or would have, if it is in use.
    pub fn with_chain(&self, number: CaNumber) -> SigningCa {
        let (ca, state) = (self.ca(number), self.state());
        let lineage = state.ca(number).map_or_else(|| ca.lineage().clone(), |row| Lineage::of(state, row));
        SigningCa::new(lineage, ca.key_pem()).unwrap()
    }

    /// Adds a CA by way of a signing request, because only so can there be several unused ones.
    pub fn add(&mut self) -> CaNumber {
        let (new, signed_by, csr) = (SigningCa::create(CLUSTER).unwrap(), self.in_use(), "request".to_owned());
        let seal = |ca: &SigningCa| self.key_ring.seal_ca_key(self.state(), ca.der(), ca.key_pem().as_bytes()).unwrap();
        let add = AddCa {
            first: Some((self.ca(FIRST_CA).der().to_vec(), seal(self.ca(FIRST_CA)))),
            certificate: new.der().to_vec(),
            cross: CrossCertificate { signed_by, certificate: self.ca(signed_by).cross_sign(&new).unwrap() },
            key: seal(&new),
            csr: Some(csr.clone()),
            issuers: Vec::new(),
            extensions: Extensions::default(),
        };
        self.change(CaChange::Request(CaRequest { csr, key: add.key.clone(), extensions: Extensions::default() }));
        self.change(CaChange::Add(add));
        self.cas.push(new);
        self.cas.len() as CaNumber
    }

    pub fn use_ca(&mut self, ca: CaNumber) {
        self.change(CaChange::Use { ca, extensions: Extensions::default() });
    }

    pub fn remove(&mut self, ca: CaNumber) {
        self.change(CaChange::Remove { ca, force: true, extensions: Extensions::default() });
    }

    pub fn rotate(&mut self) {
        let new = self.add();
        self.use_ca(new);
    }

    pub fn enrol(&mut self, role: Role) -> Party {
        let (key, number) = (generate_key().unwrap(), self.log.len() as u128);
        let secret = request::key_hash(&key);
        let token = CreateToken { token: TokenId(number), role, secret, ttl_ms: 3_600_000, uses: 1 };
        self.apply(Caller::Admin(ADMIN), Command::CreateToken(token));
        let used = UseToken {
            secret,
            role,
            nonce: number.to_be_bytes(),
            key: request::key_hash(&key),
            id: number,
            address: format!("127.0.0.1:{number}"),
            version: "0".into(),
            feature_level: FEATURE_LEVEL,
        };
        match self.apply(Caller::Node(1), Command::UseToken(used)) {
            Outcome::Enrolled { issued, .. } => Party::new(issued, key, &self.with_chain(self.in_use())),
            other => panic!("{other:?}"),
        }
    }

    /// A node that has just joined, and has applied nothing.
    pub fn join(&mut self) -> Node {
        let (party, root) = (self.enrol(Role::Node), tempfile::tempdir().unwrap());
        let Caller::Node(node_id) = party.caller else { unreachable!() };
        let dir = DataDir::open(root.path()).unwrap();
        credentials::write_ca(&dir, &self.with_chain(self.in_use())).unwrap();
        for (name, text) in [
            ("pki/node.pem", &party.chain),
            ("pki/node.key", &party.key.serialize_pem()),
            (credentials::SECRETS_KEY, &*credentials::secrets_key_text(&SECRETS_KEY)),
        ] {
            dir.write(name, text.as_bytes(), durable::SECRET).unwrap();
        }
        let identity =
            Identity { cluster_id: CLUSTER, node_id, start_counter: 0, log_begun: false, level: 1, founder: None };
        let credentials = Credentials::load(&dir, &identity, None).unwrap();
        Node { identity, credentials, state: State::default(), dir, _root: root }
    }
}

/// An agent or a person, or a thief who poses as somebody.
pub struct Party {
    pub caller: Caller,
    pub key: KeyPair,
    pub ca_pem: String,
    pub chain: String,
}

impl Party {
    pub fn new(caller: Caller, key: KeyPair, authority: &SigningCa) -> Self {
        let chain = authority.issue(Subject { cluster: CLUSTER, caller }, &key).unwrap();
        Self { caller, key, ca_pem: authority.bundle_pem().to_owned(), chain }
    }

    pub fn forged(caller: Caller, stolen: &SigningCa) -> Self {
        Self::new(caller, generate_key().unwrap(), stolen)
    }

    pub fn config(&self) -> ClientConfig {
        let key = self.key.serialize_pem();
        tls::client_config(self.ca_pem.as_bytes(), Some((self.chain.as_bytes(), key.as_bytes()))).unwrap()
    }

    pub fn server_config(&self) -> ServerConfig {
        let key = tls::private_key(self.key.serialize_pem().as_bytes()).unwrap();
        ServerConfig::builder_with_provider(Arc::new(hodei_common::verify::crypto_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(certificates(&self.chain), key)
            .unwrap()
    }
}

pub struct Node {
    pub identity: Identity,
    pub credentials: Credentials,
    pub state: State,
    pub dir: DataDir,
    _root: TempDir,
}

impl Node {
    pub fn apply(&mut self, state: &State) {
        self.state = state.clone();
        if let Some(next) = successor(&self.credentials.ca, state, &self.credentials.key_ring).unwrap() {
            self.credentials = self.credentials.renewed_with_ca(Arc::new(next), &self.dir).unwrap();
        }
    }

    pub fn restart(&mut self) {
        self.credentials = Credentials::load(&self.dir, &self.identity, None).unwrap();
    }

    pub fn dialing(&self) -> ClientConfig {
        self.credentials.member_config(MemberKeys::of(&self.state)).unwrap()
    }

    /// Whether this node goes on with the server that answers where it dials the node `id`.
    pub fn dials(&self, id: u64, server: ServerConfig) -> bool {
        handshake(self.dialing(), &tls::node_name(id), server).is_ok()
    }

    /// Whether a client accepts this node, and this node lets its requests pass.
    pub fn serves(&self, client: ClientConfig) -> bool {
        handshake(client, tls::ANY_NODE, self.credentials.server_config().unwrap()).is_ok_and(|chain| {
            let shown = CertifiedIdentity::read(&chain[0]).unwrap();
            self.state.identity(shown.subject.caller).is_some_and(|identity| identity.key == shown.key)
                || self.credentials.ca.vouches_for(&chain[0], &chain[1..])
        })
    }

    /// Whether a request of this node reaches the other one.
    pub fn reaches(&self, other: &Self) -> bool {
        other.serves(self.dialing())
    }
}

pub fn certificates(pem: &str) -> Vec<CertificateDer<'static>> {
    tls::certificates("test", pem.as_bytes()).unwrap()
}

/// Returns the chain that the client has shown.
pub fn handshake(
    client: ClientConfig,
    name: &str,
    server: ServerConfig,
) -> Result<Vec<CertificateDer<'static>>, rustls::Error> {
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let mut client = Connection::from(ClientConnection::new(Arc::new(client), name)?);
    let mut server = Connection::from(ServerConnection::new(Arc::new(server))?);
    while client.is_handshaking() || server.is_handshaking() {
        pass(&mut client, &mut server)?;
        pass(&mut server, &mut client)?;
    }
    Ok(server.peer_certificates().unwrap_or_default().to_vec())
}

fn pass(from: &mut Connection, to: &mut Connection) -> Result<(), rustls::Error> {
    let mut bytes = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut bytes).unwrap();
    }
    let mut rest = &bytes[..];
    while !rest.is_empty() {
        to.read_tls(&mut rest).unwrap();
        to.process_new_packets()?;
    }
    Ok(())
}
