//! The plan of a run: which faults begin when. It is made from a seed and written to the folder of the run, so that the
//! run can be repeated.

use rand::{
    RngExt as _, SeedableRng as _,
    rngs::SmallRng,
    seq::{IteratorRandom as _, SliceRandom as _},
};
use serde::{Deserialize, Serialize};

use crate::{
    context::load::Load,
    nemesis::{self, Class, Kind},
    workload::flows,
    world::Setup,
};

/// How long there are no faults between two rounds, in milliseconds. Checkers then judge whether the cluster recovers
/// in time.
const CALM_PERIOD_MS: u64 = 12_000;
/// The shortest time between two faults that kill a process at a failpoint.
const MIN_FAILPOINT_INTERVAL_MS: u64 = 3_000;
/// The time between the beginnings of two faults of a round.
const FAULT_INTERVAL_MS: std::ops::RangeInclusive<u64> = 1_500..=5_000;

/// The promises for which every run without lasting faults must produce enough evidence.
const BASE_PROMISES: &[&str] = &[
    "S1", "S2", "S3", "S4", "S5", "S6", "S7", "S8", "S9", "S10", "S11", "S12", "S13", "S14", "S15", "S17", "S18",
    "S19", "S20", "L1", "L2", "L3", "L5",
];
/// The promises for which a run with lasting faults must produce enough evidence.
const LASTING_PROMISES: &[&str] = &["S11", "S12", "S19", "L9"];
/// The kinds of fault that force a change of leader.
const DEPOSING_KINDS: &[&str] = &[
    "isolate_leader",
    "unplug_leader",
    "kill_leader",
    "dead_leader",
    "stop_leader",
    "pause_leader",
    "frozen_leader",
    "power_leader",
    "halves",
];
/// Kinds of fault that cut a node off in one direction.
const ONE_WAY_KINDS: &[&str] = &["leader_mute", "leader_deaf", "follower_mute", "follower_deaf"];
/// Kinds of fault that leave some running nodes without a majority.
const MINORITY_KINDS: &[&str] =
    &["isolate_leader", "isolate_follower", "halves", "all_cut", "kill_majority", "pause_majority"];
/// The faults of [`Plan::jepsen`], besides one outage. `lost_client_answers` occurs three times, because it exposes a
/// change that is applied twice only if other clients read and overwrite the value before the retry.
const JEPSEN_KINDS: &[&str] = &[
    "isolate_leader",
    "halves",
    "majorities_ring",
    "bridge",
    "agent_cut",
    "kill_leader",
    "pause_leader",
    "pause_follower",
    "lost_answers",
    "lost_client_answers",
    "lost_client_answers",
    "lost_client_answers",
];
/// The time from the first fault of [`Plan::jepsen`] to the end of its last one.
const JEPSEN_DURATION_MS: u64 = 180_000;
/// How many operations must succeed in a run without faults. Each second of the plan adds one.
const MIN_OPERATIONS: usize = 50;

/// A planned fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    pub kind: String,
    /// The start of the fault, in milliseconds after the warm-up.
    pub at_ms: u64,
    pub for_ms: u64,
    /// The seed of the fault's random choices, such as its target.
    pub seed: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub scenario: String,
    pub seed: u64,
    pub nodes: usize,
    pub agents: usize,
    /// Whether nodes make snapshots every few kilobytes of log, so that followers that lag behind get snapshots.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub small_logs: bool,
    /// Whether nodes keep their data in plain directories. Such a run needs only a user namespace, and has no storage faults.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub without_disks: bool,
    #[serde(default)]
    pub load: Load,
    /// The kinds of fault that last for the whole run. [Flows](crate::workload::flows) are then the only workload.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lasting: Vec<String>,
    /// The other faults, in the order in which they begin.
    pub steps: Vec<Step>,
}

