//! Runs a cluster under a sample of each class of fault, and judges the history with every checker. In each run,
//! leaders are also deposed. `HODEI_SEED` chooses the sample, and is 1 by default. The soak covers all faults.
//!
//! A run that was slow or invalid keeps its history in `target/tmp/runs`.

use std::{env, fs, path::Path};

use cluster_tests::{
    nemesis::{self, Class, Kind},
    report,
    run::run,
    schedule::Plan,
};
use rand::{SeedableRng as _, rngs::SmallRng, seq::IteratorRandom as _};
use uuid::Uuid;

/// Failpoints that runs of this length may not reach. `cluster-tests/system/reliability/soak.sh --points` covers them, and counts a
/// fault only if a process has died. They need a follower that has missed a purge, or an agent that dies at one moment
/// of a job.
const RARE: &[&str] = &[
    "agent::after-result",
    "agent::before-forget",
    "agent::before-result",
    "decide::after-commit",
    "gateway::before-detach",
    "guardian::before-end",
    "install::after",
    "install::before-load",
    "install::before-replace",
    "lease::before-grant",
    "lease::before-read-index",
    "propose::before-append",
    "recover::before-adopt",
    "recover::before-inherit",
    "output::before-fsync",
    "session::after-open",
    "snapshot::before-install",
    "snapshot::before-send",
    "snapshot::receiving",
    "spool::after-write",
    "spool::before-fsync",
    "spool::before-publish",
    "spool::before-write",
    "wal::before-remove-segment",
    "watchdog::after-note",
    "watchdog::before-leave",
    "watchdog::before-note",
    "watchdog::before-reap",
    "watchdog::before-spawn",
];

fn seed() -> u64 {
    env::var("HODEI_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1)
}

fn named(names: &[&str]) -> Vec<&'static Kind> {
    nemesis::kinds().filter(|kind| names.contains(&kind.name)).collect()
}

/// Runs some faults of each class. They overlap, unless one of them has to happen alone. Then deposes a leader.
async fn sample(name: &str, classes: &[(Class, usize)]) {
    let is_sampled = |kind: &Kind| !RARE.contains(&kind.name) && kind.name != nemesis::REINSTALL;
    let fits = |kind: &Kind, class: Class| kind.class == class && kind.nodes <= 3 && is_sampled(kind);
    let chosen = classes.iter().flat_map(|&(class, count)| {
        let mut rng = SmallRng::seed_from_u64(seed() ^ class as u64);
        nemesis::kinds().filter(|kind| fits(kind, class)).sample(&mut rng, count)
    });
    let mut kinds: Vec<_> = chosen.collect();
    kinds.sort_by_key(|kind| kind.name);
    pass(&Plan::of(name, seed(), 3, &kinds, 2).deposing()).await;
}

async fn pass(plan: &Plan) {
    let (seed, kinds) = (plan.seed, plan.lasting.iter().chain(plan.steps.iter().map(|step| &step.kind)));
    let kinds: Vec<_> = kinds.collect();
    println!("HODEI_SEED={seed}: {kinds:?}");
    let name = format!("{}-{seed}-{}", plan.scenario, Uuid::now_v7());
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("runs").join(name);
    let judged = run(plan, Some(&folder)).await;
    println!("{}", judged.reports);
    report::count_lines(&[report::Summary::of(&judged.evidence, &judged.reports)])
        .iter()
        .for_each(|line| println!("{line}"));
    if judged.is_valid() {
        fs::remove_dir_all(&folder).unwrap();
    } else {
        println!("the run's history is kept: {}", folder.display());
    }
    assert!(judged.reports.pass_a_test(), "HODEI_SEED={seed} {kinds:?}\n{}", judged.reports);
}

/// The run of the gate. Only such faults let the checkers judge L4 and L6.
#[tokio::test]
#[ignore = "needs root"]
async fn a_leader_stays_dead_and_a_follower_is_deaf() {
    pass(&Plan::of("gate", seed(), 3, &named(&["dead_leader", "follower_deaf"]), 1)).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn links_fail_and_clocks_jump() {
    sample("network", &[(Class::Network, 2), (Class::Clock, 1)]).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn nodes_and_agents_die_and_are_cut_off() {
    sample("process", &[(Class::Process, 2), (Class::Agents, 1)]).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn disks_fill_up_and_files_are_damaged() {
    sample("storage", &[(Class::Storage, 1), (Class::Damage, 1)]).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn members_move_and_are_replaced() {
    sample("membership", &[(Class::Membership, 2)]).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn all_nodes_are_reinstalled_in_turn() {
    pass(&Plan::reinstalling(seed(), 3)).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn processes_die_at_failpoints() {
    sample("points", &[(Class::Points, 5)]).await;
}

async fn flows_survive(names: &[&str]) {
    pass(&Plan::of("lasting", seed(), 3, &named(names), 1)).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn flows_are_exact_on_far_nodes_with_thin_links() {
    flows_survive(&["far", "thin_links"]).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn flows_are_exact_with_little_space_and_a_partial_partition() {
    flows_survive(&["little_space", "partial_partition"]).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn flows_are_exact_on_slow_disks() {
    flows_survive(&["slow_syncs"]).await;
}
