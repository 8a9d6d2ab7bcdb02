//! Finds the keys of a node or an administrator that a job could read, and with which it could take over the cluster.
//!
//! [`KeySearch`] tries to read them with the job's permissions. It looks in the default places for data directories and
//! identities, and in the data directory of each node that has run on this machine since the agent's start.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use hodei_common::{
    certificate::{self, Certificate},
    pem,
    role::Role,
};
use nix::unistd::geteuid;
use parking_lot::Mutex;

use super::{
    job_dir::{User, as_user},
    procfs, slow_mounts,
};

/// How long a list of nodes, or the result for an owner's own account, is reused. A search takes longer than a short job.
const CACHE_LIFETIME: Duration = Duration::from_secs(1);
/// The data directories of a node that runs as root, and of `hodei-node.service`.
const SYSTEM_DATA_DIRS: [&str; 2] = ["/var/lib/hodei", "/var/lib/hodei/node"];
/// The private keys in a data directory or an identity, each with the certificate that names its cluster and role.
const KEY_FILES: [(&str, &str); 5] = [
    ("pki/ca.key", "pki/node.pem"),
    ("pki/secrets.key", "pki/node.pem"),
    ("pki/node.key", "pki/node.pem"),
    ("admin/key.pem", "admin/cert.pem"),
    ("key.pem", "cert.pem"),
];

pub struct KeySearch {
    /// The id of the agent's cluster.
    cluster: String,
    memory: Mutex<Memory>,
}

#[derive(Default)]
struct Memory {
    /// The data directories of the nodes that were seen running. Their keys stay when they stop.
    node_dirs: BTreeSet<PathBuf>,
    scanned_at: Option<Instant>,
    /// The last result of [`KeySearch::in_own_account`] for each uid, and its time.
    results: BTreeMap<u32, (Option<PathBuf>, Instant)>,
}

impl KeySearch {
    pub fn new(cluster: String) -> Self {
        Self { cluster, memory: Mutex::default() }
    }

    /// A key of any cluster that the jobs of an account could read, which several users share. `user` has the account's
    /// home; `None` means the agent's own account. Blocking.
    ///
    /// # Errors
    /// A file system does not respond, or the agent lacks the resources to search.
    pub fn in_shared_account(&self, user: Option<(&User, &Path)>) -> io::Result<Option<PathBuf>> {
        Ok(self.search(user)?.into_iter().next().map(|(key, _)| key))
    }

    /// Like [`Self::in_shared_account`], for the account of a job's owner. Only keys of this cluster count, because the
    /// others, such as those of a `dev` cluster, are the owner's.
    pub fn in_own_account(&self, user: Option<(&User, &Path)>) -> io::Result<Option<PathBuf>> {
        let uid = uid_of(user);
        if let Some((found, _)) = self.memory.lock().results.get(&uid).filter(|(_, at)| at.elapsed() < CACHE_LIFETIME) {
            return Ok(found.clone());
        }

        let found = self.search(user)?.into_iter().find(|(_, cluster)| *cluster == self.cluster).map(|(key, _)| key);
        self.memory.lock().results.insert(uid, (found.clone(), Instant::now()));
        Ok(found)
    }

    /// Holds no lock while it reads, because a home that hangs must not hold up the jobs of other users.
    fn search(&self, user: Option<(&User, &Path)>) -> io::Result<Vec<(PathBuf, String)>> {
        let node_dirs = self.node_dirs();
        as_user(user.map(|(ids, _)| ids), || {
            let mut places = default_places(user.map(|(_, home)| home), uid_of(user))?;
            places.extend(node_dirs);
            keys_in(&places)
        })?
    }

    fn node_dirs(&self) -> BTreeSet<PathBuf> {
        let mut memory = self.memory.lock();
        if memory.scanned_at.is_none_or(|at| at.elapsed() >= CACHE_LIFETIME) {
            memory.node_dirs.extend(running_node_dirs());
            memory.scanned_at = Some(Instant::now());
        }
        memory.node_dirs.clone()
    }
}

fn uid_of(user: Option<(&User, &Path)>) -> u32 {
    user.map_or(geteuid().as_raw(), |(ids, _)| ids.uid)
}

fn keys_in(places: &[PathBuf]) -> io::Result<Vec<(PathBuf, String)>> {
    let mut keys = Vec::new();
    for place in places {
        keys.extend(slow_mounts::access(place, readable_keys)??);
    }
    Ok(keys)
}

