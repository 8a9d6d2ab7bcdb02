//! Prepares a data directory: as the founder of a cluster (`init`), or as a new member of one (`join`). With the files
//! that `hodei-node bootstrap` creates, a node chooses between the two by itself ([`crate::startup::bootstrap`]).
//!
//! `identity.toml` is written last. After a crash before that, the directory is not prepared, and the command can be
//! repeated. `init` then begins anew. `join` repeats the same request, and the cluster answers it with the same id.
//! That is why key and nonce are on disk before the token is sent to anybody.

use std::time::Duration;

use async_recursion::async_recursion as boxed;
use hodei_client::{
    enroll::{self, CompletedEnrollment, EnrollmentError, certificate_error},
    failure::Failure,
    files::Files,
    net::tls,
    pki::{ca::SigningCa, subject::Subject},
};
use hodei_common::{base32, durable, pem::generate_key, request, token::Token};
use hodei_state::{
    FEATURE_LEVEL,
    ids::{Caller, ClusterId, Role, UserId},
};
use uuid::Uuid;

use crate::{
    data_dir::{DataDir, Founder, Identity},
    pki::credentials,
    secrets,
    startup::recovery,
};

/// Creates a cluster: its id, its CA, node 1 and the first administrator.
pub fn found_cluster(dir: &DataDir) -> Result<Identity, Failure> {
    let cluster = ClusterId(Uuid::now_v7().as_u128());
    let ca = SigningCa::create(cluster).map_err(certificate_error)?;
    let founder = write_admin(dir, &ca, cluster)?;
    found_cluster_with(dir, cluster, &ca, founder)
}

/// Creates node 1 of a cluster whose CA and first administrator exist already.
pub fn found_cluster_with(
    dir: &DataDir,
    cluster: ClusterId,
    ca: &SigningCa,
    founder: Founder,
) -> Result<Identity, Failure> {
    recovery::discard(dir)?;
    let node_key = generate_key().map_err(certificate_error)?;
    let node = ca.issue(credentials::node_subject(cluster, 1), &node_key).map_err(certificate_error)?;

    credentials::write_ca(dir, ca)?;
    dir.write("pki/node.key", node_key.serialize_pem().as_bytes(), durable::SECRET)?;
    dir.write("pki/node.pem", node.as_bytes(), durable::PUBLIC)?;
    let secrets = credentials::secrets_key_text(&secrets::new_key());
    dir.write(credentials::SECRETS_KEY, secrets.as_bytes(), durable::SECRET)?;

    let identity = Identity {
        cluster_id: cluster,
        node_id: 1,
        start_counter: 0,
        log_begun: false,
        level: FEATURE_LEVEL,
        founder: Some(founder),
    };
    dir.write_identity(&identity)?;
    Ok(identity)
}

/// Writes the identity of the first administrator to `admin/`, and returns the record that the founder needs.
pub fn write_admin(dir: &Files, ca: &SigningCa, cluster: ClusterId) -> Result<Founder, Failure> {
    let (admin, key) = new_admin(dir, ca, cluster)?;
    Ok(Founder { admin, admin_key: base32::encode(&key), tokens: Vec::new() })
}

/// Writes a new identity to `admin/`, and returns its id and the hash of its key.
pub(crate) fn new_admin(dir: &Files, ca: &SigningCa, cluster: ClusterId) -> Result<(UserId, [u8; 32]), Failure> {
    let admin = UserId(Uuid::now_v7().as_u128());
    let key = generate_key().map_err(certificate_error)?;
    let certificate = ca.issue(Subject { cluster, caller: Caller::Admin(admin) }, &key).map_err(certificate_error)?;
    dir.write("admin/key.pem", key.serialize_pem().as_bytes(), durable::SECRET)?;
    dir.write("admin/cert.pem", certificate.as_bytes(), durable::PUBLIC)?;
    dir.write("admin/ca.pem", ca.bundle_pem().as_bytes(), durable::PUBLIC)?;
    Ok((admin, request::key_hash(&key)))
}

