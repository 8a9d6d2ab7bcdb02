//! The user's defaults in `~/.config/hodei/client.toml`: the cluster's servers and the user's identity.
//!
//! `init`, `enroll` and `dev` write this file if it does not exist. `dev` marks its file and removes it on exit. If
//! `dev` is killed, the file stays, and the next of these commands replaces it once that cluster no longer answers.
//! `init` and `enroll` for another cluster also replace it while `dev` runs. Otherwise the user would be left without a
//! default when `dev` exits.
//!
//! The default identity is also available at `~/.config/hodei/identity`: `enroll` stores it there, and `init` and `dev`
//! create a symlink. If that symlink exists, `enroll` keeps it and uses `identity-2` instead.

use std::{
    env, fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use futures::future::BoxFuture;
use hodei_client::{
    net::{connector, tls},
    pki::user::UserIdentity,
};
use hodei_common::durable;
use serde::{Deserialize, Serialize};

use super::{exit::Failure, output};

/// The first line of a file that `dev` wrote.
pub const DEV_HEADER: &str = "# Made by `hodei-node dev`, which takes it away again.\n";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientFile {
    /// Addresses of nodes, as host:port.
    #[serde(default)]
    pub servers: Vec<String>,
    /// A directory with ca.pem, cert.pem and key.pem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<PathBuf>,
}

/// The result of trying to set the user's default cluster.
#[derive(Debug)]
pub enum SetDefaultOutcome {
    /// The cluster is the default now.
    Set {
        path: PathBuf,
        /// The content that was written to the file.
        text: String,
    },
    /// Another cluster is the default, and remains so.
    AlreadySet,
    /// There is no home directory, or the file cannot be written. Holds the reason.
    Failed(String),
}

/// `$XDG_CONFIG_HOME/hodei`, by default below `~/.config`. `None` if there is no home directory.
pub fn config_dir() -> Option<PathBuf> {
    let absolute = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = absolute("XDG_CONFIG_HOME").or_else(|| absolute("HOME").map(|home| home.join(".config")))?;
    Some(base.join("hodei"))
}

/// The path of the file. `None` if there is no home directory.
pub fn path() -> Option<PathBuf> {
    Some(config_dir()?.join("client.toml"))
}

/// Reads the user's file. A missing file counts as empty.
///
/// # Errors
/// Bad input: the file cannot be read or parsed.
pub fn read(path: &Path) -> Result<ClientFile, Failure> {
    match fs::read_to_string(path) {
        Ok(text) => toml::from_str(&text)
            .map_err(|error| Failure::bad_input(format!("{}: {}", path.display(), error.message()))),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(ClientFile::default())
        }
        Err(error) => Err(Failure::bad_input(format!(
            "cannot read {}: {error}; it is not needed with both --server and --identity",
            path.display()
        ))),
    }
}

/// Sets the user's default cluster. An existing default is replaced only if `dev` wrote it. `header` is the file's
/// first line, or empty.
pub fn set_default<'a>(header: &'a str, servers: &'a [String], identity: &'a Path) -> BoxFuture<'a, SetDefaultOutcome> {
    Box::pin(async move {
        let Some(path) = path() else {
            return SetDefaultOutcome::Failed("no home directory for the client configuration".into());
        };

        // If a running `dev` cluster is the default, `init` and `enroll` may replace it, but another `dev` may not.
        let mut displaced = None;
        if !is_replaceable(&path).await {
            displaced = dev_of_another_cluster(&path, identity);
            let is_called_by_dev = header == DEV_HEADER;
            if displaced.is_none() || is_called_by_dev {
                return SetDefaultOutcome::AlreadySet;
            }
        }

        let file = ClientFile { servers: servers.to_vec(), identity: Some(identity.to_owned()) };
        match write(&path, header, &file) {
            Ok(text) => {
                if let Some(ClientFile { servers: dev_servers, identity: Some(dev_identity) }) = displaced {
                    let variables = exports(&dev_servers, &dev_identity);
                    output::note(format_args!(
                        "note: your `dev` cluster is no longer the default; use it with: {variables}"
                    ));
                }
                SetDefaultOutcome::Set { path, text }
            }
            Err(error) => SetDefaultOutcome::Failed(format!("cannot write {}: {error}", path.display())),
        }
    })
}

