//! Enrollment tokens for nodes, agents and users.

use hodei_proto::v1;
use serde::Serialize;

use crate::{
    clock,
    text::{role, text, time},
};

view! {
    /// A token, without its secret.
    #[derive(Debug, Serialize)]
    pub struct Token from token: &v1::Token {
        /// The token's id, a UUID.
        pub id: String,
        /// The role that it grants: `node`, `agent`, `user` or `admin`.
        pub role: &'static str = role(token.role()),
        /// `valid`, `used` (it has no uses left), `expired` or `revoked`.
        pub state: &'static str = state(token),
        /// How many more times the token can be used.
        pub uses_left: u32,
        /// Whether it was revoked.
        pub revoked: bool,
        /// When it was created.
        pub created_at: Option<String> = time(token.created_at_ms),
        /// When it expires.
        pub expires_at: Option<String> = time(token.expires_at_ms),
        /// The identities that were enrolled with the token.
        pub issued: Vec<IssuedIdentity> = token.issued.iter().map(IssuedIdentity::from).collect(),
        /// The name of the user that the token enrolls.
        pub name: Option<String> = text(&token.name),
        /// The team of the workers that it enrolls.
        pub team: Option<String> = text(&token.team),
    }
}

view! {
    /// The identity of a node, an agent or a user.
    #[derive(Debug, Serialize)]
    pub struct IssuedIdentity from identity: &v1::Identity {
        /// `node`, `agent`, `user` or `admin`.
        pub role: &'static str = role(identity.role()),
        /// A node's number; otherwise a UUID.
        pub id: String,
        /// The name of a user or an administrator.
        pub name: Option<String> = text(&identity.name),
    }
}

/// A newly created token. It has no `Debug`, so that its secret cannot be logged.
#[derive(Serialize)]
pub struct CreatedToken {
    /// The token's id, a UUID.
    pub id: String,
    /// The token itself. It is shown only once.
    pub token: String,
    /// The role that it grants: `node`, `agent`, `user` or `admin`.
    pub role: &'static str,
    /// How many times the token can be used.
    pub uses: u32,
    /// The name of the user that the token enrolls.
    pub name: Option<String>,
    /// The team of the workers that it enrolls.
    pub team: Option<String>,
    /// When it expires.
    pub expires_at: Option<String>,
}

fn state(token: &v1::Token) -> &'static str {
    if token.revoked {
        "revoked"
    } else if token.uses_left == 0 {
        "used"
    } else if token.expires_at_ms <= clock::unix_seconds() * 1000 {
        "expired"
    } else {
        "valid"
    }
}
