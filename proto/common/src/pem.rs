//! Reads keys and certificates from PEM files, written by this program or by others.
//!
//! Hodei appends a checksum to its own files ([`seal`]). Files from openssl, a secret store or an editor have none, and
//! may lack the last newline or use CRLF. Such a file is accepted if every BEGIN line has its END line.

use std::{fs, io, path::Path};

use rcgen::KeyPair;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};

use crate::seal;

#[derive(Debug, thiserror::Error)]
pub enum PemError {
    /// The text is damaged or contains something else.
    #[error("{what}: {source}")]
    Text { what: &'static str, source: rustls_pki_types::pem::Error },
    /// The text contains no certificate.
    #[error("{0}: no certificate in it")]
    Empty(&'static str),
}

/// Returns all certificates in a PEM text, at least one.
///
/// # Errors
/// If the text is damaged or contains no certificate.
pub fn certificates(what: &'static str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let found = CertificateDer::pem_slice_iter(pem)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|source| PemError::Text { what, source })?;
    if found.is_empty() { Err(PemError::Empty(what)) } else { Ok(found) }
}

/// Returns the private key in a PEM text.
///
/// # Errors
/// If there is no key.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
    PrivateKeyDer::from_pem_slice(pem).map_err(|source| PemError::Text { what: "key.pem", source })
}

/// Generates a key on the curve P-256. rcgen's default curve is P-384, with which handshakes are slower.
///
/// # Errors
/// If the system has no source of randomness.
pub fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Parses a private key for signing. Also accepts SEC 1, the format in which openssl may write elliptic-curve keys.
///
/// # Errors
/// If there is no key, or if its kind is not supported.
pub fn key_pair(pem: &[u8]) -> Result<KeyPair, KeyError> {
    let PrivateKeyDer::Sec1(key) = private_key(pem)? else { return Ok(KeyPair::try_from(&private_key(pem)?)?) };
    let key = key.secret_sec1_der();
    let wrapped = |curve| KeyPair::try_from(&PrivateKeyDer::Pkcs8(wrap(curve, key).into()));
    Ok(wrapped(P256).or_else(|_| wrapped(P384))?)
}

#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The text contains no key.
    #[error(transparent)]
    Pem(#[from] PemError),
    /// The kind of the key is not supported.
    #[error("not a key on the curve P-256, P-384 or Ed25519: {0}")]
    Kind(#[from] rcgen::Error),
}

/// AlgorithmIdentifier of keys on the curves P-256 and P-384, in DER.
const P256: &[u8] = b"\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
const P384: &[u8] = b"\x30\x10\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x05\x2b\x81\x04\x00\x22";

/// Converts a SEC 1 key to PKCS#8: version 0, the algorithm, and the key as an octet string.
fn wrap(algorithm: &[u8], key: &[u8]) -> Vec<u8> {
    let content = [b"\x02\x01\x00", algorithm, &der(0x04, key)].concat();
    der(0x30, &content)
}

fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let [high, low] = u16::try_from(content.len()).unwrap_or(u16::MAX).to_be_bytes();
    let length: &[u8] = match (high, low) {
        (0, 0..0x80) => &[low],
        (0, _) => &[0x81, low],
        _ => &[0x82, high, low],
    };
    [&[tag], length, content].concat()
}

/// Reads a file with keys or certificates. Returns `None` if the file does not exist.
///
/// # Errors
/// If the file cannot be read. If it is incomplete, the error has the kind `InvalidData` and names the file.
pub fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    check_complete(&bytes).map(Some).map_err(|reason| seal::damaged(path, reason))
}

