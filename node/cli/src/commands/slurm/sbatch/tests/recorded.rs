//! Replays the jobs that `cluster-tests/system/slurm/layouts/record.sh` has submitted to a real Slurm.

use std::collections::{BTreeMap, BTreeSet};

use hodei_slurm::values::{per_machine, spread};

use super::*;

const RECORDING: &str =
    include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../cluster-tests/system/slurm/layouts/jobs.txt"));
const OPTIONS_RECORDING: &str =
    include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../cluster-tests/system/slurm/layouts/options.txt"));
const COMPARED_VARIABLES: [&str; 5] = ["NNODES", "NTASKS", "NTASKS_PER_NODE", "CPUS_PER_TASK", "GPUS_PER_TASK"];

/// The options with which Hodei deliberately differs. Besides, it takes the fewest machines of a range, spreads tasks
/// evenly, and accepts some options that Slurm rejects.
const DIFFERENCES: [(&str, &str); 5] = [
    ("-n4 -G2 --ntasks-per-gpu=1", "refused"),
    ("-N1-3 -n4 -G2 --ntasks-per-gpu=1", "refused"),
    // All machines get the same number of GPUs.
    ("-N2 -G3", "refused"),
    // Slurm puts three tasks with six cores each on 16 cores.
    ("-n5 -c6", "2(x2),1"),
    // Slurm starts only one task on each machine.
    ("--ntasks-per-node=2 -G4 --gpus-per-node=2", "2(x2)"),
];

fn is_as_recorded(options: &str, spec: &JobSpec, variables: &str, layout: &str) -> bool {
    let recorded: BTreeMap<_, _> = variables.split(' ').filter_map(|pair| pair.split_once('=')).collect();
    let own = |name: &str| spec.env.get(&format!("SLURM_{name}")).map(String::as_str);
    let machines: u64 = recorded["NNODES"].parse().unwrap();

    let is_range_without_gpu_count = options.contains("-N1-3") && !options.contains("--gpus-per");
    if is_range_without_gpu_count && u64::from(spec.machines.max(1)) < machines {
        return !options.contains(" -n") || own("NTASKS") == Some(recorded["NTASKS"]);
    }

    // Hodei implements `--ntasks-per-gpu` through the variable for GPUs per task.
    let is_compared = |name: &&str| *name != "GPUS_PER_TASK" || !options.contains("--ntasks-per-gpu");
    // Without a number of tasks, the variable counts the tasks that the cores are enough for.
    let number = |name: &str| recorded.get(name).map_or(1, |value| value.parse::<u64>().unwrap());
    let slots = number("CPUS_ON_NODE") / number("CPUS_PER_TASK") * machines;
    let tasks = if recorded.contains_key("NTASKS") { layout.len() as u64 } else { slots };
    let even = per_machine(&spread(tasks, machines, None));
    own("TASKS_PER_NODE") == Some(even.as_str())
        && COMPARED_VARIABLES.into_iter().filter(is_compared).all(|name| own(name) == recorded.get(name).copied())
}

/// Workers of the size of the recorded nodes.
fn recorded_fleet() -> Fleet {
    let capacity = Some(Capacity { cpu_millis: 16_000, memory_mb: 65_536, gpu: 4, ..Capacity::default() });
    let workers = ["n1", "n2", "n3"].map(|name| Worker { capacity, ..worker(name, &[]) });
    Fleet { workers: workers.into(), ..fleet() }
}

/// The sum of a list such as `4(x2),3`.
fn total(list: &str) -> u64 {
    let run = |run: &str| run.split(['(', 'x', ')']).filter_map(|number| number.parse::<u64>().ok()).product::<u64>();
    list.split(',').map(run).sum()
}

/// A job's totals, in the notation of the recording.
fn totals(spec: &JobSpec) -> String {
    let machines = u64::from(spec.machines.max(1));
    let resources = spec.resources.clone().unwrap_or_default();
    let tasks = spec.env.get("SLURM_NTASKS").map_or("-", String::as_str);
    let slots = total(&spec.env["SLURM_TASKS_PER_NODE"]);
    let cores = resources.cpu_millis / 1_000 * machines;
    let memory = resources.memory_mb * machines;
    format!("nodes={machines} tasks={tasks} slots={slots} cores={cores} memory={memory}")
}

#[test]
fn an_option_that_changes_cores_tasks_or_memory_in_a_real_slurm_is_honoured_or_warned_of() {
    let fleet = recorded_fleet();
    let mut warned = Vec::new();
    for line in OPTIONS_RECORDING.lines().filter_map(|line| line.strip_prefix("job ")) {
        let (options, recorded) = line.split_once(" | ").unwrap();
        let (spec, warnings) = translate_for(&fleet, "", &format!("--mem-per-cpu=100 {options}")).unwrap();
        if warnings.is_empty() {
            assert_eq!(totals(&spec), recorded, "{options}");
        } else {
            warned.push(options);
        }
    }

    let expected = ["-n8 --ntasks-per-socket=2", "-n4 --spread-job", "-N1-3 --spread-job", "-n2 --core-spec=2"];
    assert_eq!(warned, expected);
}

#[test]
fn jobs_have_the_tasks_and_machines_of_a_real_slurm() {
    let fleet = recorded_fleet();
    let mut differences = BTreeSet::new();
    for line in RECORDING.lines().filter_map(|line| line.strip_prefix("job ")) {
        let [options, variables, layout] = Vec::from_iter(line.split(" | "))[..] else { continue };
        let result = match translate_for(&fleet, "", options) {
            Ok((spec, _)) if is_as_recorded(options, &spec, variables, layout) => continue,
            Ok((spec, _)) => spec.env["SLURM_TASKS_PER_NODE"].clone(),
            Err(_) => "refused".to_owned(),
        };
        differences.insert((options, result));
    }
    assert_eq!(differences, BTreeSet::from(DIFFERENCES.map(|(options, result)| (options, result.to_owned()))));
}
