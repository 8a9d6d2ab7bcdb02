//! Large commands do not keep a disk full.

use std::{fs, ops::Range, path::Path};

use hodei_raft::Config;
use hodei_state::{
    command::{Command, Envelope},
    ids::JobId,
};

use crate::{
    failover::slow_elections,
    nodes::{ADMIN, Cluster, execution, soon, submission, until},
    support::machine::{self, Loop},
};

const MIB: u64 = 1 << 20;
const SCRIPT_BYTES: usize = 900 << 10;

fn bytes_in(dir: &Path) -> u64 {
    let files = fs::read_dir(dir).unwrap().flatten();
    files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
}

fn free_bytes(disk: &Loop) -> u64 {
    let stats = rustix::fs::statvfs(&disk.mount).unwrap();
    stats.f_bavail * stats.f_frsize
}

async fn submit_large(cluster: &Cluster, jobs: Range<u128>) {
    for job in jobs {
        cluster.propose(1, submission(job, SCRIPT_BYTES)).await;
    }
}

async fn remove(cluster: &Cluster, jobs: Range<u128>) {
    let jobs: Vec<JobId> = jobs.map(JobId).collect();
    for &job in &jobs {
        let command = Command::CancelJob { job, reason: String::new() };
        cluster.propose(1, Envelope { caller: ADMIN, command }).await;
    }

    let term = cluster.node(1).status().term;
    cluster.node(1).propose_in_term(term, vec![Command::RemoveJobs { jobs }], soon()).await.unwrap();
}

/// Adds a voter whose data is on `disk`.
async fn join_on(cluster: &mut Cluster, node: u64, disk: &Loop) {
    std::os::unix::fs::symlink(&disk.mount, cluster.dir_of(node)).unwrap();
    cluster.run(node).await;
    cluster.join(node).await;
}

fn fill_but(disk: &Loop, free: u64) {
    machine::command(&format!("fallocate -l {} {}/filler", free_bytes(disk) - free, disk.mount.display()));
}

fn small_segments(config: &mut Config) {
    slow_elections(config);
    config.storage.log.wal.segment_bytes = 2 * MIB;
}

#[tokio::test]
async fn removed_jobs_free_their_space_without_further_commands() {
    let cluster = Cluster::start(1, small_segments).await;
    let (payloads, wal) = (cluster.dir_of(1).join("payloads"), cluster.dir_of(1).join("wal"));
    submit_large(&cluster, 1..12).await;
    until("the payloads are written", || bytes_in(&payloads) > 9 * MIB).await;

    remove(&cluster, 2..12).await;
    until("one payload and the newest segments remain", || bytes_in(&payloads) < MIB && bytes_in(&wal) < 5 * MIB).await;
    let spec = cluster.read(1).await.state.spec(JobId(1)).unwrap();
    assert_eq!(cluster.node(1).execution(&spec).await.unwrap(), execution(1, SCRIPT_BYTES));
    cluster.shutdown().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_follower_whose_disk_is_full_of_large_commands_catches_up_when_their_jobs_are_removed() {
    machine::mount_apart();
    let disk = Loop::new(200);
    let mut cluster = Cluster::start(2, slow_elections).await;
    join_on(&mut cluster, 3, &disk).await;

    submit_large(&cluster, 1..250).await;
    until("the disk is nearly full", || free_bytes(&disk) < 50 * MIB).await;
    assert!(cluster.node(3).view().state.job(JobId(249)).is_none(), "the jobs do not fit");

    remove(&cluster, 1..250).await;
    cluster.converged().await;
    until("the disk is free again", || free_bytes(&disk) > 100 * MIB).await;

    submit_large(&cluster, 300..302).await;
    assert_eq!(cluster.read(3).await.state.counts().pending, 2);
    cluster.shutdown().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_follower_uses_its_reserve_for_the_majority_but_a_leader_hands_over() {
    machine::mount_apart();
    let disk = Loop::new(64);
    let mut cluster = Cluster::start(1, small_segments).await;
    join_on(&mut cluster, 2, &disk).await;
    fill_but(&disk, 3 * MIB);

    cluster.propose(1, submission(1, 5000)).await;

    cluster.hand_over(2).await;
    cluster.submit(2, 2).await;
    cluster.propose(2, submission(3, 5000)).await;
    assert_eq!(cluster.leader().await, 1);
    cluster.shutdown().await;
}
