//! Verifies the nodes that a node dials, by the same rule as for clients ([`super::verify`]). A certificate from any of
//! the cluster's CAs is accepted if the state has its key for the dialled node. Otherwise the CA in use must vouch for
//! it.

use std::{collections::BTreeMap, fmt, sync::Arc};

use hodei_client::{net::tls, pki::ca::SigningCa};
use hodei_common::{certificate::Certificate, verify::NodeVerifier};
use hodei_state::{State, ids::NodeId};
use rustls::{
    CertificateError, DigitallySignedStruct, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

/// The SHA-256 of each member's public key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberKeys(BTreeMap<NodeId, [u8; 32]>);

impl MemberKeys {
    /// Collects the keys of the current members. Removed members are left out, because their keys may have been stolen.
    pub fn of(state: &State) -> Self {
        let members = state.members().filter(|member| member.removed_at.is_none());
        Self(members.map(|member| (member.id, member.key)).collect())
    }

    /// Whether `key` belongs to the dialled node. The certificate's names are ignored: a stolen CA key can forge them.
    fn has(&self, dialled: &str, key: [u8; 32]) -> bool {
        let is_dialled = |node| dialled == tls::ANY_NODE || dialled == tls::node_name(node);
        self.0.iter().any(|(&node, known)| *known == key && is_dialled(node))
    }
}

pub(super) struct MemberVerifier {
    any_ca: Arc<NodeVerifier>,
    ca: Arc<SigningCa>,
    keys: MemberKeys,
}

impl MemberVerifier {
    pub(super) fn new(ca: Arc<SigningCa>, keys: MemberKeys) -> Result<Self, tls::TlsError> {
        Ok(Self { any_ca: NodeVerifier::trusting(ca.lineage().accepted())?, ca, keys })
    }
}

impl fmt::Debug for MemberVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberVerifier").finish_non_exhaustive()
    }
}

impl ServerCertVerifier for MemberVerifier {
    fn verify_server_cert(
        &self,
        node: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.any_ca.verify_server_cert(node, intermediates, name, ocsp, now)?;
        let is_known = Certificate::parse(node).is_ok_and(|certificate| self.keys.has(&name.to_str(), certificate.key));
        if is_known || self.ca.vouches_for(node, intermediates) {
            Ok(verified)
        } else {
            Err(CertificateError::UnknownIssuer.into())
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.any_ca.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.any_ca.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.any_ca.supported_verify_schemes()
    }
}
