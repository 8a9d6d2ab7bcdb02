//! Clients that use one-time tokens. Several parties race for a token at several nodes, and on both sides of a network
//! cut. Parties repeat their requests, and also use tokens that are old, revoked or expired.

use std::{collections::VecDeque, time::Duration};

use futures::future::join_all;
use hodei_common::pem::generate_key;
use hodei_proto::v1::{CreateTokenRequest, EnrollRequest, EnrollResponse, RevokeTokenRequest, Role, StatusRequest};
use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};
use rcgen::{CertificateParams, PublicKeyData as _};
use sha2::{Digest as _, Sha256};
use tokio::time::{Instant, sleep_until};
use tonic::Status;
use uuid::Uuid;

use crate::{
    context::{NodeEndpoint, RunContext, within},
    history::{CreateToken, Enroll, EnrollReply, Reply, Request},
};

const TOKEN_INTERVAL: Duration = Duration::from_millis(1_500);
/// How many times a party sends its enrolment at most.
const MAX_TRIES: u32 = 3;
/// How long most tokens are valid: longer than a run, and shorter than most jumps of a clock.
pub(super) const LONG_TTL: Duration = Duration::from_secs(900);
/// The lifetime of the tokens that must expire during the run.
const SHORT_TTL: Duration = Duration::from_secs(4);
/// The time after which a token with [`SHORT_TTL`] has certainly expired, even if the clocks of leaders differ a
/// little.
const EXPIRY_DELAY: Duration = Duration::from_secs(6);
/// How many tokens are kept for later.
const SAVED_TOKENS: usize = 3;

/// A party that wants to enroll, with its key.
#[derive(Debug)]
pub(super) struct Party {
    nonce: [u8; 16],
    request: Vec<u8>,
    public_key: String,
    /// The private key, as PEM.
    pub(super) key: String,
}

impl Party {
    pub(super) fn new(rng: &mut SmallRng) -> Self {
        let key = generate_key().expect("a key can be made");
        let request = CertificateParams::default().serialize_request(&key).expect("a key can sign");
        let mut nonce = [0; 16];
        rng.fill_bytes(&mut nonce);
        Self {
            nonce,
            request: request.der().to_vec(),
            public_key: hex(&Sha256::digest(key.subject_public_key_info())),
            key: key.serialize_pem(),
        }
    }

    /// The request to enroll with a token.
    pub(super) fn request(&self, token: &Token) -> EnrollRequest {
        EnrollRequest {
            token: token.text.clone(),
            nonce: self.nonce.to_vec(),
            csr_der: self.request.clone(),
            ..EnrollRequest::default()
        }
    }
}

/// The properties of a token to create.
#[derive(Clone, Copy, Debug)]
pub(super) struct NewToken {
    pub(super) role: Role,
    pub(super) uses: u32,
    pub(super) ttl: Duration,
}

#[derive(Debug)]
pub(super) struct Token {
    /// The token's id, which is not secret.
    id: String,
    /// The token itself, as parties use it.
    text: String,
}

/// Creates and uses one token after the other, until the run is quiet.
pub async fn race(context: RunContext) {
    let (proc, mut rng) = context.process();
    // The parties ask at the same time, so each needs a process number of its own.
    let procs = [context.process().0, context.process().0, context.process().0];
    let mut kept = VecDeque::new();

    while !context.is_quiet() {
        let uses = if rng.random_bool(0.2) { 2 } else { 1 };
        let ttl = if rng.random_bool(0.15) { SHORT_TTL } else { LONG_TTL };
        let endpoint = context.any_node(&mut rng);
        if let Ok(token) = create(&context, proc, endpoint, NewToken { role: Role::User, uses, ttl }, &mut rng).await {
            contest(&context, proc, procs, &token, ttl, &mut rng).await;
        }

        use_aged_token(&context, proc, &mut kept, &mut rng).await;
        RunContext::pause(&mut rng, TOKEN_INTERVAL).await;
    }
}

