//! Chosen faults in the simulation of whole nodes. All checkers of the workload judge each run, and every bound on time counts.

use std::process::Command;

use cluster_tests::binaries;

/// Returns the last line of a valid run.
fn simulate(arguments: &str) -> String {
    let program = binaries::locate("simulate");
    let output = Command::new(&program).args(arguments.split(' ')).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    let complaints = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{complaints}{printed}repeat it: {} {arguments}", program.display());
    printed.lines().next_back().unwrap().to_owned()
}

#[test]
fn acknowledged_jobs_and_their_events_outlive_three_leaders() {
    simulate("--workload jobs --kind kill_leader,kill_leader,kill_leader");
}

#[test]
fn a_gateway_cut_off_with_its_agent_extends_no_lease() {
    simulate("--workload jobs --kind agents_with_follower,agents_with_follower");
}

#[test]
fn updates_of_jobs_reach_their_agents_through_elections() {
    simulate("--workload batch --kind kill_leader,isolate_leader,transfer_leader,leader_deaf");
}

#[test]
fn five_nodes_survive_faults_that_need_five() {
    simulate("--workload jobs --kind majorities_ring,bridge,halves");
}

#[test]
fn the_same_seed_gives_the_same_history() {
    let trace = |seed: u64| {
        let summary = simulate(&format!("--workload batch --kind kill_leader,wiped_disk --seed {seed}"));
        summary.split("; ").find(|field| field.starts_with("trace ")).unwrap().to_owned()
    };
    let first = trace(2);
    assert_eq!(trace(2), first);
    assert_ne!(trace(3), first, "the seed decides nothing");
}
