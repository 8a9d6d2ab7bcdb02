//! Unattended bootstrap: several nodes that start at the same time form one cluster.
//!
//! [`create_files`] writes the files beforehand (`hodei-node bootstrap`):
//!
//! ```text
//! nodes/    ca.pem ca.key token cluster.toml   for every node
//! agents/   token                              for every agent
//! admin/    ca.pem cert.pem key.pem            the identity of the first administrator
//! ```
//!
//! Every node starts with the same files and the same list of nodes (`run --bootstrap DIR --peer A,B,C`). If its data
//! directory is not prepared, [`found_or_join`] decides what the node is: the first node of the list founds the
//! cluster, and the others join it with the token.
//!
//! The first node must not found a second cluster after it has lost its data directory. So it first asks the others
//! ([`agreement`]), and joins if one of them serves. The files also expire, after which they cannot found a cluster.

mod agreement;

use std::{fs, io, path::Path, time::Duration};

use async_recursion::async_recursion as boxed;
use hodei_api_types::clock;
use hodei_client::{
    enroll::{EnrollmentError, certificate_error},
    failure::{self, Failure},
    files::Files,
    pki::ca::SigningCa,
};
use hodei_common::{
    base32, durable,
    token::{Secret, Token},
};
use hodei_state::ids::{ClusterId, Role, TokenId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use uuid::Uuid;

use self::agreement::{Discovery, WaitResponder};
use crate::{
    data_dir::{FirstToken, Founder, Identity, text},
    startup::{opened::Node, prepare},
};

/// What error messages call the directory.
const DIRECTORY_LABEL: &str = "directory";
/// The file with the [`Plan`]. It is written last, so its presence shows that the bootstrap files are complete.
const PLAN_FILE: &str = "nodes/cluster.toml";
/// What the directory may contain.
const ALLOWED_ENTRIES: [&str; 4] = ["nodes", "agents", "admin", "lost+found"];
/// How often the nodes' token can be used. The largest cluster has seven nodes, and some may have to join again.
const NODE_TOKEN_USES: u32 = 20;
const AGENT_TOKEN_USES: u32 = 1_000;
/// The longest lifetime of bootstrap files. The state accepts no tokens that live longer.
const MAX_TTL: Duration = Duration::from_secs(366 * 24 * 3_600);
/// How long a node waits for the others before it logs a warning. They may still be pulling their image. The node keeps
/// waiting until the files expire.
const JOIN_TIMEOUT: Duration = Duration::from_secs(300);

/// `cluster.toml`: the cluster to be founded.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Plan {
    #[serde(with = "text")]
    cluster_id: ClusterId,
    /// The deadline for founding the cluster, in Unix seconds.
    expires_at: i64,
    founder: Founder,
}

