//! The cluster's CA: creation and issuing of certificates.

use hodei_common::{certificate::NotOurs, sha256};
use hodei_state::ids::{Caller, ClusterId};
use rand::RngCore as _;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SanType, SerialNumber,
};
use rustls_pki_types::{CertificateDer, pem::PemObject as _};
use time::{Duration, OffsetDateTime};

use super::{PkiError, host::Host, subject::Subject};
use crate::net::tls;

/// How far certificates are dated back, because a party's clock may be behind the issuer's.
const CLOCK_SKEW_MARGIN: Duration = Duration::hours(2);
/// Lifetime of a node's or an agent's certificate. This release accepts it after its end too, but an earlier one does
/// not.
const MACHINE_LIFETIME: Duration = Duration::days(90);
const USER_LIFETIME: Duration = Duration::days(365);
/// Lifetime of the certificate that browsers see. Some of them accept none that lives longer than 398 days.
const HTTP_LIFETIME: Duration = Duration::days(397);
const CA_LIFETIME: Duration = Duration::days(3650);

/// The cluster's authority, with its key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: CertificateDer<'static>,
    certificate_pem: String,
    key_pem: String,
}

impl Authority {
    pub fn create(cluster: ClusterId) -> Result<Self, PkiError> {
        let key = KeyPair::generate()?;
        let mut params = fresh(OffsetDateTime::now_utc(), CA_LIFETIME);
        params.distinguished_name.push(DnType::CommonName, format!("Hodei authority of {cluster}"));
        // It only issues certificates for parties, not for further authorities.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key)?;
        Self::load(&certificate.pem(), &key.serialize_pem())
    }

    /// Reads the authority from its files.
    ///
    /// # Errors
    /// The files are damaged, or do not belong together.
    pub fn load(certificate_pem: &str, key_pem: &str) -> Result<Self, PkiError> {
        let key = KeyPair::from_pem(key_pem)?;
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|source| tls::TlsError::from(tls::PemError::Text { what: "ca.pem", source }))?;
        let (_, parsed) =
            x509_parser::parse_x509_certificate(&certificate).map_err(|_| NotOurs("not a certificate"))?;
        if parsed.public_key().raw != key.subject_public_key_info() {
            return Err(NotOurs("the CA key does not match the CA certificate").into());
        }
        Ok(Self {
            issuer: Issuer::from_ca_cert_der(&certificate, key)?,
            certificate,
            certificate_pem: certificate_pem.to_owned(),
            key_pem: key_pem.to_owned(),
        })
    }

    /// Issues a certificate for `subject` and `public_key`. Returns it as PEM, followed by the authority's certificate.
    /// So a party that knows only the hash of the authority can verify the chain.
    pub fn issue(&self, subject: Subject, public_key: &impl PublicKeyData) -> Result<String, PkiError> {
        let machine = matches!(subject.caller, Caller::Node(_) | Caller::Agent(_));
        let life = if machine { MACHINE_LIFETIME } else { USER_LIFETIME };
        self.issue_dated(subject, public_key, OffsetDateTime::now_utc(), life)
    }

    /// Issues a node's certificate, which also names the host at which clients reach the node.
    pub fn issue_node(
        &self,
        subject: Subject,
        public_key: &impl PublicKeyData,
        host: Option<&Host>,
    ) -> Result<String, PkiError> {
        let mut params = leaf(subject, fresh(OffsetDateTime::now_utc(), MACHINE_LIFETIME))?;
        if let Some(host) = host {
            params.subject_alt_names.push(host.as_name()?);
        }
        self.sign(&params, public_key)
    }

    /// Issues a certificate with which a node serves the port for HTTP. It also names the node itself, because Hodei's own
    /// clients expect that. With it, nobody can call other nodes.
    pub fn issue_http(
        &self,
        subject: Subject,
        names: &[Host],
        public_key: &impl PublicKeyData,
    ) -> Result<String, PkiError> {
        let mut params = leaf(subject, fresh(OffsetDateTime::now_utc(), HTTP_LIFETIME))?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        for name in names {
            params.subject_alt_names.push(name.as_name()?);
        }
        self.sign(&params, public_key)
    }

    /// Like [`Authority::issue`], but the certificate is valid for `life` from `now` on.
    pub fn issue_dated(
        &self,
        subject: Subject,
        public_key: &impl PublicKeyData,
        now: OffsetDateTime,
        life: Duration,
    ) -> Result<String, PkiError> {
        self.sign(&leaf(subject, fresh(now, life))?, public_key)
    }

    fn sign(&self, params: &CertificateParams, public_key: &impl PublicKeyData) -> Result<String, PkiError> {
        let leaf = params.signed_by(public_key, &self.issuer)?;
        Ok(format!("{}{}", leaf.pem(), self.certificate_pem))
    }

    /// SHA-256 of the certificate, as it is in tokens.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        sha256(&self.certificate)
    }

    #[must_use]
    pub fn der(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// When the authority's own certificate expires, in Unix seconds.
    #[must_use]
    pub fn not_after(&self) -> i64 {
        x509_parser::parse_x509_certificate(&self.certificate)
            .map_or(i64::MAX, |(_, certificate)| certificate.validity().not_after.timestamp())
    }

    #[must_use]
    pub fn pem(&self) -> &str {
        &self.certificate_pem
    }

    /// The private key, PEM. Only for files of mode 0600 and for nodes that enrol.
    #[must_use]
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }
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
fn fresh(now: OffsetDateTime, life: Duration) -> CertificateParams {
    let mut serial = [0; 16];
    rand::rng().fill_bytes(&mut serial);
    // A serial number is a positive integer whose first byte is not zero (RFC 5280, 4.1.2.2).
    serial[0] = (serial[0] & 0x7f) | 0x40;
    let mut params = CertificateParams::default();
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.not_before = now - CLOCK_SKEW_MARGIN;
    params.not_after = now + life;
    params.distinguished_name = DistinguishedName::new();
    params.use_authority_key_identifier_extension = true;
    params
}
