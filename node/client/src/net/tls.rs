//! TLS configuration of clients.

use hodei_common::verify::NodeVerifier;
pub use hodei_common::{
    pem::{PemError, certificates, private_key},
    verify::ANY_NODE,
};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::CertificateDer;

/// The name under which to dial a node if it has to be this node and no other.
#[must_use]
pub fn node_name(id: u64) -> String {
    format!("{id}.{ANY_NODE}")
}

/// Why PEM files do not make a TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// One of them is damaged, or holds something else.
    #[error(transparent)]
    Pem(#[from] PemError),
    /// rustls does not take it, for example because key and certificate do not belong together.
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
    /// The authorities do not make a verifier.
    #[error(transparent)]
    Verifier(#[from] rustls::client::VerifierBuilderError),
}

/// The configuration of a client that trusts exactly these authorities. `own` is the client's certificate chain and
/// key, both PEM, if it has any.
pub fn client_config(ca: &[u8], own: Option<(&[u8], &[u8])>) -> Result<ClientConfig, TlsError> {
    let own = own.map(|(chain, key)| Ok::<_, PemError>((certificates("cert.pem", chain)?, private_key(key)?)));
    let verifier = NodeVerifier::trusting(certificates("ca.pem", ca)?)?;
    Ok(verifier.client_config(own.transpose()?)?)
}

/// The authorities as trust anchors.
///
/// # Errors
/// One of them is not a certificate.
pub fn roots(authorities: Vec<CertificateDer<'static>>) -> Result<RootCertStore, rustls::Error> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority)?;
    }
    Ok(roots)
}
