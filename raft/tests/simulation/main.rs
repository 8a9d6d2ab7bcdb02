//! Simulates replicas: production code with a simulated network, clock, disk and source of randomness.
//!
//! # Concept
//!
//! Three to seven hosts run whole replicas, and three or five of them vote at first. A replica is a
//! [`hodei_raft::Handle`] with its coalescer, forwarder and read index, openraft with the production configuration but
//! shorter times, the log store with its write-ahead log, the state machine with its snapshots, and gRPC. Turmoil
//! simulates the network and time, and the disks keep only what was synced. Everything runs on one thread: [`node`]
//! steps the log by hand, and blocking work is done in place. The state is not stored, so each start rebuilds it from
//! snapshot and log. All randomness depends on the seed ([`entropy`]) and all clocks show the simulated time
//! ([`clock`]), so the same seed gives the same trace.
//!
//! # Flow
//!
//! [`run`] creates the cluster. Then, step by step, clients submit jobs, read and send random commands ([`operation`]),
//! members and leaders change, and [`faults`] cut, delay and crash hosts. After *every* step, [`observe`] reads each
//! node and [`check`] checks S11 and S12. [`known_bad`] tests the checker, and [`broken`] tests the whole simulation
//! with deliberate faults. At the end, all faults are ended. All members must then have the same state, with every
//! acknowledged job, and without any job that was reported as not done. [`lasting`] has the faults that never end.
//!
//! # Use
//!
//! By default, a run takes the first few seeds. `HODEI_SEED=7` runs one seed. `HODEI_SIM_SEEDS`,
//! `HODEI_SIM_STEPS` and `HODEI_SIM_JOBS` set the number of seeds, of steps for each, and of simulations at a time.
//! `cluster-tests/system/reliability/soak.sh --simulation` runs many. With `HODEI_SEED`, `HODEI_SIM_TRACE=FILE` and
//! `HODEI_SIM_LOG=openraft=debug` record everything that happens.
//!
//! # Deliberately missing
//!
//! - TLS, because certificates depend on the real clock.
//! - sled.
//! - Torn snapshots and payload files. They are real files, which a simulated crash does not affect; `storage_*` and
//!   the cluster tests tear them.
//! - Failing disks, because a failed sync ends the process.

#![allow(clippy::unwrap_used, missing_docs, reason = "a test's helpers may panic, and speak for themselves")]

mod broken;
mod check;
mod faults;
mod known_bad;
mod lasting;
mod node;
mod observe;
mod operation;
mod run;
#[path = "../simulated/mod.rs"]
mod simulated;
mod trace;
mod world;

use std::{collections::BTreeMap, env, process::Command, sync::Mutex, thread};

use broken::Broken;
use hodei_determinism::{clock, entropy};
use hodei_test_support::{random, sample};
use lasting::Lasting;
use run::Plan;

const SEEDS: u64 = 4;
const STEPS: u64 = 2_000;

fn number(name: &str) -> Option<u64> {
    env::var(name).ok()?.parse().ok()
}

fn first_seed() -> u64 {
    number("HODEI_SEED").unwrap_or(1)
}

/// Runs one seed in a process of its own. Returns what it printed at the end, or why it failed.
fn simulate(seed: u64, steps: u64, broken: Option<Broken>) -> Result<String, String> {
    simulate_with(seed, steps, ("HODEI_SIM_BROKEN", broken.map_or_else(String::new, |broken| format!("{broken:?}"))))
}

fn simulate_with(seed: u64, steps: u64, (variable, value): (&str, String)) -> Result<String, String> {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["one_seed", "--exact", "--ignored", "--nocapture"]);
    command.env("HODEI_SEED", seed.to_string()).env("HODEI_SIM_STEPS", steps.to_string()).env("RUST_BACKTRACE", "0");
    command.env(variable, value);
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    match text.lines().find_map(|line| line.split_once("simulated: ")) {
        Some((_, summary)) if output.status.success() => Ok(summary.to_owned()),
        _ => Err(format!("{text}{}", String::from_utf8_lossy(&output.stderr))),
    }
}

#[test]
#[ignore = "run by the others, in a process of its own"]
fn one_seed() {
    let seed = first_seed();
    let broken = env::var("HODEI_SIM_BROKEN").ok().and_then(|name| Broken::named(&name));
    let steps = number("HODEI_SIM_STEPS").unwrap_or(STEPS);
    let lasting = env::var("HODEI_SIM_LASTING").ok().and_then(|name| Lasting::named(&name));
    let plan = Plan { seed, steps, trace: env::var("HODEI_SIM_TRACE").ok(), broken, lasting };
    if let Ok(filter) = env::var("HODEI_SIM_LOG") {
        tracing_subscriber::fmt().with_env_filter(filter).without_time().with_writer(std::io::stderr).init();
    }
    entropy::seed(seed);
    let run = thread::spawn(move || run::run(&plan));
    match run.join().unwrap() {
        Ok(summary) => println!("simulated: {summary}"),
        Err(failed) => panic!("HODEI_SEED={seed}: {failed}"),
    }
}

/// Reads the counts of a summary.
fn counts(summary: &str) -> BTreeMap<String, u64> {
    let pairs = summary.split_whitespace().filter_map(|pair| pair.split_once('='));
    pairs.filter_map(|(what, count)| Some((what.to_owned(), count.parse().ok()?))).collect()
}

