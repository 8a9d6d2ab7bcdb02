//! Chosen faults in the simulation of whole nodes. All checkers of the workload judge each run, and every bound on time counts.

use std::process::Command;

use cluster_tests::binaries;

/// Returns the report of a valid run.
fn simulate(arguments: &str) -> String {
    let program = binaries::locate("simulate");
    let output = Command::new(&program).args(arguments.split(' ')).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    let complaints = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{complaints}{printed}repeat it: {} {arguments}", program.display());
    printed.into_owned()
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
fn no_change_is_applied_twice_when_answers_are_lost() {
    let report = simulate("--workload jobs --kind lost_answers,lost_answers,lost_answers");

    let remark = report.lines().find_map(|line| line.split_once("writes of registers: ")).unwrap().1;
    let written_kinds = remark.split(", ").filter(|count| !count.ends_with(" 0"));
    assert!(written_kinds.count() >= 4, "{remark}");
}

#[test]
fn five_nodes_survive_faults_that_need_five() {
    simulate("--workload jobs --kind majorities_ring,bridge,halves");
}

#[test]
fn a_training_resumes_and_its_late_saves_are_rejected() {
    let report = simulate("--workload batch --kind agent_cut,kill_leader,agent_cut");
    let counts = report.lines().find(|line| line.starts_with("checkpoints")).unwrap();
    assert!(!counts.contains(" 0 "), "the run has no resume or no late save: {counts}");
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
