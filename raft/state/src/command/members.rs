//! The larger commands about members, tokens and their uses.

use serde::{Deserialize, Serialize};

use crate::format::more::More;
use crate::model::ids::{ClusterId, NodeId, Role, TokenId, UserId};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Init {
    /// The cluster's id, made by the first node.
    pub cluster: ClusterId,
    /// Certificate of the cluster's authority, in DER.
    pub ca: Vec<u8>,
    /// The first member's address.
    pub address: String,
    /// SHA-256 of its public key.
    pub key: [u8; 32],
    pub version: String,
    /// The highest feature level that its build reads and writes.
    pub feature_level: u32,
    /// The first administrator, created by `init`, and the SHA-256 of its public key.
    pub admin: (UserId, [u8; 32]),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeHello {
    /// The node; it must be the caller.
    pub node: NodeId,
    /// host:port.
    pub address: String,
    /// Grows with each start of the node.
    pub start_counter: u64,
    pub version: String,
    /// The highest feature level that its build reads and writes.
    pub feature_level: u32,
}

/// See [`super::Command::ReplaceNode`]. The caller is the member itself, authenticated by its old certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplaceNode {
    /// The old id of the member.
    pub node: NodeId,
    /// Made by the member. A repeated request with the same nonce and key succeeds and gets the same new id.
    pub nonce: [u8; 16],
    /// SHA-256 of its new public key.
    pub key: [u8; 32],
    /// host:port.
    pub address: String,
    pub version: String,
    /// The highest feature level that its build reads and writes.
    pub feature_level: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetireNode {
    /// The old id of the member.
    pub node: NodeId,
    /// The id under which it has joined again.
    pub newcomer: NodeId,
    pub more: More,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateToken {
    /// The token's id, made by the client. A repeated request with the same content succeeds.
    pub token: TokenId,
    pub role: Role,
    /// SHA-256 of the secret.
    pub secret: [u8; 32],
    /// How long the token is valid, counted from the stamp of the command.
    pub ttl_ms: u64,
    /// How many parties the token may register, 1 to 10,000.
    pub uses: u32,
}

/// See [`super::Command::UseToken`]. The caller is the node that serves the enrolment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UseToken {
    /// SHA-256 of the secret that the party presented.
    pub secret: [u8; 32],
    /// The role that the token's text claims.
    pub role: Role,
    /// Made by the party, so that a repeated request is recognised.
    pub nonce: [u8; 16],
    /// SHA-256 of its public key.
    pub key: [u8; 32],
    /// The id of an agent, user or administrator, made by the proposer or the party. Ignored for nodes, which get their
    /// id from the state.
    pub id: u128,
    /// A node's address.
    pub address: String,
    pub version: String,
    /// The highest feature level that a node's build reads and writes. The node may not join if it is below the
    /// cluster's level.
    pub feature_level: u32,
}
