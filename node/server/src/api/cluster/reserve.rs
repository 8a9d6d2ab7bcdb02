//! Issues tokens over HTTP, and reserves worker ids for agents that have not started yet.
//!
//! A reservation is a single-use agent token, whose id becomes the worker's id. So the caller knows the worker's id
//! before the agent enrolls.

use async_recursion::async_recursion as boxed;
use hodei_common::token::{Secret, Token};
use hodei_proto::v1::{self, CreateTokenRequest};
use hodei_state::ids::{Role, TokenId, WorkerId};
use tonic::Status;
use uuid::Uuid;

use super::Cluster;
use crate::api::Call;

/// A token whose secret this node has generated.
pub struct IssuedToken {
    pub id: TokenId,
    pub token: Token,
    /// In Unix milliseconds.
    pub expires_at_ms: i64,
    pub warnings: Vec<String>,
}

impl Cluster {
    /// Creates an agent or user token, and generates its id and secret for the client. The secret is not stored.
    #[boxed]
    pub async fn issue_token(&self, call: Call, request: CreateTokenRequest) -> Result<IssuedToken, Status> {
        let id = TokenId(Uuid::now_v7().as_u128());
        let secret = Secret::random();
        let request = CreateTokenRequest { id: id.to_string(), secret_sha256: secret.hash().to_vec(), ..request };
        let created = self.create_token(call, request).await?;

        let role = match created.user.map(|user| user.role()) {
            Some(v1::Role::Admin) => Role::Admin,
            Some(_) => Role::User,
            None => Role::Agent,
        };
        let token = Token::new(role, self.ca_tracker.current().hash(), secret);
        Ok(IssuedToken { id, token, expires_at_ms: created.expires_at_ms, warnings: created.warnings })
    }

    /// Whether a worker that has never connected is reserved.
    #[boxed]
    pub async fn has_reserved(&self, call: Call, worker: WorkerId) -> Result<bool, Status> {
        let state = call.view(&self.handle, false).await?.state;
        let token = state.token(TokenId(worker.0)).filter(|token| token.role == Role::Agent && token.uses == 1);
        Ok(token
            .is_some_and(|token| token.revoked_at.is_none() && (token.used > 0 || token.expires_at > state.stamp())))
    }

    /// The worker id that a single-use agent token reserves. The agent gets it unless it requests another.
    pub(super) fn reserved(&self, token: &Token) -> Option<u128> {
        let state = self.handle.view().state;
        let secret = token.secret_hash();
        let known = state.tokens().find(|known| known.secret_hash == secret)?;
        (known.role == Role::Agent && known.uses == 1).then_some(known.id.0)
    }
}
