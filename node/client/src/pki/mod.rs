//! Identities: the cluster's certificate authority, the certificates that it issues, and the tokens for new parties.
//!
//! - A **CA** ([`ca`]) is created by `init`. Every node gets its key and can issue certificates. Further CAs can be
//!   added and replace it ([`lineage`]).
//! - A **subject** ([`subject`]) is a cluster and a caller. A certificate names it as `spiffe://<cluster>/<role>/<id>`.
//!   A node's certificate also has the DNS names by which Hodei's programs dial nodes, and the host that the node
//!   advertises ([`host`]), which other gRPC clients verify. No other name in a certificate is trusted. Browsers get a
//!   separate certificate.
//! - A **token** ([`hodei_common::token`]) enrolls a party that has no certificate yet. It contains the party's role
//!   and the CA's hash, with which the party verifies a node before it reveals the secret ([`hodei_common::verify`]).
//! - A **request** ([`hodei_common::request`]) is the party's public key, signed with its private key. Only the key is
//!   taken from it. The issuer sets everything else in the certificate.

pub mod address_book;
pub mod ca;
pub mod host;
pub mod lineage;
pub mod node_files;
pub mod node_identity;
pub mod subject;
pub mod user;
pub mod user_files;

use hodei_common::certificate::InvalidCertificate;

/// An error in creating or reading keys and certificates.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A key or certificate could not be created or read.
    #[error("{0}")]
    Rcgen(#[from] rcgen::Error),
    /// The input is not PEM, or not of the expected kind.
    #[error(transparent)]
    Tls(#[from] crate::net::tls::TlsError),
    #[error(transparent)]
    Certificate(#[from] InvalidCertificate),
    /// An intermediate CA issues certificates that Hodei's programs refuse.
    #[error(
        "a trial certificate of this CA is refused ({0}); the CA must have no name constraint for URIs, and must permit the DNS name \
         node.hodei.internal"
    )]
    Trial(rustls::Error),
}
