//! The snapshots and the backup that a release makes of its stored data.

use std::{fs, path::Path};

use super::{Archive, Record, start_again, stop_nodes, unpack};
use crate::{Cluster, cluster::SETTLE_TIMEOUT, wait};

/// The directory with the backups, in the archive `backup`.
pub const BACKUPS: &str = "backups";
/// The key that opens the backups, in the archive `backup`.
pub const BACKUP_KEY: &str = "backup.key";

/// Lets the release in `folder` take snapshots of its archive `three`, and writes the result to `snapshot.tar.gz`. The
/// log before the snapshots is purged. The binaries must have failpoints.
///
/// # Panics
/// If anything fails.
pub async fn keep_snapshot(folder: &Path) {
    let (mut cluster, mut record) = unpack(folder, "three");
    let small_logs = ("FAILPOINTS".to_owned(), "tune::small-logs=return".to_owned());
    for node in &mut cluster.nodes {
        node.env.push(small_logs.clone());
    }
    start_again(&mut cluster, &record).await;

    // A snapshot is due after some new bytes of log. Tokens add them, and change no recorded answer.
    let has_snapshot = |data: &Path| fs::read_dir(data.join("snapshots")).is_ok_and(|mut files| files.next().is_some());
    wait::until_true("each node has a snapshot", SETTLE_TIMEOUT, || async {
        cluster.token("user").await;
        cluster.nodes.iter().all(|node| has_snapshot(&node.data))
    })
    .await;
    cluster.token("user").await;
    stop_nodes(&mut cluster).await;

    let archive = Archive::new(&cluster, &folder.join("snapshot"));
    archive.add_data_directories(record.nodes);
    record.alone = start_again(&mut cluster, &record).await;
    assert_unchanged(&cluster, &record).await;
    archive.finish(&record);
}

/// Lets the release in `folder` back up its archive `one`. Writes the backup to `backup.tar.gz`, with its key and the
/// directories of the agent and the user.
///
/// # Panics
/// If anything fails.
pub async fn keep_backup(folder: &Path) {
    let (mut cluster, record) = unpack(folder, "one");
    let recipient = cluster.cli().ok(&["backup", "keygen", BACKUP_KEY]).await;

    let backups = cluster.dir().join(BACKUPS);
    let config = cluster.dir().join("node.toml");
    let table = format!("[backup]\nto = \"file://{}\"\nrecipients = [\"{recipient}\"]\n", backups.display());
    fs::create_dir(&backups).expect("the cluster's directory is writable");
    fs::write(&config, table).expect("the cluster's directory is writable");
    cluster.nodes[0].env.push(("HODEI_CONFIG".to_owned(), config.display().to_string()));

    start_again(&mut cluster, &record).await;
    cluster.cli().ok(&["backup", "now"]).await;
    assert_unchanged(&cluster, &record).await;
    stop_nodes(&mut cluster).await;

    let archive = Archive::new(&cluster, &folder.join("backup"));
    archive.add(&["agent1", "user", BACKUPS, BACKUP_KEY]);
    archive.finish(&record);
}

/// The recorded answers hold only until the lease of the interrupted job expires.
async fn assert_unchanged(cluster: &Cluster, record: &Record) {
    let job = cluster.job(&record.interrupted).await;
    assert_eq!(job["state"], "Running", "the machine was too slow: repeat this when it is idle");
}
