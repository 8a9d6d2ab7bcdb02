//! Resolves the client's servers and identity. They come from `--server`/`HODEI_SERVER` and
//! `--identity`/`HODEI_IDENTITY`, or else from `~/.config/hodei/client.toml` ([`client_file`]). The last resort for the
//! server is [`address::from_environment`].

use std::{path::PathBuf, sync::Arc};

use hodei_client::{
    files::Files,
    known_servers::KnownServers,
    pki::{
        node_files::{find_data_dir, saved_address},
        user_files::read_identity,
    },
    with_default_port,
};
use hodei_common::address;
use rustls::ClientConfig;

use super::{
    Global,
    client_file::{self, ClientFile},
    exit::Failure,
};

/// Servers and identity of this invocation.
#[derive(Debug)]
pub struct Target {
    /// Addresses as host:port. Never empty.
    pub servers: Vec<String>,
    /// The cached addresses of the cluster's members. Only the user's default cluster has them.
    pub known: Option<KnownServers>,
    pub identity: PathBuf,
    /// Trusts the cluster's CAs and presents the client's certificate.
    pub tls: Arc<ClientConfig>,
}

impl Target {
    /// Combines flags, environment and the user's file, and reads the identity.
    ///
    /// # Errors
    /// Bad input: there is no server or no identity, or the identity cannot be read.
    pub fn resolve(global: &Global) -> Result<Self, Failure> {
        let path = client_file::path();
        let file = match &path {
            Some(path) if global.server.is_empty() || global.identity.is_none() => client_file::read(path)?,
            _ => ClientFile::default(),
        };

        let identity = global.identity.clone().or(file.identity);
        if identity.is_none()
            && let Some(failure) = not_enrolled_beside_node()
        {
            return Err(failure);
        }

        let mut servers = if global.server.is_empty() { file.servers } else { global.server.clone() };
        if servers.is_empty() {
            servers.extend(address::from_environment().into_iter().next());
        }
        if servers.is_empty() {
            return Err(Failure::bad_input(
                "no server: give --server HOST:PORT or set HODEI_SERVER (`hodei-node init`, `enroll` and `dev` write a default)",
            ));
        }
        let servers = servers.iter().map(|server| with_default_port(server)).collect::<Result<Vec<_>, _>>()?;

        // Use cached addresses only with the default identity, because another identity may belong to another cluster.
        let is_default = global.server.is_empty() && global.identity.is_none();
        let known = path.filter(|_| is_default).map(|path| KnownServers::load(&path, &servers));
        let servers = known.as_ref().map_or(servers, KnownServers::all);

        let identity = identity.ok_or_else(no_identity)?;
        Ok(Self { servers, known, tls: read_identity(&identity)?, identity })
    }

    /// Finds only the identity's directory.
    ///
    /// # Errors
    /// Bad input: no identity is configured.
    pub fn identity_dir(global: &Global) -> Result<PathBuf, Failure> {
        Self::configured_identity(global)?.ok_or_else(|| not_enrolled_beside_node().unwrap_or_else(no_identity))
    }

    /// The identity's directory, or `None` if the user has no identity.
    pub fn configured_identity(global: &Global) -> Result<Option<PathBuf>, Failure> {
        if global.identity.is_some() {
            return Ok(global.identity.clone());
        }
        let file = client_file::path().map_or_else(|| Ok(ClientFile::default()), |path| client_file::read(&path))?;
        Ok(file.identity)
    }
}

/// Tells a user without an identity how to enroll, if this machine has a node whose directory that user can read.
fn not_enrolled_beside_node() -> Option<Failure> {
    let dir = find_data_dir()?;
    let address = saved_address(&Files::new("data directory", &dir)).unwrap_or_else(|| "HOST".to_owned());
    Some(Failure::bad_input(format!(
        "no identity: on a node's machine, only `cluster status` works without one. Run `hodei-node enroll {address} --token TOKEN`. \
         An administrator creates the token, or you do: `hodei-node token create --role user --name NAME --data-dir {}`",
        dir.display()
    )))
}

fn no_identity() -> Failure {
    Failure::bad_input(
        "no identity: give --identity DIR or set HODEI_IDENTITY (a directory with ca.pem, cert.pem, key.pem)",
    )
}
