//! A user's identity: a directory with a key and a certificate.

use serde::Serialize;

/// A newly enrolled identity.
#[derive(Debug, Serialize)]
pub struct EnrolledIdentity {
    /// The cluster's id, a UUID.
    pub cluster_id: String,
    /// `user` or `admin`.
    pub role: &'static str,
    /// The user's id, a UUID.
    pub id: String,
    /// The directory of the identity.
    pub identity: String,
    /// The addresses of the cluster's nodes, `HOST:PORT`.
    pub servers: Vec<String>,
    /// Whether commands use this identity by default.
    pub default: bool,
}

/// An identity whose certificate was renewed.
#[derive(Debug, Serialize)]
pub struct RenewedIdentity {
    /// The directory of the identity.
    pub identity: String,
    /// When the new certificate expires.
    pub ends_at: Option<String>,
}
