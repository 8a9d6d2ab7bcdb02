//! Exchanges a token for a certificate, for nodes that join and for users who enroll.
//!
//! The key and a nonce are on disk before the token is sent to anybody, and the same request is sent until it is
//! answered. The cluster binds the token to this nonce and key. So if an answer was lost, the request can be repeated,
//! by this process or by the next one. The token is only sent to a node that has proven that it belongs to the token's
//! cluster.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use hodei_api_types::error;
use hodei_common::{base32, durable, pem::generate_key, request, token::Token, verify::NodeVerifier};
use hodei_proto::v1::{EnrollRequest, EnrollResponse};
use hodei_state::{FEATURE_LEVEL, level::FIRST_LEVEL};
use rand::Rng as _;
use rcgen::KeyPair;
use rustls::ClientConfig;
use serde::{Deserialize, Serialize};
use tokio::time::{self, Instant, sleep};

use crate::{
    Client,
    failure::{self, Failure},
    files::Files,
    net::{connector, tls},
    pki::subject::{CertifiedIdentity, Subject},
};

/// How long to wait between rounds over the addresses while no node can be reached.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);

/// The names of the files that let an enrollment resume, relative to its directory.
#[derive(Clone, Copy, Debug)]
pub struct EnrollmentFiles {
    /// The private key, which is kept after the enrollment.
    pub key: &'static str,
    /// The nonce, which is removed once the identity is written.
    pub nonce: &'static str,
}

/// A failed enrollment.
#[derive(Debug)]
pub struct EnrollmentError {
    pub failure: Failure,
    /// Whether the key and the nonce must be kept, because the cluster may have accepted them in this attempt or an
    /// earlier one.
    pub keep_files: bool,
}

impl From<Failure> for EnrollmentError {
    fn from(failure: Failure) -> Self {
        Self { keep_files: failure.exit == failure::code::UNKNOWN, failure }
    }
}

pub struct CompletedEnrollment {
    /// The subject of the new certificate, which was checked against the key.
    pub subject: Subject,
    /// The cluster's response. Its CAs include the one that the token names.
    pub response: EnrollResponse,
    pub level: u32,
}

/// The state of an unfinished enrollment on disk, besides its key.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct NonceFile {
    /// The hash of the token's CA, in base 32.
    authority: String,
    /// In base 32.
    nonce: String,
}

/// The key and nonce that all requests of one enrollment share.
struct Attempt {
    key: KeyPair,
    nonce: [u8; 16],
    /// Whether the key and nonce were read from the files of an earlier process.
    resumed: bool,
}

/// The error for a failure to create a key or a signing request.
pub fn certificate_error(error: impl std::fmt::Display) -> Failure {
    Failure::other(format!("cannot create a certificate: {error}"))
}

/// Enrolls with `token` through any of `addresses` within `timeout`. `address` is a node's advertised address, and is
/// empty for users.
///
/// # Errors
/// Bad input (an address of another cluster, a directory that is not writable), not allowed (the token is refused),
/// unreachable, or unknown. The files with these `names` can then be deleted, unless [`EnrollmentError::keep_files`] is
/// set.
pub fn exchange<'a>(
    files: &'a Files,
    names: EnrollmentFiles,
    addresses: &'a [String],
    token: &'a Token,
    address: &'a str,
    timeout: Duration,
) -> BoxFuture<'a, Result<CompletedEnrollment, EnrollmentError>> {
    Box::pin(async move {
        let attempt = Attempt::begin_or_resume(files, names, token)?;
        // A resumed enrollment may have succeeded earlier, so keep its files even if the cluster is unreachable now.
        let enrollment_error = |failure: Failure| EnrollmentError {
            keep_files: failure.exit == failure::code::UNKNOWN
                || (attempt.resumed && failure.exit == failure::code::UNREACHABLE),
            failure,
        };

        // Trust only the CA whose hash is in the token, and verify a node before revealing the token to it.
        let pin = NodeVerifier::pinned(token.ca_hash);
        wait_for_node(addresses, &pin, timeout).await.map_err(enrollment_error)?;

        let mut message = EnrollRequest {
            token: token.reveal(),
            nonce: attempt.nonce.to_vec(),
            csr_der: request::create(&attempt.key).map_err(certificate_error)?,
            address: address.to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            worker_id: String::new(),
            // Start with the lowest level. The loop below raises it until it reaches the cluster's level.
            feature_level: FIRST_LEVEL,
        };
        attempt.save(files, names, token)?;

        let client = Client::new(addresses.to_vec(), pinned_tls_config(&pin)?, timeout);
        let answer = loop {
            let result = with_reminders(client.write(&message)).await;
            let is_level_rejected = result.as_ref().is_err_and(|failure| failure.code == error::code::FEATURE_LEVEL);
            if is_level_rejected && message.feature_level < FEATURE_LEVEL {
                message.feature_level += 1;
            } else {
                break result.map_err(enrollment_error)?;
            }
        };

        let subject = check(token, &attempt, &answer).map_err(|reason| EnrollmentError {
            failure: Failure::other(format!("invalid enrollment response from the cluster: {reason}")),
            keep_files: true,
        })?;
        Ok(CompletedEnrollment { subject, response: answer, level: message.feature_level })
    })
}

