//! The time stamps of the log under new leaders and wrong clocks.

use std::{sync::Arc, time::Duration};

use crate::{failover::slow_elections, nodes::Cluster};
use hodei_raft::{
    Config,
    os::{Clock, SystemClock},
};
use hodei_state::{
    command::{Command, Envelope},
    extensions::Extensions,
    ids::{Caller, Millis, Mono, WallTime},
};

#[tokio::test]
async fn time_stamps_never_go_back_under_a_new_leader() {
    let cluster = Cluster::start(3, slow_elections).await;
    cluster.submit(1, 1).await;
    let before = cluster.read(1).await.state.stamp();
    assert!(before.0 > 0);
    cluster.node(1).transfer_leader(None).await.unwrap();
    cluster.submit(1, 2).await;
    assert!(cluster.read(1).await.state.stamp() >= before);
    cluster.shutdown().await;
}

const HOUR_MS: u64 = 3_600_000;

/// The machine's clocks, with a wall clock that is wrong by `by_ms`.
struct Wrong {
    right: SystemClock,
    by_ms: i64,
}

impl Clock for Wrong {
    fn mono(&self) -> Mono {
        self.right.mono()
    }

    fn wall(&self) -> Millis {
        Millis(self.right.wall().0.saturating_add_signed(self.by_ms))
    }
}

fn set_clock_of_2(config: &mut Config, by_ms: i64) {
    if config.node_id == 2 {
        config.clock = Arc::new(Wrong { right: SystemClock::default(), by_ms });
    }
}

async fn stamp_of(cluster: &Cluster, job: u128) -> Millis {
    cluster.submit(2, job).await;
    cluster.read(2).await.state.stamp()
}

#[tokio::test]
async fn a_leader_with_a_wrong_clock_does_not_change_the_time() {
    let ahead: fn(&mut Config) = |config| set_clock_of_2(config, HOUR_MS.cast_signed());
    let behind: fn(&mut Config) = |config| set_clock_of_2(config, -HOUR_MS.cast_signed());
    for wrong in [ahead, behind] {
        let cluster = Cluster::start(3, wrong).await;
        let before = stamp_of(&cluster, 1).await;
        cluster.hand_over(2).await;
        let after = stamp_of(&cluster, 2).await;
        assert!(before <= after && after < before.plus(HOUR_MS / 2), "from {before:?} to {after:?}");
        // Time still advances.
        tokio::time::sleep(Duration::from_millis(2)).await;
        assert!(stamp_of(&cluster, 3).await > after);
        cluster.shutdown().await;
    }
}

#[tokio::test]
async fn stamps_continue_from_a_step_under_this_leader_and_the_next() {
    let cluster = Cluster::start(3, slow_elections).await;
    let before = cluster.read(1).await.state;
    let target = before.stamp().plus(HOUR_MS);
    let command = Command::ReachTime {
        now: WallTime(target.0),
        extensions: Extensions::default().with(Command::STEP_TO, &target),
    };
    cluster.propose(1, Envelope { caller: Caller::Node(1), command }).await;
    assert!(cluster.node(1).next_stamp_of(&before) < Some(target), "an older state has older timers");

    tokio::time::sleep(Duration::from_millis(2)).await;
    let stepped = stamp_of(&cluster, 1).await;
    assert!(target < stepped);
    cluster.hand_over(2).await;
    let after = stamp_of(&cluster, 2).await;
    assert!(stepped <= after && after < target.plus(HOUR_MS / 2), "from {stepped:?} to {after:?}");
    cluster.converged().await;
    cluster.shutdown().await;
}
