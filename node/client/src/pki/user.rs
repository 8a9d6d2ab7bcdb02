//! Renews the certificate in a user's identity directory (`ca.pem`, `cert.pem`, `key.pem`).

use std::path::{Path, PathBuf};

use hodei_api_types::clock;
use hodei_common::{certificate::Certificate, durable, pem, request, seal};
use hodei_state::ids::ClusterId;
use rcgen::KeyPair;

use super::{
    ca::SigningCa,
    user_files::{self, IdentityPem},
};
use crate::{failure::Failure, net::tls, pki::subject::Subject};

/// A user's or an administrator's certificate, with its key.
pub struct UserIdentity {
    pub dir: PathBuf,
    pub certificate: Certificate,
    key: KeyPair,
}

impl UserIdentity {
    /// Reads the files.
    ///
    /// # Errors
    /// Bad input: the files are missing, damaged, not a user's, or do not belong together.
    pub fn read(dir: &Path) -> Result<Self, Failure> {
        let IdentityPem { cert, key, .. } = user_files::read_files(dir)?;
        let bad = |name: &str, reason: &dyn std::fmt::Display| {
            Failure::bad_input(format!("{}: {reason}", dir.join(name).display()))
        };
        let key = pem::key_pair(&key).map_err(|error| bad("key.pem", &error))?;
        let leaf = tls::certificates("certificate", &cert).map_err(|error| bad("cert.pem", &error))?.remove(0);
        let certificate = Certificate::parse(&leaf).map_err(|error| bad("cert.pem", &error))?;

        if certificate.key != request::key_hash(&key) {
            return Err(bad("cert.pem", &"the certificate does not match the key in key.pem"));
        }
        if !certificate.validity.role.is_human() {
            let role = certificate.validity.role;
            return Err(bad("cert.pem", &format_args!("it is the certificate of a {role}, which renews itself")));
        }
        Ok(Self { dir: dir.to_owned(), certificate, key })
    }

    /// Whether the certificate should be renewed now.
    pub fn is_renewal_due(&self) -> bool {
        self.certificate.validity.needs_renewal(clock::unix_seconds())
    }

    /// Seconds until the certificate expires; negative afterwards.
    pub fn seconds_left(&self) -> i64 {
        self.certificate.validity.not_after.saturating_sub(clock::unix_seconds())
    }

    /// The cluster and the user that the certificate names.
    ///
    /// # Errors
    /// Bad input: the certificate names no party of a cluster.
    pub fn subject(&self) -> Result<Subject, Failure> {
        let path = self.dir.join("cert.pem");
        let bad = |_| Failure::bad_input(format!("{}: the certificate contains no Hodei identity", path.display()));
        self.certificate.uri.parse().map_err(bad)
    }

    pub fn request(&self) -> Result<Vec<u8>, Failure> {
        request::create(&self.key).map_err(|error| Failure::other(error.to_string()))
    }

    /// Issues a new certificate with the CA's key and stores it.
    ///
    /// # Errors
    /// The identity is of another cluster, or its directory is not writable.
    pub fn renew_with(&mut self, ca: &SigningCa, cluster: ClusterId) -> Result<(), Failure> {
        let subject = self.subject()?;
        if subject.cluster != cluster {
            return Err(Failure::bad_input(format!(
                "the identity in {} belongs to cluster {}, but the node belongs to cluster {cluster}",
                self.dir.display(),
                subject.cluster
            )));
        }

        let chain = ca.issue(subject, &self.key).map_err(|error| Failure::other(error.to_string()))?;
        self.store(ca.bundle_pem(), &chain)
    }

