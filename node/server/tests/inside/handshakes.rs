//! Certificates as rustls sees them: real handshakes over a pipe.

use std::sync::Arc;

use hodei_client::{
    net::tls,
    pki::{
        ca::SigningCa,
        subject::{CertifiedIdentity, Subject},
    },
};
use hodei_common::{pem::generate_key, verify::NodeVerifier};
use hodei_state::ids::{Caller, ClusterId, UserId, WorkerId};
use rustls::{ClientConfig, NamedGroup, ServerConfig};
use rustls_pki_types::ServerName;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::{
    data_dir::DataDir,
    pki::{credentials::Credentials, verify},
    startup::prepare,
};

const CLUSTER: ClusterId = ClusterId(0x0199_a1b2_c3d4_7e5f_8a9b_0c1d_2e3f_4a5b);

fn party(authority: &SigningCa, caller: Caller) -> (String, String) {
    let key = generate_key().unwrap();
    (authority.issue(Subject { cluster: CLUSTER, caller }, &key).unwrap(), key.serialize_pem())
}

/// A server that shows `cert` without asking who is there.
fn server(cert: &str, key: &str) -> ServerConfig {
    hodei_client::install_crypto();
    ServerConfig::builder_with_provider(Arc::new(hodei_common::verify::crypto_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            tls::certificates("test", cert.as_bytes()).unwrap(),
            tls::private_key(key.as_bytes()).unwrap(),
        )
        .unwrap()
}

/// Returns the group of the key exchange.
async fn handshake(server: ServerConfig, client: ClientConfig, name: &str) -> Result<NamedGroup, String> {
    let (near, far) = tokio::io::duplex(64 * 1024);
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let accepting = TlsAcceptor::from(Arc::new(server)).accept(far);
    let connecting = TlsConnector::from(Arc::new(client)).connect(name, near);
    let (_, connected) = tokio::join!(accepting, connecting);
    let stream = connected.map_err(|error| error.to_string())?;
    Ok(stream.get_ref().1.negotiated_key_exchange_group().unwrap().name())
}

fn trusting(authority: &SigningCa) -> ClientConfig {
    hodei_client::install_crypto();
    tls::client_config(authority.pem().as_bytes(), None).unwrap()
}

#[tokio::test]
async fn a_node_is_dialled_by_its_own_name_and_by_the_common_one() {
    let authority = SigningCa::create(CLUSTER).unwrap();
    let (cert, key) = party(&authority, Caller::Node(7));
    for name in ["7.node.hodei.internal", "node.hodei.internal"] {
        handshake(server(&cert, &key), trusting(&authority), name).await.unwrap();
    }
    for name in ["8.node.hodei.internal", "localhost"] {
        assert!(handshake(server(&cert, &key), trusting(&authority), name).await.is_err(), "{name}");
    }
}

#[tokio::test]
async fn the_fastest_key_exchange_is_preferred() {
    let authority = SigningCa::create(CLUSTER).unwrap();
    let (cert, key) = party(&authority, Caller::Node(7));
    let group = handshake(server(&cert, &key), trusting(&authority), tls::ANY_NODE).await;
    assert_eq!(group, Ok(NamedGroup::X25519));
}

/// A client that goes by the host that it dials, as gRPC's libraries do.
fn other_client(authority: &SigningCa) -> ClientConfig {
    hodei_client::install_crypto();
    let roots = tls::roots(vec![authority.der().clone()]).unwrap();
    ClientConfig::builder_with_provider(Arc::new(hodei_common::verify::crypto_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth()
}

#[tokio::test]
async fn other_clients_verify_the_advertised_host() {
    let root = tempfile::tempdir().unwrap();
    let dir = DataDir::open(root.path()).unwrap();
    let identity = prepare::found_cluster(&dir).unwrap();
    let load = |address| Credentials::load(&dir, &identity, address).unwrap();
    let connect = async |credentials: &Credentials, host| {
        let client = other_client(&credentials.ca);
        handshake(credentials.server_config().unwrap(), client, host).await
    };
    let on_disk = || dir.read("pki/node.pem").unwrap().unwrap();
    for (address, host) in
        [("node-1.example.com:7000", "node-1.example.com"), ("10.0.0.7:7000", "10.0.0.7"), ("[::1]:7000", "::1")]
    {
        let before = on_disk();
        let credentials = load(Some(address));
        assert_ne!(before, on_disk(), "a node that moves renews its certificate");
        connect(&credentials, host).await.unwrap();
        connect(&credentials, "elsewhere.example.com").await.unwrap_err();
        handshake(credentials.server_config().unwrap(), trusting(&credentials.ca), tls::ANY_NODE).await.unwrap();
        let before = on_disk();
        connect(&load(Some(address)), host).await.unwrap();
        assert_eq!(before, on_disk(), "nothing has changed");
        connect(&credentials.renewed(&dir).unwrap(), host).await.unwrap();
    }
    // What no certificate can name keeps nobody from starting.
    load(Some("büro:7000"));
}

#[tokio::test]
async fn another_authority_s_node_is_refused() {
    let (ours, theirs) = (SigningCa::create(CLUSTER).unwrap(), SigningCa::create(CLUSTER).unwrap());
    let (cert, key) = party(&theirs, Caller::Node(7));
    let refused = handshake(server(&cert, &key), trusting(&ours), tls::ANY_NODE).await.unwrap_err();
    assert!(refused.contains("invalid peer certificate"), "{refused}");
}

#[tokio::test]
async fn the_pin_accepts_exactly_the_authority_it_names() {
    let (ours, theirs) = (SigningCa::create(CLUSTER).unwrap(), SigningCa::create(CLUSTER).unwrap());
    let (cert, key) = party(&ours, Caller::Node(1));

    let pin = NodeVerifier::pinned(ours.hash());
    handshake(server(&cert, &key), pin.client_config(None).unwrap(), tls::ANY_NODE).await.unwrap();
    assert!(!pin.mismatched());

    let pin = NodeVerifier::pinned(theirs.hash());
    handshake(server(&cert, &key), pin.client_config(None).unwrap(), tls::ANY_NODE).await.unwrap_err();
    assert!(pin.mismatched());

    // The right authority in the chain, but it did not issue the certificate.
    let (cert, key) = party(&theirs, Caller::Node(1));
    let forged = format!("{cert}{}", ours.pem());
    let pin = NodeVerifier::pinned(ours.hash());
    handshake(server(&forged, &key), pin.client_config(None).unwrap(), tls::ANY_NODE).await.unwrap_err();

    // Issued by the right authority, but not a node's.
    let (cert, key) = party(&ours, Caller::Agent(WorkerId(3)));
    let pin = NodeVerifier::pinned(ours.hash());
    handshake(server(&cert, &key), pin.client_config(None).unwrap(), tls::ANY_NODE).await.unwrap_err();
}

/// Years before and after now, for certificates of wrong clocks and of parties that were away for long.
const YEARS: [i64; 4] = [-9, -2, 2, 9];

fn dated(authority: &SigningCa, caller: Caller, years: i64) -> (String, String) {
    let key = generate_key().unwrap();
    let from = time::OffsetDateTime::now_utc() + time::Duration::days(365 * years);
    let subject = Subject { cluster: CLUSTER, caller };
    (authority.issue_dated(subject, &key, from, time::Duration::days(90)).unwrap(), key.serialize_pem())
}

#[tokio::test]
async fn dates_of_nodes_refuse_nobody() {
    let (ours, theirs) = (SigningCa::create(CLUSTER).unwrap(), SigningCa::create(CLUSTER).unwrap());
    for years in YEARS {
        let (cert, key) = dated(&ours, Caller::Node(7), years);
        handshake(server(&cert, &key), trusting(&ours), tls::ANY_NODE).await.unwrap();
        let pin = NodeVerifier::pinned(ours.hash());
        handshake(server(&cert, &key), pin.client_config(None).unwrap(), tls::ANY_NODE).await.unwrap();
        let (forged, key) = dated(&theirs, Caller::Node(7), years);
        handshake(server(&forged, &key), trusting(&ours), tls::ANY_NODE).await.unwrap_err();
    }
}

/// What a node says to a client that shows this certificate.
async fn shown(authority: &SigningCa, (cert, key): (String, String)) -> Result<(), String> {
    hodei_client::install_crypto();
    let (own, own_key) = party(authority, Caller::Node(1));
    let roots = tls::roots(vec![authority.der().clone()]).unwrap();
    let chain = tls::certificates("test", own.as_bytes()).unwrap();
    let server = verify::server_config(roots, chain, tls::private_key(own_key.as_bytes()).unwrap()).unwrap();
    let client = tls::client_config(authority.pem().as_bytes(), Some((cert.as_bytes(), key.as_bytes()))).unwrap();
    let (near, far) = tokio::io::duplex(64 * 1024);
    let accepting = TlsAcceptor::from(Arc::new(server)).accept(far);
    let connecting = TlsConnector::from(Arc::new(client)).connect(tls::ANY_NODE.try_into().unwrap(), near);
    let (accepted, _) = tokio::join!(accepting, connecting);
    accepted.map(drop).map_err(|error| error.to_string())
}

#[tokio::test]
async fn only_the_end_dates_of_people_count() {
    let (ours, theirs) = (SigningCa::create(CLUSTER).unwrap(), SigningCa::create(CLUSTER).unwrap());
    for years in YEARS {
        for machine in [Caller::Node(7), Caller::Agent(WorkerId(3))] {
            shown(&ours, dated(&ours, machine, years)).await.unwrap();
        }
        for person in [Caller::User(UserId(4)), Caller::Admin(UserId(5))] {
            let verdict = shown(&ours, dated(&ours, person, years)).await;
            assert_eq!(verdict.is_ok(), years > 0, "{verdict:?}");
            assert!(years > 0 || verdict.unwrap_err().contains("certificate expired"));
            // Whether it has expired or not: who issued it is what is told.
            let forged = shown(&ours, dated(&theirs, person, years)).await.unwrap_err();
            assert!(forged.contains("UnknownIssuer") || forged.contains("BadSignature"), "{forged}");
        }
    }
}

#[test]
fn certificates_are_renewed_by_age_and_when_dated_ahead() {
    let authority = SigningCa::create(CLUSTER).unwrap();
    let now = hodei_api_types::clock::unix_seconds();
    let due = |caller, age_days: i64| {
        let (pem, _) = party(&authority, caller);
        let leaf = tls::certificates("test", pem.as_bytes()).unwrap().remove(0);
        CertifiedIdentity::read(&leaf).unwrap().dates.needs_renewal(now + age_days * 86_400)
    };
    let (machine, person) = (Caller::Agent(WorkerId(3)), Caller::User(UserId(4)));
    assert_eq!([-1, 0, 2, 400].map(|age| due(machine, age)), [true, false, true, true]);
    assert_eq!([-1, 0, 29, 31].map(|age| due(person, age)), [true, false, false, true]);
}

#[test]
fn certificates_say_who_and_for_how_long() {
    let authority = SigningCa::create(CLUSTER).unwrap();
    for (caller, days) in [
        (Caller::Node(2), 90),
        (Caller::Agent(WorkerId(9)), 90),
        (Caller::User(UserId(4)), 365),
        (Caller::Admin(UserId(5)), 365),
    ] {
        let (pem, _) = party(&authority, caller);
        let now = time::OffsetDateTime::now_utc().unix_timestamp();
        let chain = tls::certificates("test", pem.as_bytes()).unwrap();
        assert_eq!(chain.len(), 2, "the authority comes with it");
        let read = CertifiedIdentity::read(&chain[0]).unwrap();
        assert_eq!(read.subject, Subject { cluster: CLUSTER, caller });
        assert!((read.dates.not_after - now - days * 86_400).abs() < 60);
        let (_, parsed) = x509_parser::parse_x509_certificate(&chain[0]).unwrap();
        assert_eq!(parsed.raw_serial().len(), 16);
        assert!(!parsed.is_ca());
        assert!(now - parsed.validity().not_before.timestamp() >= 7200);
    }
    assert!(CertifiedIdentity::read(authority.der()).is_err(), "the authority is no party");
}

#[test]
fn an_authority_needs_its_own_key() {
    let (one, other) = (SigningCa::create(CLUSTER).unwrap(), SigningCa::create(CLUSTER).unwrap());
    assert!(SigningCa::load(one.pem(), one.key_pem()).is_ok());
    assert!(SigningCa::load(one.pem(), other.key_pem()).is_err());
}
