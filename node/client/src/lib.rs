//! Connections to a cluster, and user identities.
//!
//! [`Client`] tries all servers within one deadline; [`listing`] and [`download`] read the files of jobs with it.
//! [`enroll`] gets an identity for a token, [`pki`] reads, checks and renews identities, and [`net`] opens connections.

pub mod bounded;
mod client;
pub mod enroll;
pub mod failure;
pub mod files;
pub mod known_servers;
pub mod net;
pub mod pki;
mod race;
pub mod stdio;

pub use client::{Client, Conn, download, listing, resuming, submitter};
pub use net::with_default_port;

/// Installs one cryptography provider for the whole process. Every TLS configuration uses it.
pub fn install_crypto() {
    // Fails only if a provider is installed already, which is just as good.
    let _ = hodei_common::verify::crypto_provider().install_default();
}
