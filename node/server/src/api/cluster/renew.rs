//! Renews the certificate of an agent, a user or an administrator.
//!
//! Three keys must be equal: the key in the request, the key of the connection and the key in the state. So a recorded
//! request cannot be replayed without the private key. A renewal writes nothing to the log. Every node can
//! therefore answer it, and a lost answer does no harm.

use hodei_client::pki::{
    ca::{self, SigningCa},
    lineage::has_signed,
    subject::Subject,
};
use hodei_proto::v1::{RenewRequest, RenewResponse};
use hodei_state::ids::Caller;
use rustls_pki_types::CertificateDer;
use tonic::Status;

use super::{Cluster, enroll::parse_csr};
use crate::{api::Call, error, pki::verify::Chain};

impl Cluster {
    /// Renews the caller's certificate, which is the first in `chain`. `key` is the SHA-256 of its public key.
    ///
    /// # Errors
    /// The keys do not match, the caller is revoked, no quorum.
    pub async fn renew(
        &self,
        call: Call,
        key: [u8; 32],
        chain: Chain,
        request: RenewRequest,
    ) -> Result<RenewResponse, Status> {
        let caller = call.caller;
        let csr = parse_csr(&request.csr_der)?;
        if csr.key_hash != key {
            return Err(error::invalid("csr_der", "a request for the key of the certificate in use"));
        }

        // This node may not have heard yet that the caller was revoked.
        let view = call.view(&self.handle, false).await?;
        if view.state.is_revoked(caller) || !view.state.has_key(caller, &key) {
            return Err(error::revoked(caller));
        }

        let issuer = self.ca_tracker.current();
        let certificate = issuer.issue(Subject { cluster: self.myself.cluster, caller }, &csr.public_key);
        tracing::info!(who = %caller, "renewed a certificate");
        Ok(RenewResponse {
            certificate_pem: certificate.map_err(error::internal)?,
            ca_bundle_pem: bundle_for(caller, &chain, &issuer),
        })
    }
}

/// The CA certificates that the caller should trust. `present` is the caller's current certificate chain.
///
/// For an agent, the result includes the CA of its current certificate, even if that CA was removed. The agent may
/// crash between writing `ca.pem` and the new `cert.pem`, and does not start if `ca.pem` lacks the CA of `cert.pem`.
pub(crate) fn bundle_for(caller: Caller, present: &[CertificateDer<'_>], issuer: &SigningCa) -> String {
    let own = present.first().filter(|_| matches!(caller, Caller::Agent(_)));
    let signer = own.and_then(|own| issuer.lineage().removed().find(|ca| has_signed(ca, own)));
    issuer.bundle_pem().to_owned() + &ca::pem(signer)
}
