//! Serves the agent's binary to the bootstrap scripts of custom providers: `GET /agents/ARCHITECTURE/SHA256`.
//!
//! The machine has no certificate yet. It sends the token of a worker that is being provisioned, as
//! `Authorization: Bearer TOKEN`, which does not consume the token. The gRPC port serves this route too, so it is
//! reachable from wherever agents can connect.

use axum::{
    Router,
    body::Body,
    extract::{Path, Request, State},
    response::{IntoResponse as _, Response},
    routing::get,
};
use hodei_common::token::Token;
use hodei_raft::Handle;
use hodei_state::ids::TokenId;
use hodei_web::error::HttpError;
use http::header::{AUTHORIZATION, CONTENT_DISPOSITION, CONTENT_LENGTH};
use tokio_util::io::ReaderStream;

use super::listener::ConnInfo;
use crate::{api::request::deadline, error, operations::AGENTS, provisioning::Agents};

const CHUNK_BYTES: usize = 64 << 10;

pub fn routes(handle: Handle, agents: Agents) -> Router {
    Router::new().route(&format!("{AGENTS}{{architecture}}/{{sha256}}"), get(download)).with_state((handle, agents))
}

async fn download(
    State((handle, agents)): State<(Handle, Agents)>,
    Path((architecture, sha256)): Path<(String, String)>,
    request: Request,
) -> Result<Response, HttpError> {
    let (request, _) = request.into_parts();
    let bearer = request.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
    let token = bearer.and_then(|token| token.parse::<Token>().ok());
    let token =
        token.ok_or_else(|| error::unauthenticated("expected `Authorization: Bearer TOKEN` with a worker's token"))?;

    if !is_awaited(&handle.view().state, &token) {
        // This node's state may be stale, so catch up before rejecting the token.
        let view = handle.read(deadline::of_headers(&request.headers)).await.map_err(error::read)?;
        if !is_awaited(&view.state, &token) {
            return Err(error::unauthenticated("the cluster waits for no worker with this token").into());
        }
    }

    // Lift the limits of anonymous connections: hundreds of machines may download at once, and slowly.
    if let Some(info) = request.extensions.get::<ConnInfo>() {
        info.activity.mark_authenticated();
    }

    let file = agents.open(&architecture, &sha256).await.map_err(error::internal)?;
    let file = file.ok_or_else(|| error::not_found("unknown_path", "this node does not have that agent"))?;
    let length = file.metadata().await.map_err(error::internal)?.len();
    let headers = [(CONTENT_LENGTH, length.to_string()), (CONTENT_DISPOSITION, "attachment".to_owned())];
    Ok((headers, Body::from_stream(ReaderStream::with_capacity(file, CHUNK_BYTES))).into_response())
}

/// Whether the token belongs to a worker that is being provisioned.
fn is_awaited(state: &hodei_state::State, token: &Token) -> bool {
    let hash = token.secret_hash();
    let mut tokens = state
        .provisioned_workers()
        .filter(|worker| worker.is_starting())
        .filter_map(|worker| state.token(TokenId(worker.id.0)));
    tokens.any(|token| token.secret_hash == hash && token.revoked_at.is_none())
}
