//! What a seed decides before a run begins: the size of the cluster, its settings, the workload and the faults.

use std::{fmt, ops::RangeInclusive, time::Duration};

use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};

use crate::kinds::{Action, KINDS, Kind};

/// How many chains of faults run concurrently.
const CHAINS: RangeInclusive<usize> = 1..=2;
/// How many faults a chain has.
const CHAIN_FAULTS: RangeInclusive<usize> = 2..=3;
/// The pause before each fault of a chain. It is short, so that the cluster is still recovering from the previous
/// fault.
const PAUSE_MS: RangeInclusive<u64> = 0..=1_500;
/// One run in this many begins with a fault that must be judged alone.
const ALONE_ONE_IN: u32 = 6;
/// The retention ages from which a seed chooses.
const RETENTION_MS: [u64; 4] = [1_000, 2_000, 5_000, 15_000];
/// The rates of disk stalls from which a seed chooses: see [`Plan::stall_one_in`].
const STALL_ONE_IN: [u32; 3] = [1_000, 100, 15];

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Workload {
    /// The clients of the runs of real processes, with all checkers. Retention comes last
    Jobs,
    /// Pipelines with arrays, gangs and files, beside jobs for backfill and a preempted training. Cancels and retention go on during the faults
    Batch,
}

#[derive(Clone, Copy, Debug)]
pub struct Step {
    pub kind: &'static Kind,
    pub pause: Duration,
    pub lasts: Duration,
}

/// Faults that come one after the other.
pub type Chain = Vec<Step>;
/// Chains that run at the same time.
pub type Round = Vec<Chain>;

#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    pub workload: Workload,
    pub nodes: usize,
    pub agents: usize,
    pub has_archive: bool,
    pub has_small_logs: bool,
    /// Whether the outputs of a few flows fill the nodes' `log_space`.
    pub has_little_space: bool,
    /// The age at which ended jobs are removed during the faults.
    pub retention_ms: Option<u64>,
    /// How far the time moves in each step of the simulation.
    pub tick: Duration,
    /// The longest time that a message takes without a fault.
    pub latency: Duration,
    /// One disk access in this many stalls, even without a fault.
    pub stall_one_in: u32,
    /// The kinds of fault that `--kind` names. Each of them must occur in the run.
    pub required: Vec<String>,
    /// The rounds of faults. The cluster has time to recover between two rounds.
    pub rounds: Vec<Round>,
}

impl Plan {
    /// Draws a plan from the seed. `workload` and `kinds` override its choices, and the `kinds` then form one chain.
    /// The order of the draws must not change, or old seeds would give other runs.
    pub fn new(seed: u64, workload: Option<Workload>, kinds: &[&'static Kind]) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let chosen = if rng.random_ratio(1, 3) { Workload::Jobs } else { Workload::Batch };
        let workload = workload.unwrap_or(chosen);
        let is_batch = workload == Workload::Batch;

        let mut plan = Self {
            seed,
            workload,
            nodes: if rng.random_ratio(1, 8) || kinds.iter().any(|kind| kind.needs_five_nodes()) { 5 } else { 3 },
            agents: 3,
            has_archive: rng.random(),
            has_small_logs: rng.random(),
            has_little_space: rng.random_ratio(1, 6) && is_batch,
            retention_ms: RETENTION_MS.choose(&mut rng).copied().filter(|_| rng.random_ratio(2, 3) && is_batch),
            tick: Duration::from_millis(rng.random_range(2..=5)),
            latency: Duration::from_millis(rng.random_range(1..=15)),
            stall_one_in: *STALL_ONE_IN.choose(&mut rng).expect("there are rates"),
            required: kinds.iter().map(|kind| kind.name.to_owned()).collect(),
            rounds: Vec::new(),
        };

        plan.rounds = match kinds {
            [] => plan.random_rounds(&mut rng),
            _ => vec![vec![kinds.iter().map(|kind| step(kind, &mut rng)).collect()]],
        };
        plan
    }

    fn random_rounds(&self, rng: &mut SmallRng) -> Vec<Round> {
        let choose = |is_alone: bool, rng: &mut SmallRng| {
            let kinds: Vec<_> = KINDS.iter().filter(|kind| kind.is_alone == is_alone && self.allows(kind)).collect();
            step(kinds.choose_weighted(rng, |kind| kind.weight).expect("there are kinds"), rng)
        };
        let alone = rng.random_ratio(1, ALONE_ONE_IN).then(|| vec![vec![choose(true, rng)]]);
        let count = rng.random_range(CHAINS);
        let chain = |_| (0..rng.random_range(CHAIN_FAULTS)).map(|_| choose(false, rng)).collect();
        alone.into_iter().chain([(0..count).map(chain).collect()]).collect()
    }

    /// Whether this kind of fault can be injected and judged under this plan.
    fn allows(&self, kind: &Kind) -> bool {
        match kind.action {
            Action::ArchiveDown => self.has_archive,
            // The checker of L4 needs the jobs that only the workload `Jobs` submits.
            Action::KillForLong => self.workload == Workload::Jobs,
            // A step of all clocks would expire the tokens of the workload `Jobs`.
            Action::CorrectClocks => self.workload == Workload::Batch,
            _ => self.nodes == 5 || !kind.needs_five_nodes(),
        }
    }

    /// Whether outputs must stay readable until their owner removes them.
    pub fn keeps_outputs(&self) -> bool {
        self.has_archive || self.retention_ms.is_none() && !self.has_little_space
    }
}

fn step(kind: &'static Kind, rng: &mut SmallRng) -> Step {
    let pause = Duration::from_millis(rng.random_range(PAUSE_MS));
    Step { kind, pause, lasts: Duration::from_millis(rng.random_range(kind.lasts_ms.clone())) }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} on {} nodes", self.workload, self.nodes)?;
        for (has, what) in [(self.has_archive, "archive"), (self.has_little_space, "little space")] {
            if has {
                write!(f, ", {what}")?;
            }
        }
        self.retention_ms.iter().try_for_each(|ms| write!(f, ", retention of {} s", ms / 1_000))?;
        let chain = |chain: &Chain| chain.iter().map(|step| step.kind.name).collect::<Vec<_>>().join(",");
        let round = |round: &Round| round.iter().map(chain).collect::<Vec<_>>().join(" beside ");
        self.rounds.iter().try_for_each(|it| write!(f, "; {}", round(it)))
    }
}
