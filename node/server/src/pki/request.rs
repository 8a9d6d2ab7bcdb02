//! Certificate signing requests, as a node reads them. A request contains a public key, and proves that the sender has
//! the private key.

use hodei_common::sha256;
use rcgen::{
    CertificateSigningRequestParams, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519, PublicKey,
    PublicKeyData as _,
};
use rustls_pki_types::CertificateSigningRequestDer;

/// Largest request in bytes. A request is little more than a key and a signature.
const MAX_REQUEST_BYTES: usize = 4096;

/// A request with a valid signature.
pub struct Request {
    /// The sender's public key. Nothing else is taken from the request.
    pub public_key: PublicKey,
    /// SHA-256 of its SubjectPublicKeyInfo.
    pub key_hash: [u8; 32],
}

impl Request {
    /// Reads and verifies a request.
    ///
    /// # Errors
    /// The request is invalid. The error describes what was expected.
    pub fn verify(der: &[u8]) -> Result<Self, &'static str> {
        if der.len() > MAX_REQUEST_BYTES {
            return Err("a certificate signing request of at most 4096 bytes");
        }

        let parsed = CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(der))
            .map_err(|_| "a certificate signing request with a valid signature")?;
        let public_key = parsed.public_key;
        let algorithm = public_key.algorithm();
        if ![&PKCS_ECDSA_P256_SHA256, &PKCS_ECDSA_P384_SHA384, &PKCS_ED25519].contains(&algorithm) {
            return Err("a key on the curve P-256, P-384 or Ed25519");
        }

        let key = sha256(&public_key.subject_public_key_info());
        Ok(Self { public_key, key_hash: key })
    }
}

#[cfg(test)]
mod tests {
    use hodei_common::pem::generate_key;
    use hodei_common::request::{create, key_hash};

    use super::*;

    #[test]
    fn a_request_proves_its_key() {
        let key = generate_key().unwrap();
        let mut der = create(&key).unwrap();
        assert_eq!(Request::verify(&der).unwrap().key_hash, key_hash(&key));
        let last = der.len() - 1;
        der[last] ^= 1;
        assert!(Request::verify(&der).is_err());
        assert!(Request::verify(&[]).is_err());
        assert!(Request::verify(&vec![0x30; MAX_REQUEST_BYTES + 1]).is_err());
    }
}
