//! Enrollment: the agent exchanges a token for a certificate, once.
//!
//! Before the agent sends anything, its key and a nonce are on disk. It sends the same request until it gets an answer.
//! The node ties token, nonce and key together, so if an answer was lost, the same request succeeds again. The token is
//! sent only over a connection whose other side has proven to be a node of the cluster that the token names.

use std::{error::Error as _, fs, path::Path, time::Duration};

use hodei_common::{pem::generate_key, request, retry::Backoff, role::Role, token::Token, verify::CaMismatch};
use hodei_proto::v1::{EnrollRequest, EnrollResponse};
use prost::Message as _;
use rand::Rng as _;
use rcgen::KeyPair;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};

use super::{
    VERSION,
    identity::Identity,
    rpc,
    servers::{MIN_DELAY_SHARE, RECONNECT_BACKOFF},
    tls,
};
use crate::{
    host::{disk, error::FatalError},
    store::data_dir::{CA, CERT, KEY},
};

const NONCE_FILE: &str = "nonce";
/// The file with the SHA-256 of the token that this agent enrolled with. A removed agent can enroll again only with a
/// different token.
const TOKEN_FILE: &str = "token";
/// How long the agent retries before it gives up.
const ENROLL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long one request may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A node drops requests if too many agents enroll at once. The agent then backs off with full jitter.
const OVERLOAD_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(16));
/// The highest feature level that this binary supports.
const FEATURE_LEVEL: u32 = 1;

/// The key, and the request that is sent on each try.
struct PendingEnrollment {
    key: KeyPair,
    request: EnrollRequest,
}

/// Enrolls with any of `servers`, and stores the new identity in `pki`.
pub async fn enroll(pki: &Path, token: &str, servers: &[String], worker_id: &str) -> Result<Identity, FatalError> {
    let token = parse_token(token)?;
    let pending = prepare(pki, &token, worker_id).map_err(|error| unwritable(pki, &error))?;

    match request_with_retries(&token, &pending.request, servers).await {
        Ok(response) => store(pki, &token, &pending.key, &response),
        Err(exit) => {
            if exit.code != crate::host::error::UNREACHABLE {
                // After a definite refusal, key and nonce are of no use. If the outcome is unknown, the next try needs
                // them.
                let _ = fs::remove_dir_all(pki);
            }
            Err(exit)
        }
    }
}

/// Whether `token` differs from the token that this agent enrolled with. Only a new token shows that the operator
/// wants a removed agent back: the old one may be reusable, and may still be in a unit file. False for agents of
/// version 0.1.0, which did not record their token.
pub fn is_new_token(pki: &Path, token: &Token) -> bool {
    let known = disk::read_if_there(&pki.join(TOKEN_FILE)).ok().flatten();
    known.is_some_and(|known| known != token.secret_hash())
}

/// Parses a token, which must have the agent role.
pub fn parse_token(text: &str) -> Result<Token, FatalError> {
    let token: Token = text.parse().map_err(|error| FatalError::bad_input(format!("token: {error}")))?;
    match token.role {
        Role::Agent => Ok(token),
        role => Err(FatalError::not_allowed(format!(
            "the token is for the role {role}; create one for an agent with `token create --role agent`"
        ))),
    }
}

fn unwritable(pki: &Path, error: &std::io::Error) -> FatalError {
    FatalError::bad_input(format!("{}: {error}", pki.display()))
}

/// Reads the key and the nonce of an earlier try, or creates them. Both are durable before this returns.
fn prepare(pki: &Path, token: &Token, worker_id: &str) -> std::io::Result<PendingEnrollment> {
    disk::create_dir(pki, 0o700)?;
    let (key, nonce) = load_or_create_key_and_nonce(pki)?;

    let request = EnrollRequest {
        token: token.reveal(),
        nonce,
        csr_der: request::create(&key).map_err(std::io::Error::other)?,
        address: String::new(),
        version: VERSION.to_owned(),
        worker_id: worker_id.to_owned(),
        feature_level: FEATURE_LEVEL,
    };
    Ok(PendingEnrollment { key, request })
}