/// Lets up to three parties race for a new token. Afterwards, sometimes tries the token when it has expired or is revoked.
async fn contest(
    context: &RunContext,
    proc: u32,
    party_procs: [u32; 3],
    token: &Token,
    ttl: Duration,
    rng: &mut SmallRng,
) {
    let created = Instant::now();
    let parties: Vec<Party> = (0..rng.random_range(1..=3)).map(|_| Party::new(rng)).collect();
    let mut enrolments = Vec::new();
    for (party, proc) in parties.iter().zip(party_procs) {
        enrolments.push(enroll_with_retries(context, proc, token, party, None, SmallRng::from_rng(rng)));
    }
    join_all(enrolments).await;

    // Use a short-lived token again after it has expired. Revoke some of the other tokens, and then use them.
    if ttl == SHORT_TTL {
        sleep_until(created + EXPIRY_DELAY).await;
        // A party that was admitted in time is admitted again. A new party must be refused.
        for party in [&parties[0], &Party::new(rng)] {
            let _ = enroll(context, proc, context.any_node(rng), token, party).await;
        }
    } else if rng.random_bool(0.25) {
        revoke(context, proc, context.any_node(rng), &token.id).await;
        let _ = enroll(context, proc, context.any_node(rng), token, &Party::new(rng)).await;
    }
}

/// Saves a new token for later, and uses the oldest saved one. That token must still be valid, even if a node's clock
/// has jumped meanwhile.
async fn use_aged_token(context: &RunContext, proc: u32, kept: &mut VecDeque<Token>, rng: &mut SmallRng) {
    let wanted = NewToken { role: Role::User, uses: 1, ttl: LONG_TTL };
    kept.extend(create(context, proc, context.any_node(rng), wanted, rng).await.ok());
    if kept.len() > SAVED_TOKENS
        && let Some(token) = kept.pop_front()
    {
        let _ = enroll(context, proc, context.any_node(rng), &token, &Party::new(rng)).await;
    }
}

/// Creates tokens while the network is whole, and lets parties on both sides of each cut race for them.
pub async fn race_across_cuts(context: RunContext) {
    let (proc, mut rng) = context.process();
    let procs = [proc, context.process().0];
    let new_token = NewToken { role: Role::User, uses: 1, ttl: LONG_TTL };
    let mut saved_tokens: Vec<Token> = Vec::new();

    while !context.is_quiet() {
        match (context.cut_sides(), saved_tokens.pop()) {
            // During a cut, one party on each side uses the same token.
            (Some(sides), Some(token)) => {
                let parties = [Party::new(&mut rng), Party::new(&mut rng)];
                let mut enrolments = Vec::new();
                for ((party, side), proc) in parties.iter().zip(&sides).zip(procs) {
                    let rng = SmallRng::from_rng(&mut rng);
                    enrolments.push(enroll_with_retries(&context, proc, &token, party, Some(side.as_slice()), rng));
                }
                join_all(enrolments).await;
            }

            // The saved tokens are used up, so wait until the cut is healed.
            (Some(_), None) => {}

            // Without a cut, stock up on tokens for the next one.
            (None, token) => {
                saved_tokens.extend(token);
                if saved_tokens.len() < SAVED_TOKENS {
                    saved_tokens
                        .extend(create(&context, proc, context.any_node(&mut rng), new_token, &mut rng).await.ok());
                }
            }
        }
        RunContext::pause(&mut rng, TOKEN_INTERVAL / 6).await;
    }
}

/// Enrolls a party until there is an answer, and sometimes once more. Each try goes to any node, or to any of the nodes
/// in `side`.
async fn enroll_with_retries(
    context: &RunContext,
    proc: u32,
    token: &Token,
    party: &Party,
    side: Option<&[NodeEndpoint]>,
    mut rng: SmallRng,
) {
    for _ in 0..MAX_TRIES {
        let of_side = side.and_then(|endpoints| endpoints.choose(&mut rng)).copied();
        let endpoint = of_side.unwrap_or_else(|| context.any_node(&mut rng));
        let answer = enroll(context, proc, endpoint, token, party).await;
        if answer.is_ok() && rng.random_bool(0.6) {
            return;
        }
        RunContext::pause(&mut rng, TOKEN_INTERVAL / 8).await;
    }
}

