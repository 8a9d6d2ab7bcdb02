//! TLS configuration of clients.

use hodei_common::verify::NodeVerifier;
pub use hodei_common::{
    pem::{PemError, certificates, private_key},
    verify::ANY_NODE,
};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::CertificateDer;

/// The TLS server name of the node with this id. Only that node's certificate contains it.
pub fn node_name(id: u64) -> String {
    format!("{id}.{ANY_NODE}")
}

/// Why a TLS configuration cannot be built from PEM files.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file is damaged, or has the wrong kind of content.
    #[error(transparent)]
    Pem(#[from] PemError),
    /// rustls rejects the configuration, for example because key and certificate do not match.
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
    /// No verifier can be built from the CAs.
    #[error(transparent)]
    Verifier(#[from] rustls::client::VerifierBuilderError),
}

/// The configuration of a client that trusts exactly these CAs. `own` is the client's certificate chain and
/// key, both PEM, if it has any.
pub fn client_config(ca: &[u8], own: Option<(&[u8], &[u8])>) -> Result<ClientConfig, TlsError> {
    let own = own.map(|(chain, key)| Ok::<_, PemError>((certificates("cert.pem", chain)?, private_key(key)?)));
    let verifier = NodeVerifier::trusting(certificates("ca.pem", ca)?)?;
    Ok(verifier.client_config(own.transpose()?)?)
}

/// Converts CA certificates into trust anchors.
pub fn roots(cas: Vec<CertificateDer<'static>>) -> Result<RootCertStore, rustls::Error> {
    let mut roots = RootCertStore::empty();
    for ca in cas {
        roots.add(ca)?;
    }
    Ok(roots)
}
