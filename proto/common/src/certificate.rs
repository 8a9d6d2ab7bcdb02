//! Parses the identity in a certificate, and defines how its validity period is used.
//!
//! The identity is the URI `spiffe://<cluster>/<role>/<id>`; other names are ignored. The key identifies the holder,
//! and the replicated state says whether the identity is still valid. The dates mainly determine when to renew:
//!
//! | certificate of | valid for | renewed when older than | accepted after it expires |
//! | --- | --- | --- | --- |
//! | node | 90 d | 1 d | always: every node can issue certificates, so expiry protects nothing |
//! | agent | 90 d | 1 d | always; `worker remove` revokes it |
//! | user | 365 d | 30 d | never |
//!
//! A certificate is never rejected as not yet valid, because wrong clocks are more common than forged dates.

use std::time::Duration;

use rustls_pki_types::UnixTime;
use x509_parser::{
    extensions::GeneralName,
    prelude::{FromDer as _, X509Certificate},
};

use crate::{role::Role, sha256};

const DAY: i64 = 24 * 3600;
/// Age in seconds at which a machine's certificate is renewed.
const MACHINE_RENEWAL_AGE: i64 = DAY;
/// Age in seconds at which a user's certificate is renewed.
const USER_RENEWAL_AGE: i64 = 30 * DAY;

/// The fields of a certificate that Hodei uses once the chain is verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The identity of the holder: `spiffe://<cluster>/<role>/<id>`.
    pub uri: String,
    /// SHA-256 of the certificate's SubjectPublicKeyInfo.
    pub key: [u8; 32],
    pub validity: Validity,
}

/// A certificate's validity period, and the role that determines how it is enforced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub role: Role,
    /// Start date in Unix seconds, a little before the certificate was issued.
    pub not_before: i64,
    /// End date in Unix seconds.
    pub not_after: i64,
}

/// The certificate does not contain a Hodei identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidCertificate(pub &'static str);

impl Certificate {
    /// Parses a certificate without verifying it.
    ///
    /// # Errors
    /// If the certificate does not have exactly one URI, or if that URI is not an identity of Hodei.
    pub fn parse(der: &[u8]) -> Result<Self, InvalidCertificate> {
        let (_, certificate) = X509Certificate::from_der(der).map_err(|_| InvalidCertificate("not a certificate"))?;

        let names = certificate.subject_alternative_name().ok().flatten();
        let names = names.ok_or(InvalidCertificate("the certificate has no subject alternative names"))?;
        let mut uris = names.value.general_names.iter().filter_map(|name| match name {
            GeneralName::URI(uri) => Some(*uri),
            _ => None,
        });
        let (Some(uri), None) = (uris.next(), uris.next()) else {
            return Err(InvalidCertificate("the certificate does not name exactly one identity"));
        };

        let [_, role, _] = parts(uri).ok_or(InvalidCertificate("the certificate does not contain a Hodei identity"))?;
        let validity = certificate.validity();
        Ok(Self {
            uri: uri.to_owned(),
            key: sha256(certificate.public_key().raw),
            validity: Validity {
                role: role
                    .parse()
                    .map_err(|_| InvalidCertificate("the certificate does not contain a Hodei identity"))?,
                not_before: validity.not_before.timestamp(),
                not_after: validity.not_after.timestamp(),
            },
        })
    }

    pub fn id(&self) -> &str {
        parts(&self.uri).map_or("", |[_, _, id]| id)
    }
}

/// Splits an identity's URI into cluster, role and id.
pub fn parts(uri: &str) -> Option<[&str; 3]> {
    let mut parts = uri.strip_prefix("spiffe://")?.split('/');
    let found = [parts.next()?, parts.next()?, parts.next()?];
    (parts.next().is_none() && found.iter().all(|part| !part.is_empty())).then_some(found)
}

impl Validity {
    /// Whether to renew the certificate at this Unix time: because it is old, or because its start date is in the
    /// future, which means that the issuer's clock was wrong.
    pub fn needs_renewal(&self, now: i64) -> bool {
        let renew_after = if self.role.is_human() { USER_RENEWAL_AGE } else { MACHINE_RENEWAL_AGE };
        now.saturating_sub(self.not_before) > renew_after || now < self.not_before
    }

    /// Whether the certificate must be rejected as expired at this Unix time. Only user certificates expire.
    pub fn has_expired(&self, now: i64) -> bool {
        self.role.is_human() && self.not_after <= now
    }

    /// A time within the validity period. Verifying the certificate at this time checks everything but its dates.
    pub fn valid_time(&self) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(self.not_after).unwrap_or(0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_has_three_parts() {
        assert_eq!(parts("spiffe://0199/node/3"), Some(["0199", "node", "3"]));
        for wrong in ["spiffe:///node/3", "spiffe://0199/node/", "spiffe://c/node/1/x", "https://c/node/1", "x"] {
            assert_eq!(parts(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn dates_mean_what_the_table_says() {
        let dates = |role| Validity { role, not_before: 0, not_after: 90 * DAY };
        for (role, renew, ends) in
            [(Role::Node, 1, false), (Role::Agent, 1, false), (Role::User, 30, true), (Role::Admin, 30, true)]
        {
            let dates = dates(role);
            assert!(
                !dates.needs_renewal(renew * DAY) && dates.needs_renewal(renew * DAY + 1) && dates.needs_renewal(-1),
                "{role}"
            );
            assert_eq!(dates.has_expired(90 * DAY), ends, "{role}");
            assert!(!dates.has_expired(90 * DAY - 1) && !dates.has_expired(-DAY), "{role}");
        }
    }
}
