//! Prepares a successor CA: creates its cross certificate and, for an intermediate of an external CA, creates the
//! signing request and checks the signed certificate.

use hodei_common::{
    certificate::{Certificate, InvalidCertificate},
    pem::generate_key,
    verify::NodeVerifier,
};
use hodei_state::ids::{Caller, ClusterId};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, IsCa, KeyIdMethod, KeyPair,
    PublicKeyData as _, date_time_ymd,
};
use rustls::client::danger::ServerCertVerifier as _;
use rustls_pki_types::{CertificateDer, ServerName};
use time::OffsetDateTime;
use x509_parser::{
    certificate::X509Certificate, der_parser::asn1_rs::Tag, extensions::ParsedExtension, x509::X509Name,
};
use zeroize::Zeroizing;

use super::{CA_LIFETIME, CA_USAGES, SigningCa, base_params, ca_params, pem};
use crate::{
    net::tls,
    pki::{PkiError, host::Host, lineage::public_key, subject::Subject},
};

impl SigningCa {
    /// Signs the name and key of another CA. Returns the cross certificate, in DER.
    pub fn cross_sign(&self, new: &Self) -> Result<Vec<u8>, PkiError> {
        let certificate = parse(new.der())?;
        let mut params = base_params(OffsetDateTime::now_utc(), CA_LIFETIME);
        // Make the validity practically unlimited. Hodei verifies a chain as of its leaf certificate's expiry, and an
        // issuer with a wrong clock may have set that to any date.
        params.not_before = date_time_ymd(2000, 1, 1);
        params.not_after = date_time_ymd(9999, 12, 31);
        params.distinguished_name = copy_name(certificate.subject())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = CA_USAGES.to_vec();

        // OpenSSL tells CAs of the same name apart by this identifier.
        for extension in certificate.extensions() {
            if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
                params.key_identifier_method = KeyIdMethod::PreSpecified(id.0.to_vec());
            }
        }
        Ok(params.signed_by(new.issuer.key(), &self.issuer)?.der().to_vec())
    }

    /// Creates a key and a signing request for an intermediate CA. Returns the request and the key, both as PEM.
    pub fn request(cluster: ClusterId) -> Result<(String, Zeroizing<String>), PkiError> {
        let key = generate_key()?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        let request = ca_params(cluster, params).serialize_request(&key)?;
        Ok((request.pem()?, Zeroizing::new(key.serialize_pem())))
    }

    /// Loads an intermediate CA from the signed answer to a [request](Self::request). Only its own certificate is
    /// trusted; the others in `chain_pem` are its [external issuers](Self::external_issuers).
    ///
    /// # Errors
    /// No certificate matches the key, or Hodei's programs would reject the certificates that this CA issues.
    pub fn from_signed_request(cluster: ClusterId, chain_pem: &str, key_pem: &str) -> Result<Self, PkiError> {
        let key = KeyPair::from_pem(key_pem)?.subject_public_key_info();
        let chain = tls::certificates("chain", chain_pem.as_bytes()).map_err(tls::TlsError::from)?;
        let (own, external_issuers): (Vec<_>, Vec<_>) =
            chain.into_iter().partition(|der| public_key(der) == Some(&key[..]));
        let own =
            own.first().ok_or(InvalidCertificate("none of the certificates is for the key of the signing request"))?;
        check_may_issue(&parse(own)?)?;

        let mut ca = Self::load(&pem([own]), key_pem)?;
        ca.lineage.external_issuers = external_issuers;
        ca.verify_trial_certificate(cluster, None)?;
        Ok(ca)
    }

    /// Tests this CA: issues a throwaway certificate for a node at `host`, and verifies it as clients and nodes do.
    ///
    /// # Errors
    /// [`PkiError::Trial`] if the CA's name constraints do not permit it.
    pub fn verify_trial_certificate(&self, cluster: ClusterId, host: Option<&Host>) -> Result<(), PkiError> {
        let chain = self.issue_node(Subject { cluster, caller: Caller::Node(1) }, &generate_key()?, host)?;
        let chain = tls::certificates("trial certificate", chain.as_bytes()).map_err(tls::TlsError::from)?;

        let verifier = NodeVerifier::trusting(vec![self.der().clone()]).map_err(tls::TlsError::from)?;
        let name = ServerName::try_from(tls::ANY_NODE).expect("it is a DNS name");
        let now = Certificate::parse(&chain[0])?.validity.valid_time();
        verifier.verify_server_cert(&chain[0], &[], &name, &[], now).map(drop).map_err(PkiError::Trial)
    }
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, InvalidCertificate> {
    x509_parser::parse_x509_certificate(der)
        .map(|(_, parsed)| parsed)
        .map_err(|_| InvalidCertificate("not a certificate"))
}

