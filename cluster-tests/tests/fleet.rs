//! A small fleet of simulated workers, with the steps of `scripts/bench.sh fleet`.

use std::time::Instant;

use cluster_tests::bench::fleet::{Counts, Testbed};

/// More than one node keeps for itself.
const WORKERS: u32 = 48;
const SLOTS: u32 = 5;

#[tokio::test]
async fn a_fleet_keeps_its_jobs_when_the_leader_dies() {
    let mut testbed = Testbed::simulated(WORKERS, SLOTS).await;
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