/// Writes the user's file and the symlink to its identity. Returns the file's content.
fn write(path: &Path, header: &str, file: &ClientFile) -> io::Result<String> {
    let former_identity = fs::read_to_string(path).ok().and_then(|text| identity_in(&text));

    let body = toml::to_string(file).map_err(io::Error::other)?;
    let text = format!("{header}{body}");
    if let Some(parent) = path.parent() {
        durable::create_directory(parent)?;
    }
    durable::write(path, text.as_bytes(), durable::PUBLIC)?;

    if let Some(identity) = &file.identity {
        // Only examples and scripts need the symlink, so a failure is ignored.
        let _ = link(&default_identity_path(path), identity, former_identity.as_deref());
    }
    Ok(text)
}

/// The shell command that makes later commands use a cluster other than the default.
pub fn exports(servers: &[String], identity: &Path) -> String {
    format!("export HODEI_SERVER={} HODEI_IDENTITY={}", servers.join(","), identity.display())
}

/// Returns the `client.toml` at `path` if `dev` wrote it and `identity` does not belong to that `dev` cluster.
fn dev_of_another_cluster(path: &Path, identity: &Path) -> Option<ClientFile> {
    let cluster = |identity: &Path| Some(UserIdentity::read(identity).ok()?.subject().ok()?.cluster);
    let text = fs::read_to_string(path).ok().filter(|text| text.starts_with(DEV_HEADER))?;
    let file: ClientFile = toml::from_str(&text).ok()?;
    let is_other = cluster(file.identity.as_deref()?)? != cluster(identity)?;
    is_other.then_some(file)
}

/// The path at which users and scripts expect the default identity.
fn default_identity_path(client_file: &Path) -> PathBuf {
    client_file.with_file_name("identity")
}

fn identity_in(text: &str) -> Option<PathBuf> {
    toml::from_str::<ClientFile>(text).ok()?.identity
}

/// Creates a symlink to an identity. Replaces only a dangling symlink, or one that points to the former default.
fn link(link_path: &Path, identity: &Path, former: Option<&Path>) -> io::Result<()> {
    if fs::read_link(link_path).is_ok_and(|target| former == Some(&target) || !link_path.exists()) {
        fs::remove_file(link_path)?;
    }
    symlink(identity, link_path)
}

/// Removes the identity symlink if it points to the identity in `text`, the content of the user's file.
pub fn unlink_identity(client_file: &Path, text: &str) {
    let link_path = default_identity_path(client_file);
    if links_to_default(&link_path, text) {
        // If the removal fails, the next default replaces the dangling symlink.
        let _ = fs::remove_file(&link_path);
    }
}

/// Where `enroll` stores an identity by default. `None` if there is no home directory.
pub async fn new_identity_dir() -> Option<PathBuf> {
    Some(free_identity_dir(&path()?).await)
}

async fn free_identity_dir(client_file: &Path) -> PathBuf {
    let link_path = default_identity_path(client_file);
    let text = fs::read_to_string(client_file).unwrap_or_default();
    if !link_path.exists() || is_replaceable(client_file).await {
        unlink_identity(client_file, &text);
    }

    if links_to_default(&link_path, &text) { link_path.with_file_name("identity-2") } else { link_path }
}

fn links_to_default(link_path: &Path, text: &str) -> bool {
    identity_in(text).is_some_and(|identity| fs::read_link(link_path).is_ok_and(|target| target == identity))
}

