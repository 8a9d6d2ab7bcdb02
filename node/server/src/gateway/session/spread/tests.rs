//! A model of nodes whose agents send one heartbeat in each round.

use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::SliceRandom as _};

use super::*;

struct Agent {
    id: WorkerId,
    at: usize,
    mobility: Mobility,
    /// Whether it moves when it is asked to.
    obeys: bool,
    moves: usize,
}

struct Fleet {
    nodes: Vec<Rebalancer>,
    down: Option<usize>,
    agents: Vec<Agent>,
    now: Instant,
    rng: SmallRng,
}

impl Fleet {
    /// All agents are idle, and attached to the first node.
    fn new(nodes: usize, agents: u128, seed: u64) -> Self {
        let agent = |id| Agent { id: WorkerId(id), at: 0, mobility: Mobility::Idle, obeys: true, moves: 0 };
        Self {
            nodes: (0..nodes).map(|_| Rebalancer::default()).collect(),
            down: None,
            agents: (0..agents).map(agent).collect(),
            now: Instant::now(),
            rng: SmallRng::seed_from_u64(seed),
        }
    }

    fn counts(&self) -> Vec<usize> {
        (0..self.nodes.len()).map(|node| self.agents.iter().filter(|agent| agent.at == node).count()).collect()
    }

    fn moves(&self) -> usize {
        self.agents.iter().map(|agent| agent.moves).sum()
    }

    fn is_even(&self) -> bool {
        let mean = self.agents.len() / self.nodes.len();
        self.counts().iter().all(|count| count.abs_diff(mean) <= mean / 5)
    }

    /// The node loses its agents and its memory.
    fn restart(&mut self, node: usize) {
        let next = (node + 1) % self.nodes.len();
        self.nodes[node] = Rebalancer::default();
        self.agents.iter_mut().filter(|agent| agent.at == node).for_each(|agent| agent.at = next);
    }

    fn run(&mut self, rebalancer: usize) {
        for _ in 0..rebalancer {
            self.now += ROUND_INTERVAL;
            let load = |(node, workers)| Load { node: node as NodeId, workers, is_healthy: self.down != Some(node) };
            let loads: Vec<_> = self.counts().into_iter().enumerate().map(load).collect();
            for (node, rebalancer) in self.nodes.iter_mut().enumerate().filter(|(node, _)| loads[*node].workers > 0) {
                rebalancer.begin(node as NodeId, &loads, self.now);
            }
            for agent in &mut self.agents {
                let to = self.nodes[agent.at].destination(agent.id, || agent.mobility, self.now);
                if let Some(to) = to.filter(|_| agent.obeys) {
                    (agent.at, agent.moves) = (usize::try_from(to).unwrap(), agent.moves + 1);
                    assert_ne!(Some(agent.at), self.down);
                }
            }
        }
    }
}

#[test]
fn a_fleet_becomes_even_and_then_rests_also_after_a_node_has_returned() {
    for seed in 0..20 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let nodes = rng.random_range(2..=7);
        let mut fleet = Fleet::new(nodes, rng.random_range(250..800), seed);
        for agent in &mut fleet.agents {
            agent.obeys = rng.random_ratio(19, 20);
            agent.mobility = if rng.random() { Mobility::Idle } else { Mobility::Busy(1) };
        }
        for _ in 0..2 {
            fleet.agents.shuffle(&mut fleet.rng);
            let before = fleet.moves();
            fleet.run(25);
            let moves = fleet.moves();
            assert!(fleet.is_even() && moves - before < fleet.agents.len(), "seed {seed}: {:?}", fleet.counts());
            fleet.run(15);
            assert_eq!(fleet.moves(), moves, "seed {seed}");
            let node = rng.random_range(0..nodes);
            fleet.restart(node);
            fleet.down = Some(node);
            fleet.run(3);
            fleet.down = None;
        }
    }
}

#[test]
fn nobody_moves_in_a_small_cluster() {
    let mut fleet = Fleet::new(3, 32, 0);
    fleet.run(5);
    assert_eq!((fleet.moves(), fleet.nodes[0].reconnect_window_ms()), (0, 0));
}

#[test]
fn busy_workers_move_only_if_the_idle_ones_are_too_few() {
    for (busy, moved) in [(90, false), (200, true)] {
        let mut fleet = Fleet::new(3, 300, 0);
        fleet.agents[..busy].iter_mut().for_each(|agent| agent.mobility = Mobility::Busy(1));
        fleet.agents[..50].iter_mut().for_each(|agent| agent.mobility = Mobility::Pinned);
        fleet.run(10);
        assert!(fleet.is_even() && fleet.agents[..50].iter().all(|agent| agent.moves == 0), "{:?}", fleet.counts());
        assert_eq!(fleet.agents[..busy].iter().any(|agent| agent.moves > 0), moved);
    }
}

#[test]
fn a_node_that_keeps_restarting_gets_workers_ever_more_seldom() {
    let mut fleet = Fleet::new(3, 300, 0);
    fleet.run(10);
    let waits: Vec<_> = (0..5)
        .map(|_| {
            fleet.restart(2);
            let rebalancer = (1..100).find(|_| {
                fleet.run(1);
                fleet.counts()[2] > 0
            });
            fleet.run(5);
            rebalancer.unwrap()
        })
        .collect();
    assert_eq!(waits, [5, 8, 15, 28, 55]);
}

#[test]
fn moves_are_few_if_they_are_costly_or_fail_and_pause_if_workers_lose_their_nodes() {
    let mut fleet = Fleet::new(2, 1_000, 0);
    fleet.agents.iter_mut().for_each(|agent| agent.mobility = Mobility::Busy(MAX_MOVED_ATTEMPTS / 20 + 1));
    fleet.run(4);
    assert_eq!(fleet.moves(), MIN_MOVES + 20 + 20);
    fleet.agents.truncate(900);
    fleet.run(1);
    assert_eq!(fleet.moves(), MIN_MOVES + 20 + 20);

    let mut fleet = Fleet::new(2, 1_000, 0);
    fleet.agents.iter_mut().for_each(|agent| agent.obeys = false);
    fleet.run(4);
    assert_eq!(fleet.nodes[0].asked.len(), 4 * MIN_MOVES);
}