/// Creates the files of a new cluster. Returns false, and changes nothing, if they exist already.
///
/// # Errors
/// Bad input: the directory is not writable or has other files, or `ttl` is too short or too long.
pub fn create_files(path: &Path, ttl: Duration) -> Result<bool, Failure> {
    if ttl < Duration::from_secs(1) || ttl > MAX_TTL {
        return Err(Failure::bad_input("--ttl: expected 1s to 366 days"));
    }

    let files = Files::new(DIRECTORY_LABEL, path);
    let not_writable = |error: io::Error| files.not_writable(&error);
    durable::create_directory(path).map_err(not_writable)?;
    // The lock is held until this function returns, so that two processes do not mix their files.
    let directory = fs::File::open(path).map_err(not_writable)?;
    directory.lock().map_err(not_writable)?;
    if files.read(PLAN_FILE)?.is_some() {
        return Ok(false);
    }

    let mut names = fs::read_dir(path).map_err(not_writable)?.flatten().map(|entry| entry.file_name());
    if let Some(name) = names.find(|name| !ALLOWED_ENTRIES.iter().any(|allowed| name == *allowed)) {
        let location = path.display();
        let name = name.display();
        return Err(Failure::bad_input(format!("the {DIRECTORY_LABEL} {location} is not empty, it holds {name}")));
    }

    let cluster_id = ClusterId(Uuid::now_v7().as_u128());
    let expires_at = clock::unix_seconds().saturating_add_unsigned(ttl.as_secs());
    let ca = SigningCa::create(cluster_id).map_err(certificate_error)?;
    let mut founder = prepare::write_admin(&files, &ca, cluster_id)?;
    files.write("nodes/ca.pem", ca.pem().as_bytes(), durable::PUBLIC)?;
    files.write("nodes/ca.key", ca.key_pem().as_bytes(), durable::SECRET)?;

    for (role, uses, name) in
        [(Role::Node, NODE_TOKEN_USES, "nodes/token"), (Role::Agent, AGENT_TOKEN_USES, "agents/token")]
    {
        let token = Token::new(role, ca.hash(), Secret::random());
        let path = files.join(name);
        if let Some(parent) = path.parent() {
            durable::create_directory(parent).map_err(not_writable)?;
        }
        // The file gets no checksum, so that its content can be passed to any command as a token.
        let text = format!("{}\n", token.reveal());
        durable::write(&path, text.as_bytes(), durable::SECRET).map_err(not_writable)?;

        let id = TokenId(Uuid::now_v7().as_u128());
        let secret = base32::encode(&token.secret_hash());
        founder.tokens.push(FirstToken { id, role, secret, uses, expires_at });
    }

    files.write_toml(PLAN_FILE, &Plan { cluster_id, expires_at, founder })?;
    Ok(true)
}

/// Prepares a node's data directory by founding or joining the cluster. `from` is the bootstrap's `nodes/` directory.
///
/// # Errors
/// Bad input if files are missing or have expired, or if `--peer` is not set. Otherwise as for [`prepare::join`].
#[boxed]
pub async fn found_or_join(node: &Node, from: &Path) -> Result<Identity, EnrollmentError> {
    let files = Files::new(DIRECTORY_LABEL, from);
    let peers = &node.config.peers;
    let Some(first) = peers.first() else {
        return Err(Failure::bad_input("--bootstrap needs --peer with the addresses of all nodes").into());
    };

    let token = read_token(&files.join("token"))?;

    let own_address = node.advertised_address(peers, JOIN_TIMEOUT).await?;
    let mut others: Vec<_> = peers.iter().filter(|peer| !peer.eq_ignore_ascii_case(&own_address)).cloned().collect();
    others.sort();
    others.dedup();

    let plan = files.read_toml::<Plan>("cluster.toml")?;
    let seconds_left = plan.as_ref().map_or(0, |plan| plan.expires_at.saturating_sub(clock::unix_seconds()));
    let time_left = Duration::from_secs(u64::try_from(seconds_left).unwrap_or(0));
    let is_founder = first.eq_ignore_ascii_case(&own_address);
    node.save_settings()?;
    // The responder stops when this function returns. After that, the node's real server answers on the socket.
    let _responder = start_responder(first, node, &files, plan.as_ref())?;

    // The first node of the list founds the cluster, unless one exists already. Then it joins like the others.
    if is_founder {
        match agreement::discover(&others, first, &token, time_left).await {
            Ok(Discovery::Cluster) => {}
            Ok(Discovery::NoCluster) => return Ok(found_cluster(node, &files)?),
            // The files have expired. Call `found_cluster` only for its error, which explains the expiry.
            Err(_) if time_left.is_zero() => return Ok(found_cluster(node, &files)?),
            Err(failure) => return Err(failure.into()),
        }
    }

    // While no node is reachable, retry until the bootstrap files expire.
    tracing::info!(nodes = others.join(","), "joining");
    let started = Instant::now();
    loop {
        let joined = prepare::join(&node.dir, &others, &token, &own_address, JOIN_TIMEOUT).await;
        let EnrollmentError { mut failure, keep_files } = match joined {
            Ok(identity) => return Ok(identity),
            Err(refused) => refused,
        };

        let is_unreachable = failure.exit == failure::code::UNREACHABLE;
        if is_unreachable && !is_founder {
            failure.message =
                format!("{}; {first} creates the cluster and must advertise this address", failure.message);
        }
        if !is_unreachable || started.elapsed() >= time_left {
            return Err(EnrollmentError { failure, keep_files });
        }
        tracing::warn!("{failure}; retrying");
    }
}

