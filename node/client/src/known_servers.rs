//! Caches the members of the user's default cluster in `~/.config/hodei/servers.toml`.
//!
//! Each answer to a user names the addresses of all members ([`SERVERS_KEY`](crate::net::SERVERS_KEY)). A client of the
//! default cluster saves them beside the user's configuration file, which it never changes. It tries the server that
//! responded last, then the configured servers, then the cached members. So a user who ran `init` on the first node can
//! still use the cluster while that node is down, and only the first command is delayed.
//!
//! If the user gives servers by flag or variable, only those are asked.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use hodei_common::durable;
use serde::{Deserialize, Serialize};

/// The maximum number of servers accepted from a response. Real clusters have fewer.
const MAX_SERVERS: usize = 16;

/// The members learned from responses, and their cache file.
#[derive(Clone, Debug)]
pub struct KnownServers {
    path: PathBuf,
    cache: ServersFile,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ServersFile {
    /// The servers that were configured when the cache was written. If they have changed, the cache may belong to
    /// another cluster.
    of: Vec<String>,
    /// The addresses of all members.
    servers: Vec<String>,
    /// The server that responded last, if it was not the first one tried.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    answered: Option<String>,
}

impl KnownServers {
    /// Loads the cache beside `client_file`. A cache for other `configured` servers is ignored.
    pub fn load(client_file: &Path, configured: &[String]) -> Self {
        let path = path(client_file);
        let cache = fs::read_to_string(&path).ok().and_then(|text| toml::from_str::<ServersFile>(&text).ok());
        let cache = cache.filter(|cache| cache.of == configured);
        let fresh = || ServersFile { of: configured.to_vec(), ..ServersFile::default() };
        Self { path, cache: cache.unwrap_or_else(fresh) }
    }

    /// All servers in the order to try: the one that responded last, the configured ones, then the other members.
    pub fn all(&self) -> Vec<String> {
        let mut all = self.cache.of.clone();
        all.extend(self.cache.servers.iter().filter(|server| !self.cache.of.contains(server)).cloned());
        if let Some(at) = all.iter().position(|server| self.cache.answered.as_ref() == Some(server)) {
            all[..=at].rotate_right(1);
        }
        all
    }

    /// Records which server has responded. Returns whether the order has changed and must be [saved](Self::save).
    pub fn record_response(&mut self, server: &str) -> bool {
        if self.all().first().is_some_and(|first| first == server) {
            return false;
        }
        self.cache.answered = Some(server.to_owned());
        true
    }

    /// Records the members that a response names. Returns whether they have changed and must be [saved](Self::save).
    pub fn learn(&mut self, members: &str) -> bool {
        let members: Vec<_> =
            members.split(',').take(MAX_SERVERS).filter_map(|member| super::with_default_port(member).ok()).collect();
        if members.is_empty() || members == self.cache.servers {
            return false;
        }
        self.cache.servers = members;
        true
    }

    /// Writes the members to disk. Blocking.
    ///
    /// # Errors
    /// The file cannot be written. This is harmless, because the next command learns the members again.
    pub fn save(&self) -> io::Result<()> {
        let text = toml::to_string(&self.cache).map_err(io::Error::other)?;
        durable::write(&self.path, text.as_bytes(), durable::PUBLIC)
    }
}

/// Deletes the cache beside `client_file`.
pub fn forget(client_file: &Path) -> io::Result<()> {
    durable::remove(&path(client_file))
}

fn path(client_file: &Path) -> PathBuf {
    client_file.with_file_name("servers.toml")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_heard_is_known_until_the_file_names_others() {
        let base = tempfile::tempdir().unwrap();
        let file = base.path().join("client.toml");
        let configured = ["a:1".to_owned()];
        let mut known = KnownServers::load(&file, &configured);
        assert_eq!(known.all(), ["a:1"]);
        assert!(known.learn("b:1,a:1,c:1") && !known.learn("b:1,a:1,c:1") && !known.learn(" , "));
        known.save().unwrap();
        assert_eq!(KnownServers::load(&file, &configured).all(), ["a:1", "b:1", "c:1"]);
        assert!(known.learn("a:1,c:1"), "one was removed");
        known.save().unwrap();
        assert_eq!(KnownServers::load(&file, &configured).all(), ["a:1", "c:1"]);
        assert!(!known.record_response("a:1"), "it is the first one anyway");
        assert!(known.record_response("c:1") && !known.record_response("c:1"));
        known.save().unwrap();
        assert_eq!(KnownServers::load(&file, &configured).all(), ["c:1", "a:1"]);
        assert_eq!(KnownServers::load(&file, &["z:1".to_owned()]).all(), ["z:1"]);
        assert!(known.learn("a:1,d:1"));
        assert_eq!(known.all(), ["a:1", "d:1"], "the one that answered has left");
        for _ in 0..2 {
            forget(&file).unwrap();
            assert_eq!(KnownServers::load(&file, &configured).all(), ["a:1"]);
        }
    }
}