/// Why a run without a violation does not count: too little happened in it.
fn too_little(counts: &BTreeMap<String, u64>) -> Option<String> {
    let floors = [
        ("elections", 2),
        ("leader_changes", 1),
        ("crashes", 1),
        ("acknowledged", 20),
        ("reads", 2),
        ("entries_compared", 50),
        ("states_compared", 20),
    ];
    let below = |(what, floor): &(&str, u64)| counts.get(*what).is_none_or(|count| count < floor);
    floors.iter().find(|floor| below(floor)).map(|(what, floor)| format!("fewer than {floor} {what}: {counts:?}"))
}

/// The results so far.
#[derive(Default)]
struct Tally {
    /// Number of runs without a violation in which enough happened.
    passed: u64,
    sum: BTreeMap<String, u64>,
    /// Number of runs without a violation in which too little happened.
    empty: u64,
    failed: Vec<u64>,
}

#[test]
fn replicas_keep_their_promises() {
    let seeds = number("HODEI_SIM_SEEDS").unwrap_or(if env::var("HODEI_SEED").is_ok() { 1 } else { sample::of(SEEDS) });
    let (first, steps) = (first_seed(), number("HODEI_SIM_STEPS").unwrap_or(STEPS));
    // A run in which too little happens does not count. Another seed replaces it, but only a few times.
    let next = Mutex::new(first..first + seeds + seeds.div_ceil(2));
    let tally = Mutex::new(Tally::default());
    let next_seed = || if tally.lock().unwrap().passed < seeds { next.lock().unwrap().next() } else { None };
    thread::scope(|scope| {
        for _ in 0..number("HODEI_SIM_JOBS").unwrap_or(1).max(1) {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    let result = simulate(seed, steps, None);
                    let counts = result.as_deref().map_or_default(counts);
                    let mut tally = tally.lock().unwrap();
                    match (result, too_little(&counts)) {
                        (Err(why), _) => {
                            println!("HODEI_SEED={seed} HODEI_SIM_STEPS={steps}: FAILED\n{why}");
                            tally.failed.push(seed);
                        }
                        (Ok(_), Some(why)) => {
                            println!("HODEI_SEED={seed} HODEI_SIM_STEPS={steps}: shows nothing: {why}");
                            tally.empty += 1;
                        }
                        (Ok(summary), None) => {
                            println!("HODEI_SEED={seed} HODEI_SIM_STEPS={steps}: {summary}");
                            tally.passed += 1;
                            counts.into_iter().for_each(|(what, count)| *tally.sum.entry(what).or_insert(0) += count);
                        }
                    }
                }
            });
        }
    });
    let Tally { passed, sum, empty, failed } = tally.into_inner().unwrap();
    let total: Vec<String> = sum.into_iter().map(|(what, count)| format!("{count} {what}")).collect();
    println!("simulation: {passed} seeds x {steps} steps: {}; {empty} more showed nothing", total.join(", "));
    println!("count: simulated seeds: {passed}\ncount: simulated steps: {}", passed * steps);
    assert!(failed.is_empty(), "HODEI_SIM_STEPS={steps}: seeds {failed:?} failed");
    assert!(passed >= seeds, "from seed {first} on, only {passed} runs showed anything");
}

#[test]
fn replicas_serve_and_replace_their_leader_while_a_fault_lasts() {
    for seed in first_seed()..first_seed() + number("HODEI_SIM_SEEDS").unwrap_or(1) {
        for lasting in Lasting::ALL {
            let run = simulate_with(seed, 0, ("HODEI_SIM_LASTING", format!("{lasting:?}")));
            println!("HODEI_SEED={seed} {lasting:?}: {}", run.unwrap_or_else(|why| panic!("{lasting:?}: {why}")));
        }
    }
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let seed = first_seed();
    let one = simulate(seed, 800, None).unwrap();
    let other = simulate(seed, 800, None).unwrap();
    assert_eq!(one, other, "HODEI_SEED={seed}");
    let another = simulate(seed + 1, 800, None).unwrap();
    assert_ne!(one, another, "the seed decides nothing");
}

/// Checks that one of a few seeds finds a deliberate fault, with the right checker.
fn finds(broken: Broken) {
    for seed in 1..=12 {
        if let Err(why) = simulate(seed, 3_000, Some(broken)) {
            let found = broken.found_as().iter().any(|property| why.contains(property));

            // The product may notice the fault before a checker can: openraft has assertions of its own, and a replica
            // does not start with an old log beside a newer snapshot.
            let rejects_old_log = broken == Broken::OldDisk && why.contains("from a later term than this log");
            if !found && (rejects_old_log || why.contains("a task panicked")) {
                continue;
            }
            assert!(found, "{broken:?} with seed {seed} should violate one of {:?}: {why}", broken.found_as());
            println!("{broken:?} is found with seed {seed}");
            return;
        }
    }
    panic!("{broken:?} is not found");
}

#[test]
fn disks_that_lie_are_found() {
    finds(Broken::LyingDisk);
}

#[test]
fn disks_that_are_old_are_found() {
    finds(Broken::OldDisk);
}

#[test]
fn entries_that_change_on_the_way_are_found() {
    finds(Broken::Noise);
}

#[test]
fn states_that_differ_are_found() {
    finds(Broken::NoiseUnseen);
}