pub(super) async fn create(
    context: &RunContext,
    proc: u32,
    endpoint: NodeEndpoint,
    NewToken { role, uses, ttl }: NewToken,
    rng: &mut SmallRng,
) -> Result<Token, Status> {
    let id = Uuid::now_v7().to_string();
    let mut secret = [0; 32];
    rng.fill_bytes(&mut secret);
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);

    let asked = CreateToken { uses, ttl_ms: Some(ttl_ms) };
    let open = context.history().invoke(proc, endpoint.id, &id, Request::CreateToken(asked));
    let secret_sha256 = Sha256::digest(secret).to_vec();
    let request =
        CreateTokenRequest { role: role.into(), ttl_ms, uses, id: id.clone(), secret_sha256, ..Default::default() };
    let mut client = context.client(endpoint, proc).cluster();
    let answer = within(client.create_token(RunContext::ask(request))).await.map(tonic::Response::into_inner);
    open.answer(&answer, |_| (Reply::CreateToken, None));

    answer.map(|made| Token { text: format!("hodei1.{}.{}.{}", role_name(role), made.ca_hash, base32(&secret)), id })
}

async fn revoke(context: &RunContext, proc: u32, endpoint: NodeEndpoint, id: &str) {
    let open = context.history().invoke(proc, endpoint.id, id, Request::RevokeToken);
    let request = RevokeTokenRequest { id: id.to_owned() };
    let mut client = context.client(endpoint, proc).cluster();
    let answer = within(client.revoke_token(RunContext::ask(request))).await.map(tonic::Response::into_inner);
    open.answer(&answer, |done| (Reply::RevokeToken, done.position));
}

pub(super) async fn enroll(
    context: &RunContext,
    proc: u32,
    endpoint: NodeEndpoint,
    token: &Token,
    party: &Party,
) -> Result<EnrollResponse, Status> {
    // A node counts a deadline from the request's arrival, so connect first. It refuses this call, which has no identity.
    let mut client = context.client_without_identity(endpoint).cluster();
    let _ = within(client.status(RunContext::ask(StatusRequest::default()))).await;

    let asked = Enroll { nonce: hex(&party.nonce), public_key: party.public_key.clone() };
    let open = context.history().invoke(proc, endpoint.id, &token.id, Request::Enroll(asked));
    let answer = within(client.enroll(RunContext::ask(party.request(token)))).await.map(tonic::Response::into_inner);
    open.answer(&answer, |done| (Reply::Enroll(EnrollReply { identity: identity(done) }), done.position));
    answer
}

/// The identity that was given out: `role/id`.
pub(super) fn identity(response: &EnrollResponse) -> String {
    response.identity.as_ref().map_or_default(|identity| format!("{}/{}", role_name(identity.role()), identity.id))
}

/// The name of a role in tokens and identities. The protocol's name has a prefix and capital letters.
fn role_name(role: Role) -> String {
    role.as_str_name().trim_start_matches("ROLE_").to_lowercase()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Base 32 of RFC 4648 in lower case, without padding.
fn base32(bytes: &[u8]) -> String {
    let bits = |at: usize| (0..5).fold(0, |value, bit| value << 1 | bit_of(bytes, at * 5 + bit));
    (0..(bytes.len() * 8).div_ceil(5)).map(|at| char::from(b"abcdefghijklmnopqrstuvwxyz234567"[bits(at)])).collect()
}

fn bit_of(bytes: &[u8], at: usize) -> usize {
    bytes.get(at / 8).map_or(0, |byte| usize::from(byte >> (7 - at % 8) & 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base32_agrees_with_the_rfc() {
        let pairs = [("", ""), ("f", "my"), ("fo", "mzxq"), ("foo", "mzxw6"), ("foobar", "mzxw6ytboi")];
        for (bytes, text) in pairs {
            assert_eq!(base32(bytes.as_bytes()), text);
        }
    }
}
