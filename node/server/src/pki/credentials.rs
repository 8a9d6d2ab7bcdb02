//! The files in `pki/`: the node's certificate and key, the cluster's CA, and the secrets key.

use std::sync::Arc;

use hodei_api_types::clock;
use hodei_client::pki::{
    PkiError,
    ca::SigningCa,
    host::Host,
    subject::{CertifiedIdentity, Subject},
};
use hodei_client::{failure::Failure, net::tls};
use hodei_common::{base32, certificate::Validity, durable, request};
use hodei_state::ids::{Caller, ClusterId, NodeId};
use rcgen::KeyPair;
use rustls::{ClientConfig, ServerConfig};
use zeroize::Zeroizing;

use crate::{
    data_dir::{DataDir, Identity},
    pki::{
        dialing::{MemberKeys, MemberVerifier},
        verify,
    },
    secrets::{self, KeyRing},
};

pub const SECRETS_KEY: &str = "pki/secrets.key";

#[derive(Clone)]
pub struct Credentials {
    pub ca: Arc<SigningCa>,
    pub key_ring: Arc<KeyRing>,
    /// SHA-256 of the node's public key.
    pub key_hash: [u8; 32],
    certified: CertifiedIdentity,
    /// The host at which clients reach this node. The certificate has it as an additional name.
    host: Option<Host>,
    chain: String,
    key_pem: String,
}

impl Credentials {
    /// Reads and checks the files. Renews the certificate if it is due, if its chain is out of date, or if it does not
    /// name the host of `advertise`. `advertise` is `None` if the node will not serve.
    ///
    /// # Errors
    /// Bad input if the directory belongs to another cluster or node. Otherwise a file is missing or damaged.
    pub fn load(dir: &DataDir, identity: &Identity, advertise: Option<&str>) -> Result<Self, Failure> {
        let read = |name: &str| {
            dir.read_pem(name)?.ok_or_else(|| Failure::other(format!("{} is missing", dir.join(name).display())))
        };
        let ca_pem = read("pki/ca.pem")?;
        let ca_key = read("pki/ca.key")?;
        let chain = read("pki/node.pem")?;
        let key_pem = read("pki/node.key")?;

        let damaged = |error: PkiError| Failure::other(format!("{}: {error}", dir.join("pki").display()));
        let ca = SigningCa::load(&ca_pem, &ca_key).map_err(damaged)?;
        let key_pair = KeyPair::from_pem(&key_pem).map_err(|error| damaged(error.into()))?;
        let key = request::key_hash(&key_pair);

        // The certificate must be for this node and its key.
        let subject = node_subject(identity.cluster_id, identity.node_id);
        let mut issuers = tls::certificates("node.pem", chain.as_bytes())
            .map_err(|error| damaged(tls::TlsError::from(error).into()))?;
        let leaf = issuers.remove(0);
        let certified = CertifiedIdentity::read(&leaf).map_err(|error| damaged(error.into()))?;
        if certified.subject != subject || certified.key != key {
            return Err(Failure::bad_input(format!(
                "{} does not belong to {subject}: its certificate was issued to {}",
                dir.path().display(),
                certified.subject
            )));
        }

        let key_ring = Arc::new(key_ring(dir, identity)?);
        let host = advertise.and_then(Host::of);
        let has_new_host = host.as_ref().is_some_and(|host| !host.is_named_by(&leaf));
        // If the CA's chain has several certificates, the node's issuers must match that chain. With a single CA, any
        // issuers are fine, because the certificate may have been issued outside of Hodei.
        let lineage = ca.lineage();
        let has_outdated_chain = lineage.chain().count() > 1 && !lineage.chain().eq(&issuers);

        let loaded = Self { ca: Arc::new(ca), key_ring, key_hash: key, certified, host, chain, key_pem };
        if has_new_host || has_outdated_chain || loaded.is_due() { loaded.renewed(dir) } else { Ok(loaded) }
    }

    /// These credentials with the host of `advertise`, for the next renewal. `None` if the host is unchanged.
    #[must_use]
    pub fn with_new_host(&self, advertise: &str) -> Option<Self> {
        let host = Host::of(advertise);
        (host != self.host).then(|| Self { host, ..self.clone() })
    }

    pub fn dates(&self) -> Validity {
        self.certified.dates
    }

    pub fn is_due(&self) -> bool {
        self.certified.dates.needs_renewal(clock::unix_seconds())
    }

