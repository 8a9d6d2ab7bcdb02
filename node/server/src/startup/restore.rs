//! Restores a cluster from a backup, by creating its first node.
//!
//! Everything is first written to `recovering/`, as for `recover` ([`crate::startup::recovery`]). `identity.toml` is
//! written last. Until then the data directory is not prepared, and a retry starts from scratch.

use std::{collections::BTreeMap, fs, io, path::Path, sync::Arc, time::Duration};

use async_recursion::async_recursion as boxed;
use hodei_client::{
    failure::Failure,
    net::tls,
    pki::{address_book::AddressBook, ca::SigningCa},
};
use hodei_common::{blocking::spawn_blocking, durable, pem::generate_key, request};
use hodei_object_store::{Setting, Store, StoreConfig, sealed};
use hodei_raft::SalvagedReplica;
use hodei_state::{
    FEATURE_LEVEL, RestoreOptions, State,
    command::ReplaceNode,
    ids::{ClusterId, Millis, NodeId},
};
use rand::Rng as _;
use rustls::ClientConfig;
use uuid::Uuid;

use crate::{
    backup::{
        manifest::{FORMAT, Manifest, StoreHeartbeat},
        names::{self, BACKUP_SUFFIX, BackupName, HEARTBEAT_OBJECT},
        now,
    },
    data_dir::{DataDir, Identity},
    pki::credentials::{self, SECRETS_KEY},
    secrets,
    startup::{
        prepare,
        recovery::{self, COMPLETE, RECOVERING},
    },
};

/// The subdirectory into which the backup is decrypted.
const DECRYPTED_DIR: &str = "backup";
/// A cluster counts as alive for this long after it wrote its heartbeat to the backup store.
const LIVENESS_WINDOW_MS: u64 = 180_000;
/// How far this machine's clock may be behind the clock of the cluster that took the backup.
const MAX_CLOCK_SKEW_MS: u64 = 60_000;
/// The first feature level that supports held jobs.
const HOLD_LEVEL: u32 = 2;

pub enum Source {
    File(std::path::PathBuf),
    Object {
        store: Store,
        name: BackupName,
        /// The URL of the next older backup of the same cluster, to suggest if this one is damaged.
        older: Option<String>,
    },
}

impl Source {
    /// Finds the backup that `from` names: a file, an object, or the newest backup in a store. `from` defaults to the
    /// `configured` store, and `settings` override that store's settings.
    ///
    /// # Errors
    /// There is no backup, or the store has backups of several clusters.
    #[boxed]
    pub async fn find(
        from: Option<&str>,
        configured: Option<&StoreConfig>,
        settings: BTreeMap<String, Setting>,
    ) -> Result<Self, Failure> {
        let Some(from) = from.or(configured.map(|place| place.to.as_str())) else {
            return Err(Failure::bad_input(
                "no backup is named, and the configuration has no [backup]: give s3://BUCKET/PREFIX, a directory or a file",
            ));
        };

        // Normalize `from` to a URL. A file that is not part of a store's layout is used directly.
        let local_path = from.strip_prefix("file://").or_else(|| (!from.contains("://")).then_some(from));
        let url = match local_path {
            Some(path) => {
                let path = std::path::absolute(path).map_err(|error| Failure::bad_input(format!("{path}: {error}")))?;
                let address = format!("file://{}", path.display());
                if path.is_file() && split_url(&address).is_none() {
                    return Ok(Self::File(path));
                }
                address
            }
            None => from.trim_end_matches('/').to_owned(),
        };

        // The URL names either one backup or a whole store.
        let (store_url, named_backup) = match split_url(&url) {
            Some((store_url, name)) => (store_url, Some(name)),
            None => (url, None),
        };

        // The configured settings apply only if both stores are buckets, or both are directories.
        let is_bucket = store_url.starts_with("s3://");
        let defaults = configured.filter(|place| place.to.starts_with("s3://") == is_bucket).cloned();
        let mut place = StoreConfig { to: store_url.clone(), ..defaults.unwrap_or_default() };
        place.settings.extend(settings);
        let store = Store::open(&place).map_err(Failure::bad_input)?;

        let backups = list_backups(&store).await?;
        let name = match named_backup {
            Some(name) => name,
            None => newest_plausible(&store, &backups, &store_url).await?,
        };

        let older = backups.iter().rev().find(|other| other.cluster == name.cluster && **other < name);
        let older = older.map(|older| format!("{store_url}/{older}"));
        Ok(Self::Object { store, name, older })
    }

