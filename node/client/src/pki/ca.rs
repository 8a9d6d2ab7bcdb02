//! The cluster's CA: creation and issuing of certificates.

mod successor;

use std::sync::Arc;

use hodei_common::{
    certificate::{Certificate, InvalidCertificate},
    pem::generate_key,
    sha256,
};
use hodei_state::ids::{Caller, ClusterId};
use pem::{EncodeConfig, LineEnding, Pem};
use rand::Rng as _;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SanType, SerialNumber,
};
use rustls::server::{WebPkiClientVerifier, danger::ClientCertVerifier};
use rustls_pki_types::CertificateDer;
use time::{Duration, OffsetDateTime};

use super::{
    PkiError,
    host::Host,
    lineage::{Lineage, has_signed, public_key},
    subject::Subject,
};
use crate::net::tls::{self, PemError, TlsError};

/// How far certificates are backdated, because a peer's clock may be behind the issuer's.
const CLOCK_SKEW_MARGIN: Duration = Duration::hours(2);
/// The lifetime of a node's or an agent's certificate. Only earlier releases reject these certificates once expired.
const MACHINE_LIFETIME: Duration = Duration::days(90);
const USER_LIFETIME: Duration = Duration::days(365);
/// The lifetime of the HTTPS certificate. Some browsers reject lifetimes above 398 days.
const HTTP_LIFETIME: Duration = Duration::days(397);
const CA_LIFETIME: Duration = Duration::days(3650);
const KEY_MISMATCH: InvalidCertificate = InvalidCertificate("the CA key does not match the CA certificate");
const CA_USAGES: [KeyUsagePurpose; 2] = [KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

/// The CA in use, with its private key and its relation to the cluster's other CAs.
pub struct SigningCa {
    issuer: Issuer<'static, KeyPair>,
    lineage: Lineage,
    /// Verifies client certificates with this CA as the only trust anchor.
    verifier: Arc<dyn ClientCertVerifier>,
    certificate_pem: String,
    bundle_pem: String,
    /// The private key, followed by the chain unless this is the only CA.
    key_pem: String,
}

impl SigningCa {
    pub fn create(cluster: ClusterId) -> Result<Self, PkiError> {
        let key = generate_key()?;
        let certificate = ca_params(cluster, base_params(OffsetDateTime::now_utc(), CA_LIFETIME)).self_signed(&key)?;
        Self::load(&certificate.pem(), &key.serialize_pem())
    }

    /// Parses the output of [`Self::bundle_pem`] and [`Self::key_pem`]. The private key determines which CA is in use.
    ///
    /// # Errors
    /// The files are damaged, or do not belong together.
    pub fn load(bundle_pem: &str, key_pem: &str) -> Result<Self, PkiError> {
        let key = KeyPair::from_pem(key_pem)?.subject_public_key_info();
        let trusted = tls::certificates("ca.pem", bundle_pem.as_bytes()).map_err(TlsError::from)?;
        let chain = match tls::certificates("ca.key", key_pem.as_bytes()) {
            Err(PemError::Empty(_)) => trusted.clone(),
            chain => chain.map_err(TlsError::from)?,
        };
        Self::new(Lineage::read(&key, &chain, trusted).ok_or(KEY_MISMATCH)?, key_pem)
    }

    /// The CA that is in use in `lineage`.
    ///
    /// # Errors
    /// The key is damaged, or is not the key of that CA.
    pub fn new(lineage: Lineage, key_pem: &str) -> Result<Self, PkiError> {
        let key = KeyPair::from_pem(key_pem)?;
        if public_key(&lineage.in_use) != Some(&key.subject_public_key_info()[..]) {
            return Err(KEY_MISMATCH.into());
        }

        let roots = tls::roots(vec![lineage.in_use.clone()]).map_err(TlsError::from)?;
        let verifier = WebPkiClientVerifier::builder_with_provider(
            Arc::new(roots),
            Arc::new(hodei_common::verify::crypto_provider()),
        );

        let mut key_pem = key.serialize_pem();
        if lineage.all.len() > 1 {
            key_pem.push_str(&pem(lineage.chain()));
        }

        Ok(Self {
            issuer: Issuer::from_ca_cert_der(&lineage.in_use, key)?,
            verifier: verifier.build().map_err(TlsError::from)?,
            certificate_pem: pem([&lineage.in_use]),
            bundle_pem: pem(&lineage.trusted),
            key_pem,
            lineage,
        })
    }

    /// Whether the certificate `party` was issued by this CA, or by a successor that this CA has cross-signed and that
    /// is not removed. `others` is the rest of the peer's chain. This lets a lagging node accept certificates of CAs
    /// that it does not know yet.
    pub fn vouches_for(&self, party: &CertificateDer<'_>, others: &[CertificateDer<'_>]) -> bool {
        let removed: Vec<_> = self.lineage.removed().map(|ca| public_key(ca)).collect();
        let others: Vec<_> = others.iter().filter(|other| !removed.contains(&public_key(other))).cloned().collect();
        Certificate::parse(party)
            .is_ok_and(|read| self.verifier.verify_client_cert(party, &others, read.validity.valid_time()).is_ok())
    }

    /// Issues a certificate for `subject` and `public_key`. Returns it as PEM, followed by its
    /// [chain](Lineage::chain).
    pub fn issue(&self, subject: Subject, public_key: &impl PublicKeyData) -> Result<String, PkiError> {
        let machine = matches!(subject.caller, Caller::Node(_) | Caller::Agent(_));
        let lifetime = if machine { MACHINE_LIFETIME } else { USER_LIFETIME };
        self.issue_dated(subject, public_key, OffsetDateTime::now_utc(), lifetime)
    }

    /// Issues a node's certificate, which also names the host at which clients reach the node.
    pub fn issue_node(
        &self,
        subject: Subject,
        public_key: &impl PublicKeyData,
        host: Option<&Host>,
    ) -> Result<String, PkiError> {
        let mut params = leaf(subject, base_params(OffsetDateTime::now_utc(), MACHINE_LIFETIME))?;
        if let Some(host) = host {
            params.subject_alt_names.push(host.as_name()?);
        }
        self.sign(&params, public_key)
    }

    /// Issues a node's HTTPS certificate. Besides `names`, it names the node itself, as Hodei's own clients expect. It
    /// is not valid for client authentication, so it cannot be used to call other nodes.
    pub fn issue_http(
        &self,
        subject: Subject,
        names: &[Host],
        public_key: &impl PublicKeyData,
    ) -> Result<String, PkiError> {
        let mut params = leaf(subject, base_params(OffsetDateTime::now_utc(), HTTP_LIFETIME))?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        for name in names {
            params.subject_alt_names.push(name.as_name()?);
        }
        self.sign(&params, public_key)
    }

    /// Like [`SigningCa::issue`], but the certificate is valid for `lifetime` from `now` on.
    pub fn issue_dated(
        &self,
        subject: Subject,
        public_key: &impl PublicKeyData,
        now: OffsetDateTime,
        lifetime: Duration,
    ) -> Result<String, PkiError> {
        self.sign(&leaf(subject, base_params(now, lifetime))?, public_key)
    }

    fn sign(&self, params: &CertificateParams, public_key: &impl PublicKeyData) -> Result<String, PkiError> {
        let leaf = params.signed_by(public_key, &self.issuer)?;
        Ok(leaf.pem() + &pem(self.lineage.chain()))
    }

    /// The chain to send with the HTTPS certificate. If an external CA has signed this CA, the path to the external CA
    /// comes before the cross certificates. The order matters because clients may trust the external CA, and OpenSSL
    /// tries only the first issuer that it finds.
    pub fn http_chain(&self) -> impl Iterator<Item = &CertificateDer<'static>> {
        let is_external = !has_signed(self.der(), self.der());
        let external = is_external.then(|| [self.der()].into_iter().chain(self.external_issuers()));
        external.into_iter().flatten().chain(self.lineage.chain().filter(move |ca| !is_external || *ca != self.der()))
    }

    /// The SHA-256 of the CA certificate, which tokens contain.
    pub fn hash(&self) -> [u8; 32] {
        sha256(self.der())
    }

    pub fn der(&self) -> &CertificateDer<'static> {
        &self.lineage.in_use
    }

    pub fn lineage(&self) -> &Lineage {
        &self.lineage
    }

    /// The certificates of the external CAs above an intermediate.
    pub fn external_issuers(&self) -> &[CertificateDer<'static>] {
        &self.lineage.external_issuers
    }

    /// When the CA certificate expires, in Unix seconds.
    pub fn not_after(&self) -> i64 {
        x509_parser::parse_x509_certificate(self.der())
            .map_or(i64::MAX, |(_, certificate)| certificate.validity().not_after.timestamp())
    }

    /// This CA's certificate alone.
    pub fn pem(&self) -> &str {
        &self.certificate_pem
    }

    /// The content of `ca.pem`: this CA, then the others that are not removed.
    pub fn bundle_pem(&self) -> &str {
        &self.bundle_pem
    }

    /// The content of `ca.key`. With several CAs, the chain follows the private key, so that one write switches the CA
    /// in use. This is secret: only write it to files of mode 0600, or send it to enrolling nodes.
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }

    /// The private key without the chain.
    pub fn bare_key_pem(&self) -> &str {
        self.key_pem.split_once("-----BEGIN CERTIFICATE").map_or(&self.key_pem, |(key, _)| key)
    }
}

