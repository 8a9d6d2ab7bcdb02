//! The provider `kubernetes` and an API server with TLS, as all real ones have it.

use std::sync::Arc;

use hodei_common::pem::generate_key;
use hodei_kube::{Server, TOKEN};
use hodei_providers::{Failure, FailureKind, Health, WorkerHealth as _};
use k8s_openapi::ByteString;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::{RootCertStore, ServerConfig, crypto::ring, server::WebPkiClientVerifier};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use serde_json::json;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;

use crate::kubernetes_faults;

type Authority = CertifiedIssuer<'static, KeyPair>;

fn authority() -> Authority {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, generate_key().expect("a key can be made")).expect("it can be signed")
}

/// A certificate for `host` with its key, in PEM.
fn issue(authority: &Authority, host: &str) -> (String, String) {
    let key = generate_key().expect("a key can be made");
    let params = CertificateParams::new([host.to_owned()]).expect("it is a name");
    (params.signed_by(&key, authority).expect("it can be signed").pem(), key.serialize_pem())
}

/// Puts TLS with client certificates before the server, and returns the port.
async fn serve(server: &Server, authority: &Authority) -> u16 {
    #[expect(deprecated, reason = "ring is the only TLS provider in the build")]
    let provider = Arc::new(ring::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add(authority.der().clone()).expect("it is an authority");
    let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone()).allow_unauthenticated();
    let (certificate, key) = issue(authority, "127.0.0.1");
    let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).expect("it is a certificate");
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("it is a key");
    let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.expect("ring has them").with_client_cert_verifier(clients.build().expect("there are roots"));
    let config = config.with_single_cert(vec![certificate], key).expect("they belong together");
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("loopback has a free port");
    let port = listener.local_addr().expect("a listener has an address").port();
    let behind = server.address;
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                let (Ok(mut client), Ok(mut server)) =
                    (acceptor.accept(client).await, TcpStream::connect(behind).await)
                else {
                    return;
                };
                let _ = copy_bidirectional(&mut client, &mut server).await;
            });
        }
    });
    port
}

async fn check(port: u16, trusted: &Authority, user: serde_json::Value) -> Result<Health, Failure> {
    let cluster = json!({"server": format!("https://127.0.0.1:{port}"), "certificate-authority-data": ByteString(trusted.pem().into_bytes())});
    kubernetes_faults::provider(&cluster, &user).check().await
}

#[tokio::test]
async fn a_server_is_trusted_by_its_authority_and_knows_its_users() {
    let server = Server::start().await;
    let (ours, other) = (authority(), authority());
    let port = serve(&server, &ours).await;
    assert!(check(port, &ours, json!({"token": TOKEN})).await.is_ok_and(|health| health.version == "v1.33.0"));
    let (certificate, key) = issue(&ours, "hodei");
    let data = |text: String| json!(ByteString(text.into_bytes()));
    let user = json!({"client-certificate-data": data(certificate), "client-key-data": data(key)});
    assert!(check(port, &ours, user).await.is_ok());
    let failure = check(port, &ours, json!({"token": "wrong"})).await.expect_err("nobody has this token");
    assert_eq!(failure, Failure::new(FailureKind::NotAllowed, "Unauthorized"));
    let failure = check(port, &other, json!({"token": TOKEN})).await.expect_err("it is another server");
    assert!(failure.kind == FailureKind::Unreachable && failure.message.contains("certificate"), "{failure}");
}
