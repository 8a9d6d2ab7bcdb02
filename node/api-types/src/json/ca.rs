//! The cluster's certificate authorities.

use hodei_proto::v1::{self, CaState};
use serde::Serialize;
use utoipa::ToSchema;

use crate::text::time;

/// A certificate authority (CA) of the cluster.
#[derive(Debug, Serialize, ToSchema)]
pub struct Ca {
    pub number: u32,
    /// `unused`, `in_use`, `retired` (it was in use, and is still trusted) or `removed`.
    pub state: &'static str,
    pub subject: String,
    /// Differs from the subject for an intermediate CA.
    pub issuer: String,
    /// The certificate's SHA-256 fingerprint, in hex.
    pub sha256: String,
    pub certificate_pem: String,
    pub expires_at: Option<String>,
    /// When its state last changed; null while the cluster has only one CA.
    pub changed_at: Option<String>,
}

/// A CA that was added.
#[derive(Debug, Serialize, ToSchema)]
pub struct AddedCa {
    #[serde(flatten)]
    pub ca: Ca,
    /// Whether the CA already existed before this request.
    pub existing: bool,
}

/// A request for an external CA to certify an intermediate CA.
#[derive(Debug, Serialize, ToSchema)]
pub struct CaRequest {
    /// The certificate signing request.
    pub csr_pem: String,
}

impl From<v1::Ca> for Ca {
    fn from(ca: v1::Ca) -> Self {
        Self {
            number: ca.number,
            state: match ca.state() {
                CaState::Unused => "unused",
                CaState::InUse => "in_use",
                CaState::Retired => "retired",
                CaState::Removed => "removed",
                CaState::Unspecified => "unknown",
            },
            subject: ca.subject,
            issuer: ca.issuer,
            sha256: ca.sha256,
            certificate_pem: ca.certificate_pem,
            expires_at: time(ca.expires_at_ms),
            changed_at: time(ca.changed_at_ms),
        }
    }
}

impl From<v1::AddCaResponse> for AddedCa {
    fn from(added: v1::AddCaResponse) -> Self {
        Self { ca: added.ca.unwrap_or_default().into(), existing: added.existing }
    }
}
