//! Reads the cluster's CA and a node's certificate from its data directory, for an operator on the same machine.
//!
//! This does not take the running node's lock. That is safe because the node replaces its files atomically.

use std::{
    env,
    path::{Path, PathBuf},
    sync::Arc,
};

use hodei_common::{machine_dir, pem::generate_key};
use hodei_state::ids::ClusterId;
use rustls::ClientConfig;
use serde::{Deserialize, Serialize};
use time::{Duration, OffsetDateTime};

use super::{ca::SigningCa, node_identity::Identity, subject::Subject};
use crate::{failure::Failure, files::Files, net::tls, pki::address_book::AddressBook};

/// The file with the node's last address.
const ADDRESS_FILE: &str = "address.toml";
/// The default data directory of root.
const SYSTEM_DATA_DIR: &str = "/var/lib/hodei";
/// The data directory in `hodei-node.service`.
const SERVICE_DATA_DIR: &str = "/var/lib/hodei/node";

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct AddressFile {
    address: String,
}

/// The default data directory. Several machines may share a home directory, so a path below it is passed through
/// `of_this_machine`, which returns this machine's variant of the path.
pub fn default_data_dir(of_this_machine: fn(&Path) -> PathBuf) -> PathBuf {
    if nix::unistd::geteuid().is_root() {
        return SYSTEM_DATA_DIR.into();
    }

    let absolute = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    absolute("XDG_DATA_HOME")
        .or_else(|| absolute("HOME").map(|home| home.join(".local/share")))
        .map_or_else(|| SYSTEM_DATA_DIR.into(), |base| of_this_machine(&base.join("hodei")))
}

/// The data directory of a node on this machine, if the user can read one in a usual place.
pub fn find_data_dir() -> Option<PathBuf> {
    let from_environment = env::var_os("HODEI_DATA_DIR").filter(|path| !path.is_empty()).map(PathBuf::from);
    let defaults = [default_data_dir(machine_dir::find), SERVICE_DATA_DIR.into()];
    from_environment.into_iter().chain(defaults).find(|dir| dir.join("identity.toml").exists())
}

/// Saves this node's address. Blocking.
pub fn save_address(dir: &Files, address: &str) -> Result<(), Failure> {
    dir.write_toml(ADDRESS_FILE, &AddressFile { address: address.to_owned() })
}

/// This node's last saved address.
pub fn saved_address(dir: &Files) -> Option<String> {
    // A damaged file can be ignored, because the state also has the address.
    dir.read_toml::<AddressFile>(ADDRESS_FILE).ok().flatten().map(|saved| saved.address)
}

/// The credentials in a node's data directory.
pub struct NodeFiles {
    pub ca: SigningCa,
    pub cluster: ClusterId,
    files: Files,
}

impl NodeFiles {
    /// Reads a node's directory.
    ///
    /// # Errors
    /// Bad input: not a node's directory, or not readable by this user.
    pub fn read(dir: &Path) -> Result<Self, Failure> {
        let files = Files::new("data directory", dir);
        let identity = files.read_toml::<Identity>("identity.toml")?.ok_or_else(|| {
            Failure::bad_input(format!("--data-dir {}: this is not the data directory of a node", dir.display()))
        })?;

        let ca = SigningCa::load(&require_pem(&files, "pki/ca.pem")?, &require_pem(&files, "pki/ca.key")?)
            .map_err(|error| Failure::bad_input(format!("{}: {error}", files.join("pki").display())))?;
        Ok(Self { ca, cluster: identity.cluster_id, files })
    }

    /// The TLS configuration to connect as the node itself.
    pub fn as_node(&self) -> Result<Arc<ClientConfig>, Failure> {
        self.connect_with(&require_pem(&self.files, "pki/node.pem")?, &require_pem(&self.files, "pki/node.key")?)
    }

    /// The TLS configuration to connect as `subject`, with a certificate that expires after ten minutes.
    pub fn as_subject(&self, subject: Subject) -> Result<Arc<ClientConfig>, Failure> {
        let failed = |reason: &dyn std::fmt::Display| Failure::other(format!("cannot create a certificate: {reason}"));
        let key = generate_key().map_err(|error| failed(&error))?;
        let now = OffsetDateTime::now_utc();
        let chain = self.ca.issue_dated(subject, &key, now, Duration::minutes(10));
        self.connect_with(&chain.map_err(|error| failed(&error))?, &key.serialize_pem())
    }

    /// The last known address of the node itself.
    pub fn own_address(&self) -> Option<String> {
        saved_address(&self.files)
    }

    /// The last known addresses of the node itself and of the other members.
    pub fn addresses(&self) -> Result<Vec<String>, Failure> {
        addresses(&self.files)
    }

    fn connect_with(&self, chain: &str, key: &str) -> Result<Arc<ClientConfig>, Failure> {
        let own = Some((chain.as_bytes(), key.as_bytes()));
        let config = tls::client_config(self.ca.bundle_pem().as_bytes(), own);
        config
            .map(Arc::new)
            .map_err(|error| Failure::bad_input(format!("{}: {error}", self.files.join("pki").display())))
    }
}

fn require_pem(files: &Files, name: &str) -> Result<String, Failure> {
    let missing = || Failure::bad_input(format!("--data-dir: {} is missing", files.join(name).display()));
    files.read_pem(name)?.ok_or_else(missing)
}

fn addresses(files: &Files) -> Result<Vec<String>, Failure> {
    let book = files.read_toml::<AddressBook>("peers.toml")?.unwrap_or_default();
    let others = book.entries().map(|(_, address, _)| address.to_owned());
    Ok(saved_address(files).into_iter().chain(others).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_itself_is_among_the_addresses() {
        let base = tempfile::tempdir().unwrap();
        let dir = Files::new("data directory", base.path());
        save_address(&dir, "a:1").unwrap();
        assert_eq!(addresses(&dir).unwrap(), ["a:1"], "the only member");
        let mut book = AddressBook::default();
        book.learn(2, "b:1", 1);
        dir.write_toml("peers.toml", &book).unwrap();
        assert_eq!(addresses(&dir).unwrap(), ["a:1", "b:1"]);
    }

    #[test]
    fn where_a_node_ran_last_is_noted_address() {
        let base = tempfile::tempdir().unwrap();
        let dir = Files::new("data directory", base.path());
        assert_eq!(saved_address(&dir), None);
        save_address(&dir, "a:1").unwrap();
        assert_eq!(saved_address(&dir).as_deref(), Some("a:1"));
        std::fs::write(dir.join(ADDRESS_FILE), "address = 7").unwrap();
        assert_eq!(saved_address(&dir), None);
    }
}
