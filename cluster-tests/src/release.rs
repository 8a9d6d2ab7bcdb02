//! Data directories of a release, with the answers that the release gave about them.
//!
//! [`keep`] makes an archive with the binaries of a release:
//!
//! 1. `fill` gives a cluster some of everything that a user can have.
//! 2. All processes stop, and their directories are packed.
//! 3. The nodes start again without agents. Their answers to the command line are stored in the [`Record`].
//!
//! [`keep_snapshot`] and [`keep_backup`] make two more archives from these, with the same answers.
//!
//! [`unpack`] gives the directories to a later build. Its nodes start in the same way and must give the same answers
//! ([`changed`]).
//!
//! Nodes remove finished jobs and invalid tokens after seven days. So processes on unpacked directories get the time at
//! which the directories were packed, through libfaketime.

mod answers;
mod charges_and_rollbacks;
mod copies;
mod files_and_keys;
mod fill;
mod groups;
mod long_jobs_and_gpus;
mod parts_and_marks;
mod queueing;
mod teams_and_gangs;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use hodei_client::{Client, pki::user_files::read_identity};
use hodei_proto::v1::StatusRequest;
use rustls::{pki_types::UnixTime, time_provider::TimeProvider};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::answers::{answer, ask};
use crate::{
    Cli, Cluster,
    cluster::{Node, SETTLE_TIMEOUT},
    faketime,
};

pub use self::{
    answers::changed,
    copies::{BACKUP_KEY, BACKUPS, keep_backup, keep_snapshot},
    parts_and_marks::LARGE_FILE_BYTES,
};

/// What a test needs to know about the directories of an archive.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Record {
    /// When the processes stopped, in Unix seconds.
    pub left_at: u64,
    pub nodes: usize,
    /// The worker id of the agent whose directory is in the archive.
    pub worker: String,
    /// The worker id of a drained agent. Its directory is not in the archive.
    pub drained: String,
    /// A job that waits for a worker with the label `zone=new`.
    pub waiting: String,
    /// A held job of the pipeline `nightly`. The first release had none.
    pub held: Option<String>,
    /// A job whose first attempt ran when the processes stopped. Its second attempt ends by itself.
    pub interrupted: String,
    /// A job with the idempotency key `once` and the command `true`.
    pub once: String,
    /// Unused tokens: for a user, for an agent and for a node.
    pub unused: [String; 3],
    /// A revoked token for a user.
    pub revoked: String,
    /// The applied index and the state hash of the first node before it has a quorum. `None` for a single node, which
    /// always has a quorum.
    pub alone: Option<(u64, String)>,
    /// Commands with their answers. Each pair is a line of its own in the file.
    #[serde(skip)]
    pub answers: Vec<(String, Value)>,
}

/// The value of the secret `password`.
pub const PASSWORD: &str = "correct-horse-battery";

/// The file in an archive that holds the [`Record`].
const RECORD: &str = "record.jsonl";

/// Fills a cluster of `nodes` nodes and writes its directories and their [`Record`] to `NAME.tar.gz` in the folder
/// `to`.
///
/// # Panics
/// If anything fails.
pub async fn keep(nodes: usize, name: &str, to: &Path) {
    // Configure a notification command that always fails, so that a notification stays in the state.
    let config = tempfile::NamedTempFile::new().expect("a temporary file can be created");
    fs::write(&config, "[notify]\ncommand = \"/bin/false\"\n").expect("a temporary file is writable");
    let with_config = ("HODEI_CONFIG".to_owned(), config.path().to_string_lossy().into_owned());
    let mut cluster = Cluster::start_with(0..nodes, |node, _| node.env.push(with_config.clone())).await;

    // Fill the cluster and stop it. Read the events now, because a restart adds more.
    let mut record = fill::fill(&mut cluster).await;
    let events = answer(&cluster, "events").await;
    cluster.cut_agents();
    stop_nodes(&mut cluster).await;
    record.left_at = SystemTime::now().duration_since(UNIX_EPOCH).expect("it is after 1970").as_secs();

    let archive = Archive::new(&cluster, &to.join(name));
    archive.add_data_directories(nodes);

    // Record the answers without the configuration file, because the nodes of a later build will not have it either.
    for node in &mut cluster.nodes {
        node.env.retain(|variable| *variable != with_config);
    }
    record.alone = start_again(&mut cluster, &record).await;
    record.answers = ask(&cluster).await;
    record.answers.push(("events".to_owned(), events));
    archive.finish(&record);

    // Let the interrupted job finish, so that the agent removes the cgroup of its first attempt.
    cluster.start_agent(0).await;
    cluster.wait_state(&record.interrupted, "Succeeded").await;
}

async fn stop_nodes(cluster: &mut Cluster) {
    futures::future::join_all(cluster.nodes.iter_mut().map(Node::stop)).await;
}

/// An archive of files in a cluster's directory, while it is written.
struct Archive {
    tar: PathBuf,
    source: PathBuf,
}