    /// Issues a new certificate, writes it to disk, and returns the credentials with it. Blocking.
    pub fn renewed(&self, dir: &DataDir) -> Result<Self, Failure> {
        let failed = |error: PkiError| Failure::other(format!("{}: {error}", dir.join("pki").display()));
        let key_pair = KeyPair::from_pem(&self.key_pem).map_err(|error| failed(error.into()))?;
        let chain = self.ca.issue_node(self.certified.subject, &key_pair, self.host.as_ref()).map_err(failed)?;
        let leaf = tls::certificates("node.pem", chain.as_bytes())
            .map_err(|error| failed(tls::TlsError::from(error).into()))?
            .remove(0);
        let certified = CertifiedIdentity::read(&leaf).map_err(|error| failed(error.into()))?;

        dir.write("pki/node.pem", chain.as_bytes(), durable::PUBLIC)?;
        Ok(Self { certified, chain, ..self.clone() })
    }

    /// Writes `ca` to disk, and returns the credentials with a certificate that it has issued. Blocking.
    pub fn renewed_with_ca(&self, ca: Arc<SigningCa>, dir: &DataDir) -> Result<Self, Failure> {
        write_ca(dir, &ca)?;
        Self { ca, ..self.clone() }.renewed(dir)
    }

    /// The TLS configuration with which this node serves.
    ///
    /// # Errors
    /// The CA, the certificate and the key in `pki/` do not match.
    pub fn server_config(&self) -> Result<ServerConfig, PkiError> {
        let config = || -> Result<_, tls::TlsError> {
            let roots = tls::roots(self.ca.lineage().accepted())?;
            let mut chain = tls::certificates("node.pem", self.chain.as_bytes())?;
            if !chain.contains(self.ca.der()) {
                // A client that has only a token looks for the CA's certificate in the chain. An externally issued node
                // certificate may come without it.
                chain.push(self.ca.der().clone());
            }
            Ok(verify::server_config(roots, chain, tls::private_key(self.key_pem.as_bytes())?)?)
        };
        Ok(config()?)
    }

    /// The TLS configuration with which this node dials its peers until its state is open.
    ///
    /// # Errors
    /// The CA, the certificate and the key in `pki/` do not match.
    pub fn client_config(&self) -> Result<ClientConfig, PkiError> {
        let identity = Some((self.chain.as_bytes(), self.key_pem.as_bytes()));
        Ok(tls::client_config(self.ca.bundle_pem().as_bytes(), identity)?)
    }

    /// The TLS configuration with which this node dials its peers, once it knows their keys from the state.
    ///
    /// # Errors
    /// The CA, the certificate and the key in `pki/` do not match.
    pub fn member_config(&self, keys: MemberKeys) -> Result<ClientConfig, PkiError> {
        let mut config = self.client_config()?;
        config.dangerous().set_certificate_verifier(Arc::new(MemberVerifier::new(self.ca.clone(), keys)?));
        Ok(config)
    }
}

/// Writes `pki/ca.key` and `pki/ca.pem`. The key file comes first: it includes its chain, so it also works with the old
/// `ca.pem` after a crash in between. Blocking.
pub fn write_ca(dir: &DataDir, ca: &SigningCa) -> Result<(), Failure> {
    dir.write("pki/ca.key", ca.key_pem().as_bytes(), durable::SECRET)?;
    dir.write("pki/ca.pem", ca.bundle_pem().as_bytes(), durable::PUBLIC)
}

/// The content of `pki/secrets.key`: the key in base 32.
pub fn secrets_key_text(key: &[u8; secrets::KEY_BYTES]) -> Zeroizing<String> {
    Zeroizing::new(base32::encode(key))
}

fn key_ring(dir: &DataDir, identity: &Identity) -> Result<KeyRing, Failure> {
    let path = dir.join(SECRETS_KEY);
    let text = dir.read(SECRETS_KEY)?.ok_or_else(|| Failure::other(format!("{} is missing", path.display())))?;
    let key = base32::decode(Zeroizing::new(text).trim());
    let key = key.ok_or_else(|| Failure::other(format!("{} is damaged", path.display())))?;
    Ok(KeyRing::new(identity.cluster_id, Zeroizing::new(key)))
}

/// The certificate subject of a node.
pub fn node_subject(cluster: ClusterId, id: NodeId) -> Subject {
    Subject { cluster, caller: Caller::Node(id) }
}
