//! Checks enrolment over real TLS: which nodes the agent trusts, which files it writes, and that a refusal leaves no
//! files.

use std::{os::unix::fs::PermissionsExt as _, path::Path, sync::Arc};

use crate::nodes::{Ca, NODE_URI, Node, good_node, node};
use hodei_agent::{
    host::error::FatalError,
    link::{enroll::enroll, identity::Identity, tls},
};
use rcgen::ExtendedKeyUsagePurpose;
use tonic::Status;

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

#[tokio::test]
async fn a_token_gives_an_agent_one_identity() {
    let (ca, dir) = (Ca::new(), tempfile::tempdir().unwrap());
    let node = good_node(&ca).await;
    // The first answer is an error that can pass, so the agent sends the same request again.
    *node.enroller.refusal.lock() = Some(Status::unavailable("no quorum"));
    let pki = dir.path().join("pki");
    let identity = enroll(&pki, &ca.token(), std::slice::from_ref(&node.address), "").await.unwrap();
    assert_eq!(identity.worker_id, "w-7");
    let asked = node.enroller.asked.lock().clone();
    assert_eq!((asked.len(), asked[0].nonce.len()), (2, 16));
    assert_eq!(asked[0], asked[1]);
    assert_eq!(mode(&pki), 0o700);
    let mut files: Vec<_> = pki.read_dir().unwrap().map(|entry| entry.unwrap()).collect();
    files.sort_by_key(std::fs::DirEntry::file_name);
    assert_eq!(
        files.iter().map(std::fs::DirEntry::file_name).collect::<Vec<_>>(),
        ["ca.pem", "cert.pem", "key.pem", "token"]
    );
    assert!(files.iter().all(|file| mode(&file.path()) == 0o600));

    let loaded = Identity::load(&pki).unwrap().unwrap();
    loaded.check_token("no token at all").unwrap();
    loaded.check_token(&ca.token()).unwrap();
    assert_eq!(loaded.check_token(&Ca::new().token()).unwrap_err().code, 2);
    // With this identity, the agent can connect to a node of its cluster, but not to one of another cluster.
    let config = tls::client_config(loaded).unwrap();
    tls::connect(&node.address, Arc::clone(&config)).await.unwrap();
    let other = Ca::new();
    let foreign = good_node(&other).await;
    tls::connect(&foreign.address, config).await.unwrap_err();
}

async fn refused(ca: &Ca, node: &Node) -> FatalError {
    let dir = tempfile::tempdir().unwrap();
    let pki = dir.path().join("pki");
    let exit = enroll(&pki, &ca.token(), std::slice::from_ref(&node.address), "").await.err().unwrap();
    assert!(!pki.exists(), "no files are left");
    exit
}

#[tokio::test]
async fn a_refused_enrolment_has_a_clear_message_and_leaves_no_files() {
    let ca = Ca::new();
    let node = good_node(&ca).await;
    *node.enroller.refusal.lock() = Some(Status::permission_denied("the token has been used"));
    assert_eq!(refused(&ca, &node).await, FatalError::not_allowed("enrollment refused: the token has been used"));
    *node.enroller.refusal.lock() = Some(Status::invalid_argument("csr"));
    assert_eq!(refused(&ca, &node).await.code, 2);
}

#[tokio::test]
async fn another_ca_never_sees_the_token() {
    let (ca, other) = (Ca::new(), Ca::new());
    let node = good_node(&other).await;
    let exit = refused(&ca, &node).await;
    assert_eq!(exit.code, 2);
    assert!(exit.message.contains("another cluster"), "{exit}");
    assert!(node.enroller.asked.lock().is_empty());
}

#[tokio::test]
async fn an_agent_trusts_only_server_certificates_of_nodes() {
    let ca = Ca::new();
    let cases =
        [("spiffe://c/agent/1", ExtendedKeyUsagePurpose::ServerAuth), (NODE_URI, ExtendedKeyUsagePurpose::ClientAuth)];
    for (uri, usage) in cases {
        let node = node(&ca, ca.server(uri, usage)).await;
        let token = ca.token().parse().unwrap();
        let (config, verifier) = tls::enrolling_config(&token).unwrap();
        tls::connect(&node.address, config).await.unwrap_err();
        assert!(!verifier.mismatched(), "the CA is the right one");
    }
}
