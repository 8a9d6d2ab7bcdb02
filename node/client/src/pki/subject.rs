//! The subject of a certificate: a cluster, a role and an id.

use std::{fmt, str::FromStr};

use hodei_common::certificate::{self, Certificate, InvalidCertificate, Validity};
use hodei_state::ids::{Caller, ClusterId, Role, UserId, WorkerId};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Subject {
    pub cluster: ClusterId,
    pub caller: Caller,
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "spiffe://{}/{}", self.cluster, self.caller)
    }
}

/// The string is not a valid Hodei identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidSubject;

impl FromStr for Subject {
    type Err = InvalidSubject;

    fn from_str(text: &str) -> Result<Self, InvalidSubject> {
        let [cluster, role, id] = certificate::parts(text).ok_or(InvalidSubject)?;
        let cluster = cluster.parse().map_err(|_| InvalidSubject)?;
        let caller = match role.parse().map_err(|_| InvalidSubject)? {
            Role::Node => Caller::Node(node_id(id)?),
            Role::Agent => Caller::Agent(id.parse::<WorkerId>().map_err(|_| InvalidSubject)?),
            Role::User => Caller::User(id.parse::<UserId>().map_err(|_| InvalidSubject)?),
            Role::Admin => Caller::Admin(id.parse::<UserId>().map_err(|_| InvalidSubject)?),
        };

        let subject = Self { cluster, caller };
        // One spelling per identity: no leading zeros, no capitals.
        if subject.to_string() == text { Ok(subject) } else { Err(InvalidSubject) }
    }
}

fn node_id(text: &str) -> Result<u64, InvalidSubject> {
    text.parse().ok().filter(|&id| id > 0).ok_or(InvalidSubject)
}

/// The fields of a certificate that are trusted once its chain has been verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertifiedIdentity {
    pub subject: Subject,
    /// SHA-256 of its SubjectPublicKeyInfo.
    pub key: [u8; 32],
    pub dates: Validity,
}

impl CertifiedIdentity {
    /// Reads a certificate. Does not verify it.
    ///
    /// # Errors
    /// The certificate does not have exactly one URI, or the URI is not an identity of Hodei.
    pub fn read(der: &[u8]) -> Result<Self, InvalidCertificate> {
        let Certificate { uri, key, validity: dates } = Certificate::parse(der)?;
        let subject = uri.parse().map_err(|_| InvalidCertificate("the certificate contains no Hodei identity"))?;
        Ok(Self { subject, key, dates })
    }
}

/// The role that a caller's certificate gives it.
pub fn role(caller: Caller) -> Role {
    match caller {
        Caller::Node(_) => Role::Node,
        Caller::Agent(_) => Role::Agent,
        Caller::User(_) => Role::User,
        Caller::Admin(_) => Role::Admin,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "0199a1b2-c3d4-7e5f-8a9b-0c1d2e3f4a5b";

    #[test]
    fn every_role_has_one_spelling() {
        for rest in ["node/3", &format!("agent/{CLUSTER}"), &format!("user/{CLUSTER}"), &format!("admin/{CLUSTER}")] {
            let text = format!("spiffe://{CLUSTER}/{rest}");
            assert_eq!(text.parse::<Subject>().unwrap().to_string(), text);
        }
        for rest in ["node/0", "node/03", "node/+3", "node/3/", "node", "root/3", "agent/3", "", "node/3?x", "node//3"]
        {
            assert_eq!(format!("spiffe://{CLUSTER}/{rest}").parse::<Subject>(), Err(InvalidSubject), "{rest}");
        }
        assert!(format!("spiffe://{}/node/3", CLUSTER.to_uppercase()).parse::<Subject>().is_err());
        assert!(format!("https://{CLUSTER}/node/3").parse::<Subject>().is_err());
    }
}