/// The files that let a joining node repeat its request after a crash.
const ENROLLMENT_FILES: enroll::EnrollmentFiles =
    enroll::EnrollmentFiles { key: "pki/node.key", nonce: "pki/enrolment.toml" };

/// Checks that a prepared directory belongs to the cluster that a token names.
///
/// # Errors
/// Bad input: it belongs to another cluster.
pub fn check_token(dir: &DataDir, token: &Token) -> Result<(), Failure> {
    // Search the node's own chain too, because it also has the CAs that were removed, and the token may name one.
    let pem = dir.read("pki/ca.pem")?.unwrap_or_default() + "\n" + &dir.read_pem("pki/node.pem")?.unwrap_or_default();
    let known = tls::certificates("ca.pem", pem.as_bytes()).map_err(|error| Failure::other(error.to_string()))?;
    if known.iter().any(|ca| hodei_common::sha256(ca) == token.ca_hash) {
        return Ok(());
    }

    Err(Failure::bad_input(format!(
        "the data directory {} belongs to another cluster than the token",
        dir.path().display()
    )))
}

/// Whether an earlier process has begun to join, and may have been admitted.
pub fn has_begun_joining(dir: &DataDir) -> bool {
    dir.join(ENROLLMENT_FILES.nonce).exists()
}

/// Becomes a member of the token's cluster.
///
/// # Errors
/// See [`enroll::exchange`]; a token for another role is not allowed. After a definite refusal, [`DataDir::discard`]
/// removes what is left.
#[boxed]
pub async fn join(
    dir: &DataDir,
    addresses: &[String],
    token: &Token,
    advertise: &str,
    timeout: Duration,
) -> Result<Identity, EnrollmentError> {
    if token.role != Role::Node {
        let is_user = matches!(token.role, Role::User | Role::Admin);
        let hint = if is_user { ". To use the cluster with this token, run `hodei-node enroll`" } else { "" };
        let message = format!("the token is for role {}; joining requires a token for role node{hint}", token.role);
        return Err(Failure::not_allowed(message).into());
    }

    recovery::discard(dir)?;
    let admitted = enroll::exchange(dir, ENROLLMENT_FILES, addresses, token, advertise, timeout).await?;
    // The cluster counts this node as a member now. If writing fails, a retry needs the enrollment files, so keep them.
    persist_admission(dir, &admitted).map_err(|failure| EnrollmentError { failure, keep_files: true })
}

fn persist_admission(dir: &DataDir, admitted: &CompletedEnrollment) -> Result<Identity, Failure> {
    let invalid = |reason: String| Failure::other(format!("invalid response from the cluster: {reason}"));
    let answer = &admitted.response;
    let ca = SigningCa::load(&answer.ca_bundle_pem, &answer.ca_key_pem).map_err(|error| invalid(error.to_string()))?;
    let Caller::Node(node_id) = admitted.subject.caller else {
        return Err(invalid("the certificate is not a node certificate".into()));
    };
    let secrets_key = answer.secrets_key.as_slice().try_into();
    let secrets_key = secrets_key.map_err(|_| invalid("invalid secrets key".into()))?;

    let cluster_id = admitted.subject.cluster;
    let level = admitted.level;
    let identity = Identity { cluster_id, node_id, start_counter: 0, log_begun: false, level, founder: None };

    credentials::write_ca(dir, &ca)?;
    dir.write(credentials::SECRETS_KEY, credentials::secrets_key_text(secrets_key).as_bytes(), durable::SECRET)?;
    dir.write("pki/node.pem", answer.certificate_pem.as_bytes(), durable::PUBLIC)?;
    dir.write_toml("peers.toml", &hodei_client::pki::address_book::AddressBook::of(&answer.members, node_id))?;
    dir.write_identity(&identity)?;

    // The directory is prepared now, so it does no harm if this file stays.
    let _ = durable::remove(&dir.join(ENROLLMENT_FILES.nonce));
    Ok(identity)
}
