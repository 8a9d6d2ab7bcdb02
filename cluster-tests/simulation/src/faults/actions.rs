//! Carries out the [`Action`] of a fault on its targets, and undoes it.

use std::{ops::Range, time::Duration};

use cluster_tests::{
    context::{RunContext, within},
    history::DRIVER,
};
use hodei_proto::v1::{RemoveRequest, TransferLeaderRequest};
use rand::{RngExt as _, rngs::SmallRng};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Code;

use crate::{
    kinds::Action,
    machine::{
        Machine,
        network::{self, Direction},
    },
    world::{POLL_INTERVAL, World},
};

/// How long each cut of `lost_answers` lasts, and the pause after it.
const FLAP_PERIOD_MS: Range<u64> = 100..2_000;
/// How long the cluster may take to replace a node, while other faults last.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(150);

/// Injects a fault, and returns when it is healed.
pub(super) async fn inflict(world: &World, action: Action, targets: &[Machine], period: Duration) {
    let index = |machine: &Machine| if let Machine::Node(index) = machine { Some(*index) } else { None };
    let nodes: Vec<usize> = targets.iter().filter_map(index).collect();
    let others = world.other_nodes(targets);

    match action {
        // Faults of processes.
        Action::Kill | Action::KillForLong => take_down(world, &nodes, World::kill, period).await,
        Action::Stop => take_down(world, &nodes, World::stop, period).await,
        Action::Vanish => {
            // Cut the targets off from every machine, so that no peer notices the kill.
            let agents = (0..world.plan.agents).map(Machine::Agent);
            let peers: Vec<_> = others.into_iter().chain(agents).chain([Machine::Users]).collect();
            let directions = both_ways(targets, &peers);
            tokio::join!(cut(&directions, period), take_down(world, &nodes, World::kill, period));
        }
        Action::Transfer => {
            let mut client = world.context.client(world.endpoint(nodes[0]), DRIVER).cluster();
            let _ = within(client.transfer_leader(RunContext::ask(TransferLeaderRequest { to: 0 }))).await;
        }

        // Faults of the network.
        Action::Isolate => cut(&both_ways(targets, &others), period).await,
        Action::Mute => cut(&one_way(targets, &others), period).await,
        Action::Deafen => cut(&one_way(&others, targets), period).await,
        Action::Separate => cut(&one_way(targets, targets), period).await,
        Action::LoseAnswers => lose_answers(targets[0], targets[1], period).await,
        Action::Ring => {
            // Cut each node off from the node two places further on, which leaves only links between neighbours.
            let chord = |place: usize| both_ways(&[targets[place]], &[targets[(place + 2) % targets.len()]]);
            let chords: Vec<_> = (0..targets.len()).flat_map(chord).collect();
            cut(&chords, period).await;
        }
        Action::Bridge => cut(&both_ways(&targets[..2], &targets[3..]), period).await,
        Action::Delay => delay_messages(world, period).await,

        // Faults of disks and clocks.
        Action::SlowDisk => slow_disks(targets, period).await,
        Action::StepClock => step_clocks(targets, period).await,
        Action::CorrectClocks => {
            let ms = clock_step_ms();
            for node in world.node_machines() {
                node.change(|condition| condition.skew_ms += ms);
            }
        }

        // Faults that lose a disk or the archive.
        Action::Replace | Action::Reinstall => {
            if timeout(REPLACE_TIMEOUT, replace(world, nodes[0], action, period)).await.is_err() {
                world.context.violation(format!("{} is not replaced within {REPLACE_TIMEOUT:?}", targets[0]));
            }
        }
        Action::ArchiveDown => {
            world.bucket.set_down(true);
            sleep(period).await;
            world.bucket.set_down(false);
        }
    }
}

async fn delay_messages(world: &World, period: Duration) {
    let usual = world.plan.latency;
    let slow = Duration::from_millis(rand::rng().random_range(40..400));
    world.order(move |sim| sim.set_max_message_latency(slow));
    sleep(period).await;
    world.order(move |sim| sim.set_max_message_latency(usual));
}

/// Kills or stops the nodes with `shut_down`, and restarts them after `period`.
async fn take_down(world: &World, nodes: &[usize], shut_down: fn(&World, usize), period: Duration) {
    for &node in nodes {
        shut_down(world, node);
    }
    sleep(period).await;
    for &node in nodes {
        world.start(node);
    }
}

/// Wipes a node, and lets it join again after `period`. For [`Action::Replace`], its old id is removed first.
async fn replace(world: &World, node: usize, action: Action, period: Duration) {
    let id = world.nodes[node].id.get();
    world.wipe(node);
    sleep(period).await;
    let (_, mut rng) = world.context.process();
    if action == Action::Replace {
        remove(world, id, &mut rng).await;
    }
    world.start(node);
    world.learn_id(node).await;
    world.note_members();
}

async fn remove(world: &World, id: u64, rng: &mut SmallRng) {
    let context = &world.context;
    loop {
        let mut client = context.client(context.another_node(Some(id), rng), DRIVER).cluster();
        match within(client.remove(RunContext::ask(RemoveRequest { node_id: id, lose_logs: true }))).await {
            Err(status) if status.code() != Code::NotFound => sleep(POLL_INTERVAL).await,
            _ => return,
        }
    }
}

async fn slow_disks(nodes: &[Machine], period: Duration) {
    let delay_ms = rand::rng().random_range(50..600);
    for node in nodes {
        node.change(|condition| condition.disk_delay_ms = delay_ms);
    }
    sleep(period).await;
    for node in nodes {
        node.change(|condition| condition.disk_delay_ms = 0);
    }
}

async fn step_clocks(nodes: &[Machine], period: Duration) {
    let steps: Vec<_> = nodes.iter().map(|node| (node, clock_step_ms())).collect();
    for (node, ms) in &steps {
        node.change(|condition| condition.skew_ms += ms);
    }
    sleep(period).await;
    for (node, ms) in &steps {
        node.change(|condition| condition.skew_ms -= ms);
    }
}

fn clock_step_ms() -> i64 {
    rand::rng().random_range(-3_600_000..=3_600_000)
}

fn one_way(from: &[Machine], to: &[Machine]) -> Vec<Direction> {
    let pairs = from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to)));
    pairs.filter(|(from, to)| from != to).collect()
}

fn both_ways(these: &[Machine], those: &[Machine]) -> Vec<Direction> {
    [one_way(these, those), one_way(those, these)].concat()
}

async fn cut(directions: &[Direction], period: Duration) {
    network::cut(directions);
    sleep(period).await;
    network::mend(directions);
}

/// Drops the leader's messages to a follower and resets their connections, again and again. The leader commits what the
/// follower has forwarded, but its answers never arrive, so the follower and its clients retry.
async fn lose_answers(leader: Machine, follower: Machine, period: Duration) {
    let end = Instant::now() + period;
    let next_change = || end.min(Instant::now() + Duration::from_millis(rand::rng().random_range(FLAP_PERIOD_MS)));
    let direction = [(leader, follower)];

    while Instant::now() < end {
        network::cut(&direction);
        sleep_until(next_change()).await;
        network::reset(follower, leader);
        network::mend(&direction);
        sleep_until(next_change()).await;
    }
}