impl Plan {
    /// Plans each of these kinds once, in rounds of up to `overlap` faults at the same time. A kind that must be judged
    /// alone has a round of its own. Every second seed has small logs, because a run is otherwise too short for a
    /// snapshot.
    pub fn of(scenario: &str, seed: u64, nodes: usize, kinds: &[&'static Kind], overlap: usize) -> Self {
        let (lasting, transient): (Vec<&Kind>, Vec<_>) = kinds.iter().partition(|kind| kind.class == Class::Lasting);
        let steps = schedule_rounds(group_into_rounds(transient, overlap), &mut SmallRng::seed_from_u64(seed));

        Self {
            scenario: scenario.to_owned(),
            seed,
            nodes,
            agents: 2,
            small_logs: seed.is_multiple_of(2) || kinds.iter().any(|kind| kind.class == Class::Points),
            without_disks: false,
            load: Load::Full,
            lasting: lasting.iter().map(|kind| kind.name.to_owned()).collect(),
            steps,
        }
    }

    /// Reinstalls all nodes in turn, with no pause but the wait for `doctor`.
    pub fn reinstalling(seed: u64, nodes: usize) -> Self {
        let step = Step { kind: nemesis::REINSTALL.to_owned(), at_ms: 0, for_ms: 0, seed };
        Self { steps: vec![step; nodes], ..Self::of("reinstall", seed, nodes, &[], 1) }
    }

    /// The plan of `scripts/jepsen.sh`: five nodes without disks, and three minutes of faults, one at a time. The seed chooses
    /// their order, durations and targets.
    ///
    /// # Panics
    /// If a kind of fault does not exist.
    pub fn jepsen(seed: u64) -> Self {
        let named = |name: &&str| nemesis::kinds().find(|kind| kind.name == *name).expect("the kind of fault exists");
        let outage = if seed.is_multiple_of(2) { "outage" } else { "outage_of_followers" };
        let mut kinds: Vec<_> = JEPSEN_KINDS.iter().chain([&outage]).map(named).collect();
        kinds.shuffle(&mut SmallRng::seed_from_u64(seed));
        let mut plan = Self { without_disks: true, load: Load::Light, ..Self::of("jepsen", seed, 5, &kinds, 1) };

        // Divide the remaining time evenly among the calm periods between the faults.
        let faulty_ms: u64 = plan.steps.iter().map(|step| step.for_ms).sum();
        let calm_ms = (JEPSEN_DURATION_MS - faulty_ms) / (kinds.len() as u64 - 1);
        let mut at_ms = 0;
        for step in &mut plan.steps {
            step.at_ms = at_ms;
            at_ms += step.for_ms + calm_ms;
        }
        plan
    }

    /// Checks whether the plan can be run at all.
    ///
    /// # Errors
    /// If the number of nodes or agents is not supported, or a kind of fault does not exist, or needs more nodes or disks.
    pub fn check(&self) -> Result<(), String> {
        if ![3, 5].contains(&self.nodes) || self.agents == 0 {
            return Err(format!(
                "{} nodes and {} agents: use 3 or 5 nodes, and at least one agent",
                self.nodes, self.agents
            ));
        }

        if self.needs_clocks() && self.has_lasting("slow_syncs") {
            return Err("slow_syncs cannot be combined with a fault of clocks".to_owned());
        }

        for name in self.steps.iter().map(|step| &step.kind).chain(&self.lasting) {
            let kind = nemesis::kinds().find(|kind| kind.name == name.as_str());
            let kind = kind.ok_or_else(|| format!("there is no kind of fault {name:?}: see --list"))?;
            if kind.nodes > self.nodes {
                return Err(format!("{name} takes {} nodes, and there are {}", kind.nodes, self.nodes));
            }
            if self.without_disks && kind.class == Class::Storage {
                return Err(format!("{name} needs disks, and the plan has none"));
            }
        }
        Ok(())
    }

    /// The cluster that this plan needs.
    pub fn setup(&self) -> Setup {
        Setup {
            seed: self.seed,
            nodes: self.nodes,
            agents: self.agents,
            load: self.load,
            joins: self.joins(),
            without_disks: self.without_disks,
            has_archive: self.has_archive(),
            has_little_space: self.has_little_space(),
            has_slow_syncs: self.has_lasting("slow_syncs"),
            needs_clocks: self.needs_clocks(),
            needs_failpoints: self.needs_failpoints(),
            agents_may_end: self.has_points(),
        }
    }

    pub fn flow_settings(&self) -> flows::Settings {
        flows::Settings {
            has_lasting_faults: !self.lasting.is_empty(),
            has_clock_faults: self.needs_clocks(),
            has_archive: self.has_archive(),
            has_little_space: self.has_little_space(),
        }
    }

    pub fn has_lasting(&self, kind: &str) -> bool {
        self.lasting.iter().any(|name| name == kind)
    }

    pub fn has_little_space(&self) -> bool {
        self.has_lasting("little_space")
    }

    /// Whether the nodes have an archive. Most runs that may erase a disk get no archive, because it would hide the
    /// loss of a replica.
    pub fn has_archive(&self) -> bool {
        let takes_disk = |kind: &Kind| matches!(kind.class, Class::Membership | Class::Damage);
        let may_lose_disk =
            nemesis::kinds().any(|kind| takes_disk(kind) && self.steps.iter().any(|step| step.kind == kind.name));
        if may_lose_disk { self.seed % 4 == 2 && !self.reinstalls() } else { !self.seed.is_multiple_of(4) }
    }

    fn reinstalls(&self) -> bool {
        self.steps.iter().any(|step| step.kind == nemesis::REINSTALL)
    }

    /// Whether a fault sets the clock of a node.
    pub fn needs_clocks(&self) -> bool {
        let sets = |step: &Step| nemesis::kinds().any(|kind| kind.class == Class::Clock && kind.name == step.kind);
        self.steps.iter().any(sets)
    }

    /// Whether nodes and agents must be built with failpoints. Small logs need them, too.
    pub fn needs_failpoints(&self) -> bool {
        self.small_logs || self.has_points()
    }

    /// Whether a fault targets the agent that runs the [`long_job`](crate::workload::long_job).
    pub fn needs_long_job(&self) -> bool {
        self.steps.iter().any(|step| matches!(step.kind.as_str(), "agent_paused" | "agent_killed_with_watchdogs"))
    }

    /// Whether a fault kills a process at a failpoint.
    pub fn has_points(&self) -> bool {
        let names = |step: &Step| nemesis::kinds().any(|kind| kind.class == Class::Points && kind.name == step.kind);
        self.steps.iter().any(names)
    }

    pub fn hits_leader(&self) -> bool {
        let names = |step: &Step| step.kind.ends_with("_leader") || step.kind.starts_with("leader_");
        self.changes_leader() || self.steps.iter().any(names)
    }

    /// Whether a fault forces the other nodes to elect a new leader.
    pub fn changes_leader(&self) -> bool {
        !self.lasting.is_empty() || self.steps.iter().any(|step| DEPOSING_KINDS.contains(&step.kind.as_str()))
    }

    /// The promises, in addition to [`BASE_PROMISES`], that the faults of this plan put to the test.
    fn extra_promises(&self) -> impl Iterator<Item = &'static str> {
        let kinds_of = |class: Class| nemesis::kinds().filter(move |kind| kind.class == class);
        let is_planned = |kind: &Kind| self.steps.iter().any(|step| step.kind == kind.name);
        let leaves_minority = nemesis::kinds().any(|kind| MINORITY_KINDS.contains(&kind.name) && is_planned(kind));
        let damages = kinds_of(Class::Damage).any(is_planned);
        let keeps_nodes_dead = kinds_of(Class::Process).any(|kind| kind.name.starts_with("dead_") && is_planned(kind));
        let one_way = kinds_of(Class::Network).any(|kind| ONE_WAY_KINDS.contains(&kind.name) && is_planned(kind));
        let extra_promises = [(damages, "S16"), (keeps_nodes_dead, "L4"), (one_way, "L6"), (leaves_minority, "L7")];
        extra_promises.into_iter().filter_map(|(applies, name)| applies.then_some(name))
    }

