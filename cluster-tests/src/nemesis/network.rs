//! Faults of links between nodes, and from nodes to clients.

use std::{ops::RangeInclusive, sync::mpsc, thread, time::Duration};

use rand::{RngExt as _, rngs::SmallRng, seq::IndexedRandom as _};

use super::{
    active::{Active, fault_record},
    kind::{BRIEF_MS, Class, Kind},
    targets::{all_nodes, follower, leader, majority},
    undo::Undo,
};
use crate::{
    history::Effect,
    netns::{Direction, Host, Link},
    world::World,
};

/// How many outages a repeating fault plans. After the last one, it starts again with the first.
const OUTAGES: usize = 32;
/// The duration of an outage between a node and the clients. While one client's response is lost, other clients must
/// have time to read and overwrite its change.
const CLIENT_OUTAGE_MS: RangeInclusive<u64> = 700..=1_200;

/// The messages of a host that a cut blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    Outgoing,
    Incoming,
    Both,
}

const fn kind(name: &'static str, begin: fn(&mut World, &mut SmallRng) -> Option<Active>) -> Kind {
    Kind { name, class: Class::Network, nodes: 3, alone: false, lasts_ms: BRIEF_MS, begin }
}

/// A fault that happens alone, and lasts as long as rule L6 needs to count leaders.
const fn long_and_alone(name: &'static str, begin: fn(&mut World, &mut SmallRng) -> Option<Active>) -> Kind {
    Kind { alone: true, lasts_ms: 30_000..=31_000, ..kind(name, begin) }
}

pub(super) const KINDS: &[Kind] = &[
    kind("isolate_leader", |world, _| isolate(world, leader(world)?)),
    kind("isolate_follower", |world, rng| isolate(world, follower(world, rng)?)),
    kind("halves", halves),
    kind("all_cut", |world, _| {
        let nodes = all_nodes(world)?;
        let directions = directions(world, &nodes, &nodes);
        let mut active = cut(world, nodes.clone(), directions);
        active.fault.minority = world.ids(&nodes);
        Some(active)
    }),
    Kind { nodes: 5, ..kind("majorities_ring", ring) },
    Kind { nodes: 5, ..kind("bridge", bridge) },
    long_and_alone("leader_mute", |world, _| one_way(world, leader(world)?, Traffic::Outgoing)),
    long_and_alone("leader_deaf", |world, _| one_way(world, leader(world)?, Traffic::Incoming)),
    long_and_alone("follower_mute", |world, rng| one_way(world, follower(world, rng)?, Traffic::Outgoing)),
    long_and_alone("follower_deaf", |world, rng| one_way(world, follower(world, rng)?, Traffic::Incoming)),
    kind("leader_and_follower_apart", |world, rng| {
        let leader = leader(world)?;
        let follower = follower(world, rng)?;
        let directions = directions(world, &[leader], &[follower]);
        Some(cut(world, vec![leader, follower], directions))
    }),
    kind("flapping_leader", |world, rng| Some(flap(world, leader(world)?, rng))),
    kind("flapping_follower", |world, rng| Some(flap(world, follower(world, rng)?, rng))),
    kind("loss", |world, rng| Some(degrade_links(world, Link { loss: rng.random_range(20..200), ..Link::GOOD }))),
    kind("delay", |world, rng| {
        let delay = Duration::from_millis(rng.random_range(5..80));
        Some(degrade_links(world, Link { delay, jitter: delay, ..Link::GOOD }))
    }),
    kind("reorder", |world, rng| {
        Some(degrade_links(world, Link { overtaken: rng.random_range(50..400), ..Link::GOOD }))
    }),
    kind("duplicate", |world, rng| {
        Some(degrade_links(world, Link { duplicated: rng.random_range(50..500), ..Link::GOOD }))
    }),
    kind("slow_link", |world, rng| {
        Some(degrade_links(world, Link { bytes_per_s: rng.random_range(100_000..1_000_000), ..Link::GOOD }))
    }),
    kind("jam_leader", |world, _| Some(jam(world, leader(world)?))),
    kind("jam_follower", |world, rng| Some(jam(world, follower(world, rng)?))),
    kind("reset_connections", reset),
    kind("lost_answers", lose_answers),
    // This fault happens alone, because L7 requires that clients receive the errors of a node without a majority.
    Kind { alone: true, lasts_ms: 14_000..=15_000, ..kind("lost_client_answers", lose_client_answers) },
    kind("unplug_leader", |world, _| Some(unplug(world, leader(world)?))),
    kind("unplug_follower", |world, rng| Some(unplug(world, follower(world, rng)?))),
];