    /// Checks that the backup's cluster has written no recent heartbeat to the store.
    ///
    /// # Errors
    /// The cluster is alive, or the store cannot be read.
    #[boxed]
    pub async fn check_dead(&self) -> Result<(), Failure> {
        let Self::Object { store, name, .. } = self else { return Ok(()) };
        read_heartbeat(store, &name.heartbeat_name()).await?.map_or(Ok(()), check_heartbeat_expired)
    }

    /// Fetches the backup and decrypts it into `directory`, which must be empty. `key` is the path of the key file.
    ///
    /// # Errors
    /// The backup cannot be read, is damaged, or needs another key or a later release.
    #[boxed]
    pub async fn open(&self, key: &Path, directory: &Path) -> Result<OpenedBackup, Failure> {
        let not_writable =
            |error: io::Error| Failure::bad_input(format!("cannot write to {}: {error}", directory.display()));
        let sealed = directory.join("sealed");
        let into = directory.join(DECRYPTED_DIR);
        fs::create_dir_all(&into).map_err(not_writable)?;

        let file = match self {
            Self::File(path) => path.clone(),
            Self::Object { store, name, .. } => {
                let fetched = store.get_file(&name.to_string(), Some(&sealed)).await;
                fetched.map_err(|error| Failure::unreachable(error.to_string()))?;
                sealed.clone()
            }
        };

        let key = key.to_owned();
        let opened = spawn_blocking(move || {
            let keys = sealed::open(&file, &key, &into)?;
            OpenedBackup::read(into, &keys)
        });
        let opened = opened.await.map_err(|error| Failure::other(error.to_string()))?;
        let _ = fs::remove_file(sealed);

        opened.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => {
                let older = match self {
                    Self::Object { older: Some(older), .. } => format!("; the next older one is {older}"),
                    _ => String::new(),
                };
                Failure::other(format!("{self} is not intact: {error}{older}"))
            }
            _ => Failure::bad_input(error.to_string()),
        })
    }
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Object { name, .. } => write!(f, "{name}"),
        }
    }
}

/// All backups in a store, oldest first.
async fn list_backups(store: &Store) -> Result<Vec<BackupName>, Failure> {
    let unreachable = |error: hodei_object_store::StoreError| Failure::unreachable(error.to_string());
    let mut objects = Vec::new();
    for directory in store.directories().await.map_err(unreachable)? {
        objects.extend(store.list(&directory).await.map_err(unreachable)?);
    }

    let mut backups: Vec<_> = names::of(&objects).into_iter().map(|(name, _)| name).collect();
    backups.sort();
    Ok(backups)
}

/// The newest backup that is not dated in the future. If all backups are dated in the future, the newest of them.
async fn newest_plausible(store: &Store, backups: &[BackupName], to: &str) -> Result<BackupName, Failure> {
    let newest = newest(backups, to)?;
    let heartbeat = read_heartbeat(store, &newest.heartbeat_name()).await?;

    // A backup that is dated after both the local time and the cluster's last heartbeat was taken with a wrong clock.
    let heartbeat_at = Millis(heartbeat.map_or(u64::MAX, |heartbeat| heartbeat.at_ms));
    let present = now().max(heartbeat_at).plus(LIVENESS_WINDOW_MS);
    let plausible = backups.iter().rev().find(|name| name.taken_at <= present);
    Ok(plausible.cloned().unwrap_or(newest))
}

async fn read_heartbeat(store: &Store, name: &str) -> Result<Option<StoreHeartbeat>, Failure> {
    let text = store.get(name).await.map_err(|error| Failure::unreachable(error.to_string()))?;
    Ok(text.and_then(|text| StoreHeartbeat::read(&text)))
}

