//! `cluster-tests/gate.txt` names tests that exist, and leaves out no promise and no deliberate bug.

use std::{collections::BTreeSet, env, fs, process::Command};

use super::root;

/// The lines of a file, without comments and blank lines.
fn lines(file: &str) -> Vec<String> {
    let text = fs::read_to_string(root().join(file)).unwrap();
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect()
}

fn filters() -> Vec<String> {
    lines("cluster-tests/gate.txt").iter().map(|line| line.split(' ').next().unwrap().to_owned()).collect()
}

#[test]
fn every_line_of_the_gate_names_a_test() {
    let listed = Command::new(env::current_exe().unwrap()).arg("--list").output().unwrap();
    let tests = String::from_utf8(listed.stdout).unwrap();
    for filter in filters() {
        assert!(tests.lines().any(|test| test.starts_with(&filter)), "no test begins with {filter}");
    }
}

#[test]
fn the_gate_has_a_test_of_real_processes_for_every_promise() {
    let page = lines("docs/internals/reliability.md");
    let first_cells = page.iter().filter_map(|line| line.strip_prefix("| ")?.split(' ').next());
    let is_promise = |cell: &&str| cell.strip_prefix(['S', 'L']).is_some_and(|number| number.parse::<u8>().is_ok());
    let promised: BTreeSet<_> = first_cells.filter(is_promise).collect();

    let gate = lines("cluster-tests/gate.txt");
    let tested: BTreeSet<_> =
        gate.iter().filter(|line| !line.starts_with("simulated::")).flat_map(|line| line.split(' ').skip(1)).collect();
    assert_eq!(tested, promised);
}

#[test]
fn the_gate_has_the_cluster_test_of_every_deliberate_bug() {
    let filters = filters();
    for line in lines("cluster-tests/mutants.txt") {
        if let [bug, _, "cluster-tests:clusters", test, _] = line.split(" | ").collect::<Vec<_>>()[..] {
            assert!(filters.iter().any(|filter| test.starts_with(filter)), "{bug} needs {test} in the gate");
        }
    }
}