/// Checks the properties of a CA certificate that other TLS libraries require, although `rustls-webpki` does not.
fn check_may_issue(certificate: &X509Certificate<'_>) -> Result<(), InvalidCertificate> {
    let require = |holds: bool, reason| if holds { Ok(()) } else { Err(InvalidCertificate(reason)) };
    require(certificate.is_ca(), "the certificate is not a CA certificate: it needs basicConstraints CA:TRUE")?;

    let usage = certificate.key_usage().ok().flatten();
    require(usage.is_none_or(|usage| usage.value.key_cert_sign()), "the certificate's keyUsage lacks keyCertSign")?;

    let purposes = certificate.extended_key_usage().ok().flatten();
    require(
        purposes.is_none_or(|purposes| purposes.value.server_auth && purposes.value.client_auth),
        "the certificate's extendedKeyUsage lacks serverAuth or clientAuth",
    )?;

    let ends = certificate.validity().not_after.timestamp();
    require(ends > OffsetDateTime::now_utc().unix_timestamp(), "the certificate has expired")?;
    copy_name(certificate.subject()).map(drop)
}

/// Copies a name so that it encodes to the same bytes, because verifiers compare encoded names.
fn copy_name(name: &X509Name<'_>) -> Result<DistinguishedName, InvalidCertificate> {
    let unusable = InvalidCertificate(
        "the certificate's subject must consist of UTF-8 or ASCII attributes, at most one of each type",
    );
    let mut copy = DistinguishedName::new();
    for attribute in name.iter_attributes() {
        let oid: Vec<_> = attribute.attr_type().iter().ok_or(unusable)?.collect();
        let text = attribute.as_str().map_err(|_| unusable)?;
        let value = match attribute.attr_value().header.tag() {
            Tag::PrintableString => DnValue::PrintableString(text.try_into().map_err(|_| unusable)?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into().map_err(|_| unusable)?),
            Tag::Utf8String => DnValue::Utf8String(text.to_owned()),
            _ => return Err(unusable),
        };
        copy.push(DnType::from_oid(&oid), value);
    }

    // The copy is inexact if a type occurs twice, because `DistinguishedName` keeps one attribute of each type, or if
    // a component of the name has several attributes.
    let is_whole = copy.iter().count() == name.iter_attributes().count() && name.iter().count() == copy.iter().count();
    if is_whole { Ok(copy) } else { Err(unusable) }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        CertificateSigningRequestParams, CustomExtension, ExtendedKeyUsagePurpose, GeneralSubtree, Issuer,
        KeyUsagePurpose, NameConstraints,
    };

    use super::*;
    use crate::pki::lineage::has_signed;

    const CLUSTER: ClusterId = ClusterId(7);

    /// The intermediate that a company makes of a request, with these changes.
    fn signed(change: impl FnOnce(&mut CertificateParams)) -> Result<SigningCa, PkiError> {
        let root_key = generate_key().unwrap();
        let mut root = CertificateParams::default();
        root.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let root_pem = root.self_signed(&root_key).unwrap().pem();
        let (request, key) = SigningCa::request(CLUSTER).unwrap();
        let mut request = CertificateSigningRequestParams::from_pem(&request).unwrap();
        change(&mut request.params);
        let own = request.signed_by(&Issuer::new(root, root_key)).unwrap().pem();
        SigningCa::from_signed_request(CLUSTER, &format!("{root_pem}{own}"), &key)
    }

    #[test]
    fn an_intermediate_is_trusted_and_its_root_is_only_shown() {
        let intermediate = signed(|params| {
            params.distinguished_name.push(DnType::CountryName, DnValue::PrintableString("ES".try_into().unwrap()));
        });
        let intermediate = intermediate.unwrap();
        let first = SigningCa::create(CLUSTER).unwrap();
        let [root] = intermediate.external_issuers() else { panic!("one certificate is above it") };
        assert_eq!(intermediate.lineage().accepted(), [intermediate.der().clone()]);
        assert!(intermediate.http_chain().eq([intermediate.der(), root]) && has_signed(root, intermediate.der()));

        let chain = intermediate.issue(Subject { cluster: CLUSTER, caller: Caller::Node(1) }, &generate_key().unwrap());
        let leaf = tls::certificates("test", chain.unwrap().as_bytes()).unwrap().remove(0);
        assert!(!first.vouches_for(&leaf, &[]));
        assert!(first.vouches_for(&leaf, &[first.cross_sign(&intermediate).unwrap().into()]));
    }

    #[test]
    fn a_cross_certificate_holds_whatever_the_clock_of_the_issuing_node_says() {
        let [first, second] = [(); 2].map(|()| SigningCa::create(CLUSTER).unwrap());
        let cross = [first.cross_sign(&second).unwrap().into()];
        for year in [2001, 2200] {
            let subject = Subject { cluster: CLUSTER, caller: Caller::Node(1) };
            let key = generate_key().unwrap();
            let chain = second.issue_dated(subject, &key, date_time_ymd(year, 1, 1), CA_LIFETIME).unwrap();
            let leaf = tls::certificates("test", chain.as_bytes()).unwrap().remove(0);
            assert!(first.vouches_for(&leaf, &cross), "{year}");
        }
    }

    #[test]
    fn name_constraints_hold_for_the_host_of_a_node() {
        let constrained = signed(|params| {
            let permitted_subtrees =
                ["hodei.internal", "example.com"].map(|name| GeneralSubtree::DnsName(name.to_owned())).into();
            params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
        });
        let constrained = constrained.unwrap();
        let permits = |host: &str| constrained.verify_trial_certificate(CLUSTER, Host::named(host).as_ref()).is_ok();
        assert!(permits("a.example.com") && !permits("a.example.org"));
    }

    #[test]
    fn an_intermediate_that_would_not_work_is_refused() {
        let refusal = |change: fn(&mut CertificateParams)| signed(change).err().unwrap().to_string();
        assert!(refusal(|params| params.is_ca = IsCa::ExplicitNoCa).contains("CA:TRUE"));
        assert!(refusal(|params| params.key_usages = vec![KeyUsagePurpose::CrlSign]).contains("keyCertSign"));
        assert!(
            refusal(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth])
                .contains("clientAuth")
        );
        assert!(refusal(|params| params.not_after = date_time_ymd(2001, 1, 1)).contains("expired"));
        let constrained = refusal(|params| {
            let permitted_subtrees = vec![GeneralSubtree::DnsName("example.com".to_owned())];
            params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
        });
        assert!(constrained.contains("trial certificate"), "{constrained}");
        let for_uris = refusal(|params| {
            // Name constraints that permit the URIs of the cluster. `rcgen` has no type for them.
            let host = CLUSTER.to_string().into_bytes();
            let wrap = |inner: Vec<u8>, tag| [vec![tag, u8::try_from(inner.len()).unwrap()], inner].concat();
            let der = [0x86, 0x30, 0xa0, 0x30].into_iter().fold(host, wrap);
            params.custom_extensions.push(CustomExtension::from_oid_content(&[2, 5, 29, 30], der));
        });
        assert!(for_uris.contains("trial certificate"), "{for_uris}");

        let other = SigningCa::from_signed_request(
            CLUSTER,
            SigningCa::create(CLUSTER).unwrap().pem(),
            &SigningCa::request(CLUSTER).unwrap().1,
        );
        assert!(other.err().unwrap().to_string().contains("key of the signing request"));
    }
}
