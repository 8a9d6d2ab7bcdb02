//! The directory with a user's identity: `ca.pem`, `cert.pem` and `key.pem`.

use std::{io, path::Path, sync::Arc};

use hodei_common::pem;
use rustls::ClientConfig;

use crate::{failure::Failure, net::tls};

/// The contents of an identity's PEM files.
pub struct IdentityPem {
    /// The CAs that the client trusts.
    pub ca: Vec<u8>,
    /// The certificate, followed by its chain.
    pub cert: Vec<u8>,
    pub key: Vec<u8>,
}

/// Reads `ca.pem`, `cert.pem` and `key.pem`.
pub fn read_files(dir: &Path) -> Result<IdentityPem, Failure> {
    let read = |name: &str| {
        let path = dir.join(name);
        let missing = || Failure::bad_input(format!("no identity in {}: there is no {name}", dir.display()));
        let found = pem::read(&path).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => Failure::bad_input(error.to_string()),
            _ => Failure::bad_input(format!("cannot read {}: {error}", path.display())),
        })?;
        found.ok_or_else(missing)
    };
    Ok(IdentityPem { ca: read("ca.pem")?, cert: read("cert.pem")?, key: read("key.pem")? })
}

/// The TLS configuration of a client with this identity.
///
/// # Errors
/// As for [`read_files`]; or the identity cannot be used.
pub fn read_identity(dir: &Path) -> Result<Arc<ClientConfig>, Failure> {
    let IdentityPem { ca, cert, key } = read_files(dir)?;
    tls::client_config(&ca, Some((&cert, &key)))
        .map(Arc::new)
        .map_err(|error| Failure::bad_input(format!("the identity in {} is not usable: {error}", dir.display())))
}
