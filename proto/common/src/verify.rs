//! Verifies the certificates of nodes in TLS handshakes, for all clients of nodes: other nodes, agents and people.
//!
//! A client sends nothing before all of these are true:
//!
//! - A trusted authority has issued the node's certificate, for servers and for the name that the client dialled.
//! - The certificate names a node of a cluster.
//! - The handshake is signed with the certificate's key.
//!
//! A client with an identity knows the authority. A client with only a token finds the authority in the node's own
//! chain, by its hash.
//!
//! Dates never refuse a node (see [`crate::certificate`]), so each certificate is verified at a time within its own
//! dates.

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

/// A name under which every node can be dialled.
pub const ANY_NODE: &str = "node.hodei.internal";

/// The cryptography of TLS in nodes, agents and clients.
#[must_use]
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but it keeps the agent small")]
pub fn crypto_provider() -> CryptoProvider {
    ring::default_provider()
}

/// The node belongs to another cluster than the token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node's CA is not the one that the token names: another cluster, or a man in the middle")]
pub struct OtherAuthority;

/// The certificate does not name a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the peer's certificate is not a node certificate")]
pub struct NotANode;

/// How to find the trusted authority.
enum Trust {
    /// The authorities are known.
    Known(Arc<WebPkiServerVerifier>),
    /// The authority is the certificate in the node's chain with this SHA-256 of its DER.
    Pinned([u8; 32]),
}

/// Verifies the certificates of nodes in TLS handshakes, see the module.
pub struct NodeVerifier {
    trust: Trust,
    crypto: Arc<CryptoProvider>,
    mismatched: AtomicBool,
}

impl NodeVerifier {
    /// For a client with an identity: trusts these authorities.
    ///
    /// # Errors
    /// If there are none.
    pub fn trusting(authorities: Vec<CertificateDer<'static>>) -> Result<Arc<Self>, VerifierBuilderError> {
        let crypto = Arc::new(crypto_provider());
        let known = Trust::Known(webpki(authorities, &crypto)?);
        Ok(Arc::new(Self { trust: known, crypto, mismatched: AtomicBool::new(false) }))
    }

    /// For a client with only a token: trusts the authority with this SHA-256 of its DER.
    #[must_use]
    pub fn pinned(authority: [u8; 32]) -> Arc<Self> {
        let crypto = Arc::new(crypto_provider());
        Arc::new(Self { trust: Trust::Pinned(authority), crypto, mismatched: AtomicBool::new(false) })
    }

    /// Whether a node has shown a chain without the pinned authority.
    #[must_use]
    pub fn mismatched(&self) -> bool {
        self.mismatched.load(Ordering::Relaxed)
    }

    /// Creates the TLS configuration of a client that uses this verifier. `own` is the client's certificate chain (leaf
    /// first) and key, if it has any.
    ///
    /// # Errors
    /// If key and certificate do not match.
    pub fn client_config(
        self: &Arc<Self>,
        own: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    ) -> Result<ClientConfig, Error> {
        let builder = ClientConfig::builder_with_provider(self.crypto.clone())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(self.clone());
        let mut config = match own {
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
        let Some(authority) = pinned else {
            self.mismatched.store(true, Ordering::Relaxed);
            return Err(Error::Other(OtherError(Arc::new(OtherAuthority))));
        };
        webpki(vec![authority.clone().into_owned()], &self.crypto).map_err(|error| Error::General(error.to_string()))
    }
}

fn webpki(
    authorities: Vec<CertificateDer<'static>>,
    crypto: &Arc<CryptoProvider>,
) -> Result<Arc<WebPkiServerVerifier>, VerifierBuilderError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities);
    WebPkiServerVerifier::builder_with_provider(Arc::new(roots), crypto.clone()).build()
}

/// Turns an error about an issuer's dates into `UnknownIssuer`. Trusted authorities have no dates for TLS, and a
/// certificate is verified at a time within its own dates. So a date error comes from an authority that is not trusted.
///
/// The same holds for the limits that the search for a path hits among the CAs of a chain, which have one name.
#[must_use]
pub fn of_issuer(error: Error) -> Error {
    match error {
        Error::InvalidCertificate(
            CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. },
        ) => CertificateError::UnknownIssuer.into(),
        // `rustls` has no variants for these errors of `rustls-webpki`.
        Error::InvalidCertificate(CertificateError::Other(why))
            if ["PathLenConstraint", "Maximum"].iter().any(|limit| why.to_string().contains(limit)) =>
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
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verifier = self.verifier(others)?;
        let not_a_node = || Error::Other(OtherError(Arc::new(NotANode)));
        let certificate = Certificate::read(node).map_err(|_| not_a_node())?;
        let verified = verifier.verify_server_cert(node, others, name, ocsp, certificate.dates.within());
        let verified = verified.map_err(of_issuer)?;
        if certificate.dates.role == Role::Node { Ok(verified) } else { Err(not_a_node()) }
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