/// The links between `these` and `those` nodes, in both directions. A node has no link to itself.
pub(super) fn directions(world: &World, these: &[usize], those: &[usize]) -> Vec<Direction> {
    let host = |node: usize| &world.nodes[node];
    let pairs = these.iter().flat_map(|&one| those.iter().map(move |&other| (one, other)));
    pairs
        .filter(|(one, other)| one != other)
        .flat_map(|(one, other)| [host(one).to(host(other)), host(other).to(host(one))])
        .collect()
}

pub(super) fn others(world: &World, than: usize) -> Vec<usize> {
    (0..world.nodes.len()).filter(|&node| node != than).collect()
}

fn add_faults(world: &World, nodes: Vec<usize>, directions: Vec<Direction>, link: Link) -> Active {
    let faults = world.net.add_faults(directions.into_iter().map(|direction| (direction, link)).collect());
    let mut fault = fault_record(world, &nodes);
    fault.detail = format!("{link:?}");
    Active { fault, nodes, agents: Vec::new(), undo: vec![Undo::RemoveLinkFaults(faults)] }
}

pub(super) fn cut(world: &World, nodes: Vec<usize>, directions: Vec<Direction>) -> Active {
    add_faults(world, nodes, directions, Link::CUT)
}

fn isolate(world: &World, node: usize) -> Option<Active> {
    let mut active = cut(world, vec![node], directions(world, &[node], &others(world, node)));
    active.fault.minority = world.ids(&[node]);
    Some(active)
}

/// Separates a minority with the leader from a majority.
fn halves(world: &mut World, rng: &mut SmallRng) -> Option<Active> {
    let (mut majority, mut minority) = majority(world, rng)?;
    // Move the leader to the minority. It is the first node of the majority.
    if world.leader().is_some() && !minority.is_empty() {
        std::mem::swap(&mut majority[0], &mut minority[0]);
    }
    let mut active = cut(world, [majority.clone(), minority.clone()].concat(), directions(world, &majority, &minority));
    active.fault.minority = world.ids(&minority);
    Some(active)
}

/// Arranges the nodes in a ring: each node reaches a majority, but no two nodes reach the same majority.
fn ring(world: &mut World, _: &mut SmallRng) -> Option<Active> {
    let nodes = all_nodes(world)?;
    let count = nodes.len();
    let apart = |one: usize, other: usize| {
        let distance = (one + count - other) % count;
        distance.min(count - distance) > count / 4
    };
    let pairs = nodes.iter().flat_map(|&one| nodes.iter().map(move |&other| (one, other)));
    let directions =
        pairs.filter(|&(one, other)| apart(one, other)).map(|(one, other)| world.nodes[one].to(&world.nodes[other]));
    let directions = directions.collect();
    Some(cut(world, nodes, directions))
}

/// Splits the nodes into two halves that are connected only through one node.
fn bridge(world: &mut World, _: &mut SmallRng) -> Option<Active> {
    let nodes = all_nodes(world)?;
    let half = nodes.len() / 2;
    let directions = directions(world, &nodes[..half], &nodes[half + 1..]);
    Some(cut(world, nodes, directions))
}

/// Cuts a node off from the other nodes in one direction. `blocked` is `Outgoing` or `Incoming`.
fn one_way(world: &World, node: usize, blocked: Traffic) -> Option<Active> {
    let direction = |other: usize| {
        let (from, to) = if blocked == Traffic::Outgoing { (node, other) } else { (other, node) };
        world.nodes[from].to(&world.nodes[to])
    };
    let directions = others(world, node).into_iter().map(direction).collect();
    let mut active = cut(world, vec![node], directions);
    active.fault.effect = Effect::OneWay;
    Some(active)
}

/// Gives all links between nodes these properties, such as loss or delay.
pub(super) fn degrade_links(world: &World, link: Link) -> Active {
    let nodes: Vec<usize> = (0..world.nodes.len()).collect();
    let mut active = add_faults(world, nodes.clone(), directions(world, &nodes, &nodes), link);
    // All nodes can still work, so other faults may affect them at the same time.
    active.nodes.clear();
    active
}

/// Holds back all messages to and from a node, and delivers them together at the end.
fn jam(world: &World, node: usize) -> Active {
    let directions = directions(world, &[node], &others(world, node));
    add_faults(world, vec![node], directions, Link { jammed: true, ..Link::GOOD })
}