/// Checks that a PEM file is complete, and returns its normalized content.
pub fn check_complete(bytes: &[u8]) -> Result<Vec<u8>, &'static str> {
    let text = std::str::from_utf8(bytes).map_err(|_| "it is not text")?;
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");

    if text.contains(seal::CHECKSUM_PREFIX) {
        let content = seal::unseal(text.as_bytes()).ok_or(seal::BAD_CHECKSUM)?;
        return Ok(content.to_vec());
    }

    // Without a checksum, the best available check is that every section is closed.
    let mut open = None;
    let mut sections = 0;
    for line in text.lines().map(str::trim_end) {
        let marker = |begin: &str| line.strip_prefix(begin).and_then(|rest| rest.strip_suffix("-----"));
        match (marker("-----BEGIN "), marker("-----END "), open) {
            (Some(label), _, None) => open = Some(label),
            (_, Some(label), Some(open_label)) if label == open_label => {
                open = None;
                sections += 1;
            }
            (None, None, _) => {}
            _ => return Err("its BEGIN and END lines do not match"),
        }
    }

    match (open, sections) {
        (None, 1..) if !text.contains('\0') => Ok(text.into_bytes()),
        (None, 0) => Err("there is no key or certificate in it"),
        _ => Err("it is truncated"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "Certificate:\n    Data\n-----BEGIN X-----\nAAAA\n-----END X-----\n";

    #[test]
    fn what_others_write_is_as_good() {
        let sealed = String::from_utf8(seal::seal(TEXT.as_bytes())).unwrap();
        for given in [TEXT, &sealed] {
            for text in
                [given.to_owned(), given.trim_end().to_owned(), given.replace('\n', "\r\n"), format!("\u{feff}{given}")]
            {
                let whole = check_complete(text.as_bytes()).unwrap_or_else(|reason| panic!("{reason}: {text:?}"));
                assert_eq!(String::from_utf8(whole).unwrap().trim_end(), TEXT.trim_end(), "{text:?}");
            }
        }
    }

    #[test]
    fn what_is_not_whole_is_refused() {
        let twice = format!("{TEXT}{TEXT}");
        for (text, reason) in [
            ("", "no key"),
            ("hello\n", "no key"),
            (&TEXT[..TEXT.len() - 4], "is truncated"),
            (&twice[..twice.len() - 20], "is truncated"),
            ("-----BEGIN X-----\nAAAA\n-----END Y-----\n", "do not match"),
            ("-----END X-----\n", "do not match"),
            ("-----BEGIN X-----\n-----END X-----\n\0\0", "is truncated"),
        ] {
            assert!(check_complete(text.as_bytes()).unwrap_err().contains(reason), "{text:?}");
        }
        assert_eq!(check_complete(&[0xff]), Err("it is not text"));
        let mut sealed = seal::seal(TEXT.as_bytes());
        sealed[45] ^= 1;
        assert_eq!(check_complete(&sealed), Err(seal::BAD_CHECKSUM));
    }

    /// Made for this test with `openssl ecparam -name prime256v1 -genkey`, and with secp384r1.
    const SEC1: [&str; 2] = [
        "-----BEGIN EC PRIVATE KEY-----\n\
         MHcCAQEEIBKFea4Z/K1rbsGJhJ5bcCPmaWKpZXnj+O2SMhELY4zcoAoGCCqGSM49\n\
         AwEHoUQDQgAEqHfq9q7OpUVB9NzkuNcYEXBd4wWGqRpabbQ2hVbbf0Jf7vyJReLU\n\
         pQDn9xh0fFBkkO1xbP/19IvM8UAlD8yOAA==\n\
         -----END EC PRIVATE KEY-----\n",
        "-----BEGIN EC PRIVATE KEY-----\n\
         MIGkAgEBBDBdfpxbN5yZQNYUi1B7RSDSlO2LrDFjLtbyTV+tB6Q6VGzMC7Z0//k5\n\
         4NjuT6WLKT6gBwYFK4EEACKhZANiAARESvahubth5ypDSOhkpepHrP92gATxSYDf\n\
         VQl1DS0KnQI2+dMvidFdBzBDOZk+Ablo6soX+KscxZesJq+M+WhcORUwUTmUIxJ2\n\
         FdLjHh+Fnn97Q8bWjFJ9zpN+opACDfs=\n\
         -----END EC PRIVATE KEY-----\n",
    ];

    #[test]
    fn a_key_signs_in_either_form() {
        for pem in SEC1 {
            crate::request::create(&key_pair(pem.as_bytes()).unwrap()).unwrap();
        }
        let own = generate_key().unwrap();
        let read = key_pair(own.serialize_pem().as_bytes()).unwrap();
        assert_eq!(crate::request::key_hash(&read), crate::request::key_hash(&own));
        assert!(key_pair(b"").is_err());
    }
}
