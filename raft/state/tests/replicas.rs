//! The model of replicas: a replica that restarts after any command is the same as one that never does.
//!
//! Seeded histories have every kind of command, and names that differ only in spelling. After each command, the
//! state that is rebuilt from the rows must have the same hash, the same indexes and the same plan.

use std::collections::BTreeSet;

use hodei_scheduler::{Liveness, plan};
use hodei_state::{
    FEATURE_LEVEL, Now, State,
    command::{Command, Envelope, NodeHello},
    ids::{Caller, Millis, Mono},
    invariants,
    outcome::Outcome,
    registry::SessionRef,
};
use serde::{Deserialize as _, de::value};

use crate::random::{self, Dice};

const HISTORIES: u64 = 16;
/// Further histories, in which all jobs save checkpoints and notify their owners.
const LONG_JOB_HISTORIES: u64 = 2;
const STEPS: usize = 120;
/// How many random commands each step chooses from.
const CANDIDATES: usize = 96;

struct Replica {
    state: State,
    index: u64,
    random: u64,
    /// Whether the commands come from [`Dice::long_job`].
    has_long_jobs: bool,
    /// The kinds of commands that were accepted.
    accepted: BTreeSet<String>,
}

impl Replica {
    fn found(level: u32, seed: u64) -> Self {
        let mut replica =
            Self { state: State::new(), index: 0, random: seed, has_long_jobs: false, accepted: BTreeSet::new() };
        for mut envelope in random::setup() {
            if let Command::Init(init) = &mut envelope.command {
                init.feature_level = level;
            }
            replica.apply(&envelope, 0);
        }
        replica
    }

    fn dice(&mut self) -> Dice {
        self.random += 1;
        let bits = xxhash_rust::xxh3::xxh3_128(&self.random.to_be_bytes());
        let [kind, a, b, c, ..] = bits.to_be_bytes();
        Dice { kind, a, b, c, x: bits as u64 }
    }

    /// Returns whether the command was accepted.
    fn apply(&mut self, envelope: &Envelope, after_ms: u64) -> bool {
        self.index += 1;
        let at = self.state.stamp().max(Millis(1_000_000)).plus(after_ms);
        let is_accepted = !matches!(self.state.apply(self.index, 0, at, envelope), Outcome::Refused(_));
        if is_accepted {
            self.accepted.insert(kind(envelope));
        }
        // Otherwise each clone of the state copies them.
        self.state.take_changes();
        is_accepted
    }

    /// The next command. With `guided`, one that changes the state, and if possible of a kind that is not `covered` yet.
    fn choose(&mut self, guided: bool, covered: &BTreeSet<String>) -> Envelope {
        let mut candidates: Vec<_> = (0..CANDIDATES)
            .map(|_| {
                let dice = self.dice();
                if self.has_long_jobs {
                    dice.long_job(&self.state)
                } else if self.random.is_multiple_of(3) {
                    dice.rare(&self.state)
                } else {
                    dice.envelope(&self.state)
                }
            })
            .collect();
        if guided {
            candidates.sort_by_cached_key(|envelope| covered.contains(&kind(envelope)));
        }
        let has_effect = |envelope: &&Envelope| {
            let outcome = self.state.clone().apply(self.index + 1, 0, self.state.stamp(), envelope);
            let is_repeated = outcome == Outcome::Unchanged && covered.contains(&kind(envelope));
            !guided || !(is_repeated || matches!(outcome, Outcome::Refused(_)))
        };
        candidates.iter().find(has_effect).unwrap_or(&candidates[0]).clone()
    }

    fn finalize(&mut self) {
        let (address, version) = ("a:1".to_string(), String::new());
        let hello = NodeHello { node: 1, address, start_counter: 1, version, feature_level: FEATURE_LEVEL };
        for command in [Command::NodeHello(hello), Command::SetFeatureLevel { level: FEATURE_LEVEL }] {
            assert!(self.apply(&Envelope { caller: Caller::Node(1), command }, 0));
        }
    }