fn reset(world: &mut World, rng: &mut SmallRng) -> Option<Active> {
    let nodes = all_nodes(world)?;
    let one = *nodes.choose(rng)?;
    for other in others(world, one) {
        world.nodes[one].reset_connections(&world.nodes[other]);
    }
    Some(Active { fault: fault_record(world, &[one]), nodes: vec![one], agents: Vec::new(), undo: Vec::new() })
}

fn unplug(world: &World, node: usize) -> Active {
    world.nodes[node].carrier(false);
    let mut fault = fault_record(world, &[node]);
    fault.effect = Effect::Unplugged;
    Active { fault, nodes: vec![node], agents: Vec::new(), undo: vec![Undo::Replug(node)] }
}

/// One of the cuts of a fault that cuts links again and again.
struct Outage {
    directions: Vec<Direction>,
    duration: Duration,
    /// Before the links are restored, the first host resets its connections to the second.
    reset: Option<[Host; 2]>,
    /// The time until the next outage.
    pause: Duration,
}

/// Cuts the links of a node and restores them, again and again.
fn flap(world: &World, node: usize, rng: &mut SmallRng) -> Active {
    let directions = directions(world, &[node], &others(world, node));
    let outage = |_| Outage {
        directions: directions.clone(),
        duration: random_period(rng),
        reset: None,
        pause: random_period(rng),
    };
    cut_repeatedly(world, vec![node], (0..OUTAGES).map(outage).collect())
}

/// Drops the leader's packets to a follower, and then resets their connections, again and again. The leader commits what the
/// follower has forwarded, but its answers never arrive, so the follower and its clients retry.
fn lose_answers(world: &mut World, rng: &mut SmallRng) -> Option<Active> {
    let leader = leader(world)?;
    let follower = follower(world, rng)?;
    let outage = |_| lost_answers(&world.nodes[leader], &world.nodes[follower], random_period(rng), random_period(rng));
    Some(cut_repeatedly(world, vec![leader, follower], (0..OUTAGES).map(outage).collect()))
}

/// Drops a node's packets to the clients, and then resets their connections, for one node after the other. The cluster commits
/// what the clients have sent, and they retry it at another node.
fn lose_client_answers(world: &mut World, rng: &mut SmallRng) -> Option<Active> {
    let nodes = all_nodes(world)?;
    let clients = world.net.here();

    // A client retries at the next node. The outages visit the nodes in reverse order, so that the retry finds a
    // working link.
    let outage = |node: &usize| {
        let duration = Duration::from_millis(rng.random_range(CLIENT_OUTAGE_MS));
        lost_answers(&world.nodes[*node], &clients, duration, Duration::ZERO)
    };
    let outages = nodes.iter().rev().cycle().take(OUTAGES).map(outage).collect();
    Some(cut_repeatedly(world, nodes, outages))
}

/// An outage that drops the packets from `server` to `caller`. The reset comes from `caller`, because a reset from
/// `server` would be dropped too.
fn lost_answers(server: &Host, caller: &Host, duration: Duration, pause: Duration) -> Outage {
    Outage { directions: vec![server.to(caller)], duration, reset: Some([caller.clone(), server.clone()]), pause }
}

/// Starts a thread that repeats the outages until the fault is healed.
fn cut_repeatedly(world: &World, nodes: Vec<usize>, outages: Vec<Outage>) -> Active {
    let (stop, stopped) = mpsc::channel::<()>();
    let is_stopped_within = move |time| stopped.recv_timeout(time) != Err(mpsc::RecvTimeoutError::Timeout);
    let links = world.net.links();
    let flapping = move || {
        for outage in outages.iter().cycle() {
            let faults = links.add_faults(outage.directions.iter().map(|&direction| (direction, Link::CUT)).collect());
            let is_over = is_stopped_within(outage.duration);
            if let Some([host, peer]) = &outage.reset {
                host.reset_connections(peer);
            }
            links.remove_faults(faults);

            if is_over || is_stopped_within(outage.pause) {
                return;
            }
        }
    };

    let thread = thread::Builder::new().name("flap".to_owned()).spawn(flapping).ok();
    let fault = fault_record(world, &nodes);
    Active { fault, nodes, agents: Vec::new(), undo: vec![Undo::StopThread(stop, thread)] }
}

/// A random duration of at most two seconds, for links that fail again and again.
fn random_period(rng: &mut SmallRng) -> Duration {
    Duration::from_millis(rng.random_range(100..2_000))
}