/// Fails if the heartbeat is recent.
fn check_heartbeat_expired(alive: StoreHeartbeat) -> Result<(), Failure> {
    let age_ms = now().0.saturating_sub(alive.at_ms);
    if age_ms >= LIVENESS_WINDOW_MS {
        return Ok(());
    }

    Err(Failure::bad_input(format!(
        "this cluster was alive {} s ago, according to its heartbeat in the backup store. If a node is left, use `recover`. For a \
         rehearsal, use --as-copy. If all nodes are lost, wait {} s, or use --force",
        age_ms / 1_000,
        (LIVENESS_WINDOW_MS - age_ms).div_ceil(1_000)
    )))
}

/// Splits the URL of a backup into the store's URL and the backup's name, which is the last three path segments.
fn split_url(address: &str) -> Option<(String, BackupName)> {
    let at = address.strip_suffix(BACKUP_SUFFIX)?.rmatch_indices('/').nth(2)?.0;
    Some((address[..at].to_owned(), BackupName::parse(&address[at + 1..])?))
}

fn newest(backups: &[BackupName], to: &str) -> Result<BackupName, Failure> {
    let newest = backups.last().ok_or_else(|| {
        Failure::bad_input(format!(
            "{to} has no backup below CLUSTER/N/; if the backup files are directly in it, name one"
        ))
    })?;

    let mut clusters: Vec<_> = backups.iter().map(|name| name.cluster.as_str()).collect();
    clusters.sort_unstable();
    clusters.dedup();
    if clusters.len() > 1 {
        let named: Vec<_> = clusters.iter().map(|cluster| format!("{to}/{cluster}")).collect();
        return Err(Failure::bad_input(format!(
            "there are backups of several clusters; name one: {}",
            named.join(", ")
        )));
    }
    Ok(newest.clone())
}

pub struct OpenedBackup {
    pub manifest: Manifest,
    directory: std::path::PathBuf,
    replica: SalvagedReplica,
    ca: SigningCa,
    /// The content of `pki/secrets.key`.
    secrets_key: String,
}

impl OpenedBackup {
    /// Reads and validates the decrypted files. Blocking.
    fn read(directory: std::path::PathBuf, keys: &BTreeMap<std::path::PathBuf, String>) -> io::Result<Self> {
        let damaged = |reason: String| io::Error::new(io::ErrorKind::InvalidData, reason);
        let read =
            |name: &str| fs::read_to_string(directory.join(name)).map_err(|error| damaged(format!("{name}: {error}")));

        let manifest = Manifest::read(read("backup.toml")?.as_bytes())
            .ok_or_else(|| damaged("backup.toml cannot be read".into()))?;
        if manifest.format > FORMAT || manifest.feature_level > FEATURE_LEVEL {
            return Err(io::Error::other(format!(
                "release {} made this backup, and this release cannot read it: use a newer hodei-node",
                manifest.version
            )));
        }

        let key = |name: &str| keys.get(Path::new(name)).ok_or_else(|| damaged(format!("{name} is missing")));
        let ca = SigningCa::load(key("pki/ca.pem")?, key("pki/ca.key")?).map_err(|error| damaged(error.to_string()))?;

        let replica = SalvagedReplica::from_copy(&directory.join("state.snap"), &directory.join("payloads"));
        let replica = replica.map_err(|error| damaged(error.to_string()))?;
        if replica.state().cluster().is_none_or(|cluster| cluster.id.to_string() != manifest.cluster) {
            return Err(damaged("the state belongs to another cluster".into()));
        }
        Ok(Self { manifest, directory, replica, ca, secrets_key: key(SECRETS_KEY)?.clone() })
    }

    pub fn state(&self) -> &State {
        self.replica.state()
    }

    /// The age of the backup. `None` if the backup is dated in the future, which means that a clock is wrong.
    pub fn age(&self) -> Option<Duration> {
        let now = now().0;
        let then = self.manifest.taken_at_ms;
        (now.saturating_add(MAX_CLOCK_SKEW_MS) >= then).then(|| Duration::from_millis(now.saturating_sub(then)))
    }

