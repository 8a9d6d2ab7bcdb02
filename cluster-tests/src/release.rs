//! Data directories of a release, with the answers that the release gave about them.
//!
//! [`keep`] makes an archive with the binaries of a release:
//!
//! 1. `fill` gives a cluster some of everything that a user can have.
//! 2. All processes stop, and their directories are packed.
//! 3. The nodes start again without agents. Their answers to the command line are stored in the [`Record`].
//!
//! [`unpack`] gives the directories to a later build. Its nodes start in the same way and must give the same answers
//! ([`changed`]).
//!
//! Nodes remove finished jobs and invalid tokens after seven days. So processes on unpacked directories get the time at
//! which the directories were packed, through libfaketime.

mod answers;
mod charges_and_rollbacks;
mod files_and_keys;
mod fill;
mod groups;
mod long_jobs_and_gpus;
mod queueing;
mod teams_and_gangs;

use std::{
    fs,
    path::Path,
    process::Command,
    time::{SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::answers::{answer, ask};
use crate::{Cli, Cluster, cluster::Node, faketime};

pub use self::answers::changed;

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
    futures::future::join_all(cluster.nodes.iter_mut().map(Node::stop)).await;
    record.left_at = SystemTime::now().duration_since(UNIX_EPOCH).expect("it is after 1970").as_secs();

    // Pack the data directories.
    let archive = to.join(name).with_extension("tar");
    let source = cluster.dir().to_owned();
    let tar = |action: &str| {
        let mut tar = Command::new("tar");
        tar.args(["--sparse", "--owner=0", "--group=0", action]).arg("--file").arg(&archive);
        tar.arg("--directory").arg(&source);
        tar
    };
    // Leave out the file `place`, because an agent uses it to detect and reject a copied directory.
    let left_out = ["--exclude=place", "--exclude=lock", "--exclude=watchdog"];
    let directories = (1..=nodes).map(|node| format!("node{node}"));
    succeed(tar("--create").args(left_out).args(["agent1", "user"]).args(directories));

    // Record the answers without the configuration file, because the nodes of a later build will not have it either.
    for node in &mut cluster.nodes {
        node.env.retain(|variable| *variable != with_config);
    }
    record.alone = start_again(&mut cluster, nodes).await;
    record.answers = ask(&cluster).await;
    record.answers.push(("events".to_owned(), events));

    // Append the record to the archive, with one line for each command and its output.
    let answers = record.answers.iter().map(|answer| json!(answer).to_string());
    let lines: Vec<_> = [json!(record).to_string()].into_iter().chain(answers).collect();
    fs::write(source.join(RECORD), lines.join("\n") + "\n").expect("the cluster's directory is writable");
    succeed(tar("--append").arg(RECORD));

    // Let the interrupted job finish, so that the agent removes the cgroup of its first attempt.
    cluster.start_agent(0).await;
    cluster.wait_state(&record.interrupted, "Succeeded").await;
    succeed(Command::new("gzip").args(["--best", "--no-name", "--force"]).arg(&archive));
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
pub async fn start_again(cluster: &mut Cluster, nodes: usize) -> Option<(u64, String)> {
    let seeds = cluster.nodes.iter().map(|node| node.address.to_string()).collect::<Vec<_>>().join(",");
    let mut alone = None;
    for index in 0..nodes {
        cluster.nodes[index].start(&["run", "--peer", &seeds]).await;
        if index == 0 && nodes > 1 {
            let request = hodei_proto::v1::StatusRequest {};
            let status = cluster.client(0).cluster().status(request).await.expect("a node answers without a quorum");
            let status = status.into_inner();
            alone = Some((status.applied_index, status.state_hash));
        }
    }
    cluster.wait_healthy(nodes).await;
    alone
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
