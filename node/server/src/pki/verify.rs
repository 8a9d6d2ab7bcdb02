//! Verifies the certificate of a client that connects to a node. Chain, usage and signature are checked as usual. The
//! role that the certificate names decides whether it is refused after its end date ([`hodei_common::certificate`]).
//!
//! The handshake accepts certificates from all CAs, even removed ones, because a client may have been offline during a
//! rotation. Each request is verified a second time: either the state has the certificate's key for the caller, or the
//! CA in use [vouches](hodei_client::pki::ca::SigningCa::vouches_for) for it. So an earlier CA's key grants no access.

use std::sync::Arc;

use hodei_common::{
    certificate::Certificate,
    verify::{crypto_provider, map_issuer_error},
};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, ServerConfig, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    server::{
        VerifierBuilderError, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};

/// The certificates that a client has presented, leaf first.
pub type Chain = Arc<[CertificateDer<'static>]>;

/// Verifies clients; see the module. A client may connect without a certificate. Each call then decides whether it
/// needs one.
#[derive(Debug)]
pub struct ClientVerifier(Arc<dyn ClientCertVerifier>);

impl ClientVerifier {
    /// Creates a verifier that trusts the CAs in `roots`.
    ///
    /// # Errors
    /// `roots` is empty.
    pub fn new(roots: RootCertStore) -> Result<Self, VerifierBuilderError> {
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::new(crypto_provider()))
            .allow_unauthenticated()
            .build()
            .map(Self)
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let dates = Certificate::parse(leaf).map_err(|_| CertificateError::ApplicationVerificationFailure)?.validity;
        let verified = self.0.verify_client_cert(leaf, intermediates, dates.valid_time()).map_err(map_issuer_error)?;
        if dates.has_expired(i64::try_from(now.as_secs()).unwrap_or(i64::MAX)) {
            return Err(CertificateError::ExpiredContext { time: now, not_after: dates.valid_time() }.into());
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

/// The ALPN id of HTTP/2.
const HTTP2: &[u8] = b"h2";
/// The ALPN id of HTTP/1.1.
pub const HTTP1: &[u8] = b"http/1.1";

/// The TLS configuration of a node's server. A client may connect without a certificate. If it presents one, a CA
/// in `roots` must have issued it. The auth layer decides for each call whether a certificate is needed.
///
/// # Errors
/// The key does not belong to the certificate, or `roots` is empty.
pub fn server_config(
    roots: RootCertStore,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ServerConfig, Error> {
    let verifier = ClientVerifier::new(roots).map_err(|error| Error::General(error.to_string()))?;
    let mut config = ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_single_cert(chain, key)?;
    config.alpn_protocols = vec![HTTP2.to_vec(), HTTP1.to_vec()];
    Ok(config)
}