    /// Checks that the old cluster no longer writes to the store that the restored one will use for backups. An
    /// unreadable store passes the check, because it may have been lost with the nodes.
    ///
    /// # Errors
    /// The cluster is alive.
    #[boxed]
    pub async fn check_dead_in(&self, place: &StoreConfig) -> Result<(), Failure> {
        let Ok(store) = Store::open(place) else { return Ok(()) };
        let alive = read_heartbeat(&store, &format!("{}/{HEARTBEAT_OBJECT}", self.manifest.cluster)).await;
        alive.ok().flatten().map_or(Ok(()), check_heartbeat_expired)
    }

    /// The nodes of the cluster that still answer.
    ///
    /// # Errors
    /// The CA in the backup cannot issue certificates.
    #[boxed]
    pub async fn live_members(&self, dir: &DataDir) -> Result<Vec<recovery::OtherMember>, Failure> {
        let others = recovery::other_members(dir, &self.replica, 0)?;
        let Some(first) = others.first() else { return Ok(Vec::new()) };
        Ok(recovery::live_members(&others, &self.probe_tls_config(first.node)?).await)
    }

    /// A TLS configuration for probing the lost nodes, with a fresh key and a certificate for `node`.
    fn probe_tls_config(&self, node: NodeId) -> Result<Arc<ClientConfig>, Failure> {
        let key = generate_key().map_err(|error| Failure::other(error.to_string()))?;
        let chain = self.ca.issue(credentials::node_subject(self.cluster(), node), &key);
        let chain = chain.map_err(|error| Failure::other(error.to_string()))?;

        let key = key.serialize_pem();
        let config = tls::client_config(self.ca.pem().as_bytes(), Some((chain.as_bytes(), key.as_bytes())));
        config.map(Arc::new).map_err(|error| Failure::other(error.to_string()))
    }

    fn cluster(&self) -> ClusterId {
        self.state().cluster().map_or(ClusterId(0), |cluster| cluster.id)
    }

    /// The member that the new node replaces: the one that had this address, or else the one with the lowest id.
    pub fn predecessor(&self, address: &str) -> Option<NodeId> {
        let mut members: Vec<_> = self.state().members().filter(|member| member.removed_at.is_none()).collect();
        members.sort_by_key(|member| (!member.address.eq_ignore_ascii_case(address), member.id));
        members.first().map(|member| member.id)
    }

    /// Prepares `dir` for the first node of the restored cluster, which others reach at `address`. With `as_copy`, the
    /// cluster gets a new id and new keys, so that it and the original reject each other's nodes, agents and users.
    ///
    /// # Errors
    /// The backup's state rejects the new node, or the disk cannot be written.
    #[boxed]
    pub async fn write(mut self, dir: &DataDir, address: &str, as_copy: bool) -> Result<Identity, Failure> {
        // The new node replaces one of the lost members.
        let lost = self.predecessor(address).ok_or_else(|| Failure::other("the backup has no node"))?;
        let key = generate_key().map_err(|error| Failure::other(error.to_string()))?;
        let mut nonce = [0; 16];
        rand::rng().fill_bytes(&mut nonce);
        let level = self.manifest.feature_level.max(HOLD_LEVEL);
        let replace = ReplaceNode {
            node: lost,
            nonce,
            key: request::key_hash(&key),
            address: address.to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: level,
        };

        let copy = as_copy.then(|| ClusterId::of_copy(Uuid::now_v7().as_u128()));
        if let Some(copy) = copy {
            self.ca = SigningCa::create(copy).map_err(|error| Failure::other(error.to_string()))?;
            self.secrets_key = credentials::secrets_key_text(&secrets::new_key()).to_string();
        }
        let cluster_id = copy.unwrap_or_else(|| self.cluster());

        let admin = prepare::new_admin(dir, &self.ca, cluster_id)?;
        let options = RestoreOptions { taken_at: Millis(self.manifest.taken_at_ms), replace, admin, copy };

        // Write the replica, which assigns the new node's id.
        let replica = self.replica;
        let staging_dir = dir.join(RECOVERING);
        let written = spawn_blocking(move || replica.write_restored(&staging_dir, &options, now())).await;
        let node_id = written
            .map_err(|error| Failure::other(error.to_string()))?
            .map_err(|error| Failure::other(error.to_string()))?;
        let chain = self.ca.issue(credentials::node_subject(cluster_id, node_id), &key);
        let chain = chain.map_err(|error| Failure::other(error.to_string()))?;

        move_payloads(&self.directory, &dir.join(RECOVERING)).map_err(|error| dir.not_writable(&error))?;

        hodei_state::failpoint!("restore::before-keys");
        dir.write("pki/ca.key", self.ca.key_pem().as_bytes(), durable::SECRET)?;
        dir.write("pki/ca.pem", self.ca.bundle_pem().as_bytes(), durable::PUBLIC)?;
        dir.write(SECRETS_KEY, self.secrets_key.as_bytes(), durable::SECRET)?;
        dir.write("pki/node.key", key.serialize_pem().as_bytes(), durable::SECRET)?;
        dir.write("pki/node.pem", chain.as_bytes(), durable::PUBLIC)?;
        dir.write_toml("peers.toml", &AddressBook::default())?;
        dir.write(COMPLETE, b"", durable::PUBLIC)?;

        hodei_state::failpoint!("restore::before-identity");
        // Write the identity last, because it marks the directory as prepared.
        let identity = Identity { cluster_id, node_id, start_counter: 0, log_begun: true, level, founder: None };
        dir.write_identity(&identity)?;
        Ok(identity)
    }
}

