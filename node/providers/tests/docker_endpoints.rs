//! Engines that cannot be reached, and engines on other machines. The engines here are sockets of the tests.

use std::{
    fs,
    net::Ipv4Addr,
    os::unix::{
        fs::{PermissionsExt as _, chown},
        net::UnixListener,
    },
    path::Path,
    sync::Arc,
};

use hodei_common::pem::generate_key;
use hodei_providers::{
    Failure, FailureKind, Owner, WorkerHealth as _, WorkerLifecycle as _,
    docker::{Agent, Docker, Endpoint, Remote, Settings, Tls},
};
use nix::unistd::{Gid, Group, Uid, setfsuid};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::{RootCertStore, ServerConfig, crypto::ring, server::WebPkiClientVerifier};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};
use tokio_rustls::TlsAcceptor;

fn provider(engine: Endpoint) -> Docker {
    let owner = Owner { cluster: "c".to_owned(), provider: "p".to_owned() };
    Docker::new(Settings {
        owner,
        engine,
        network: None,
        mounts: Vec::new(),
        is_unconfined: false,
        agent: Agent::new(""),
    })
}

async fn failure(socket: &Path) -> Failure {
    provider(Endpoint::Socket(socket.to_owned())).check().await.expect_err("no engine is there")
}

#[tokio::test(start_paused = true)]
async fn a_socket_without_an_engine_is_unreachable() {
    let dir = tempfile::tempdir().expect("a directory can be made");
    let socket = dir.path().join("socket");
    let missing = failure(&socket).await;
    assert_eq!(missing.kind, FailureKind::Unreachable);
    assert!(missing.message.contains(&*socket.to_string_lossy()), "{missing}");

    let listener = UnixListener::bind(&socket).expect("a socket can be made");
    let silent = failure(&socket).await;
    assert_eq!(
        (silent.kind, silent.message.contains("no answer within 10s")),
        (FailureKind::Unreachable, true),
        "{silent}"
    );

    // A process that another test is starting may still hold the listener, so the dead socket is a new one.
    drop(listener);
    let socket = dir.path().join("dead");
    tokio::net::UnixSocket::new_stream().and_then(|unused| unused.bind(&socket)).expect("a socket can be made");
    let dead = failure(&socket).await;
    assert_eq!((dead.kind, dead.message.contains("refused")), (FailureKind::Unreachable, true), "{dead}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_forbidden_socket_names_the_group() {
    let dir = tempfile::tempdir().expect("a directory can be made");
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).expect("it is ours");
    let socket = dir.path().join("socket");
    let _listener = UnixListener::bind(&socket).expect("a socket can be made");
    fs::set_permissions(&socket, fs::Permissions::from_mode(0o660)).expect("it is ours");
    let group = Group::from_gid(Gid::from_raw(1)).expect("groups can be read").expect("each system has this group");
    chown(&socket, None, Some(1)).expect("root can give it away");
    // Only this thread becomes somebody else, and only towards files.
    let before = setfsuid(Uid::from_raw(65_534));
    let refused = failure(&socket).await;
    setfsuid(before);
    assert_eq!(refused.kind, FailureKind::NotAllowed, "{refused}");
    let advice = format!("to the group {} ", group.name);
    assert!(refused.message.contains(&advice) && refused.message.contains("become root"), "{refused}");
}

/// A certificate for `host` with its key, in PEM.
fn issue(authority: &CertifiedIssuer<'_, KeyPair>, host: &str) -> (String, String) {
    let key = generate_key().expect("a key can be made");
    let params = CertificateParams::new([host.to_owned()]).expect("it is a name");
    let certificate = params.signed_by(&key, authority).expect("it can be signed");
    (certificate.pem(), key.serialize_pem())
}

fn authority() -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, generate_key().expect("a key can be made")).expect("it can be signed")
}

/// Answers as an engine without containers, to whoever has a certificate of the authority.
async fn serve(listener: TcpListener, authority: String, (certificate, key): (String, String)) {
    use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
    let parse = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).expect("it is PEM");
    let mut roots = RootCertStore::empty();
    roots.add(parse(&authority)).expect("it is an authority");
    #[expect(deprecated, reason = "ring is the only TLS provider in the build")]
    let ring = Arc::new(ring::default_provider());
    let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&ring)).build();
    let config = ServerConfig::builder_with_provider(ring)
        .with_safe_default_protocol_versions()
        .expect("there are versions")
        .with_client_cert_verifier(clients.expect("there is an authority"))
        .with_single_cert(vec![parse(&certificate)], PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("it is PEM"));
    let acceptor = TlsAcceptor::from(Arc::new(config.expect("the key is the certificate's")));
    while let Ok((stream, _)) = listener.accept().await {
        let Ok(mut stream) = acceptor.accept(stream).await else { continue };
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") && stream.read_buf(&mut head).await.is_ok_and(|read| read > 0) {}
        let head = String::from_utf8_lossy(&head).to_lowercase();
        assert!(head.contains("\r\nhost: localhost:") && head.starts_with("get /"), "{head}");
        let body =
            if head.contains("/containers/json") { "[]" } else { r#"{"ApiVersion": "1.41", "Version": "20.10"}"# };
        let answer = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}", body.len());
        stream.write_all(answer.as_bytes()).await.expect("the client listens");
        let _ = stream.shutdown().await;
    }
}

#[tokio::test]
async fn a_remote_engine_wants_a_certificate() {
    let (ours, other) = (authority(), authority());
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port is free");
    let port = listener.local_addr().expect("it is bound").port();
    let server = tokio::spawn(serve(listener, ours.pem(), issue(&ours, "localhost")));
    let remote = |authority: &CertifiedIssuer<'_, KeyPair>, issuer: &CertifiedIssuer<'_, KeyPair>| {
        let (certificate, key) = issue(issuer, "node");
        let address = format!("localhost:{port}");
        provider(Endpoint::Remote(Remote {
            address,
            tls: Some(Tls { ca: authority.pem(), certificate, key: key.into() }),
        }))
    };
    assert_eq!(remote(&ours, &ours).list().await, Ok(Vec::new()));
    assert_eq!(remote(&ours, &ours).check().await.map(|health| health.version), Ok("20.10".to_owned()));
    let stranger = remote(&ours, &other).check().await.expect_err("the engine knows another authority");
    assert_eq!(stranger.kind, FailureKind::NotAllowed, "{stranger}");
    let impostor = remote(&other, &ours).check().await.expect_err("the engine is not the one that was meant");
    assert!(impostor.message.contains("certificate"), "{impostor}");
    server.abort();
}
