//! Administration from a node's machine, without an administrator's identity.
//!
//! A node's data directory holds the CA key, so read access to it already grants full control. This module is the
//! supported way to use that. With the node's certificate, it finds an administrator who is not revoked. Then it issues
//! a certificate for that administrator, which is valid for ten minutes.

use std::path::Path;

use hodei_client::{pki::node_files::NodeFiles, with_default_port};
use hodei_proto::v1::{ListUsersRequest, Role, User};

use super::{
    Global,
    client::Client,
    client_file::{self, ClientFile},
    exit::Failure,
    pages::Pages,
};

/// Creates a client that acts as an administrator, using the keys in a node's data directory.
///
/// # Errors
/// The directory does not belong to a node, or no node answers.
pub async fn client(global: &Global, data_dir: &Path) -> Result<Client, Failure> {
    let node = NodeFiles::read(data_dir)?;
    let servers = servers(global, &node)?;

    let all_users = users(&Client::new(servers.clone(), node.as_node()?, global.request_timeout)).await?;
    let mut active = all_users.into_iter().filter(|user| user.revoked_at_ms == 0).filter_map(|user| user.identity);
    let admin = active.find(|identity| identity.role() == Role::Admin).ok_or_else(|| {
        // This never happens, because the last administrator cannot be revoked.
        Failure::other("the cluster has no administrator")
    })?;

    let subject = format!("spiffe://{}/admin/{}", node.cluster, admin.id).parse();
    let subject = subject.map_err(|_| Failure::other("invalid response from the node"))?;
    Ok(Client::new(servers, node.as_subject(subject)?, global.request_timeout))
}

/// All users and administrators.
pub async fn users(client: &Client) -> Result<Vec<User>, Failure> {
    Pages::new(client, ListUsersRequest::default()).all().await
}

/// The servers from `--server`. The default is the servers in the user's file, or else localhost, followed by the
/// addresses in the node's data directory.
pub fn servers(global: &Global, node: &NodeFiles) -> Result<Vec<String>, Failure> {
    if !global.server.is_empty() {
        return global.server.iter().map(|server| with_default_port(server)).collect();
    }

    let file = client_file::path().map_or_else(|| Ok(ClientFile::default()), |path| client_file::read(&path));
    let configured = file.unwrap_or_default().servers;
    let mut servers: Vec<_> = configured.iter().filter_map(|server| with_default_port(server).ok()).collect();
    if servers.is_empty() {
        servers.push(with_default_port("127.0.0.1")?);
    }
    servers.extend(node.addresses()?);
    Ok(servers)
}
