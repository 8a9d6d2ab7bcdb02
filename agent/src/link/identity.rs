//! The agent's identity: `pki/{ca.pem,cert.pem,key.pem}`. Each file has mode 0600 and is never half written. The
//! certificate is written last, so an agent that has one has enrolled.

use std::{io, path::Path, sync::Arc};

use hodei_common::{certificate::Certificate, pem, role::Role, sha256, token::Token};
use rustls::{CertificateError, Error, RootCertStore, server::WebPkiClientVerifier, sign::CertifiedKey};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::{
    host::error::FatalError,
    store::data_dir::{CA, CERT, KEY},
};

/// The identity of an agent that has enrolled.
#[derive(Debug)]
pub struct Identity {
    /// The CAs that the agent trusts.
    pub ca: Vec<CertificateDer<'static>>,
    /// The agent's certificate chain, leaf first.
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
    pub certificate: Certificate,
    pub worker_id: String,
}

impl Clone for Identity {
    fn clone(&self) -> Self {
        let Self { ca, chain, key, certificate, worker_id } = self;
        let ca = ca.clone();
        let chain = chain.clone();
        let certificate = certificate.clone();
        Self { ca, chain, key: key.clone_key(), certificate, worker_id: worker_id.clone() }
    }
}

impl Identity {
    /// Reads the identity; `None` if the agent has not enrolled yet.
    pub fn load(pki: &Path) -> Result<Option<Self>, FatalError> {
        let read = |name: &str| {
            let path = pki.join(name);
            pem::read(&path).map_err(|error| match error.kind() {
                io::ErrorKind::InvalidData => FatalError::bad_input(error.to_string()),
                _ => FatalError::bad_input(format!("{}: {error}", path.display())),
            })
        };
        let Some(cert) = read(CERT)? else { return Ok(None) };

        let read_required = |name: &str| {
            read(name)?.ok_or_else(|| {
                let missing = pki.join(name);
                let cert = pki.join(CERT);
                FatalError::bad_input(format!(
                    "{} is missing, but {} exists; restore the missing file",
                    missing.display(),
                    cert.display()
                ))
            })
        };

        let ca = read_required(CA)?;
        let key = read_required(KEY)?;
        Self::from_pem(&ca, &cert, &key)
            .map(Some)
            .map_err(|reason| FatalError::bad_input(format!("{}: {reason}", pki.display())))
    }

    /// Parses and validates an identity, which comes from files or from a node's response.
    pub fn from_pem(ca: &[u8], cert: &[u8], key: &[u8]) -> Result<Self, &'static str> {
        let ca = pem::certificates("", ca).map_err(|_| "no CA certificate in PEM")?;
        let chain = pem::certificates("", cert).map_err(|_| "no certificate in PEM")?;
        let key = pem::private_key(key).map_err(|_| "no private key in PEM")?;

        let certificate = Certificate::parse(&chain[0]).ok().filter(|found| found.validity.role == Role::Agent);
        let certificate = certificate.ok_or("the certificate is not an agent's")?;
        let worker_id = certificate.id().to_owned();
        let identity = Self { ca, chain, key, certificate, worker_id };
        identity.check_consistency()?;
        Ok(identity)
    }

    /// Rejects files that do not belong together, such as another agent's key. Verifies the certificate as a node does,
    /// so that intermediate certificates and several CAs are allowed.
    fn check_consistency(&self) -> Result<(), &'static str> {
        let crypto = Arc::new(hodei_common::verify::crypto_provider());
        CertifiedKey::from_der(self.chain.clone(), self.key.clone_key(), &crypto).map_err(|error| match error {
            Error::InconsistentKeys(_) => "key.pem is not the key of cert.pem; restore the matching file",
            _ => "key.pem has an unsupported key type",
        })?;

        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.ca.iter().cloned());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), crypto).build();
        let verifier = verifier.map_err(|_| "no CA certificate in ca.pem")?;

        match verifier.verify_client_cert(&self.chain[0], &self.chain[1..], self.certificate.validity.valid_time()) {
            Err(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)) => {
                Err("ca.pem does not hold the CA of cert.pem; restore the matching file")
            }
            // The nodes check everything else.
            _ => Ok(()),
        }
    }

    /// Rejects a token of another cluster, which indicates a configuration mistake. The token identifies its cluster by
    /// the hash of a CA. A certificate rotation may have removed that CA from the trusted CAs. So this also searches
    /// the agent's certificate chain, which still contains the old CA.
    pub fn check_token(&self, text: &str) -> Result<(), FatalError> {
        match text.parse::<Token>() {
            Ok(token) if !self.ca.iter().chain(&self.chain).any(|der| sha256(der) == token.ca_hash) => {
                Err(FatalError::bad_input("the token's CA differs from the CA in the data directory"))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use hodei_common::pem::generate_key;
    use rcgen::{CertificateParams, DnType, Issuer, SanType};
    use rustls_pki_types::PrivateSec1KeyDer;

    use super::*;

    /// The certificate of an authority, and the certificate and key of an agent that the authority has signed.
    fn agent_of(authority: &str) -> [String; 3] {
        let key = generate_key().unwrap();
        let its_key = generate_key().unwrap();
        let mut its = CertificateParams::default();
        its.distinguished_name.push(DnType::CommonName, authority);
        let ca = its.self_signed(&its_key).unwrap().pem();
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::URI("spiffe://1/agent/2".try_into().unwrap())];
        let cert = params.signed_by(&key, &Issuer::new(its, its_key)).unwrap().pem();
        [ca, cert, key.serialize_pem()]
    }

    fn read(ca: &str, cert: &str, key: &str) -> Result<Identity, &'static str> {
        Identity::from_pem(ca.as_bytes(), cert.as_bytes(), key.as_bytes())
    }

    #[test]
    fn a_file_of_another_agent_is_refused() {
        let [ca, cert, key] = agent_of("one");
        let same_name = agent_of("one");
        let bundle = format!("{}{ca}", agent_of("two")[0]);
        for ca in [&ca, &bundle] {
            assert_eq!(read(ca, &cert, &key).unwrap().worker_id, "2");
        }
        for other in [&same_name, &agent_of("two")] {
            assert!(read(&other[0], &cert, &key).err().unwrap().starts_with("ca.pem"));
            assert!(read(&ca, &other[1], &key).err().unwrap().starts_with("key.pem"));
            assert!(read(&ca, &cert, &other[2]).err().unwrap().starts_with("key.pem"));
        }
    }

    /// As `openssl ecparam -genkey` writes it.
    #[test]
    fn a_key_in_sec1_format_is_accepted() {
        let [ca, cert, key] = agent_of("one");
        let identity = read(&ca, &cert, &key).unwrap();
        // PKCS #8 puts 29 bytes before such a key on the curve P-256.
        let key = PrivateSec1KeyDer::from(identity.key.secret_der()[29..].to_vec());
        Identity { key: key.into(), ..identity }.check_consistency().unwrap();
    }
}
