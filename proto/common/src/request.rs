//! Creates certificate signing requests.

use rcgen::{CertificateParams, DistinguishedName, KeyPair, PublicKeyData as _};

use crate::sha256;

/// Creates a CSR for `key`. The CSR has no names: the issuer chooses them.
pub fn create(key: &KeyPair) -> Result<Vec<u8>, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    Ok(params.serialize_request(key)?.der().to_vec())
}

/// The SHA-256 of a key pair's SubjectPublicKeyInfo, in the form that the state stores.
pub fn key_hash(key: &KeyPair) -> [u8; 32] {
    sha256(&key.subject_public_key_info())
}