    /// The promises for which this run must produce enough evidence.
    pub fn promises(&self) -> impl Iterator<Item = &'static str> {
        let is_lasting = !self.lasting.is_empty();
        (if is_lasting { LASTING_PROMISES } else { BASE_PROMISES })
            .iter()
            .copied()
            .chain(self.extra_promises().filter(move |_| !is_lasting))
    }

    /// The minimum number of operations that must succeed in this run.
    pub fn least_operations(&self) -> usize {
        let ends = self.steps.iter().map(|step| step.at_ms + step.for_ms).max().unwrap_or(0);
        if self.lasting.is_empty() { MIN_OPERATIONS + usize::try_from(ends / 1_000).unwrap_or(0) } else { 0 }
    }

    /// How many nodes may join during the run: at most one for each fault that changes the membership.
    pub fn joins(&self) -> usize {
        let joins =
            |step: &Step| nemesis::kinds().any(|kind| kind.class == Class::Membership && kind.name == step.kind);
        self.steps.iter().filter(|step| joins(step)).count()
    }

    /// Appends a fault that deposes the leader, after all other faults. A run without a change of leader proves little.
    ///
    /// # Panics
    /// If no kind of fault deposes the leader.
    #[must_use]
    pub fn deposing(mut self) -> Self {
        // Salt the seed with the scenario, so that scenarios with the same seed get different faults.
        let salt = self.scenario.bytes().fold(0_u64, |salt, byte| salt.rotate_left(7) ^ u64::from(byte));
        let mut rng = SmallRng::seed_from_u64(self.seed ^ salt);
        let fits =
            |kind: &&Kind| DEPOSING_KINDS.contains(&kind.name) && (self.lasting.is_empty() || goes_with_lasting(kind));
        let kind = nemesis::kinds().filter(fits).choose(&mut rng).expect("some kinds depose the leader");
        let at_ms = self.steps.iter().map(|step| step.at_ms + step.for_ms + CALM_PERIOD_MS).max().unwrap_or(0);
        let for_ms = rng.random_range(kind.lasts_ms.clone());
        self.steps.push(Step { kind: kind.name.to_owned(), at_ms, for_ms, seed: rng.random() });
        self
    }

    /// Plans `faults` random faults that suit the cluster's size and need no failpoints.
    ///
    /// The first fault hits an agent, because only a retried job can violate S3. The last fault deposes the leader.
    /// Every third seed adds a lasting fault, and then uses only kinds that can be combined with it.
    pub fn random(seed: u64, nodes: usize, faults: usize) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed ^ 0x5eed);
        let is_lasting = seed.is_multiple_of(3);
        let suits = |kind: &Kind| match is_lasting {
            true => goes_with_lasting(kind),
            false => !matches!(kind.class, Class::Points | Class::Lasting) && kind.name != nemesis::REINSTALL,
        };

        let fitting: Vec<&'static Kind> = nemesis::kinds().filter(|kind| kind.nodes <= nodes && suits(kind)).collect();
        let choices = |number| fitting.iter().copied().filter(move |kind| number > 1 || kind.class == Class::Agents);
        let mut kinds: Vec<_> = (1..faults).filter_map(|number| choices(number).choose(&mut rng)).collect();
        kinds.extend(nemesis::kinds().filter(|kind| is_lasting && kind.class == Class::Lasting).choose(&mut rng));
        Self::of("random", seed, nodes, &kinds, 3).deposing()
    }
}