/// Whether there is no default, or only one that a killed `dev` has left.
async fn is_replaceable(path: &Path) -> bool {
    match fs::read_to_string(path) {
        Err(error) => error.kind() == io::ErrorKind::NotFound,
        Ok(text) if text.starts_with(DEV_HEADER) => match toml::from_str(&text) {
            Ok(file) => !is_reachable(&file).await,
            Err(_) => false,
        },
        Ok(_) => false,
    }
}

/// Whether any server answers and belongs to the identity's cluster. An open port alone is not enough, because another
/// program may listen on it by now.
async fn is_reachable(file: &ClientFile) -> bool {
    let Some(identity) = &file.identity else { return false };
    let Ok(tls) = hodei_client::pki::user_files::read_identity(identity) else { return false };

    for server in &file.servers {
        if connector::connect(server, tls::ANY_NODE, tls.clone()).await.is_ok() {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_cannot_be_read_is_named() {
        let base = tempfile::tempdir().unwrap();
        let path = base.path().join("client.toml");
        assert_eq!(read(&path).unwrap(), ClientFile::default());
        assert_eq!(read(&path.join("below/a/file")).unwrap(), ClientFile::default());
        fs::write(&path, b"identity = '\xff'").unwrap();
        for _ in 0..2 {
            let failure = read(&path).unwrap_err();
            assert!(failure.exit == 2 && failure.message.contains("client.toml: "), "{failure}");
            fs::remove_file(&path).ok();
            fs::create_dir(&path).ok();
        }
    }

    #[test]
    fn an_identity_elsewhere_is_linked() {
        let base = tempfile::tempdir().unwrap();
        let file = base.path().join("client.toml");
        let link_path = base.path().join("identity");
        let [admin, other] = ["admin", "other"].map(|name| base.path().join(name));
        let is_linked_to = |identity: &Path| fs::read_link(&link_path).is_ok_and(|target| target == identity);
        link(&link_path, &admin, None).unwrap();
        assert!(is_linked_to(&admin));
        link(&link_path, &other, None).unwrap();
        assert!(is_linked_to(&other), "the old one led nowhere");
        fs::create_dir(&other).unwrap();
        assert!(link(&link_path, &admin, None).is_err() && is_linked_to(&other), "a user's own");
        link(&link_path, &admin, Some(&other)).unwrap();

        let text = format!("identity = {admin:?}\n");
        unlink_identity(&file, &text);
        assert!(fs::symlink_metadata(&link_path).is_err());
        fs::create_dir(&link_path).unwrap();
        unlink_identity(&file, &text);
        assert!(link_path.is_dir(), "what was stored there stays");
    }

    #[tokio::test]
    async fn a_new_identity_replaces_only_a_link_that_is_of_no_use() {
        for (header, exists, name) in
            [("", true, "identity-2"), ("", false, "identity"), (DEV_HEADER, true, "identity")]
        {
            let base = tempfile::tempdir().unwrap();
            let [file, link_path, admin] = ["client.toml", "identity", "admin"].map(|name| base.path().join(name));
            fs::write(&file, format!("{header}identity = {admin:?}\n")).unwrap();
            symlink(&admin, &link_path).unwrap();
            if exists {
                fs::create_dir(&admin).unwrap();
            }
            assert_eq!(free_identity_dir(&file).await, base.path().join(name));
            assert_eq!(link_path.is_symlink(), name != "identity");
        }
    }

    #[tokio::test]
    async fn only_the_default_of_a_dead_dev_is_replaced() {
        let base = tempfile::tempdir().unwrap();
        let path = base.path().join("client.toml");
        assert!(is_replaceable(&path).await);
        fs::write(&path, format!("{DEV_HEADER}servers = [\"127.0.0.1:1\"]\nidentity = {:?}\n", base.path())).unwrap();
        assert!(is_replaceable(&path).await);
        fs::write(&path, format!("{DEV_HEADER}identity = \"/nowhere/admin\"\n")).unwrap();
        assert!(is_replaceable(&path).await);
        fs::write(&path, "identity = \"/nowhere/admin\"\n").unwrap();
        assert!(!is_replaceable(&path).await, "a user's own");
    }
}