/// Converts certificates from DER to PEM.
pub fn pem(certificates: impl IntoIterator<Item = impl AsRef<[u8]>>) -> String {
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    certificates.into_iter().map(|der| ::pem::encode_config(&Pem::new("CERTIFICATE", der.as_ref()), config)).collect()
}

/// Turns `params` into those of a CA with path length 0, which forbids intermediate CAs. OpenSSL still follows cross
/// certificates: all CAs of a cluster have the same name, so cross certificates count as self-issued and are exempt
/// from the path length (RFC 5280, 4.2.1.9).
fn ca_params(cluster: ClusterId, mut params: CertificateParams) -> CertificateParams {
    params.distinguished_name.push(DnType::CommonName, format!("Hodei authority of {cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = CA_USAGES.to_vec();
    params
}

fn leaf(subject: Subject, mut params: CertificateParams) -> Result<CertificateParams, PkiError> {
    params.distinguished_name.push(DnType::CommonName, subject.caller.to_string());
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.subject_alt_names = vec![SanType::URI(subject.to_string().try_into()?)];

    if let Caller::Node(id) = subject.caller {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        for name in [tls::node_name(id), tls::ANY_NODE.to_owned()] {
            params.subject_alt_names.push(SanType::DnsName(name.try_into()?));
        }
    }
    Ok(params)
}

/// Parameters with a random serial number, valid from a little in the past.
fn base_params(now: OffsetDateTime, lifetime: Duration) -> CertificateParams {
    let mut serial = [0; 16];
    rand::rng().fill_bytes(&mut serial);
    // A serial number is a positive integer whose first byte is not zero (RFC 5280, 4.1.2.2).
    serial[0] = (serial[0] & 0x7f) | 0x40;

    let mut params = CertificateParams::default();
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.not_before = now - CLOCK_SKEW_MARGIN;
    params.not_after = now + lifetime;
    params.distinguished_name = DistinguishedName::new();
    params.use_authority_key_identifier_extension = true;
    params
}
