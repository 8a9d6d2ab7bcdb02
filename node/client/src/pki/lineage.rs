//! How the CA in use is related to the cluster's other CAs.
//!
//! Each certificate is issued with a chain: the cross certificates, newest first, and then the CAs themselves, because
//! a token names one of them by its hash. A party that knows only an earlier CA follows the cross certificates from
//! that CA to the one in use. They lead only from older CAs to newer ones, so a CA that is removed cannot be reached
//! from its successors.

use hodei_state::{
    State,
    ca::{CaState, ClusterCa, MAX_CAS},
};
use rustls_pki_types::CertificateDer;

/// The longest chain of cross certificates that `rustls-webpki` follows.
const MAX_CROSS_CERTIFICATES: usize = 6;

/// The certificates of a cluster's CAs, and how they lead to the CA that currently issues certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lineage {
    pub(super) in_use: CertificateDer<'static>,
    /// The cross certificate of the CA in use, then that of its signer, and so on.
    pub(super) cross_certificates: Vec<CertificateDer<'static>>,
    /// All CAs, newest first, including removed ones.
    pub(super) all: Vec<CertificateDer<'static>>,
    /// The CA in use, then the others that are not removed.
    pub(super) trusted: Vec<CertificateDer<'static>>,
    /// The external CAs above the one in use. They are shown to browsers, and never trusted.
    pub(super) external_issuers: Vec<CertificateDer<'static>>,
}

impl Lineage {
    /// The lineage of the CA in the row `in_use`.
    pub fn of(state: &State, in_use: &ClusterCa) -> Self {
        let der = |bytes: &[u8]| CertificateDer::from(bytes.to_vec());
        let is_trusted = |ca: &ClusterCa| ca.state != CaState::Removed;
        // Every TLS handshake carries this list, so CAs that were removed long ago are left out.
        let all = state.cas().rev().enumerate().filter(|(age, ca)| *age < MAX_CAS || is_trusted(ca));
        let others = state.cas().rev().filter(|ca| is_trusted(ca) && ca.number != in_use.number);

        Self {
            in_use: der(&in_use.certificate),
            cross_certificates: state.cross_certificates(in_use.number).take(MAX_CROSS_CERTIFICATES).map(der).collect(),
            all: all.map(|(_, ca)| der(&ca.certificate)).collect(),
            trusted: [in_use].into_iter().chain(others).map(|ca| der(&ca.certificate)).collect(),
            external_issuers: state.ca_issuers(in_use.number).map(der).collect(),
        }
    }

    /// Builds the lineage of the CA with the public key `key`. `None` if that CA is not in `chain`.
    pub(super) fn read(
        key: &[u8],
        chain: &[CertificateDer<'static>],
        mut trusted: Vec<CertificateDer<'static>>,
    ) -> Option<Self> {
        // The chain starts with the cross certificates. They are recognized by their public keys: each of those keys
        // occurs again later in the chain, in the CA's own certificate.
        let is_cross = |at: &usize| chain[at + 1..].iter().any(|later| public_key(later) == public_key(&chain[*at]));
        let (cross_certificates, all) = chain.split_at((0..chain.len()).take_while(is_cross).count());

        let in_use = all.iter().find(|ca| public_key(ca) == Some(key))?.clone();
        trusted.retain(|ca| *ca != in_use);
        trusted.insert(0, in_use.clone());
        Some(Self {
            in_use,
            cross_certificates: cross_certificates.to_vec(),
            all: all.to_vec(),
            trusted,
            external_issuers: Vec::new(),
        })
    }

    /// The certificates that are appended to each issued certificate.
    pub fn chain(&self) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.cross_certificates.iter().chain(&self.all)
    }

    /// The CAs that are not removed, the one in use first.
    pub fn trusted(&self) -> &[CertificateDer<'static>] {
        &self.trusted
    }

    pub fn removed(&self) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.all.iter().filter(|ca| !self.trusted.contains(ca))
    }

    /// The CAs that a node accepts in a TLS handshake: all CAs, even removed ones, with the one in use first.
    pub fn accepted(&self) -> Vec<CertificateDer<'static>> {
        self.trusted.iter().chain(self.removed()).cloned().collect()
    }
}

/// The SubjectPublicKeyInfo of a certificate.
pub(super) fn public_key(certificate: &[u8]) -> Option<&[u8]> {
    x509_parser::parse_x509_certificate(certificate).ok().map(|(_, parsed)| parsed.tbs_certificate.subject_pki.raw)
}

/// Whether the key of `ca` has signed `certificate`.
pub fn has_signed(ca: &[u8], certificate: &[u8]) -> bool {
    match (x509_parser::parse_x509_certificate(ca), x509_parser::parse_x509_certificate(certificate)) {
        (Ok((_, ca)), Ok((_, certificate))) => certificate.verify_signature(Some(ca.public_key())).is_ok(),
        _ => false,
    }
}