fn pinned_tls_config(pin: &Arc<NodeVerifier>) -> Result<Arc<ClientConfig>, Failure> {
    pin.client_config(None).map(Arc::new).map_err(|error| Failure::other(error.to_string()))
}

/// Waits until a node proves that it belongs to the token's cluster. Nothing is written or sent before that.
async fn wait_for_node(addresses: &[String], pin: &Arc<NodeVerifier>, timeout: Duration) -> Result<(), Failure> {
    let deadline = Instant::now() + timeout;
    let tls = pinned_tls_config(pin)?;
    let mut last_error = String::new();
    let mut remind_at = Instant::now() + REMINDER_INTERVAL;

    loop {
        for address in addresses {
            match connector::connect(address, tls::ANY_NODE, tls.clone()).await {
                Ok(_) => return Ok(()),
                Err(_) if pin.mismatched() => {
                    return Err(Failure::bad_input(format!(
                        "{address} belongs to another cluster than the token: its CA is not the one that the token names"
                    )));
                }
                Err(error) => last_error = format!("{address}: {error}"),
            }
        }

        if Instant::now() >= deadline {
            return Err(Failure::unreachable(format!("no node of the cluster can be reached: {last_error}")));
        }
        if Instant::now() >= remind_at {
            remind_at += REMINDER_INTERVAL;
            tracing::info!("waiting: no node of the cluster can be reached yet: {last_error}");
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Awaits a request, and logs a reminder at intervals until it completes.
async fn with_reminders<T>(request: impl Future<Output = T>) -> T {
    let mut request = pin!(request);
    loop {
        match time::timeout(REMINDER_INTERVAL, &mut request).await {
            Ok(answer) => return answer,
            Err(_) => tracing::info!("waiting: enrollment needs a quorum, and the cluster has none yet"),
        }
    }
}

impl Attempt {
    /// Resumes an enrollment whose response was lost, or generates a new key and nonce.
    fn begin_or_resume(files: &Files, names: EnrollmentFiles, token: &Token) -> Result<Self, Failure> {
        let saved = files.read_toml::<NonceFile>(names.nonce)?;
        let nonce = saved
            .filter(|saved| saved.authority == base32::encode(&token.ca_hash))
            .and_then(|saved| base32::decode(&saved.nonce));
        if let (Some(nonce), Some(pem)) = (nonce, files.read(names.key)?) {
            return Ok(Self { key: KeyPair::from_pem(&pem).map_err(certificate_error)?, nonce, resumed: true });
        }

        let mut nonce = [0; 16];
        rand::rng().fill_bytes(&mut nonce);
        Ok(Self { key: generate_key().map_err(certificate_error)?, nonce, resumed: false })
    }

    /// Writes the key before the nonce, so that a nonce on disk always has its key.
    fn save(&self, files: &Files, names: EnrollmentFiles, token: &Token) -> Result<(), Failure> {
        if self.resumed {
            return Ok(());
        }
        files.write(names.key, self.key.serialize_pem().as_bytes(), durable::SECRET)?;
        let nonce_file = NonceFile { authority: base32::encode(&token.ca_hash), nonce: base32::encode(&self.nonce) };
        files.write_toml(names.nonce, &nonce_file)
    }
}

/// Checks that the response matches the token and the key, and returns the new certificate's subject.
fn check(token: &Token, attempt: &Attempt, answer: &EnrollResponse) -> Result<Subject, String> {
    let certificates = |what, pem: &str| tls::certificates(what, pem.as_bytes()).map_err(|error| error.to_string());
    let cas = certificates("authorities", &answer.ca_bundle_pem)?;
    if !cas.iter().any(|ca| hodei_common::sha256(ca) == token.ca_hash) {
        return Err("its CA does not match the token".into());
    }

    let chain = certificates("certificate", &answer.certificate_pem)?;
    let certified = CertifiedIdentity::read(&chain[0]).map_err(|error| error.to_string())?;
    if certified.key != request::key_hash(&attempt.key) {
        return Err("the certificate is for a different key".into());
    }

    let role = crate::pki::subject::role(certified.subject.caller);
    if role != token.role {
        return Err(format!("the certificate is for role {role}"));
    }
    Ok(certified.subject)
}