/// Groups consecutive kinds into rounds of up to `overlap`. A kind that must be alone gets a round of its own.
fn group_into_rounds(kinds: Vec<&Kind>, overlap: usize) -> Vec<Vec<&Kind>> {
    let mut rounds: Vec<Vec<&Kind>> = Vec::new();
    for kind in kinds {
        let open = rounds.last_mut().filter(|round| round.len() < overlap && !kind.alone && !round[0].alone);
        match open {
            Some(round) => round.push(kind),
            None => rounds.push(vec![kind]),
        }
    }
    rounds
}

/// Chooses the start and the duration of each fault. The faults of a round overlap, and a calm period follows them.
fn schedule_rounds(rounds: Vec<Vec<&Kind>>, rng: &mut SmallRng) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut at_ms = 0;
    for round in rounds {
        // A failpoint fault ends as soon as a process has died, and the driver delays the next fault until then.
        if round[0].class == Class::Points {
            let for_ms = *round[0].lasts_ms.end();
            steps.push(Step { kind: round[0].name.to_owned(), at_ms, for_ms, seed: rng.random() });
            at_ms += MIN_FAILPOINT_INTERVAL_MS;
            continue;
        }

        let mut end_ms = at_ms;
        for kind in round {
            let for_ms = rng.random_range(kind.lasts_ms.clone());
            steps.push(Step { kind: kind.name.to_owned(), at_ms, for_ms, seed: rng.random() });
            end_ms = end_ms.max(at_ms + for_ms);
            at_ms += rng.random_range(FAULT_INTERVAL_MS);
        }
        at_ms = end_ms + CALM_PERIOD_MS;
    }
    steps
}

