//! Verifies the certificates of nodes in TLS handshakes, for all their clients: other nodes, agents and users.
//!
//! A client sends nothing before all of these are true:
//!
//! - A trusted CA has issued the node's certificate, for server authentication and for the name that was dialed.
//! - The certificate names a node of a cluster.
//! - The handshake is signed with the certificate's key.
//!
//! A client with an identity knows the CA. A client with only a token knows the CA's hash, and finds the CA in the
//! node's certificate chain.
//!
//! A node is never rejected because of its certificate's dates (see [`crate::certificate`]), so each certificate is
//! verified at a time within its own validity period.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, OtherError, RootCertStore, SignatureScheme,
    client::{
        VerifierBuilderError, WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature},
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};

use crate::{certificate::Certificate, role::Role, sha256};

/// A DNS name that every node's certificate has.
pub const ANY_NODE: &str = "node.hodei.internal";

/// The cryptography of TLS in nodes, agents and clients.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but it keeps the agent small")]
pub fn crypto_provider() -> CryptoProvider {
    // rustls would prefer P-384, which adds two milliseconds to each handshake.
    let kx_groups = vec![ring::kx_group::X25519, ring::kx_group::SECP256R1, ring::kx_group::SECP384R1];
    CryptoProvider { kx_groups, ..ring::default_provider() }
}

/// For connections to nodes. It offers only X25519, because a rustls server chooses P-384 whenever it is offered.
fn provider_for_nodes() -> CryptoProvider {
    CryptoProvider { kx_groups: vec![ring::kx_group::X25519], ..crypto_provider() }
}

/// The node and the token belong to different clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node's CA is not the one that the token names: another cluster, or a man in the middle")]
pub struct CaMismatch;

/// The certificate does not name a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the peer's certificate is not a node certificate")]
pub struct NotANode;

/// How to find the trusted CA.
enum Trust {
    /// The CA certificates are known.
    Known(Arc<WebPkiServerVerifier>),
    /// The CA is the certificate in the node's chain whose DER has this SHA-256.
    Pinned([u8; 32]),
}

/// Verifies the certificates of nodes in TLS handshakes.
pub struct NodeVerifier {
    trust: Trust,
    crypto: Arc<CryptoProvider>,
    mismatched: AtomicBool,
}

impl NodeVerifier {
    /// A verifier that trusts these CAs, for a client with an identity.
    ///
    /// # Errors
    /// If there is no valid CA certificate.
    pub fn trusting(cas: Vec<CertificateDer<'static>>) -> Result<Arc<Self>, VerifierBuilderError> {
        let crypto = Arc::new(provider_for_nodes());
        let known = Trust::Known(webpki(cas, &crypto)?);
        Ok(Arc::new(Self { trust: known, crypto, mismatched: AtomicBool::new(false) }))
    }

    /// A verifier that trusts the CA with this SHA-256, for a client that has only a token.
    pub fn pinned(ca_hash: [u8; 32]) -> Arc<Self> {
        let crypto = Arc::new(provider_for_nodes());
        Arc::new(Self { trust: Trust::Pinned(ca_hash), crypto, mismatched: AtomicBool::new(false) })
    }

    /// Whether a node has presented a chain without the pinned CA.
    pub fn mismatched(&self) -> bool {
        self.mismatched.load(Ordering::Relaxed)
    }

    /// Creates the TLS configuration of a client that uses this verifier. `identity` is the client's certificate chain
    /// (leaf first) and key, if it has any.
    ///
    /// # Errors
    /// If key and certificate do not match.
    pub fn client_config(
        self: &Arc<Self>,
        identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    ) -> Result<ClientConfig, Error> {
        let builder = ClientConfig::builder_with_provider(self.crypto.clone())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(self.clone());
        let mut config = match identity {
            Some((chain, key)) => builder.with_client_auth_cert(chain, key)?,
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }

    fn verifier(&self, chain: &[CertificateDer<'_>]) -> Result<Arc<WebPkiServerVerifier>, Error> {
        let pinned = match &self.trust {
            Trust::Known(verifier) => return Ok(verifier.clone()),
            Trust::Pinned(hash) => chain.iter().find(|other| sha256(other) == *hash),
        };
        let Some(ca) = pinned else {
            self.mismatched.store(true, Ordering::Relaxed);
            return Err(Error::Other(OtherError(Arc::new(CaMismatch))));
        };
        webpki(vec![ca.clone().into_owned()], &self.crypto).map_err(|error| Error::General(error.to_string()))
    }
}

fn webpki(
    cas: Vec<CertificateDer<'static>>,
    crypto: &Arc<CryptoProvider>,
) -> Result<Arc<WebPkiServerVerifier>, VerifierBuilderError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(cas);
    WebPkiServerVerifier::builder_with_provider(Arc::new(roots), crypto.clone()).build()
}

/// Maps errors that only an untrusted issuer can cause to `UnknownIssuer`.
///
/// - Date errors: the dates of trust anchors are not checked, and a leaf is verified within its own validity period.
///   So the bad date belongs to a CA in the chain that is not a trust anchor.
/// - Path-building limits: all CAs in a chain have the same name, so a search that finds no anchor can hit a limit.
#[must_use]
pub fn map_issuer_error(error: Error) -> Error {
    match error {
        Error::InvalidCertificate(
            CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. },
        ) => CertificateError::UnknownIssuer.into(),
        // `rustls` has no variants for these errors of `rustls-webpki`.
        Error::InvalidCertificate(CertificateError::Other(reason))
            if ["PathLenConstraint", "Maximum"].iter().any(|limit| reason.to_string().contains(limit)) =>
        {
            CertificateError::UnknownIssuer.into()
        }
        other => other,
    }
}

impl fmt::Debug for NodeVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeVerifier").finish_non_exhaustive()
    }
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        node: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verifier = self.verifier(intermediates)?;
        let not_a_node = || Error::Other(OtherError(Arc::new(NotANode)));
        let certificate = Certificate::parse(node).map_err(|_| not_a_node())?;

        let verified = verifier.verify_server_cert(node, intermediates, name, ocsp, certificate.validity.valid_time());
        let verified = verified.map_err(map_issuer_error)?;
        if certificate.validity.role == Role::Node { Ok(verified) } else { Err(not_a_node()) }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.crypto.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.crypto.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.crypto.signature_verification_algorithms.supported_schemes()
    }
}
