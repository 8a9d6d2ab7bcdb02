//! A small fleet of simulated workers, with the steps of `scripts/bench.sh fleet`.

use std::time::{Duration, Instant};

use cluster_tests::wait;
use hodei_tools::bench::fleet::{Counts, Testbed};

/// A node keeps so many workers for itself.
const FEW_WORKERS: u32 = 32;
const WORKERS: u32 = 48;
const SLOTS: u32 = 5;

#[tokio::test]
async fn a_fleet_keeps_its_jobs_when_the_leader_dies() {
    let mut testbed = Testbed::simulated(WORKERS, SLOTS).await;
    let is_spread = async || testbed.gateways().await.is_some_and(|at| at.values().all(|&count| count <= FEW_WORKERS));
    wait::until_true("workers have left the first node", Duration::from_secs(120), is_spread).await;
    let jobs = testbed.slots();
    testbed.fill(jobs, false).await;

    let (leader, killed) = (testbed.cluster.leader().await, Instant::now());
    testbed.kill(leader).await;
    testbed.until_left(leader).await;
    testbed.until_extended(killed).await;

    let Counts { running, started, expired, stopped, .. } = testbed.counts();
    assert_eq!((running, started, expired, stopped), (jobs, jobs, 0, 0));
    assert_eq!(testbed.running().await, Some(jobs.into()));
}