    /// How a restart would change this replica, and the invariants that it violates.
    fn divergence(&self) -> Vec<String> {
        let mut found: Vec<_> = invariants::check(&self.state).iter().map(ToString::to_string).collect();
        if State::from_rows(self.state.rows()).is_ok_and(|rebuilt| planned(&rebuilt) != planned(&self.state)) {
            found.push("the plan differs".to_owned());
        }
        found
    }
}

fn kind(envelope: &Envelope) -> String {
    format!("{:?}", envelope.command).split([' ', '(']).next().unwrap_or_default().to_owned()
}

fn planned(state: &State) -> Vec<Command> {
    let now = Now { mono: Mono(1), stamp: state.stamp() };
    let mut liveness = Liveness::elected(1, state, now.mono);
    for worker in state.workers() {
        liveness.confirm(state, SessionRef { worker: worker.id, session: worker.session }, 1, &[], now.mono, now.mono);
    }
    plan(state, &liveness, now).commands
}

/// The names of the variants of [`Command`]. Serde lists them in the error for an unknown one.
fn all_kinds() -> BTreeSet<String> {
    let error = Command::deserialize(value::StrDeserializer::<value::Error>::new("?")).unwrap_err().to_string();
    error.split('`').skip(3).step_by(2).map(str::to_owned).collect()
}

/// A cluster of level 3 whose administrator has limited one user under several spellings.
fn with_respelled_limits(seed: u64) -> Replica {
    let mut replica = Replica::found(3, seed);
    for _ in 0..6 {
        let envelope = replica.dice().respelled_limit();
        replica.apply(&envelope, 1);
    }
    replica
}

#[test]
fn a_restart_changes_nothing_after_any_command() {
    let mut accepted = BTreeSet::new();
    let histories = crate::sample::of(HISTORIES);
    for history in 0..histories + crate::sample::of(LONG_JOB_HISTORIES) {
        let seed = history << 32;
        let mut replica = Replica { has_long_jobs: history >= histories, ..with_respelled_limits(seed) };
        replica.finalize();
        assert_eq!(replica.divergence(), [""; 0], "seed {seed}, after the upgrade");
        for step in 0..STEPS {
            let envelope = replica.choose(step % 4 != 0, &accepted);
            let dice = replica.dice();
            let after_ms = if dice.x.is_multiple_of(199) { 7 * 24 * 3_600_000 } else { u64::from(dice.c) * 4 };
            replica.apply(&envelope, after_ms);
            assert_eq!(replica.divergence(), [""; 0], "seed {seed}, step {step}: {envelope:?}");
            accepted.append(&mut replica.accepted);
        }
    }
    let kinds = all_kinds();
    assert!(kinds.contains("Init") && kinds.contains("ReachTime"), "{kinds:?}");
    let missing: Vec<_> = kinds.difference(&accepted).collect();
    // A sample is too short to reach every command.
    assert!(missing.is_empty() || histories < HISTORIES, "never generated or never accepted: {missing:?}");
}

/// The behaviour of level 3 is frozen, so its fault shows that the model can fail.
#[test]
fn the_upgrade_keeps_the_limit_that_a_restarted_node_has() {
    let mut diverged = 0;
    for seed in (0..HISTORIES).map(|history| history << 32) {
        let mut replica = with_respelled_limits(seed);
        diverged += u32::from(!replica.divergence().is_empty());
        let counted = replica.state.limits().last().map(|limit| (limit.name.to_ascii_lowercase(), limit.max_running));
        replica.finalize();
        let rows: Vec<_> = replica.state.limits().map(|limit| (limit.name.clone(), limit.max_running)).collect();
        assert_eq!(rows, Vec::from_iter(counted), "seed {seed}");
    }
    assert!(diverged > 0, "spellings made no replica of level 3 diverge");
}