/// The directories that hold data or identities by default. Root can read those in every home.
fn default_places(job_home: Option<&Path>, uid: u32) -> io::Result<Vec<PathBuf>> {
    let variable = |name| env::var_os(name).map(PathBuf::from);
    let mut homes: BTreeSet<_> = job_home.map(Path::to_owned).into_iter().chain(variable("HOME")).collect();
    if uid == 0 {
        let accounts = fs::read_to_string("/etc/passwd").unwrap_or_default();
        homes.extend(accounts.lines().filter_map(|line| line.split(':').nth(5)).map(PathBuf::from));
    }

    let mut places: Vec<_> = SYSTEM_DATA_DIRS.map(PathBuf::from).into();
    places.extend(variable("HODEI_IDENTITY"));
    for base in homes.iter().map(|home| home.join(".local/share")).chain(variable("XDG_DATA_HOME")) {
        places.extend(slow_mounts::access(&base, data_dirs)?);
    }
    for base in homes.iter().map(|home| home.join(".config")).chain(variable("XDG_CONFIG_HOME")) {
        places.extend(slow_mounts::access(&base.join("hodei"), identity_dirs)?);
    }
    Ok(places)
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// In a home that machines share, each node has a directory `hodei-HOST`.
fn data_dirs(base: &Path) -> Vec<PathBuf> {
    entries(base)
        .filter(|dir| dir.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"hodei")))
        .collect()
}

/// The identities in a user's configuration directory, and the one that its `client.toml` names.
fn identity_dirs(config: &Path) -> Vec<PathBuf> {
    let client = fs::read_to_string(config.join("client.toml")).unwrap_or_default();
    let values = client.lines().filter_map(|line| line.strip_prefix("identity")?.split(['"', '\'']).nth(1));
    entries(config).chain(values.map(PathBuf::from)).collect()
}

/// The directories whose `lock` a process of Hodei holds. The agent sees those of its own user, or as root all.
fn running_node_dirs() -> impl Iterator<Item = PathBuf> {
    let processes = procfs::processes().map(|pid| PathBuf::from(format!("/proc/{pid}")));
    let nodes =
        processes.filter(|dir| fs::read_to_string(dir.join("comm")).is_ok_and(|name| name.starts_with("hodei-node")));
    let files = nodes.flat_map(|dir| entries(&dir.join("fd"))).filter_map(|fd| fs::read_link(fd).ok());
    files.filter(|file| file.ends_with("lock")).filter_map(|file| Some(file.parent()?.to_owned()))
}

/// The keys of nodes and administrators in `dir` that this thread can open, each with the id of its cluster.
fn readable_keys(dir: &Path) -> io::Result<Vec<(PathBuf, String)>> {
    let mut found = Vec::new();
    for (key, certificate) in KEY_FILES {
        match File::open(dir.join(key)).and_then(|_| pem::read(&dir.join(certificate))) {
            Ok(text) => found.extend(text.and_then(|text| privileged_cluster(&text)).map(|id| (dir.join(key), id))),
            Err(error) if super::shortage::is_exhausted(&error) => return Err(error),
            Err(_) => {}
        }
    }
    Ok(found)
}

/// The cluster in which this certificate names a node or an administrator.
fn privileged_cluster(text: &[u8]) -> Option<String> {
    let chain = pem::certificates("certificate", text).ok()?;
    let leaf = Certificate::parse(chain.first()?).ok()?;
    let [cluster, ..] = certificate::parts(&leaf.uri)?;
    matches!(leaf.validity.role, Role::Node | Role::Admin).then(|| cluster.to_owned())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, SanType};

    use super::*;

    fn write_identity(dir: &Path, (key, certificate): (&str, &str), uri: &str) {
        let pair = pem::generate_key().unwrap();
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::URI(uri.try_into().unwrap())];

        fs::create_dir_all(dir.join(key).parent().unwrap()).unwrap();
        fs::write(dir.join(key), pair.serialize_pem()).unwrap();
        fs::write(dir.join(certificate), params.self_signed(&pair).unwrap().pem()).unwrap();
    }

    #[test]
    fn only_the_keys_of_nodes_and_administrators_are_found() {
        let node = ("pki/ca.key", "pki/node.pem");
        let identity = ("key.pem", "cert.pem");
        for (place, files, uri, counts) in [
            (".local/share/hodei", node, "spiffe://lab/node/1", true),
            (".local/share/hodei-gpu7", node, "spiffe://lab/node/2", true),
            (".config/hodei/identity-2", identity, "spiffe://lab/admin/1", true),
            ("named", identity, "spiffe://lab/admin/1", true),
            (".config/hodei/identity", identity, "spiffe://lab/user/1", false),
        ] {
            let home = tempfile::tempdir().unwrap();
            let config = home.path().join(".config/hodei");
            fs::create_dir_all(&config).unwrap();
            fs::write(config.join("client.toml"), format!("identity = \"{}/named\"", home.path().display())).unwrap();
            write_identity(&home.path().join(place), files, uri);

            let places = default_places(Some(home.path()), 1_000).unwrap();
            let mut found = keys_in(&places).unwrap();
            found.retain(|(key, _)| key.starts_with(home.path()));

            let expected = counts.then(|| (home.path().join(place).join(files.0), "lab".to_owned()));
            assert_eq!(found.pop(), expected, "{uri} in {place}");
        }
    }
}