fn load_or_create_key_and_nonce(pki: &Path) -> std::io::Result<(KeyPair, Vec<u8>)> {
    let key_path = pki.join(KEY);
    let nonce_path = pki.join(NONCE_FILE);

    let parse_key = |pem: &[u8]| KeyPair::from_pem(std::str::from_utf8(pem).ok()?).ok();
    let stored_key = disk::read_if_there(&key_path)?.and_then(|pem| parse_key(&pem));
    let stored_nonce = disk::read_if_there(&nonce_path)?;
    if let (Some(key), Some(nonce)) = (stored_key, stored_nonce) {
        return Ok((key, nonce));
    }

    let key = generate_key().map_err(std::io::Error::other)?;
    let mut nonce = vec![0; 16];
    rand::rng().fill_bytes(&mut nonce);
    disk::write_durably(&key_path, key.serialize_pem().as_bytes())?;
    disk::write_durably(&nonce_path, &nonce)?;
    if let Some(parent) = pki.parent() {
        disk::sync_dir(parent)?;
    }
    Ok((key, nonce))
}

async fn request_with_retries(
    token: &Token,
    request: &EnrollRequest,
    servers: &[String],
) -> Result<EnrollResponse, FatalError> {
    let deadline = Instant::now() + ENROLL_TIMEOUT;
    let mut backoff = RECONNECT_BACKOFF;
    let mut overload_backoff = OVERLOAD_BACKOFF;
    let mut last_error = "no server is configured".to_owned();

    while !servers.is_empty() && Instant::now() < deadline {
        for server in servers {
            match request_once(token, request, server).await {
                Ok(response) => return Ok(response),
                Err(EnrollError::Fatal(exit)) => return Err(exit),
                Err(EnrollError::Retryable(reason)) => last_error = format!("{server}: {reason}"),
                Err(EnrollError::Dropped(reason)) => {
                    last_error = format!("{server}: {reason}");
                    tokio::time::sleep(overload_backoff.next_jittered(0.0)).await;
                }
            }
        }

        tracing::info!(reason = last_error, "not enrolled yet; retrying");
        tokio::time::sleep(backoff.next_jittered(MIN_DELAY_SHARE)).await;
    }
    Err(FatalError::unreachable(format!("no node could enroll this agent: {last_error}")))
}

enum EnrollError {
    Fatal(FatalError),
    Retryable(String),
    /// The node has accepted the connection, and closed it without an answer.
    Dropped(String),
}

async fn request_once(token: &Token, request: &EnrollRequest, server: &str) -> Result<EnrollResponse, EnrollError> {
    let (config, verifier) = tls::enrolling_config(token).map_err(EnrollError::Fatal)?;
    let channel = tls::connect(server, config).await.map_err(|error| match verifier.mismatched() {
        true => EnrollError::Fatal(FatalError::bad_input(format!("{server}: {CaMismatch}"))),
        false => EnrollError::Retryable(error.to_string()),
    })?;

    let answer = timeout(REQUEST_TIMEOUT, rpc::unary(channel, rpc::ENROLL, request.encode_to_vec())).await;
    let answer = answer.map_err(|_| EnrollError::Retryable("no answer in time".to_owned()))?;
    answer.and_then(rpc::decode).map_err(|status| classify(&status))
}

/// Classifies a failed request. The agent retries if the outcome is unknown or may change.
fn classify(status: &Status) -> EnrollError {
    let message = format!("enrollment refused: {}", status.message());
    match status.code() {
        Code::PermissionDenied | Code::Unauthenticated => EnrollError::Fatal(FatalError::not_allowed(message)),
        Code::InvalidArgument => EnrollError::Fatal(FatalError::bad_input(message)),
        Code::NotFound | Code::AlreadyExists | Code::FailedPrecondition | Code::OutOfRange | Code::Unimplemented => {
            EnrollError::Fatal(FatalError::other(message))
        }
        _ if status.source().is_some() => EnrollError::Dropped(status.message().to_owned()),
        _ => EnrollError::Retryable(status.message().to_owned()),
    }
}

fn store(pki: &Path, token: &Token, key: &KeyPair, response: &EnrollResponse) -> Result<Identity, FatalError> {
    let key_pem = key.serialize_pem();
    let ca = response.ca_bundle_pem.as_bytes();
    let cert = response.certificate_pem.as_bytes();
    let identity = Identity::from_pem(ca, cert, key_pem.as_bytes())
        .map_err(|reason| FatalError::other(format!("invalid enrollment response: {reason}")))?;

    let written = disk::write_durably(&pki.join(TOKEN_FILE), &token.secret_hash())
        .and_then(|()| disk::write_durably(&pki.join(CA), ca))
        .and_then(|()| disk::write_durably(&pki.join(CERT), cert));
    written.map_err(|error| unwritable(pki, &error))?;

    // The nonce is of no further use, and does no harm if it stays.
    let _ = fs::remove_file(pki.join(NONCE_FILE));
    Ok(identity)
}
