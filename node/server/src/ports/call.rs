//! Gives the routes of the HTTP API their [`Call`].

use axum::{extract::FromRequestParts, http::request::Parts};
use hodei_state::key::Scope;
use hodei_web::error::HttpError;

use super::auth::Peer;
use crate::{
    api::{Call, request::deadline},
    error,
};

impl<S: Sync> FromRequestParts<S> for Call {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, HttpError> {
        let peer = parts.extensions.get::<Peer>();
        let peer = peer.ok_or_else(|| error::unauthenticated("a client certificate is required"))?;
        let scope = parts.extensions.get::<Scope>().copied().unwrap_or(Scope::Read);
        let limited_to = (Some(scope) < Scope::widest(peer.caller)).then_some(scope);

        let fingerprint = parts.extensions.get().copied();
        let call =
            Self { key_scope: limited_to, fingerprint, ..Self::new(peer.caller, deadline::of_headers(&parts.headers)) };

        // Submissions and older clusters claim no ids. There, a reused id must not make another change look like a repeat.
        let target = format!("{} {}", parts.method, parts.uri.path());
        Ok(call.with_request_id(&parts.headers)?.for_step(&target))
    }
}
