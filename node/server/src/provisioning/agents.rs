//! The agent binaries that this node serves to the machines of custom providers.
//!
//! They are installed next to the node's binary: `hodei-agent-ARCHITECTURE`, or `hodei-agent` for the node's own
//! architecture. A new machine's bootstrap script downloads the binary by its SHA-256. The machine may wait in its
//! provider's queue while an upgrade replaces the installed binary. So the node serves copies, which are named by their
//! hash and kept for as long as a machine may wait.

use std::{
    collections::BTreeMap,
    env::{self, consts::ARCH},
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use hodei_api_types::convert::files::hex;
use hodei_common::{blocking::spawn_blocking, durable, sha256};
use hodei_state::provider::Pool;
use parking_lot::Mutex;

/// How long a copy is kept after its last use.
const UNUSED_COPY_RETENTION: Duration = Duration::from_millis(Pool::MAX_START_WITHIN_MS);

/// A file's inode, size and change time (seconds, nanoseconds). They differ once the file is replaced.
type Version = (u64, u64, i64, i64);

/// The cache of agent binaries. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Agents {
    copies: PathBuf,
    /// The hash of each installed agent that was copied. The lock is held while a copy is written.
    hashes: Arc<Mutex<BTreeMap<PathBuf, (Version, String)>>>,
}

/// The installed agent for an architecture.
pub(super) struct Installed {
    /// The expected path, even if the file is missing.
    pub(super) path: PathBuf,
    /// In hex; `None` if the file is missing.
    pub(super) sha256: Option<String>,
}

impl Agents {
    /// Keeps the copies below `directory`.
    pub fn new(directory: &Path) -> Self {
        // Providers have their directories here too, but none can have this name.
        Self { copies: directory.join(".agents"), hashes: Arc::default() }
    }

    /// Finds the installed agent, and keeps a copy of it.
    pub(super) async fn installed(&self, architecture: &str) -> io::Result<Installed> {
        let agents = self.clone();
        let architecture = architecture.to_owned();
        spawn_blocking(move || {
            let path = locate(&env::current_exe()?, &architecture);
            Ok(Installed { sha256: agents.cache(&path)?, path })
        })
        .await
        .map_err(io::Error::other)?
    }

    /// Opens the agent binary with this hash; `None` if it is neither installed nor cached.
    pub async fn open(&self, architecture: &str, sha256: &str) -> io::Result<Option<tokio::fs::File>> {
        let is_name = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if !is_name(architecture) || !is_name(sha256) {
            return Ok(None);
        }

        let copy = self.copies.join(sha256);
        if !tokio::fs::try_exists(&copy).await? && self.installed(architecture).await?.sha256.as_deref() != Some(sha256)
        {
            return Ok(None);
        }
        tokio::fs::File::open(copy).await.map(Some)
    }

    /// Ensures that the binary at `path` is cached, and returns its hash; `None` if it is missing. Blocking.
    fn cache(&self, path: &Path) -> io::Result<Option<String>> {
        let version = match fs::metadata(path) {
            Ok(file) => (file.ino(), file.size(), file.ctime(), file.ctime_nsec()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };

        let mut hashes = self.hashes.lock();
        let touch = |hash: &str| File::open(self.copies.join(hash))?.set_modified(SystemTime::now());
        if let Some((cached_version, hash)) = hashes.get(path)
            && *cached_version == version
            && touch(hash).is_ok()
        {
            return Ok(Some(hash.clone()));
        }

        let binary = fs::read(path)?;
        let hash = hex(&sha256(&binary));
        fs::create_dir_all(&self.copies)?;
        self.remove_unused()?;
        durable::write(&self.copies.join(&hash), &binary, durable::PUBLIC)?;
        hashes.insert(path.to_owned(), (version, hash.clone()));
        Ok(Some(hash))
    }

    fn remove_unused(&self) -> io::Result<()> {
        for copy in fs::read_dir(&self.copies)? {
            let copy = copy?;
            if copy.metadata()?.modified()?.elapsed().is_ok_and(|age| age > UNUSED_COPY_RETENTION) {
                fs::remove_file(copy.path())?;
            }
        }
        Ok(())
    }
}

fn locate(program: &Path, architecture: &str) -> PathBuf {
    let named = program.with_file_name(format!("hodei-agent-{architecture}"));
    if architecture == ARCH && !named.exists() { program.with_file_name("hodei-agent") } else { named }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_agent_is_served_after_an_upgrade_has_replaced_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = locate(&directory.path().join("hodei-node"), "riscv64");
        assert_eq!(path, directory.path().join("hodei-agent-riscv64"));
        let agents = Agents::new(directory.path());
        assert_eq!(agents.cache(&path).unwrap(), None);
        fs::write(&path, "old").unwrap();
        let old = agents.cache(&path).unwrap().unwrap();
        fs::write(&path, "newer").unwrap();
        assert_eq!(agents.cache(&path).unwrap(), Some(hex(&sha256(b"newer"))));

        let restarted = Agents::new(directory.path());
        let served = restarted.open("riscv64", &old).await.unwrap().unwrap();
        assert_eq!(io::read_to_string(served.into_std().await).unwrap(), "old");
        for unknown in ["00", "../hodei-agent-riscv64"] {
            assert!(restarted.open("riscv64", unknown).await.unwrap().is_none(), "{unknown}");
        }

        File::open(agents.copies.join(&old))
            .unwrap()
            .set_modified(SystemTime::now() - UNUSED_COPY_RETENTION * 2)
            .unwrap();
        restarted.cache(&path).unwrap();
        assert_eq!(fs::read_dir(&agents.copies).unwrap().count(), 1, "no machine can wait for the old one");
    }
}