    /// Checks and stores a new certificate. Writes `ca.pem` first: if the second write fails, the old certificate still
    /// works with the new CAs. Blocking.
    ///
    /// # Errors
    /// The certificate is for another identity, or the directory is not writable.
    pub fn store(&mut self, ca_pem: &str, chain_pem: &str) -> Result<(), Failure> {
        let invalid = |reason: String| Failure::other(format!("invalid renewed certificate: {reason}"));
        tls::certificates("ca.pem", ca_pem.as_bytes()).map_err(|error| invalid(error.to_string()))?;
        let leaf = tls::certificates("certificate", chain_pem.as_bytes());
        let leaf = leaf.map_err(|error| invalid(error.to_string()))?.remove(0);
        let renewed = Certificate::parse(&leaf).map_err(|error| invalid(error.to_string()))?;
        if (&renewed.uri, renewed.key) != (&self.certificate.uri, self.certificate.key) {
            return Err(invalid("it is for a different identity".to_owned()));
        }

        for (name, text) in [("ca.pem", ca_pem), ("cert.pem", chain_pem)] {
            let path = self.dir.join(name);
            durable::replace(&path, &seal::seal(text.as_bytes()))
                .map_err(|error| Failure::bad_input(format!("cannot write {}: {error}", path.display())))?;
        }
        self.certificate = renewed;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt as _};

    use hodei_common::pem::generate_key;
    use hodei_state::ids::{Caller, UserId};
    use time::{Duration, OffsetDateTime};

    use super::*;

    const CLUSTER: ClusterId = ClusterId(7);

    fn write(dir: &Path, ca: &SigningCa, caller: Caller, key: &KeyPair, issued: OffsetDateTime) {
        let subject = Subject { cluster: CLUSTER, caller };
        let chain = ca.issue_dated(subject, key, issued, Duration::days(365)).unwrap();
        for (name, text) in [("ca.pem", ca.pem()), ("cert.pem", &chain), ("key.pem", &key.serialize_pem())] {
            fs::write(dir.join(name), text).unwrap();
        }
    }

    #[test]
    fn an_expired_certificate_is_replaced_and_keeps_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let ca = SigningCa::create(CLUSTER).unwrap();
        let key = generate_key().unwrap();
        let then = OffsetDateTime::now_utc() - Duration::days(400);
        write(dir.path(), &ca, Caller::Admin(UserId(1)), &key, then);
        fs::set_permissions(dir.path().join("cert.pem"), fs::Permissions::from_mode(0o640)).unwrap();
        let mut person = UserIdentity::read(dir.path()).unwrap();
        assert!(person.is_renewal_due() && person.seconds_left() < 0);
        assert!(person.renew_with(&ca, ClusterId(8)).unwrap_err().message.contains("cluster"));
        person.renew_with(&ca, CLUSTER).unwrap();
        let read = UserIdentity::read(dir.path()).unwrap();
        assert!(!read.is_renewal_due() && read.seconds_left() > 364 * 24 * 3600);
        assert_eq!(read.certificate, person.certificate);
        assert_eq!(fs::metadata(dir.path().join("cert.pem")).unwrap().permissions().mode() & 0o777, 0o640);
    }

    #[test]
    fn what_is_not_one_persons_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let ca = SigningCa::create(CLUSTER).unwrap();
        let key = generate_key().unwrap();
        let other = generate_key().unwrap();
        let now = OffsetDateTime::now_utc();
        write(dir.path(), &ca, Caller::Node(1), &key, now);
        assert!(UserIdentity::read(dir.path()).err().unwrap().message.contains("certificate of a node"));
        write(dir.path(), &ca, Caller::User(UserId(1)), &key, now);
        let mut person = UserIdentity::read(dir.path()).unwrap();
        for wrong in [
            ca.issue(Subject { cluster: CLUSTER, caller: Caller::User(UserId(2)) }, &key).unwrap(),
            ca.issue(Subject { cluster: CLUSTER, caller: Caller::User(UserId(1)) }, &other).unwrap(),
        ] {
            assert!(person.store(ca.pem(), &wrong).unwrap_err().message.contains("different identity"));
        }
        fs::write(dir.path().join("key.pem"), other.serialize_pem()).unwrap();
        assert!(UserIdentity::read(dir.path()).err().unwrap().message.contains("does not match the key"));
    }
}