/// Moves the payloads of a decrypted backup to the new replica, and deletes the other decrypted files.
fn move_payloads(decrypted_dir: &Path, staging_dir: &Path) -> io::Result<()> {
    let payloads = decrypted_dir.join("payloads");
    if payloads.exists() {
        fs::rename(payloads, staging_dir.join("payloads"))?;
    }
    fs::remove_dir_all(decrypted_dir)?;
    durable::sync_directory(staging_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_newest_backup_of_one_cluster_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let place = StoreConfig { to: format!("file://{}", dir.path().display()), ..StoreConfig::default() };
        let find = |from: Option<String>| {
            let place = place.clone();
            async move { Source::find(from.as_deref(), Some(&place), BTreeMap::new()).await }
        };
        let reason = |backups: Result<Source, Failure>| backups.err().map_or_default(|failure| failure.message);
        assert!(reason(find(None).await).contains("has no backup"));
        let store = Store::open(&place).unwrap();
        let [old, new] =
            ["c1/0/2020-12-21T09-30-00Z", "c1/9/2020-12-20T09-30-00Z"].map(|name| format!("{name}{BACKUP_SUFFIX}"));
        for name in [&old, &new, &format!(".snapshot/{old}"), &format!("lost+found/{old}")] {
            store.put(name, vec![1].into()).await.unwrap();
        }
        let named = |source: &Source| match source {
            Source::Object { name, older, .. } => (name.to_string(), older.clone()),
            Source::File(path) => (path.display().to_string(), None),
        };
        let older = Some(format!("{}/{old}", place.to));
        assert_eq!(named(&find(None).await.unwrap()), (new.clone(), older));
        assert_eq!(named(&find(Some(format!("{}/{old}", place.to))).await.unwrap()), (old.clone(), None));
        let future = format!("c1/9/2999-01-01T00-00-00Z{BACKUP_SUFFIX}");
        store.put(&future, vec![1].into()).await.unwrap();
        for (at_ms, expected) in [(u64::MAX / 2, &future), (1, &new)] {
            store.put("c1/alive", StoreHeartbeat { recovered_at_ms: 9, at_ms }.text().into()).await.unwrap();
            assert_eq!(&named(&find(None).await.unwrap()).0, expected, "the cluster's last clock decides");
        }
        store.put(&format!("c2/0/2026-12-21T09-30-00Z{BACKUP_SUFFIX}"), vec![1].into()).await.unwrap();
        assert!(reason(find(None).await).contains("name one"));
        let of_one = find(Some(dir.path().join("c1").display().to_string())).await.unwrap();
        assert_eq!(named(&of_one).0, new.trim_start_matches("c1/"));
        assert!(reason(Source::find(None, None, BTreeMap::new()).await).contains("no [backup]"));
    }
}