impl Archive {
    /// `path` has no extension.
    fn new(cluster: &Cluster, path: &Path) -> Self {
        let tar = path.with_extension("tar");
        fs::write(&tar, "").expect("the folder of the release is writable");
        Self { tar, source: cluster.dir().to_owned() }
    }

    fn add_data_directories(&self, nodes: usize) {
        self.add(&["agent1", "user"]);
        for node in 1..=nodes {
            self.add(&[&format!("node{node}")]);
        }
    }

    fn add(&self, names: &[&str]) {
        let mut tar = Command::new("tar");
        tar.args(["--sparse", "--owner=0", "--group=0", "--append", "--file"]).arg(&self.tar);
        // Leave out the file `place`, because an agent uses it to detect and reject a copied directory.
        tar.args(["--exclude=place", "--exclude=lock", "--exclude=watchdog"]);
        succeed(tar.arg("--directory").arg(&self.source).args(names));
    }

    /// Appends the record, with one line for each command and its output, and compresses the archive.
    fn finish(self, record: &Record) {
        let answers = record.answers.iter().map(|answer| json!(answer).to_string());
        let lines: Vec<_> = [json!(record).to_string()].into_iter().chain(answers).collect();
        fs::write(self.source.join(RECORD), lines.join("\n") + "\n").expect("the cluster's directory is writable");

        self.add(&[RECORD]);
        succeed(Command::new("gzip").args(["--best", "--no-name", "--force"]).arg(&self.tar));
    }
}

fn succeed(command: &mut Command) {
    let status = command.status().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(status.success(), "{command:?}: {status}");
}

/// Starts the nodes in turn. If there are several, returns the applied index and the state hash that the first node has
/// before the second one starts.
///
/// # Panics
/// If the nodes do not become healthy.
pub async fn start_again(cluster: &mut Cluster, record: &Record) -> Option<(u64, String)> {
    let nodes = record.nodes;
    let seeds = cluster.nodes.iter().map(|node| node.address.to_string()).collect::<Vec<_>>().join(",");
    let mut alone = None;
    for index in 0..nodes {
        cluster.nodes[index].start(&["run", "--peer", &seeds]).await;
        if index == 0 && nodes > 1 {
            alone = Some(index_and_hash(cluster, record, 0).await);
        }
    }
    cluster.wait_healthy(nodes).await;
    alone
}

/// The applied index and the state hash of a node, which needs no quorum to answer.
///
/// # Panics
/// If the node does not answer.
pub async fn index_and_hash(cluster: &Cluster, record: &Record, node: usize) -> (u64, String) {
    let mut tls = Arc::unwrap_or_clone(read_identity(&cluster.admin()).expect("the archive has an administrator"));
    // This process has the real time, by which the certificates of an archive may have expired.
    tls.time_provider = Arc::new(FixedTime(Duration::from_secs(record.left_at) + Duration::from_hours(1)));

    let client = Client::new(vec![cluster.nodes[node].address.to_string()], Arc::new(tls), SETTLE_TIMEOUT);
    let status = client.read(&StatusRequest {}).await.expect("a running node answers");
    (status.applied_index, status.state_hash)
}

/// The time since 1970.
#[derive(Debug)]
struct FixedTime(Duration);

impl TimeProvider for FixedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(self.0))
    }
}

/// Unpacks `NAME.tar.gz` of a release into a new cluster. No process runs yet.
///
/// # Panics
/// If the archive cannot be read, or if this machine has no libfaketime.
pub fn unpack(release: &Path, name: &str) -> (Cluster, Record) {
    faketime::ready().unwrap_or_else(|why| panic!("{why}"));
    let mut cluster = Cluster::empty();
    let archive = release.join(name).with_extension("tar.gz");
    let mut tar = Command::new("tar");
    succeed(tar.args(["--no-same-owner", "--extract", "--file"]).arg(archive).arg("--directory").arg(cluster.dir()));
    let record = read(&cluster.dir().join(RECORD));

    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("it is after 1970").as_secs();
    cluster.env = faketime::ahead(record.left_at.cast_signed() - now.cast_signed());
    for _ in 0..record.nodes {
        cluster.prepare();
    }
    let gateways: Vec<_> = (0..record.nodes).collect();
    cluster.prepare_agent(&record.worker, &gateways, &[]);
    (cluster, record)
}

fn read(file: &Path) -> Record {
    let text = fs::read_to_string(file).expect("each archive has a record");
    let (record, answers) = text.split_once('\n').expect("a record has several lines");
    let answers = answers.lines().map(|line| serde_json::from_str(line).expect("an answer is JSON")).collect();
    Record { answers, ..serde_json::from_str(record).expect("a record is JSON") }
}

/// The command line of the user that `fill` enrolled.
pub fn user(cluster: &Cluster) -> Cli {
    cluster.cli().with_identity(cluster.dir().join("user"))
}