fn read_token(path: &Path) -> Result<Token, Failure> {
    let content = fs::read_to_string(path)
        .map_err(|error| Failure::bad_input(format!("cannot read {}: {error}", path.display())))?;
    content.parse::<Token>().map_err(|error| Failure::bad_input(format!("{}: {error}", path.display())))
}

/// Starts a responder that tells the founder, `first`, that this node has no cluster yet. Returns `None` if some
/// bootstrap files are missing, for example because they were deleted after the founding: no answer is needed then.
fn start_responder(
    first: &str,
    node: &Node,
    files: &Files,
    plan: Option<&Plan>,
) -> Result<Option<WaitResponder>, Failure> {
    let (Some(plan), Some(certificate), Some(key), Some(sockets)) =
        (plan, files.read_pem("ca.pem")?, files.read_pem("ca.key")?, &node.sockets)
    else {
        return Ok(None);
    };
    let ca = SigningCa::load(&certificate, &key).map_err(certificate_error)?;
    WaitResponder::for_first(first, &sockets.grpc, plan.cluster_id, &ca).map(Some)
}

fn found_cluster(node: &Node, files: &Files) -> Result<Identity, Failure> {
    let location = files.path().display();
    let read = |name: &str| {
        files.read_pem(name)?.ok_or_else(|| {
            Failure::bad_input(format!(
                "{location} has no {name}: expected the nodes/ directory that `bootstrap` creates"
            ))
        })
    };

    let certificate = read("ca.pem")?;
    let key = read("ca.key")?;
    let plan = files.read_toml::<Plan>("cluster.toml")?;
    let plan = plan.ok_or_else(|| Failure::bad_input(format!("{location} is incomplete: cluster.toml is missing")))?;
    if plan.expires_at <= clock::unix_seconds() {
        return Err(Failure::bad_input(format!(
            "the files in {location} have expired, and no other node answers. If the cluster is new, create new files with \
             `hodei-node bootstrap`. If this node has lost its data directory, start the others first"
        )));
    }

    let ca = SigningCa::load(&certificate, &key).map_err(certificate_error)?;
    prepare::found_cluster_with(&node.dir, plan.cluster_id, &ca, plan.founder)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::{
        config::{Config, sources::Settings},
        startup::opened::Listen,
    };

    const FILES_TTL: Duration = Duration::from_secs(3_600);

    async fn node(dir: &Path, name: &str, peers: &[&str]) -> Node {
        let advertise = Some("first:50051".to_owned());
        let peers = Some(peers.iter().map(ToString::to_string).collect());
        let settings = Settings { data_dir: Some(dir.join(name)), advertise, peers, ..Settings::default() };
        let (config, sources) = Config::load(settings, None).unwrap();
        Node::open(config, sources, Listen::Never).await.unwrap()
    }

    fn all_files(dir: &Path) -> Vec<(String, u32, Vec<u8>)> {
        let mut files: Vec<_> = ["nodes", "agents", "admin"]
            .iter()
            .flat_map(|name| fs::read_dir(dir.join(name)).unwrap().flatten())
            .map(|entry| {
                let mode = entry.metadata().unwrap().permissions().mode() & 0o777;
                (entry.path().display().to_string(), mode, fs::read(entry.path()).unwrap())
            })
            .collect();
        files.sort();
        files
    }

    #[test]
    fn files_are_made_once_and_keep_their_secrets() {
        let base = tempfile::tempdir().unwrap();
        let dir = base.path().join("new");
        assert!(create_files(&dir, FILES_TTL).unwrap());
        let made = all_files(&dir);
        assert_eq!(made.len(), 8, "{made:?}");
        for (name, mode, _) in &made {
            let public = name.ends_with(".pem") && !name.ends_with("key.pem") || name.ends_with(".toml");
            assert_eq!(*mode, if public { 0o644 } else { 0o600 }, "{name}");
        }
        assert_eq!(fs::metadata(&dir).unwrap().permissions().mode() & 0o777, 0o700);
        assert!(!create_files(&dir, FILES_TTL).unwrap());
        assert_eq!(all_files(&dir), made);
        // What a crash has left is made anew.
        fs::remove_file(dir.join(PLAN_FILE)).unwrap();
        assert!(create_files(&dir, FILES_TTL).unwrap());
        assert_ne!(all_files(&dir), made);
    }

    #[test]
    fn bad_input_makes_nothing() {
        let base = tempfile::tempdir().unwrap();
        fs::write(base.path().join("important"), "").unwrap();
        let refused = create_files(base.path(), FILES_TTL).unwrap_err();
        assert!(refused.exit == 2 && refused.message.contains("it holds important"), "{refused}");
        let refused = create_files(&base.path().join("important/new"), FILES_TTL).unwrap_err();
        assert!(refused.exit == 2 && refused.message.contains("not writable"), "{refused}");
        let refused = create_files(&base.path().join("new"), Duration::from_millis(5)).unwrap_err();
        assert!(refused.exit == 2 && refused.message.contains("--ttl"), "{refused}");
        assert_eq!(fs::read_dir(base.path()).unwrap().count(), 1);
    }

    #[tokio::test]
    async fn the_first_node_founds_the_cluster_of_the_files() {
        hodei_client::install_crypto();
        let base = tempfile::tempdir().unwrap();
        create_files(&base.path().join("files"), FILES_TTL).unwrap();
        let files = base.path().join("files/nodes");
        let first = node(base.path(), "n1", &["first:50051"]).await;
        let identity = found_or_join(&first, &files).await.unwrap();
        let plan: Plan = Files::new(DIRECTORY_LABEL, &files).read_toml("cluster.toml").unwrap().unwrap();
        assert_eq!((identity.node_id, identity.cluster_id), (1, plan.cluster_id));
        assert_eq!(first.dir.identity().unwrap().unwrap().founder, Some(plan.founder));
        assert_eq!(
            first.dir.read_pem("pki/ca.pem").unwrap(),
            Files::new(DIRECTORY_LABEL, &files).read_pem("ca.pem").unwrap()
        );
    }

    #[tokio::test]
    async fn files_that_cannot_found_a_cluster_are_refused() {
        hodei_client::install_crypto();
        let base = tempfile::tempdir().unwrap();
        create_files(&base.path().join("files"), FILES_TTL).unwrap();
        let files = base.path().join("files/nodes");
        let refused = async |peers: &[&str], from: &Path| {
            let EnrollmentError { failure, keep_files: keep } =
                found_or_join(&node(base.path(), "n1", peers).await, from).await.unwrap_err();
            assert!(failure.exit == 2 && !keep, "{failure}");
            failure.message
        };
        assert!(refused(&[], &files).await.contains("--peer"));
        assert!(refused(&["first:50051"], base.path()).await.contains("token: No such file"));
        let plan = Files::new(DIRECTORY_LABEL, &files);
        let expired = Plan { expires_at: 7, ..plan.read_toml("cluster.toml").unwrap().unwrap() };
        plan.write_toml("cluster.toml", &expired).unwrap();
        assert!(refused(&["first:50051"], &files).await.contains("have expired"));
        fs::remove_file(files.join("ca.key")).unwrap();
        assert!(refused(&["first:50051"], &files).await.contains("no ca.key"));
        fs::write(files.join("token"), "abc").unwrap();
        assert!(refused(&["first:50051"], &files).await.contains("expected a token"));
    }
}