/// Whether this kind can be combined with lasting faults. The workload of such a run cannot judge a fault that must
/// happen alone.
fn goes_with_lasting(kind: &Kind) -> bool {
    matches!(kind.class, Class::Network | Class::Process | Class::Storage | Class::Agents) && !kind.alone
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_plans_with_a_lasting_fault_have_none_that_must_be_alone() {
        for plan in (0..300).map(|seed| Plan::random(seed, 3, 6)).filter(|plan| !plan.lasting.is_empty()) {
            let mut kinds = nemesis::kinds().filter(|kind| plan.steps.iter().any(|step| step.kind == kind.name));
            assert!(kinds.all(|kind| !kind.alone), "{plan:?}");
        }
    }

    #[test]
    fn random_plans_depose_the_leader_and_all_named_kinds_exist() {
        let named = DEPOSING_KINDS.iter().chain(MINORITY_KINDS).chain(ONE_WAY_KINDS);
        named.for_each(|name| assert!(nemesis::kinds().any(|kind| kind.name == *name), "{name}"));
        for seed in 0..100 {
            let plan = Plan::random(seed, 3, 6);
            assert!(plan.steps.len() == 6 && plan.changes_leader() && plan.hits_leader(), "{plan:?}");
        }
    }

    #[test]
    fn random_plans_hit_an_agent() {
        for plan in (0..100).map(|seed| Plan::random(seed, 3, 6)) {
            let mut of_agents = nemesis::kinds().filter(|kind| kind.class == Class::Agents);
            assert!(of_agents.any(|kind| kind.name == plan.steps[0].kind), "{plan:?}");
        }
    }

    #[test]
    fn jepsen_plans_take_three_minutes_and_leave_time_to_judge_each_election() {
        for plan in (0..100).map(Plan::jepsen) {
            let end_ms = |step: &Step| step.at_ms + step.for_ms;
            assert_eq!(plan.check(), Ok(()));
            assert!((179_900..=180_000).contains(&end_ms(plan.steps.last().unwrap())), "{plan:?}");
            assert!(plan.steps.windows(2).all(|pair| end_ms(&pair[0]) + 4_000 <= pair[1].at_ms), "{plan:?}");
        }
        assert_ne!(Plan::jepsen(1).steps, Plan::jepsen(2).steps);
    }

    #[test]
    fn an_impossible_plan_is_refused() {
        let kinds: Vec<_> = nemesis::kinds().filter(|kind| kind.name != "slow_syncs").collect();
        let plan = |nodes| Plan::of("all", 1, nodes, &kinds, 2);
        assert_eq!(plan(5).check(), Ok(()));
        let mut other = plan(5);
        other.steps[3].kind = "no_such".to_owned();
        for (plan, why) in [
            (plan(3), "takes 5 nodes, and there are 3"),
            (plan(4), "use 3 or 5"),
            (Plan { without_disks: true, ..plan(5) }, "needs disks"),
            (other, "no kind of fault \"no_such\""),
        ] {
            let error = plan.check().unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }
}
