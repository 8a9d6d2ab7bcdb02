//! The rows of the cluster's CAs. Private keys are sealed, and the core never parses a certificate.
//!
//! A cluster has no such rows until a second CA is added: its only CA is then in the files of its nodes. From then on
//! exactly one row is in use, and each later CA has a cross certificate from the CA that was in use when it was added.
//!
//! ```text
//!                 CA 1      CA 2
//! ca add          InUse     Unused
//! ca use 2        Retired   InUse      `ca use 1` goes back
//! ca remove 1     Removed   InUse      the key is deleted; the certificate stays, because chains lead through it
//! ```

use serde::{Deserialize, Serialize};

use crate::{
    format::extensions::Extensions,
    model::{
        ids::Millis,
        secrets_key::{Sealed, SecretsKeyId},
    },
};

/// CAs are numbered from 1, and a number is never reused.
pub type CaNumber = u32;

/// The CA with which the cluster was founded.
pub const FIRST_CA: CaNumber = 1;
/// Maximum number of CAs that are not removed. Every agent and user stores their certificates.
pub const MAX_CAS: usize = 32;
/// Maximum number of issuer certificates in the chain from an intermediate CA to its root.
pub const MAX_ISSUERS: usize = 4;
/// Maximum size of the certificates and the sealed key of one row, in bytes.
pub const MAX_BYTES: usize = 2_900;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterCa {
    pub number: CaNumber,
    /// DER-encoded.
    pub certificate: Vec<u8>,
    /// `None` for the first CA.
    pub cross: Option<CrossCertificate>,
    /// `None` once the CA is removed.
    pub key: Option<Sealed>,
    /// The secrets key with which `key` was encrypted when the CA was added. It shows whether the CA is older than the
    /// last rotation of the secrets key.
    pub first_sealed_by: SecretsKeyId,
    /// Whether it is an intermediate CA that an external CA has signed.
    pub external: bool,
    pub state: CaState,
    pub added_at: Millis,
    /// When `state` last changed.
    pub changed_at: Millis,
    pub extensions: Extensions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CaState {
    /// The CA has never been in use, so it has issued no certificates.
    Unused,
    /// Nodes issue certificates with this CA, and present certificates that it has issued.
    InUse,
    /// The CA is no longer in use, but agents and users still trust it.
    Retired,
    Removed,
}

/// A CA's key, signed by an older CA. It lets a peer that trusts only the older CA verify the newer CA's certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrossCertificate {
    pub signed_by: CaNumber,
    /// DER-encoded.
    pub certificate: Vec<u8>,
}

/// An issuer certificate in the chain from an intermediate CA to its root. Browsers need it to verify the chain. Hodei
/// itself never trusts it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaIssuer {
    /// DER-encoded.
    pub certificate: Vec<u8>,
    pub extensions: Extensions,
}

/// A key that waits for its certificate from an external CA. There is at most one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaRequest {
    /// The certificate signing request, PEM.
    pub csr: String,
    pub key: Sealed,
    pub extensions: Extensions,
}
